//! The metadata is lost after an upgrade to the test-only level was finished (rule U4).

use std::fs;

use cairn_meta::metadata_backup::Backup;
use cairn_proto::level::{FEATURE_LEVEL, Level, TEST_LEVEL_VARIABLE};
use cairn_testkit::dev::Dev;
use serde_json::json;

use crate::recover::{ask, disk, options, recover, wait_for, wait_heard};
use crate::support::start_with;

const NEW: u32 = Level::TEST_ONLY.0;
const DATA: [u8; 4096] = [7; 4096];

/// Returns an upgraded cluster whose devices have a descriptor of the new level. Its backup `old` has the old level.
fn upgraded() -> Dev {
    let mut options = options(&["--metas", "1"]);
    let dev = start_with(options.clone());
    wait_for(&dev, "export list", |said| said["exports"][0].is_object());
    ask(&dev, "meta backup old");
    options.env.push((TEST_LEVEL_VARIABLE, "1".to_string()));
    let dev = Dev::start(options, dev.kill_all()).unwrap();
    wait_for(&dev, "upgrade finish --yes", |said| said["feature_level"] == NEW);
    wait_for(&dev, "meta backup new", |_| {
        let backup = Backup::decode(&fs::read(dev.path().join("new")).unwrap()).unwrap();
        backup
            .state
            .volumes()
            .values()
            .all(|it| it.test_level_noted_ms.is_some())
    });
    disk(&dev, "demo").write(0, &DATA);
    dev
}

#[test]
fn recovery_without_backup_restores_the_feature_level_of_the_devices() {
    let mut dev = upgraded();
    recover(&mut dev, "");
    wait_heard(&dev, 3);
    wait_for(&dev, "upgrade", |said| {
        let processes = said["processes"].as_array().unwrap();
        processes.iter().all(|it| it["feature_level"] == NEW)
    });
    assert_eq!(ask(&dev, "upgrade")["feature_level"], FEATURE_LEVEL.0);
    assert_eq!(ask(&dev, "meta recover status")["volumes"][0]["state"], "awaits_level");
    ask(&dev, "meta recover finish --yes");
    assert_eq!(ask(&dev, "upgrade")["feature_level"], NEW);
    assert_eq!(disk(&dev, "demo").read(0, 4096), DATA);
    wait_for(&dev, "status", |said| said["problems"] == json!([]));
}

#[test]
fn recovery_from_older_backup_reports_lower_feature_level_until_all_processes_return() {
    let is_reported = |status: &serde_json::Value| status.to_string().contains("can't return to it: export/");
    let mut dev = upgraded();
    // The backup has the export at the old level.
    let export = dev.kill("export");
    recover(&mut dev, "--backup old");
    wait_heard(&dev, 3);
    assert_eq!(ask(&dev, "meta recover finish --yes")["volumes"][0]["name"], "demo");
    wait_for(&dev, "status", is_reported);
    assert_eq!(ask(&dev, "upgrade")["level_to_regain"], NEW);
    assert_eq!(ask(&dev, "upgrade")["feature_level"], FEATURE_LEVEL.0);

    dev.restart("export", &export);
    wait_for(&dev, "upgrade", |said| said["feature_level"] == NEW);
    assert_eq!(ask(&dev, "meta recover status")["volumes"], json!([]));
    assert_eq!(disk(&dev, "demo").read(0, 4096), DATA);
    wait_for(&dev, "status", |said| {
        said["problems"] == json!([]) && !is_reported(said)
    });
}

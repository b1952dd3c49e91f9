//! The severity of events.

use cairn_testkit::dev::DevOptions;
use cairn_testkit::nbd::Connection;
use cairn_testkit::wait::wait_until;

use crate::support::cluster::{WHOLE_BOUND, ends, is_held, json, says};
use crate::support::{cairn, start_with};

#[test]
fn event_list_hides_routine_attachments_and_filters_problems_by_severity() {
    let options = DevOptions::new(cairn()).volumes(&["demo:8M"]).device_size("64M");
    let mut dev = start_with(options.args(&["--metas", "1"]));
    for _ in 0..3 {
        Connection::open(&dev.socket(), "demo").unwrap().read(0, 4096);
        assert!(wait_until(WHOLE_BOUND, || !is_held(&dev, "demo")));
    }
    says(
        &dev,
        0,
        "events --volume demo --limit 1",
        "notice    volume `demo` created",
    );
    says(&dev, 0, "events --volume demo --limit 1 --all", "routine");

    dev.kill("node-3");
    let start = || {
        let listed = json(&dev, &["events", "--severity", "warning"]);
        let mut events = listed["events"].as_array().into_iter().flatten();
        events.find(|it| it["problem"] == "node-down").cloned()
    };
    assert!(wait_until(WHOLE_BOUND, || start().is_some()));
    let event = start().unwrap();
    assert_eq!(
        [&event["kind"], &event["subject"], &event["severity"]],
        ["problem-started", "node-3", "warning"]
    );
    assert!(!ends(&dev, 0, "events --severity warning").contains("created"));
    assert!(!ends(&dev, 0, "events --severity critical").contains("node-down"));
    let metrics = dev.metrics("meta-1").unwrap();
    assert!(metrics.contains(r#"{code="node-down",severity="warning",subject="node-3"} 1"#));
}

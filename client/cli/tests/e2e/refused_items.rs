//! Commands that take several items report those that are refused, and go on with the others.

use cairn_testkit::dev::{Dev, DevOptions};

use crate::support::cluster::{ends, json, says};
use crate::support::{cairn, start_with};

fn start() -> Dev {
    let options = DevOptions::new(cairn()).volumes(&["a:1M", "b:1M", "c:1M"]);
    start_with(options.args(&["--metas", "1"]))
}

/// Returns the `field` of each entry of the `list` that the command `args` prints, sorted.
fn listed(dev: &Dev, args: &[&str], list: &str, field: &str) -> Vec<String> {
    let output = json(dev, args);
    let entries = output[list].as_array().unwrap().iter();
    let mut values = Vec::from_iter(entries.map(|it| it[field].as_str().unwrap().to_string()));
    values.sort();
    values
}

#[test]
fn backup_goes_on_without_a_refused_volume_and_its_set_is_incomplete() {
    let dev = &start();
    says(dev, 3, "backup create a absent b", "the backup of `absent` failed");
    says(dev, 3, "backup create absent c", "the backup of `absent` failed");
    says(dev, 3, "backup create absent gone", "the backup of `gone` failed");
    assert_eq!(listed(dev, &["backup", "list"], "backups", "volume"), ["a", "b", "c"]);
    for (volume, defect) in [("a", "only 2 of its 3 volumes"), ("c", "only 1 of its 2 volumes")] {
        let restore = format!("backup restore {volume}@latest --set --suffix -copy");
        crate::recover::refused(dev, &restore, defect);
    }
    ends(dev, 0, "backup restore a@latest copy");
}

#[test]
fn deletion_and_purge_go_on_after_a_locked_snapshot() {
    let dev = &start();
    for line in [
        "create b@1",
        "create b@2",
        "create b@3",
        "create b@4",
        "lock b@2 --until 1d",
    ] {
        ends(dev, 0, &format!("snapshot {line}"));
    }
    let snapshots = || listed(dev, &["snapshot", "list", "b"], "snapshots", "name");
    says(dev, 3, "snapshot delete b@absent b@4 --yes", "deleted b@4");
    says(dev, 6, "snapshot delete --all b", "confirmation required");
    assert_eq!(snapshots(), ["1", "2", "3"]);
    says(dev, 6, "snapshot delete --all b --yes", "is locked until");
    assert_eq!(snapshots(), ["2"]);

    for volume in ["a", "b", "c"] {
        ends(dev, 0, &format!("volume delete {volume} --yes"));
    }
    let trash = || listed(dev, &["trash", "list"], "volumes", "name");
    says(dev, 6, "trash purge --all", "confirmation required");
    assert_eq!(trash().len(), 3);
    says(dev, 6, "trash purge --all --yes", "is locked until");
    assert!(matches!(&trash()[..], [only] if only.starts_with('b')), "{:?}", trash());
}

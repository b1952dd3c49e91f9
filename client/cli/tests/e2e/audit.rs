//! Each way to data leaves a trail, and a change of that trail is noticed.

use std::fs;

use crate::recover::{ask, disk, options, refused};
use crate::support::start_with;

#[test]
fn audit_log_records_reads_and_backups_and_verify_detects_tampering() {
    let mut dev = start_with(options(&["--metas", "1"]));
    for line in [
        "snapshot create demo@s",
        "access create tool --role backup --out tool",
        "access create anna --role operator --out anna",
        "--credential anna meta backup safe",
        "--credential tool volume export demo@s -o first.raw",
        "--credential anna volume export demo -o second.raw",
    ] {
        ask(&dev, line);
    }
    disk(&dev, "demo@s").read(0, 4096);
    let events = ask(&dev, "events --all --limit 1000").to_string();
    dev.kill("meta-1");
    let path = dev.path().join("meta-1/audit.log");
    let log = fs::read_to_string(&path).unwrap();
    for words in [
        "`anna` requested a backup of the cluster metadata",
        "`tool` was granted read access to snapshot `demo@s`",
        "`export` was granted read access to snapshot `demo@s`",
    ] {
        assert!(events.contains(words) && log.contains(words), "{words}: {log}");
    }

    let mut lines = log
        .lines()
        .map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
    assert!(
        lines.any(|line| line["by"] == "anna" && line["command"] == "Attach"),
        "{log}"
    );

    let whole = ask(&dev, "audit verify meta-1/audit.log");
    assert_eq!(whole["lines"], log.lines().count());
    let verify = format!(
        "audit verify meta-1/audit.log --head {}",
        whole["head"].as_str().unwrap()
    );
    ask(&dev, &verify);
    let line = log
        .split_inclusive('\n')
        .find(|line| line.contains("`tool` was granted read"))
        .unwrap();
    for (changed, words) in [
        (
            log.replace("`tool` was granted read", "`anna` was granted read"),
            "was modified",
        ),
        (log.replace(line, ""), "was modified"),
        (log.replace(line, &line[1..]), "was modified"),
        (log[..log.find(line).unwrap()].to_string(), "was truncated"),
    ] {
        fs::write(&path, changed).unwrap();
        refused(&dev, &verify, words);
    }
}

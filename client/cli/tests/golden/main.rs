//! Each format against its golden files in `proto/golden`. "Change a format" in CONTRIBUTING.md says what to do when
//! one of these tests fails.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

mod backups;
mod devices;
mod earlier_build;
mod interfaces;
mod keys;
mod messages;
mod meta;

use std::panic::catch_unwind;

use cairn_proto::level::Level;
use cairn_testkit::golden::{Golden, Samples};

fn golden() -> Golden {
    Golden::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../proto/golden"))
}

#[test]
fn golden_check_rejects_changed_samples_and_allows_new_ones_only_at_a_new_level() {
    let dir = tempfile::tempdir().unwrap();
    let complaint = |level, samples: &[(&str, u8)]| {
        let golden = Golden {
            dir: dir.path().into(),
            level: Level(level),
            may_write: true,
        };
        let samples = Samples::from_iter(samples.iter().map(|(name, byte)| (name.to_string(), vec![*byte; 100])));
        let panic = catch_unwind(|| golden.exact("format", &samples)).err();
        panic.map_or(String::new(), |words| *words.downcast().unwrap())
    };
    assert_eq!(complaint(3, &[("a", 1)]), "");
    assert!(complaint(3, &[("a", 2)]).contains("changed or gone: a"));
    assert!(complaint(3, &[("a", 1), ("b", 1)]).contains("new: b"));
    assert_eq!(complaint(4, &[("a", 1), ("b", 1)]), "");
    assert!(complaint(5, &[("a", 1), ("b", 2)]).contains("not what feature level 4 wrote"));
}

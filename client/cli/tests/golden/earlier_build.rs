//! Data from before the baseline is refused, and stays unchanged.
//!
//! `earlier_build.txt` has files that a build of feature level 2 wrote, without the largest ones. Never regenerate it.

use std::fs;
use std::path::Path;
use std::process::Command;

use cairn_meta_server::Bootstrap;
use cairn_ops::FailureKind;
use cairn_testkit::golden::{Samples, load};
use cairn_testkit::process::run;
use cairn_trust::{Role, atomic_file};

use crate::meta::collect;

/// Runs `line` beside the old files, where `DIR` stands for their directory. Returns the error text.
#[track_caller]
fn assert_refused(line: &str) -> String {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    for (name, bytes) in load(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/earlier_build.txt")) {
        let path = dir.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        atomic_file::write_bytes(&path, 0o600, &bytes).unwrap();
    }
    let mut cluster = Bootstrap::new(1, "127.0.0.1:1").unwrap();
    for (name, role) in [("meta", Role::Meta), ("node", Role::Node)] {
        let credential = cluster.principal(name, &[role], &[]).unwrap();
        credential.save(&dir.join(format!("{name}.cairn"))).unwrap();
    }
    let files = || {
        let mut files = Samples::new();
        collect(dir, ".", &mut files);
        files
    };
    let before = files();
    let place = dir.to_str().unwrap();
    let words = line.split(' ').map(|word| word.replace("DIR", place));
    let ran = run(Command::new(env!("CARGO_BIN_EXE_cairn")).args(words).current_dir(dir));
    let text = ran.out + &ran.err;
    assert_eq!(
        ran.status.code(),
        Some(FailureKind::Refused.exit_code().into()),
        "{line}: {text}"
    );
    assert!(text.contains("before the first release"), "{line}: {text}");
    assert!(!text.contains("damaged") && !text.contains("corrupt"), "{line}: {text}");
    let after = files();
    assert!(after == before, "{line} has written: {:?}", after.keys());
    ran.err.replace(place, "DIR")
}

#[test]
fn device_is_refused_and_unchanged() {
    assert_refused("serve node --device device --listen 127.0.0.1:0 --credential node.cairn");
    assert_refused("device inspect device");
}

#[test]
fn metadata_is_refused_and_unchanged() {
    for dir in ["meta", "used-meta"] {
        assert_refused(&format!(
            "serve meta --dir {dir} --listen 127.0.0.1:0 --credential meta.cairn"
        ));
    }
    for source in ["--from-dir used-meta", "--backup meta.backup"] {
        assert_refused(&format!(
            "meta recover {source} --dir new --advertise 127.0.0.1:1 --credential meta.cairn"
        ));
    }
}

#[test]
fn backup_store_is_refused_and_unchanged() {
    assert_refused("backup list --url file://DIR/store --key backup.kek");
}

#[test]
fn dev_refuses_data_of_earlier_build_and_suggests_deleting_the_directory() {
    for line in ["dev --dir DIR/dev", "dev --dir DIR/dev --recover"] {
        let text = assert_refused(line);
        assert!(text.contains("`rm -r DIR/dev`"), "{text}");
    }
}

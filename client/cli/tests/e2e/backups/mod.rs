//! What the guide says of snapshots and backups, typed into a shell. `qemu-img` judges all content.

mod foreign_images;
mod hazards;
mod images;
mod schedules;
mod stories;

use std::path::{Path, PathBuf};
use std::process::Command;

use cairn_testkit::dev::DevOptions;
use cairn_testkit::process::{Ran, run};
use cairn_testkit::tools;
use serde_json::Value;

use crate::support::{cairn, start_with};

/// `uri DISK`; `same FILE DISK` compares; `io DISK COMMAND…` changes the disk, and `DISK.raw` in the same way.
const FUNCTIONS: &str = r#"
uri() { echo "nbd+unix:///$1?socket=$SOCKET"; }
same() { qemu-img compare -F raw "$1" "$(uri "$2")"; }
io() { for disk in "$(uri "$1")" "$1.raw"; do printf '%s\n' "${@:2}" | qemu-io -d unmap -f raw "$disk"; done; }
"#;

pub(crate) struct Shell {
    pub(crate) dir: PathBuf,
    pub(crate) socket: PathBuf,
}

impl Shell {
    fn run(&self, script: &str) -> Ran {
        let dir = &self.dir;
        let programs = Path::new(cairn()).parent().unwrap().display();
        let path = format!(
            "{programs}:{}/../guide/use:{}",
            env!("CARGO_MANIFEST_DIR"),
            std::env::var("PATH").unwrap()
        );
        let mut bash = Command::new("bash");
        bash.args(["-euxo", "pipefail", "-c", &format!("{FUNCTIONS}{script}")])
            .current_dir(dir);
        run(bash
            .env("PATH", path)
            .env("CAIRN_CONFIG", dir.join("cairn.toml"))
            .env("SOCKET", &self.socket))
    }

    #[track_caller]
    pub(crate) fn ok(&self, script: &str) -> String {
        let ran = self.run(script);
        assert!(ran.status.success(), "{}\n{}", ran.out, ran.err);
        ran.out
    }

    #[track_caller]
    pub(crate) fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("cairn --json {line}"))).unwrap()
    }

    #[track_caller]
    pub(crate) fn fails(&self, script: &str, code: i32, words: &str) {
        let ran = self.run(script);
        let said = ran.err.split_once("cairn: ").map_or("", |(_, said)| said);
        assert!(
            ran.status.code() == Some(code) && said.contains(words),
            "{}\n{}",
            ran.status,
            ran.err
        );
    }
}

/// Runs the cases beside each other on one cluster.
fn share_a_cluster(cases: &[fn(&Shell)]) {
    if !tools::available(&[("qemu-img", "qemu-utils"), ("nbdinfo", "libnbd-bin")]) {
        return;
    }
    let dev = start_with(DevOptions::new(cairn()).volumes(&["demo:8M"]).args(&["--metas", "1"]));
    let shell = &Shell {
        dir: dev.path().into(),
        socket: dev.socket(),
    };
    std::thread::scope(|scope| {
        for case in cases {
            scope.spawn(move || case(shell));
        }
    });
}

//! Stores of backups: directories, and real S3 servers.

mod adding;
mod attacker;
mod direct;
mod disaster;
mod each_object;
mod full;
mod instant;
mod integrity;
mod objects;
mod refusals;
mod untrusted;

use cairn_testkit::dev::{Dev, DevOptions};

use crate::backups::Shell;
use crate::support::{cairn, start_with};

fn cluster(volume: &str) -> (Dev, Shell) {
    let dev = start_with(DevOptions::new(cairn()).volumes(&[volume]).args(&["--metas", "1"]));
    let shell = Shell {
        dir: dev.path().into(),
        socket: dev.socket(),
    };
    (dev, shell)
}

/// A host without a cluster. It has these sections, and the key `backup`.
fn host(sections: &str) -> (tempfile::TempDir, Shell) {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(
        dir.path().join("cairn.toml"),
        format!("version = 1\nkek_dir = '.'\n{sections}"),
    )
    .unwrap();
    let shell = Shell {
        dir: dir.path().into(),
        socket: "none".into(),
    };
    shell.ok("cairn key create backup.kek");
    (dir, shell)
}

/// Ends a store's section with the key of a [`host`], under another name: `cairn dev` has a `backup` of its own.
fn key_of(host: &Shell) -> String {
    format!(
        "kek = 'saved'\n[keys.saved]\nfile = '{}/backup.kek'\n",
        host.dir.display()
    )
}

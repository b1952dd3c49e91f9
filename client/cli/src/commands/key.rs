//! `cairn key`: generates key-encryption keys (KEKs).

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use cairn_client::keys::Kek;
use cairn_ops::{Failure, FailureKind};
use clap::Subcommand;
use serde_json::json;

use crate::args::Global;
use crate::output;

#[derive(Subcommand, Debug)]
pub(crate) enum KeyCommand {
    /// Generate a key-encryption key
    #[command(after_help = "Example:\n  cairn key create /etc/cairn/default.kek")]
    Create {
        /// File to create, readable only by the current user; if omitted, the key is printed
        file: Option<PathBuf>,
    },
}

pub(crate) fn run(global: &Global, KeyCommand::Create { file }: &KeyCommand) -> Result<(), Failure> {
    let Some(path) = file else {
        let text = Kek(cairn_trust::random()).to_hex();
        return output::show(global.json, &json!({ "key": text.trim() }), || text.to_string());
    };
    create(path)?;
    let path = path.display().to_string();
    output::show(global.json, &json!({ "file": path }), || {
        format!(
            "created key {path}\nKeep a copy outside the cluster: volumes encrypted with this key can't be read \
             without it.\n"
        )
    })
}

/// Generates a key-encryption key and writes it to a new file at `path`. Never overwrites a file, because losing the
/// old key would make its volumes unreadable.
pub(crate) fn create(path: &Path) -> Result<(), Failure> {
    let failed = |error: io::Error| match error.kind() {
        io::ErrorKind::AlreadyExists => Failure::new(FailureKind::Exists, format!("{} already exists", path.display()))
            .hint("Existing volumes may be encrypted with that key. Choose another file name."),
        _ => Failure::failed(format!("can't write {}: {error}", path.display())),
    };
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    let filled = fill(file.map_err(failed)?, path);
    filled.inspect_err(|_| drop(fs::remove_file(path))).map_err(failed)
}

/// Writes a new random key to `file`, then fsyncs the file and its parent directory.
fn fill(mut file: File, path: &Path) -> io::Result<()> {
    file.write_all(Kek(cairn_trust::random()).to_hex().as_bytes())?;
    file.sync_all()?;
    File::open(path.with_file_name("."))?.sync_all()
}

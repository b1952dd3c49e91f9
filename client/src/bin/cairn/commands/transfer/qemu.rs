//! Other formats than raw and qcow2: `qemu-img convert` talks to an NBD server in this process.

use std::ffi::OsStr;
use std::io::{self, IsTerminal as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Stdio;

use cairn_client::export::{ExportConfig, ExportServer, Listen};
use cairn_meta::client::MetaClient;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::process::Command;

use super::Session;
use super::target::directory;
use crate::failure::{Failure, Kind};
use crate::image::{Format, Input};
use crate::limits::COPY_IO_BOUND;

/// An image that names no other file.
pub(super) struct Foreign {
    /// How `qemu-img` shall open it.
    spec: String,
    pub(super) size_bytes: u64,
}

impl Foreign {
    /// Refuses an image that names other files. `qemu-img` would copy them into the volume, be it `/etc/shadow`.
    pub(super) async fn inspect(path: &Path, format: Format, input: &mut Input) -> Result<Foreign, Failure> {
        let Some(name) = path.to_str().filter(|name| *name != "-" && input.length().is_some()) else {
            return Err(Failure::usage("only `qemu-img` reads this image, and it needs a file")
                .hint("Save it as a file, and import that."));
        };
        // A VMDK file without a capacity is only a list of other files, and even `qemu-img info` opens them.
        let first = input.read_up_to(0, 20)?;
        if format == Format::Vmdk && (!first.starts_with(b"KDMV") || first.ends_with(&[0; 8])) {
            return Err(names_other_files());
        }
        let spec = format!(
            "json:{}",
            json!({ "driver": format.name(), "file": { "driver": "file", "filename": name } })
        );
        let info = tokio::time::timeout(
            COPY_IO_BOUND,
            run(&["info", "--output=json", &spec].map(OsStr::new), Stdio::piped()),
        )
        .await;
        let info = info.map_err(|_| Failure::failed("`qemu-img info` does not end: the image may be damaged"))??;
        let info: Value = serde_json::from_slice(&info).unwrap_or_default();
        let details = &info["format-specific"]["data"];
        let is_one_file = format != Format::Vmdk
            || matches!(
                details["create-type"].as_str(),
                Some("monolithicSparse" | "streamOptimized")
            );
        if !is_one_file || !info["backing-filename"].is_null() || !details["data-file"].is_null() {
            return Err(names_other_files());
        }
        let size_bytes = info["virtual-size"]
            .as_u64()
            .ok_or_else(|| Failure::failed("`qemu-img info` tells no size"))?;
        Ok(Foreign { spec, size_bytes })
    }

    /// Fills a new volume.
    pub(super) async fn import(&self, session: &Session, volume: &str) -> Result<(), Failure> {
        let door = Door::open(session, volume, false).await?;
        let converted =
            convert(&["-n", "-W", "--target-is-zero", "-O", "raw", &self.spec, &door.name].map(OsStr::new)).await;
        let _ = door.server.shut_down().await;
        converted
    }
}

/// Writes the file `partial`, which will be called `output`.
pub(super) async fn export(
    session: &Session,
    source: &str,
    format: Format,
    partial: &Path,
    output: &Path,
) -> Result<(), Failure> {
    // A VMDK file contains its own name, so `qemu-img` must see the final one.
    let dir = private_dir(directory(partial))?;
    let alias = dir.path().join(output.file_name().unwrap_or_default());
    let unwritable = |error| Failure::unwritable(output, &error);
    std::fs::rename(partial, &alias).map_err(unwritable)?;
    let door = Door::open(session, source, true).await?;
    let flags = ["-f", "raw", "-O", format.name(), &door.name].map(OsStr::new);
    let converted = convert(&[&flags[..], &[alias.as_os_str()]].concat()).await;
    let _ = door.server.shut_down().await;
    converted?;
    std::fs::rename(alias, partial).map_err(unwritable)
}

pub(super) fn names_other_files() -> Failure {
    Failure::new(
        Kind::Refused,
        "the image refers to other files, which Cairn does not open",
    )
    .hint("If you trust it, make one file of it: qemu-img convert -O qcow2 IMAGE NEW.qcow2")
}

/// An NBD server that only this user reaches.
struct Door {
    server: ExportServer,
    /// The volume, for `qemu-img`.
    name: String,
    _dir: TempDir,
}

impl Door {
    async fn open(session: &Session, volume: &str, read_only: bool) -> Result<Door, Failure> {
        let dir = private_dir(&std::env::temp_dir())?;
        let socket = dir.path().join("nbd");
        let name = format!("nbd:unix:{}:exportname={volume}", socket.display());
        let config = ExportConfig {
            listen: vec![Listen::Unix(socket)],
            read_only,
            keys: session.keys.clone(),
            words: session.words.clone(),
            ..ExportConfig::default()
        };
        let server = ExportServer::start(MetaClient::of(&session.credential), config).await;
        Ok(Door {
            server: server.map_err(|error| Failure::failed(error.to_string()))?,
            name,
            _dir: dir,
        })
    }
}

fn private_dir(parent: &Path) -> Result<TempDir, Failure> {
    let mode = std::fs::Permissions::from_mode(0o700);
    let dir = tempfile::Builder::new()
        .prefix("cairn-")
        .permissions(mode)
        .tempdir_in(parent);
    dir.map_err(|error| Failure::unwritable(parent, &error))
}

async fn convert(args: &[&OsStr]) -> Result<(), Failure> {
    let first = ["convert", if io::stderr().is_terminal() { "-p" } else { "-q" }].map(OsStr::new);
    run(&[&first, args].concat(), io::stderr().into()).await.map(drop)
}

async fn run(args: &[&OsStr], out: Stdio) -> Result<Vec<u8>, Failure> {
    let mut command = Command::new("qemu-img");
    command
        .args(args)
        .stdin(Stdio::null())
        .stdout(out)
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    let ended = async { command.spawn()?.wait_with_output().await }
        .await
        .map_err(|error| {
            Failure::failed(format!("this format needs `qemu-img`, which can't be run: {error}"))
                .hint("Install the package qemu-utils (Debian, Ubuntu) or qemu-img (Fedora, RHEL).")
        })?;
    if !ended.status.success() {
        let said = String::from_utf8_lossy(&ended.stderr).replace(char::is_control, " ");
        return Err(Failure::failed(format!(
            "`qemu-img` has failed ({}): {}",
            ended.status,
            said.trim()
        )));
    }
    Ok(ended.stdout)
}

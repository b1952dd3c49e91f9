//! Exports volumes to image formats other than raw and qcow2, by running `qemu-img convert` against an NBD server in
//! this process.

use std::ffi::OsStr;
use std::io::{self, IsTerminal as _};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Stdio;

use cairn_api::MetaClient;
use cairn_export::{ExportConfig, ExportServer, ListenAddress};
use cairn_ops::image::Format;
use cairn_ops::transfer::export::{Conversion, Export};
use cairn_ops::{Failure, Ops};
use tempfile::TempDir;
use tokio::process::Command;

/// Writes the volume to the image `file` with `qemu-img convert`, then verifies the image with `qemu-img compare`.
pub(super) async fn export(
    ops: &Ops,
    job: &Export,
    Conversion { format, file, client }: Conversion,
) -> Result<(), Failure> {
    let private_server = PrivateServer::open(ops, &job.source, client).await?;
    // A VMDK file contains its own name, so `qemu-img` must see the final one.
    let alias = private_server
        .dir
        .path()
        .join(job.output.file_name().unwrap_or_default());
    let linked = std::os::unix::fs::symlink(file, &alias);
    linked.map_err(|error| Failure::unwritable(&alias, &error))?;
    // Without `force_size`, a VHD's size is rounded up to fit a cylinder/head/sector geometry.
    let exact: &[&str] = if format == Format::Vhd {
        &["-o", "force_size=on"]
    } else {
        &[]
    };
    let files = [private_server.name.as_ref(), alias.as_os_str()];
    let done = async {
        run(
            "convert",
            &[&["-f", "raw", "-O", format.driver()], exact].concat(),
            files,
        )
        .await?;
        run("compare", &["-f", "raw", "-F", format.driver()], files).await
    };
    let done = done.await;
    let _ = private_server.server.shut_down().await;
    done
}

/// Temporary read-only NBD server on a Unix socket that only the current user can access.
struct PrivateServer {
    server: ExportServer,
    /// NBD address of the volume, in the syntax that `qemu-img` accepts as a file name.
    name: String,
    dir: TempDir,
}

impl PrivateServer {
    async fn open(ops: &Ops, volume: &str, description: String) -> Result<PrivateServer, Failure> {
        let mode = std::fs::Permissions::from_mode(0o700);
        let dir = tempfile::Builder::new().prefix("cairn-").permissions(mode).tempdir();
        let dir = dir.map_err(|error| Failure::unwritable(&std::env::temp_dir(), &error))?;
        let socket = dir.path().join(".nbd");
        let name = format!("nbd:unix:{}:exportname={volume}", socket.display());
        let config = ExportConfig {
            listen: vec![ListenAddress::Unix(socket)],
            read_only: true,
            keys: ops.keys.clone(),
            description,
            ..ExportConfig::default()
        };
        let server = ExportServer::start(MetaClient::of(&ops.credential), config).await;
        Ok(PrivateServer {
            server: server.map_err(|error| Failure::failed(error.to_string()))?,
            name,
            dir,
        })
    }
}

async fn run(verb: &str, flags: &[&str], files: [&OsStr; 2]) -> Result<(), Failure> {
    let is_shown = io::stderr().is_terminal();
    let mut command = Command::new("qemu-img");
    command
        .args([verb, if is_shown { "-p" } else { "-q" }])
        .args(flags)
        .args(files)
        .stdin(Stdio::null())
        .stdout(io::stderr())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    let ended = async { command.spawn()?.wait_with_output().await }
        .await
        .map_err(|error| {
            Failure::failed(format!(
                "this image format requires `qemu-img`, which could not be run: {error}"
            ))
            .hint("Install the package qemu-utils (Debian, Ubuntu) or qemu-img (Fedora, RHEL).")
        })?;
    if !ended.status.success() {
        let said = String::from_utf8_lossy(&ended.stderr).replace(char::is_control, " ");
        return Err(Failure::failed(format!(
            "`qemu-img {verb}` failed ({}): {}",
            ended.status,
            said.trim()
        )));
    }
    Ok(())
}

//! Clients that run as other users, as QEMU does under libvirt.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use cairn_client::accounts::user_id;
use cairn_testkit::dev::{Dev, DevDir, DevOptions};
use cairn_testkit::process::run;
use cairn_testkit::tools;

use super::{assert_refused, listed};
use crate::support::cairn;
use crate::support::export::Export;

/// The socket's group.
const GROUP: u32 = 54_321;
/// A user and a group that nothing names.
const OTHER: u32 = 54_322;

fn as_user(user: u32, group: u32, program: &str) -> Command {
    let mut command = Command::new(tools::find(program).unwrap());
    command.uid(user).gid(group).current_dir("/");
    command
}

fn write_as(user: u32, group: u32, socket: &Path, volume: &str) -> Command {
    let mut command = as_user(user, group, "qemu-io");
    command.args(["-f", "raw", "-c", "write 0 4k", &uri(socket, volume)]);
    command
}

fn uri(socket: &Path, volume: &str) -> String {
    format!("nbd+unix:///{volume}?socket={}", socket.display())
}

#[test]
fn another_user_needs_the_sockets_group_and_gets_only_its_volumes() {
    let has_tools = tools::available(&[
        ("qemu-io", "qemu-utils"),
        ("nbdinfo", "libnbd-bin"),
        ("unshare", "util-linux"),
    ]);
    let may_unshare = || {
        run(Command::new("unshare").args(["--pid", "--fork", "true"]))
            .status
            .success()
    };
    if !(has_tools && (may_unshare() || tools::skip("needs root, for other users and a PID namespace"))) {
        return;
    }
    // Other users may not reach the build's directory.
    let dir = DevDir::new(Path::new("/var/tmp")).unwrap();
    fs::set_permissions(dir.path(), Permissions::from_mode(0o700)).unwrap();
    let options = DevOptions::new(cairn()).volumes(&["vm-a1:8M", "vm-b:8M"]);
    let options = options.args(&["--metas", "1", "--socket-group", &GROUP.to_string()]);
    let mut dev = Dev::start(options, dir).unwrap_or_else(|error| panic!("{error}"));
    let nobody = user_id("nobody").unwrap();
    run(&mut write_as(nobody, GROUP, &dev.socket(), "vm-b")).expect_success();
    assert_refused(&mut write_as(nobody, OTHER, &dev.socket(), "vm-b"), "Permission denied");
    for private in ["operator.cairn", "node-1/device-1", "log/export.log"] {
        assert_refused(
            as_user(nobody, GROUP, "head").arg("-c1").arg(dev.path().join(private)),
            "Permission denied",
        );
    }
    dev = dev.kill_all_and_start_again().unwrap();
    run(&mut write_as(nobody, GROUP, &dev.socket(), "vm-b")).expect_success();

    let socket = dev.path().join("private.sock");
    let _private = Export::start(dev.cairn(&["serve", "export", "--nbd-unix"]).arg(&socket));
    assert_eq!(fs::metadata(&socket).unwrap().mode() & 0o777, 0o600);
    assert_refused(&mut write_as(nobody, GROUP, &socket, "vm-b"), "Permission denied");

    let config = dev.path().join("users.toml");
    let socket = dev.path().join("users.sock");
    let section = "[export]\nnbd_unix = 'users.sock'\nsocket_mode = '0666'\n[export.users]\nnobody = ['vm-a*']\n";
    fs::write(
        &config,
        fs::read_to_string(dev.path().join("cairn.toml")).unwrap() + section,
    )
    .unwrap();
    // As in a container, this export does not see its clients' process ids.
    let mut contained = Command::new("unshare");
    let _shared = Export::start(
        contained
            .args(["--pid", "--kill-child", cairn(), "serve", "export", "--config"])
            .arg(&config),
    );
    run(&mut write_as(nobody, GROUP, &socket, "vm-a1")).expect_success();
    assert_refused(
        &mut write_as(nobody, GROUP, &socket, "vm-b"),
        "is not permitted to open `vm-b`",
    );
    assert_refused(
        &mut write_as(OTHER, GROUP, &socket, "vm-a1"),
        "add the user to [export.users]",
    );
    assert_eq!(
        listed(as_user(nobody, GROUP, "nbdinfo").arg(uri(&socket, ""))),
        ["vm-a1"]
    );
    assert_eq!(listed(Command::new("nbdinfo").arg(uri(&socket, ""))), ["vm-a1", "vm-b"]);
}

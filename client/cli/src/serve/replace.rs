//! `cairn serve export --replace PID`: starts a new export process and waits until it has taken over from the old one.
//! Run as a step of `systemctl reload`.

use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::{env, fs};

use cairn_ops::Failure;

use crate::limits::{REPLACE_BOUND, REPLACE_WATCHDOG};

/// Environment variable that marks the new export process started by `cairn serve export --replace`. That process
/// writes one byte to stdout when it has finished taking over the old export's volumes.
const CHILD_VARIABLE: &str = "CAIRN_REPLACES";

pub(super) fn is_child() -> bool {
    env::var_os(CHILD_VARIABLE).is_some()
}

/// Returns the path of the file that records which binary the export service runs, and the contents (PID, device and
/// inode) that the file would have if `process` ran the current binary. `/proc/PID/exe` cannot be used for this,
/// because the export marks itself non-dumpable to protect its keys, which makes that link unreadable.
fn program_note(process: u32) -> Option<(PathBuf, String)> {
    let dir = env::split_paths(&env::var_os("RUNTIME_DIRECTORY")?).next()?;
    let program = fs::metadata("/proc/self/exe").ok()?;
    Some((
        dir.join("program"),
        format!("{process} {} {}\n", program.dev(), program.ino()),
    ))
}

/// Records which binary this export process runs, so that `systemctl reload` can skip replacing the process if the
/// binary is unchanged. If writing fails, the next reload merely replaces the process unnecessarily.
pub(super) fn note_program() {
    if let Some((file, text)) = program_note(std::process::id()) {
        let _ = fs::write(file, text);
    }
}

/// Notifies the `cairn serve export --replace` command that started this process, and that waits in [`run`], whether
/// this process has taken over all volumes from the old one (`is_complete`). Does nothing if this process was started
/// in another way.
pub(super) fn report_outcome(is_complete: bool) {
    if is_child() {
        // The waiting process may already have timed out and exited.
        let _ = io::stdout()
            .write_all(&[is_complete.into()])
            .and_then(|()| io::stdout().flush());
    }
}

/// Replaces the process `old`, which serves volumes to VMs, for a live upgrade: runs this command line again in the
/// background, and waits until the new process has taken over the volumes. Does nothing if `old` already runs the
/// current binary.
pub(super) fn run(old: u32) -> Result<(), Failure> {
    let failed = |error: io::Error| Failure::failed(format!("can't replace export process {old}: {error}"));
    if program_note(old).is_some_and(|(file, text)| fs::read_to_string(file).is_ok_and(|it| it == text)) {
        return Ok(());
    }
    // The shell exits immediately, so the export is reparented to systemd, which can then observe its exit status.
    let mut shell = Command::new("/bin/sh")
        .args(["-c", r#""$0" "$@" &"#])
        .arg(env::current_exe().map_err(failed)?)
        .args(env::args_os().skip(1))
        .env(CHILD_VARIABLE, old.to_string())
        .env("WATCHDOG_USEC", REPLACE_WATCHDOG.as_micros().to_string())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(failed)?;
    let mut output = shell.stdout.take().expect("it is piped");
    let (sender, receiver) = mpsc::channel();
    shell.wait().map_err(failed)?;
    std::thread::spawn(move || {
        let mut byte = [0];
        sender.send(output.read_exact(&mut byte).map(|()| byte == [1]).ok())
    });
    let what = match receiver.recv_timeout(REPLACE_BOUND) {
        Ok(Some(true)) => return Ok(()),
        Ok(Some(false)) => format!("the old export process {old} exited before handing over all volumes"),
        Ok(None) => format!("the new export process exited without replacing process {old}"),
        Err(_) => format!("the old export process {old} still serves some volumes; the takeover is still in progress"),
    };
    Err(Failure::failed(what).hint("See the export's log for the cause."))
}

//! `cairn serve export --replace PID`: a take-over as one step of `systemctl reload`.

use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::{env, fs};

use cairn_ops::Failure;

use crate::limits::{REPLACE_BOUND, REPLACE_WATCHDOG};

/// Set for the new export. It writes one byte to its standard output when it has taken everything over.
const CHILD_VARIABLE: &str = "CAIRN_REPLACES";

pub(super) fn is_child() -> bool {
    env::var_os(CHILD_VARIABLE).is_some()
}

/// The file in which the service names its program, and what it holds if that process runs this program. `/proc` does
/// not tell: a process with keys is not dumpable.
fn program_note(process: u32) -> Option<(PathBuf, String)> {
    let dir = env::split_paths(&env::var_os("RUNTIME_DIRECTORY")?).next()?;
    let program = fs::metadata("/proc/self/exe").ok()?;
    Some((
        dir.join("program"),
        format!("{process} {} {}\n", program.dev(), program.ino()),
    ))
}

/// If this fails, the next reload makes a needless take-over.
pub(super) fn note_program() {
    if let Some((file, text)) = program_note(std::process::id()) {
        let _ = fs::write(file, text);
    }
}

/// Ends the wait of [`run`], if that has started this process.
pub(super) fn tell(is_complete: bool) {
    if is_child() {
        // It may have given up.
        let _ = io::stdout()
            .write_all(&[is_complete.into()])
            .and_then(|()| io::stdout().flush());
    }
}

/// Starts this command once more, as an export that stays, and waits for its take-over.
pub(super) fn run(old: u32) -> Result<(), Failure> {
    let failed = |error: io::Error| Failure::failed(format!("can't replace process {old}: {error}"));
    if program_note(old).is_some_and(|(file, text)| fs::read_to_string(file).is_ok_and(|it| it == text)) {
        return Ok(());
    }
    // The shell ends at once. So the export becomes a child of systemd, which then sees how it ends.
    let mut shell = Command::new("/bin/sh")
        .args(["-c", r#""$0" "$@" &"#])
        .arg(env::current_exe().map_err(failed)?)
        .args(env::args_os().skip(1))
        .env(CHILD_VARIABLE, old.to_string())
        .env("WATCHDOG_USEC", REPLACE_WATCHDOG.as_micros().to_string())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(failed)?;
    let (mut output, (sender, told)) = (shell.stdout.take().expect("it is piped"), mpsc::channel());
    shell.wait().map_err(failed)?;
    std::thread::spawn(move || {
        let mut byte = [0];
        sender.send(output.read_exact(&mut byte).map(|()| byte == [1]).ok())
    });
    let what = match told.recv_timeout(REPLACE_BOUND) {
        Ok(Some(true)) => return Ok(()),
        Ok(Some(false)) => format!("process {old} has ended before it had handed all volumes over"),
        Ok(None) => format!("the new export has ended, and has not replaced process {old}"),
        Err(_) => format!("process {old} still has some volumes; the take-over goes on"),
    };
    Err(Failure::failed(what).hint("The export's log says why."))
}

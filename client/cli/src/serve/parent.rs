//! Makes a server that was started by `cairn dev` exit when `cairn dev` dies.

use std::io;

use cairn_ops::Failure;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FileType, fstat};
use rustix::process::{Signal, set_parent_process_death_signal};

/// Environment variable that `cairn dev` sets for its child processes, so that they exit instead of lingering unnoticed
/// if it dies without stopping them.
pub(crate) const PARENT_VARIABLE: &str = "CAIRN_DEV_CHILD";

/// Asks the kernel to kill this process when its parent dies, if the parent is `cairn dev`. That parent is recognised
/// by `PARENT_VARIABLE` and by stdin being a pipe, whose other end it holds. A process restarted by hand with the same
/// environment has no such pipe and keeps running.
pub(crate) fn die_with_parent() -> Result<(), Failure> {
    if std::env::var_os(PARENT_VARIABLE).is_none() {
        return Ok(());
    }
    let what = |error: rustix::io::Errno| {
        Failure::failed(format!("can't monitor the parent process: {}", io::Error::from(error)))
    };
    let stdin = io::stdin();
    if FileType::from_raw_mode(fstat(&stdin).map_err(what)?.st_mode) != FileType::Fifo {
        return Ok(());
    }
    set_parent_process_death_signal(Some(Signal::KILL)).map_err(what)?;
    // Close the race: a parent that died before the death signal was set has already closed its end of the pipe.
    let mut ends = [PollFd::new(&stdin, PollFlags::IN)];
    poll(&mut ends, Some(&Timespec::default())).map_err(what)?;
    if ends[0].revents().contains(PollFlags::HUP) {
        return Err(Failure::failed(
            "the `cairn dev` process that started this process has exited",
        ));
    }
    Ok(())
}

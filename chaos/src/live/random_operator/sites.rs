//! The two clusters, and all I/O of the users: commands and guests, each with a time limit.

use std::io::{Read as _, Seek as _};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};
use std::{fmt, fs, io, thread};

use cairn_testkit::dev::{Dev, DevDir, DevOptions};
use cairn_testkit::nbd::{self, Connection};
use cairn_testkit::peer_link::PeerLink;
use cairn_testkit::process::Guarded;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::Options;
use super::contents::bytes;
use super::faults::{Conditions, NODES_AND_METAS};
use super::limits::{BLOCK_BYTES, COMMAND_BOUND, ENDING_BOUND, EXIT_PAUSE, RETRY_PAUSE};
use super::tally::Tally;
use super::view::{Site, Status};
use crate::live::report::{Failure, FailureKind, Timeline};
use crate::live::stop;

/// The paired clusters, and what the threads of a run share.
pub(super) struct Sites {
    pub link: PeerLink,
    devs: [Mutex<Dev>; 2],
    dir: PathBuf,
    begun: Instant,
    /// The time after which nothing is waited for.
    last_deadline: Duration,
    ends_at_finding: bool,
    conditions: Mutex<Conditions>,
    timeline: Mutex<Timeline>,
    pub tally: Mutex<Tally>,
}

/// The result of `cairn --json`.
#[derive(Default, Debug)]
pub(super) struct Ran {
    /// Absent if a signal has ended the command.
    pub code: Option<i32>,
    /// Whether it was killed at its deadline.
    pub is_hung: bool,
    pub json: Value,
    /// The error and its hint, or else standard error. It is one line.
    pub message: String,
    /// Whether the error was JSON. That of a command line which can't be parsed is plain text.
    pub has_json_error: bool,
    /// The question, if the command has failed for lack of `--yes`.
    pub question: Option<String>,
}

/// Why a guest has not completed its request.
#[derive(Debug)]
pub(super) enum GuestError {
    /// The export has not opened the volume.
    Refused(io::Error),
    /// The connection broke, or there was no reply in time.
    Broken(io::Error),
    /// The reply had this error number.
    Failed(u32),
}

impl fmt::Display for GuestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            GuestError::Refused(error) => write!(f, "the export does not open it: {error}"),
            GuestError::Broken(error) => write!(f, "the request gets no reply: {error}"),
            GuestError::Failed(number) => write!(f, "the request fails with NBD error {number}"),
        }
    }
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no thread of the run has panicked")
}

pub(super) fn setup(error: impl fmt::Display) -> Failure {
    Failure::new(FailureKind::Setup, error.to_string())
}

fn start(options: &Options, site: Site) -> Result<Dev, Failure> {
    let (nodes, metas) = NODES_AND_METAS[site as usize];
    let args =
        format!("--nodes {nodes} --metas {metas} --cluster-name {site} --rebuild-after 1m --nvme-tcp 127.0.0.1:0");
    let dev = DevOptions::new(&options.program).volumes(&["first:1M"]);
    let mut dev = dev.args(&Vec::from_iter(args.split(' ')));
    dev.env.clone_from(&options.env);
    let dev = Dev::start(dev, DevDir::new(&options.dir).map_err(setup)?).map_err(setup)?;
    // The cluster's own directory is removed even after a failure, so its logs get links in that of the run.
    for log in fs::read_dir(dev.path().join("log")).map_err(setup)?.flatten() {
        let link = options.dir.join(format!("{site}-{}", log.file_name().display()));
        // A run on another file system continues without them.
        let _ = fs::hard_link(log.path(), link);
    }
    Ok(dev)
}

impl Sites {
    pub(super) fn start(options: &Options) -> Result<Sites, Failure> {
        let (a, b) = (start(options, Site::A)?, start(options, Site::B)?);
        let sites = Sites {
            link: PeerLink::pair(&a, &b),
            devs: [a, b].map(Mutex::new),
            dir: options.dir.clone(),
            begun: Instant::now(),
            last_deadline: options.span + ENDING_BOUND,
            ends_at_finding: options.ends_at_finding,
            conditions: Mutex::default(),
            timeline: Mutex::new(Timeline::new(&options.dir, options.is_told)),
            tally: Mutex::default(),
        };
        for site in Site::BOTH {
            sites.demand(site, "volume delete first --now --yes")?;
        }
        Ok(sites)
    }

    pub(super) fn now(&self) -> Duration {
        self.begun.elapsed()
    }

    pub(super) fn dev(&self, site: Site) -> MutexGuard<'_, Dev> {
        lock(&self.devs[site as usize])
    }

    pub(super) fn conditions(&self) -> MutexGuard<'_, Conditions> {
        lock(&self.conditions)
    }

    pub(super) fn note(&self, words: impl fmt::Display) {
        lock(&self.timeline).note(words);
    }

    fn has_final_finding(&self) -> bool {
        self.ends_at_finding && lock(&self.tally).worst().is_some()
    }

    /// Records a finding. What goes wrong after a signal or a final finding is caused by the shutdown, and is not
    /// recorded.
    pub(super) fn report(&self, finding: Failure) {
        if !self.has_final_finding() && stop::judged(finding.clone()).kind != FailureKind::Stopped {
            self.note(format!("FINDING {finding}"));
            lock(&self.tally).add(finding);
        }
    }

    /// Returns whether `time` has passed, or the run must end.
    pub(super) fn is_past(&self, time: Duration) -> bool {
        self.now() >= time.min(self.last_deadline) || stop::check().is_err() || self.has_final_finding()
    }

    pub(super) fn is_overdue(&self, begun: Duration) -> bool {
        let deadline = self.conditions().deadline(begun);
        self.is_past(deadline)
    }

    /// Repeats `attempt` until it succeeds or `is_over` holds. Returns the last result.
    pub(super) fn repeat<T, E>(
        &self,
        is_over: impl Fn() -> bool,
        mut attempt: impl FnMut() -> Result<T, E>,
    ) -> Result<T, E> {
        loop {
            match attempt() {
                Err(_) if !is_over() => thread::sleep(RETRY_PAUSE),
                result => return result,
            }
        }
    }

    /// Repeats `attempt` until it succeeds, for as long as a command may take.
    pub(super) fn persist<T, E>(&self, attempt: impl FnMut() -> Result<T, E>) -> Result<T, E> {
        let begun = self.now();
        self.repeat(|| self.is_overdue(begun), attempt)
    }

    /// Repeats `attempt` until it succeeds, for at most `bound`.
    pub(super) fn await_ok<T, E>(&self, bound: Duration, attempt: impl FnMut() -> Result<T, E>) -> Result<T, E> {
        let end = self.now() + bound;
        self.repeat(|| self.is_past(end), attempt)
    }

    /// Runs `cairn` with the arguments in `line`, in the directory `dir`.
    pub(super) fn run(&self, site: Site, line: &str, dir: &Path) -> Ran {
        let mut command = self.dev(site).cairn(&["--json"]);
        let begun = self.now();
        let ran = run_until(command.args(line.split(' ')).current_dir(dir), || {
            self.is_overdue(begun)
        });
        ran.unwrap_or_else(|error| Ran {
            message: format!("it can't be started: {error}"),
            ..Ran::default()
        })
    }

    /// Runs a command once, and returns its JSON.
    pub(super) fn ask(&self, site: Site, line: &str) -> Result<Value, Failure> {
        let ran = self.run(site, line, &self.dir);
        if ran.code == Some(0) {
            return Ok(ran.json);
        }
        let how = if ran.is_hung { "hangs" } else { "fails" };
        let words = format!("at {site}, `cairn {line}` {how}: {}", ran.message);
        Err(Failure::new(FailureKind::Stall, words))
    }

    /// Repeats a command until it succeeds, and returns its JSON.
    pub(super) fn demand(&self, site: Site, line: &str) -> Result<Value, Failure> {
        self.persist(|| self.ask(site, line))
    }

    /// Repeats a command until it succeeds, and returns the list under `key` in its JSON.
    pub(super) fn list<T: DeserializeOwned>(&self, site: Site, line: &str, key: &str) -> Result<Vec<T>, Failure> {
        parse(line, self.demand(site, line)?[key].take())
    }

    pub(super) fn status(&self, site: Site) -> Result<Status, Failure> {
        parse("status", self.ask(site, "status")?)
    }

    /// Returns what the status of both sites and their lists of jobs say, to explain a wait.
    pub(super) fn explanation(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for site in Site::BOTH {
            for line in [&["status"][..], &["backup", "jobs"]] {
                let mut command = self.dev(site).cairn(line);
                let end = self.now() + COMMAND_BOUND;
                let text = output_until(&mut command, || self.now() >= end).map(|(_, out, err)| out + &err);
                let text = text.unwrap_or_else(|error| error.to_string());
                lines.extend(
                    text.lines()
                        .filter(|it| !it.is_empty())
                        .map(|it| format!("{site}> {it}")),
                );
            }
        }
        lines
    }

    fn connect(&self, site: Site, path: &str) -> Result<Connection, GuestError> {
        let socket = self.dev(site).socket();
        Connection::open(&socket, path).map_err(GuestError::Refused)
    }

    fn request(
        &self,
        guest: &mut Connection,
        command: nbd::Command,
        bytes: Range<usize>,
        data: &[u8],
    ) -> Result<Vec<u8>, GuestError> {
        let begun = self.now();
        let sent = guest.submit(command, bytes.start as u64, bytes.len() as u32, data);
        sent.map_err(GuestError::Broken)?;
        while !self.is_overdue(begun) {
            match guest.poll(RETRY_PAUSE).map_err(GuestError::Broken)? {
                Some(reply) if reply.error == 0 => return Ok(reply.data),
                Some(reply) => return Err(GuestError::Failed(reply.error)),
                None => {}
            }
        }
        Err(GuestError::Broken(io::ErrorKind::TimedOut.into()))
    }

    /// Reads all of a volume or a snapshot.
    pub(super) fn read(&self, site: Site, path: &str) -> Result<Vec<u8>, GuestError> {
        let mut guest = self.connect(site, path)?;
        let size = guest.size as usize;
        self.request(&mut guest, nbd::Command::Read, 0..size, &[])
    }

    /// Writes a block, and returns the connection, which keeps the volume attached.
    pub(super) fn start_guest(&self, site: Site, name: &str) -> Result<Connection, GuestError> {
        let mut guest = self.connect(site, name)?;
        self.request(
            &mut guest,
            nbd::Command::Write { fua: false },
            0..BLOCK_BYTES,
            &bytes(0..1, 1),
        )?;
        Ok(guest)
    }

    /// Writes blocks, or discards them if `stamp` is 0.
    pub(super) fn write(&self, site: Site, name: &str, blocks: &Range<usize>, stamp: u32) -> Result<(), GuestError> {
        let (command, data) = match stamp {
            0 => (nbd::Command::Trim, Vec::new()),
            _ => (nbd::Command::Write { fua: false }, bytes(blocks.clone(), stamp)),
        };
        let range = blocks.start * BLOCK_BYTES..blocks.end * BLOCK_BYTES;
        self.request(&mut self.connect(site, name)?, command, range, &data)
            .map(drop)
    }
}

fn parse<T: DeserializeOwned>(line: &str, json: Value) -> Result<T, Failure> {
    serde_json::from_value(json).map_err(|error| setup(format!("the JSON of `cairn {line}` has changed: {error}")))
}

/// Runs a program, and kills it once `is_overdue` holds. Returns its exit status unless it was killed, and its output.
fn output_until(
    command: &mut Command,
    is_overdue: impl Fn() -> bool,
) -> io::Result<(Option<std::process::ExitStatus>, String, String)> {
    let (out, err) = (tempfile::tempfile()?, tempfile::tempfile()?);
    let mut child = Guarded::new(command.stdout(out.try_clone()?).stderr(err.try_clone()?).spawn()?);
    let status = loop {
        match child.child().try_wait()? {
            None if !is_overdue() => thread::sleep(EXIT_PAUSE),
            status => break status,
        }
    };
    drop(child);
    let text = |mut file: fs::File| {
        let mut bytes = Vec::new();
        file.rewind()?;
        file.read_to_end(&mut bytes)?;
        io::Result::Ok(String::from_utf8_lossy(&bytes).into_owned())
    };
    Ok((status, text(out)?, text(err)?))
}

fn run_until(command: &mut Command, is_overdue: impl Fn() -> bool) -> io::Result<Ran> {
    let (status, out, err) = output_until(command, is_overdue)?;
    // Warnings may precede the JSON of an error.
    let error = err
        .match_indices('{')
        .find_map(|(at, _)| serde_json::from_str::<Value>(&err[at..]).ok());
    let error = error.unwrap_or_default()["error"].take();
    let hint = error["hint"].as_str().unwrap_or_default();
    let one_line = |text: &str| Vec::from_iter(text.split_whitespace()).join(" ");
    let message = error["message"].as_str();
    Ok(Ran {
        question: message
            .and_then(|it| it.strip_prefix("confirmation required: "))
            .map(one_line),
        code: status.and_then(|status| status.code()),
        is_hung: status.is_none(),
        has_json_error: message.is_some(),
        json: serde_json::from_str(&out).unwrap_or_default(),
        message: one_line(&message.map_or_else(|| err.clone(), |message| format!("{message} ({hint})"))),
    })
}

impl Ran {
    /// Returns the kind of finding that this result is. A refusal is none, because the model predicts no results.
    pub(super) fn finding(&self, is_excused: bool) -> Option<FailureKind> {
        // The exit codes are in the guide's page of conventions.
        match self.code {
            _ if self.is_hung => Some(FailureKind::Stall),
            Some(5) if !is_excused => Some(FailureKind::Stall),
            Some(2) if !self.has_json_error => Some(FailureKind::Operation),
            Some(9) => Some(FailureKind::Data),
            Some(0..=10) => None,
            _ => Some(FailureKind::Died),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str, is_overdue: bool) -> Ran {
        run_until(Command::new("sh").args(["-c", script]), || is_overdue).unwrap()
    }

    #[test]
    fn a_command_that_hangs_crashes_or_meets_damage_is_a_finding_and_a_refusal_is_none() {
        assert_eq!(shell("exec sleep 600", true).finding(true), Some(FailureKind::Stall));
        assert_eq!(shell("kill -ABRT $$", false).finding(true), Some(FailureKind::Died));
        assert_eq!(shell("exit 101", false).finding(true), Some(FailureKind::Died));
        assert_eq!(shell("exit 9", false).finding(true), Some(FailureKind::Data));
        assert_eq!(shell("exit 6", false).finding(false), None);
    }

    #[test]
    fn a_command_line_that_cannot_be_parsed_is_a_finding_and_a_refused_argument_is_none() {
        assert_eq!(shell("exit 2", false).finding(true), Some(FailureKind::Operation));
        let refusal = r#"echo '{"error": {"message": "no key"}}' >&2; exit 2"#;
        assert_eq!(shell(refusal, false).finding(false), None);
    }

    #[test]
    fn a_timeout_of_the_command_itself_is_a_finding_unless_a_fault_excuses_it() {
        let ran = shell("exit 5", false);
        assert_eq!(
            (ran.finding(false), ran.finding(true)),
            (Some(FailureKind::Stall), None)
        );
    }
}

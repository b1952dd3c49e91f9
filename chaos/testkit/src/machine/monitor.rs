//! A client for QEMU's monitor protocol (QMP).

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use crate::wait::wait_until;

/// How long QEMU may take to start, or for a step of a migration.
const BOUND: Duration = Duration::from_secs(90);

/// A connection to QEMU's monitor. Each method panics if QEMU returns an error or does not respond in time.
#[derive(Debug)]
pub struct Monitor(BufReader<UnixStream>);

impl Monitor {
    /// The value of QEMU's option `-qmp`, for a monitor at this socket.
    pub fn option(socket: &Path) -> String {
        format!("unix:{},server=on,wait=off", socket.display())
    }

    /// Waits until QEMU listens at this socket.
    pub fn connect(socket: &Path) -> Monitor {
        let mut stream = None;
        wait_until(BOUND, || {
            stream = UnixStream::connect(socket).ok();
            stream.is_some()
        });
        let stream = stream.expect("QEMU listens for commands");
        stream.set_read_timeout(Some(BOUND)).expect("a socket takes a timeout");
        let mut monitor = Monitor(BufReader::new(stream));
        monitor.line();
        monitor.run("qmp_capabilities", json!({}));
        monitor
    }

    fn line(&mut self) -> Value {
        let mut line = String::new();
        self.0.read_line(&mut line).expect("QEMU answers");
        serde_json::from_str(&line).unwrap_or_else(|error| panic!("{error}: QEMU said `{line}`"))
    }

    /// Runs a command, and returns its result.
    #[track_caller]
    pub fn run(&mut self, command: &str, arguments: Value) -> Value {
        let request = json!({"execute": command, "arguments": arguments});
        writeln!(self.0.get_mut(), "{request}").expect("QEMU takes commands");
        loop {
            let line = self.line();
            assert!(line["error"].is_null(), "{command}: {line}");
            if !line["return"].is_null() {
                return line["return"].clone();
            }
        }
    }

    /// Repeats a query until its response has the status `wanted`.
    #[track_caller]
    pub fn wait_status(&mut self, question: &str, wanted: &str) {
        let mut last = Value::Null;
        let reached = wait_until(BOUND, || {
            last = self.run(question, json!({}));
            last["status"] == wanted
        });
        assert!(reached, "{question} never said `{wanted}`: {last}");
    }
}

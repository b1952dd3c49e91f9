//! The control protocol for an injector that runs as a separate process. Each command is a line of text over a Unix
//! socket, and gets a one-line response: `ok`, `ok TEXT` or `error: TEXT`.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;
use std::{fmt, fs};

use super::limits::{ANSWER_BOUND, COMMAND_BYTES_MAX, CONTROLLERS_MAX};
use crate::wait::wait_until;

/// Callback that executes one control command and returns the response text or an error message. Neither the command
/// nor the result contains a newline.
pub type Handler = dyn Fn(&str) -> Result<String, String> + Send + Sync;

/// Idle timeout of a control connection, of which there are only a few.
const IDLE_BOUND: Duration = Duration::from_secs(600);

/// A control socket, served by background threads. Dropping the value stops them and removes the socket.
pub struct Control {
    path: PathBuf,
    stop: Arc<AtomicBool>,
    /// Number of commands that have no response yet.
    busy: Arc<AtomicUsize>,
    thread: Option<JoinHandle<()>>,
}

impl fmt::Debug for Control {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Control")
            .field("path", &self.path)
            .finish_non_exhaustive()
    }
}

impl Control {
    /// Serves commands at `path`. A socket left by a dead process is replaced.
    ///
    /// # Errors
    /// The socket cannot be created: another kind of file is at `path`, a live process serves it, or its directory is
    /// missing.
    pub fn serve(path: &Path, handle_command: Arc<Handler>) -> io::Result<Control> {
        let listener = bind(path)?;
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let busy = Arc::new(AtomicUsize::new(0));
        let counting = Arc::clone(&busy);
        let thread = std::thread::Builder::new().name("control".into()).spawn(move || {
            let controllers = Arc::new(AtomicUsize::new(0));
            for stream in listener.incoming() {
                if stopped.load(Ordering::Acquire) {
                    return;
                }
                let Ok(stream) = stream else { continue };
                if controllers.fetch_add(1, Ordering::AcqRel) >= CONTROLLERS_MAX {
                    controllers.fetch_sub(1, Ordering::AcqRel);
                    continue;
                }
                let handle_command = Arc::clone(&handle_command);
                let count = Arc::clone(&controllers);
                let busy = Arc::clone(&counting);
                let served = std::thread::Builder::new().name("controller".into()).spawn(move || {
                    // A client that disconnects in the middle of a command is not an error.
                    let _ = converse(stream, &*handle_command, &busy);
                    count.fetch_sub(1, Ordering::AcqRel);
                });
                if served.is_err() {
                    controllers.fetch_sub(1, Ordering::AcqRel);
                }
            }
        })?;
        Ok(Control {
            path: path.to_owned(),
            stop,
            busy,
            thread: Some(thread),
        })
    }
}

impl Drop for Control {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Release);
        // Wake the thread. This fails only if the thread has already exited.
        let _ = UnixStream::connect(&self.path);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
        let _ = fs::remove_file(&self.path);
        // Let the client that has requested the exit receive its response.
        wait_until(ANSWER_BOUND, || self.busy.load(Ordering::Acquire) == 0);
    }
}

fn bind(path: &Path) -> io::Result<UnixListener> {
    match UnixListener::bind(path) {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            let dead =
                matches!(UnixStream::connect(path), Err(error) if error.kind() == io::ErrorKind::ConnectionRefused);
            if !dead {
                return Err(error);
            }
            fs::remove_file(path)?;
            UnixListener::bind(path)
        }
        bound => bound,
    }
}

fn converse(stream: UnixStream, handle_command: &Handler, busy: &AtomicUsize) -> io::Result<()> {
    stream.set_read_timeout(Some(IDLE_BOUND))?;
    stream.set_write_timeout(Some(ANSWER_BOUND))?;
    let mut answers = stream.try_clone()?;
    let mut lines = BufReader::new(stream);
    loop {
        let mut line = String::new();
        let read = lines.by_ref().take(COMMAND_BYTES_MAX as u64).read_line(&mut line)?;
        if read == 0 {
            return Ok(());
        }
        busy.fetch_add(1, Ordering::AcqRel);
        let complete = line.ends_with('\n');
        let answer = if complete {
            match handle_command(line.trim()) {
                Ok(words) if words.is_empty() => "ok\n".to_string(),
                Ok(words) => format!("ok {words}\n"),
                Err(words) => format!("error: {words}\n"),
            }
        } else {
            format!("error: a command is one line of at most {COMMAND_BYTES_MAX} bytes\n")
        };
        let answered = answers.write_all(answer.as_bytes());
        busy.fetch_sub(1, Ordering::AcqRel);
        answered?;
        if !complete {
            return Ok(());
        }
    }
}

/// Sends one command to the control socket at `path`, and returns the text of the response.
///
/// # Errors
/// The socket is not served, no response arrives within 20 s, or the response is an `error`.
pub fn ask(path: &Path, command: &str) -> io::Result<String> {
    let mut stream = UnixStream::connect(path)?;
    stream.set_read_timeout(Some(ANSWER_BOUND))?;
    stream.set_write_timeout(Some(ANSWER_BOUND))?;
    stream.write_all(format!("{command}\n").as_bytes())?;
    let mut answer = String::new();
    BufReader::new(stream).take(1 << 20).read_line(&mut answer)?;
    let answer = answer.trim_end();
    match (answer, answer.strip_prefix("ok "), answer.strip_prefix("error: ")) {
        ("ok", ..) => Ok(String::new()),
        (_, Some(words), _) => Ok(words.to_string()),
        (_, _, Some(words)) => Err(io::Error::other(words.to_string())),
        _ => Err(io::Error::other(format!("no answer to `{command}`, but `{answer}`"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn echo(dir: &Path) -> (PathBuf, Control) {
        let path = dir.join("control");
        let handle_command = |line: &str| match line {
            "quiet" => Ok(String::new()),
            "bad" => Err("that is bad".to_string()),
            line => Ok(format!("<{line}>")),
        };
        let control = Control::serve(&path, Arc::new(handle_command)).unwrap();
        (path, control)
    }

    #[test]
    fn control_server_responds_and_removes_its_socket_on_exit() {
        let dir = tempfile::tempdir().unwrap();
        let (path, control) = echo(dir.path());
        assert_eq!(ask(&path, "quiet").unwrap(), "");
        assert_eq!(ask(&path, "a b").unwrap(), "<a b>");
        assert_eq!(ask(&path, "bad").unwrap_err().to_string(), "that is bad");
        drop(control);
        assert!(!path.exists());
        assert!(ask(&path, "quiet").is_err());
    }

    #[test]
    fn stale_control_socket_is_replaced_and_live_one_is_not() {
        let dir = tempfile::tempdir().unwrap();
        drop(UnixListener::bind(dir.path().join("control")).unwrap());
        let (path, control) = echo(dir.path());
        assert_eq!(ask(&path, "x").unwrap(), "<x>");
        assert!(Control::serve(&path, Arc::new(|_: &str| Ok(String::new()))).is_err());
        assert_eq!(ask(&path, "x").unwrap(), "<x>");
        drop(control);
    }

    #[test]
    fn command_over_the_length_limit_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let (path, _control) = echo(dir.path());
        let error = ask(&path, &"x".repeat(COMMAND_BYTES_MAX - 1)).map(|words| words.len());
        assert_eq!(error.unwrap(), COMMAND_BYTES_MAX + 1);
        let mut stream = UnixStream::connect(&path).unwrap();
        // The server may close before all of it is written.
        let _ = stream.write_all(&[b'x'; COMMAND_BYTES_MAX]);
        let mut answer = String::new();
        BufReader::new(stream).read_line(&mut answer).unwrap();
        assert!(answer.starts_with("error: a command is one line"), "{answer}");
    }
}

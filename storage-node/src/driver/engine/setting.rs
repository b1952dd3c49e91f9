//! The setting `io_engine`, and what it resolves to on a host.

use std::str::FromStr;
use std::{fmt, io};

use rustix::io::Errno;

use super::Backend;

/// An I/O engine of a storage node. Both use the same on-disk format and give the same durability.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IoEngine {
    /// One io_uring for the device and its sockets. This is the faster engine.
    IoUring,
    /// epoll for the sockets, and a pool of threads with blocking system calls for the device.
    Threads,
}

impl IoEngine {
    /// The engine's name in the configuration, in the API and in metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            IoEngine::IoUring => "io_uring",
            IoEngine::Threads => "threads",
        }
    }
}

/// The value of `io_engine` under `[node]`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum IoEngineSetting {
    /// Use io_uring if it is available, and threads otherwise.
    #[default]
    Auto,
    /// Use io_uring, and fail if it is not available.
    IoUring,
    /// Use threads.
    Threads,
}

impl IoEngineSetting {
    /// Finds the engine that this process would get, by creating one and dropping it. No device is touched.
    ///
    /// # Errors
    /// The setting requires io_uring and it is not available, or the process has no file descriptors left.
    pub fn probe(self) -> Result<EngineChoice, EngineError> {
        let (backend, fallback) = Backend::new(self)?;
        let engine = backend.kind();
        Ok(EngineChoice { engine, fallback })
    }
}

impl fmt::Display for IoEngineSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            IoEngineSetting::Auto => "auto",
            IoEngineSetting::IoUring => IoEngine::IoUring.as_str(),
            IoEngineSetting::Threads => IoEngine::Threads.as_str(),
        })
    }
}

impl FromStr for IoEngineSetting {
    type Err = String;

    fn from_str(text: &str) -> Result<IoEngineSetting, String> {
        let all = [
            IoEngineSetting::Auto,
            IoEngineSetting::IoUring,
            IoEngineSetting::Threads,
        ];
        all.into_iter()
            .find(|setting| setting.to_string() == text)
            .ok_or_else(|| format!("unknown I/O engine `{text}`: set `io_engine` to `auto`, `io_uring` or `threads`"))
    }
}

/// The result of [`IoEngineSetting::probe`].
#[derive(Debug)]
pub struct EngineChoice {
    /// The engine that a device would use.
    pub engine: IoEngine,
    /// The reason why io_uring is unavailable, if the setting `auto` fell back to the `threads` engine. `None` if there
    /// was no fallback.
    pub fallback: Option<IoUringUnavailable>,
}

/// The kernel's refusal to create or run an io_uring. Its text names the usual cause of the error number.
#[derive(Debug)]
pub struct IoUringUnavailable(pub(super) io::Error);

impl fmt::Display for IoUringUnavailable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "io_uring is not available: {}", self.0)?;
        f.write_str(match Errno::from_io_error(&self.0) {
            Some(Errno::PERM | Errno::ACCESS) => {
                "; a seccomp profile (as in Docker), a security module or `sysctl kernel.io_uring_disabled` blocks it"
            }
            Some(Errno::NOSYS) => "; a seccomp profile (as in Podman) blocks it, or the kernel was built without it",
            Some(Errno::NOMEM) => "; the locked memory limit (`ulimit -l`) is too low for io_uring",
            _ => "",
        })
    }
}

/// The reason why no I/O engine could be created.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// The setting is `io_uring`, and the kernel refuses it.
    #[error("`io_engine` is `io_uring`, but {0}. Allow io_uring, or set `io_engine = \"auto\"` under [node]")]
    IoUringRequired(IoUringUnavailable),
    /// The epoll instance or the eventfd of the engine `threads` could not be created.
    #[error("the I/O engine `threads` can't start: {0}. Check the limit of open files (`ulimit -n`)")]
    Threads(#[source] io::Error),
}

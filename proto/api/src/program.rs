//! What only the program knows of itself. Libraries learn it at run time, so that a new commit recompiles none of them.

use std::sync::OnceLock;

/// The program that this library is a part of.
#[derive(Clone, Copy, Debug)]
pub struct Program {
    /// What `--version` prints.
    pub version: &'static str,
    /// Makes this process's part of a support bundle. It may block.
    pub diagnostics: fn() -> Vec<u8>,
}

static PROGRAM: OnceLock<Program> = OnceLock::new();

impl Program {
    /// Makes this the program of the process. Only the first call counts.
    pub fn install(self) {
        PROGRAM.get_or_init(|| self);
    }

    /// The installed program. Without one, it has the library's version and no diagnostics.
    pub fn current() -> Program {
        PROGRAM.get().copied().unwrap_or(Program {
            version: env!("CARGO_PKG_VERSION"),
            diagnostics: Vec::new,
        })
    }
}

/// The version of the program, with its commit if that is known.
pub fn version() -> &'static str {
    Program::current().version
}

/// The name of this host; `localhost` where the system does not tell.
pub fn host_name() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    match name.trim() {
        "" => "localhost".to_string(),
        name => name.to_string(),
    }
}

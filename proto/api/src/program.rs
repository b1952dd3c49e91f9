//! Version and diagnostics hook of the running binary. They are passed to libraries at run time, so that a new commit
//! does not recompile every library.

use std::sync::OnceLock;

use cairn_proto::level::{FEATURE_LEVEL, Level};

/// Information about the binary that this library is linked into.
#[derive(Clone, Copy, Debug)]
pub struct Program {
    /// Version string printed by `--version`.
    pub version: &'static str,
    /// The newest feature level that the process supports.
    pub level: Level,
    /// Function that produces this process's contribution to a support bundle. May block.
    pub diagnostics: fn() -> Vec<u8>,
}

static PROGRAM: OnceLock<Program> = OnceLock::new();

impl Program {
    /// Registers this value for the entire process. Only the first call has an effect.
    pub fn install(self) {
        PROGRAM.get_or_init(|| self);
    }

    /// Returns the value registered with `install`, or else a default with the library's version and empty diagnostics.
    pub fn current() -> Program {
        PROGRAM.get().copied().unwrap_or(Program {
            version: env!("CARGO_PKG_VERSION"),
            level: FEATURE_LEVEL,
            diagnostics: Vec::new,
        })
    }
}

/// Returns the feature level of the running process: [`FEATURE_LEVEL`], except in tests of upgrades. Only drivers call
/// this. State machines get the level in their configuration, because the simulator mixes levels in one process.
pub fn program_level() -> Level {
    Program::current().level
}

/// Returns the version of the running binary, including its commit if known.
pub fn version() -> &'static str {
    Program::current().version
}

/// Returns the name of this host, or `localhost` if it can't be determined.
pub fn host_name() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    match name.trim() {
        "" => "localhost".to_string(),
        name => name.to_string(),
    }
}

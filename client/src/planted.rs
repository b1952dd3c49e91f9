//! Selects the deliberately planted bug of a test build, which is used to check that tests detect it. Such a build runs
//! only if an environment variable names one bug, or explicitly none: the same program without a bug must pass the
//! tests that find the bugs.

use std::sync::OnceLock;

pub use cairn_proto::planted::{BUILT_IN, Planted};

/// The environment variable that selects the deliberately planted bug of a test build.
pub const VARIABLE: &str = "CAIRN_PLANTED";

static CHOSEN: OnceLock<Planted> = OnceLock::new();

/// Activates the deliberate bug that the environment variable selects, for the rest of the process. Such bugs exist
/// only in test builds, to check that the tests detect them; in other builds this does nothing.
///
/// # Errors
/// A message if the variable names no valid choice, or more than one. The process must not serve I/O then.
pub fn choose() -> Result<(), String> {
    if !BUILT_IN {
        return Ok(());
    }
    let refused = |message: &str| {
        format!(
            "this is a test build with deliberately injected bugs (feature `canary`), and it refuses to serve: \
             {message}"
        )
    };
    let name = std::env::var(VARIABLE).map_err(|_| {
        refused(&format!(
            "rebuild it with `cargo build`. Only tests select an injected bug, with {VARIABLE}"
        ))
    })?;
    let planted = Planted::named(&name).map_err(|message| refused(&message))?;
    CHOSEN.get_or_init(|| planted);
    Ok(())
}

/// Returns the planted bug that `choose` has activated; by default none.
pub fn chosen() -> Planted {
    CHOSEN.get().copied().unwrap_or_default()
}

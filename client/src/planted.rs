//! The planted bug of a process. A build with planted bugs serves only with the one that its environment names, or with
//! none if it says so: the same program without any of them must pass what finds them.

use std::sync::OnceLock;

pub use cairn_proto::planted::{BUILT_IN, Planted};

/// Names the planted bug of a process.
pub const VARIABLE: &str = "CAIRN_PLANTED";

static CHOSEN: OnceLock<Planted> = OnceLock::new();

/// Chooses, for the rest of the process, what the environment names. A build without planted bugs has nothing to
/// choose.
///
/// # Errors
/// It names nothing, or more than one: such a process must not serve. In words.
pub fn choose() -> Result<(), String> {
    if !BUILT_IN {
        return Ok(());
    }
    let refused = |words: &str| format!("this build has planted bugs (feature `canary`) and serves nothing: {words}");
    let name = std::env::var(VARIABLE).map_err(|_| {
        refused(&format!(
            "build it anew with `cargo build`. Only tests name a bug, in {VARIABLE}"
        ))
    })?;
    let planted = Planted::named(&name).map_err(|words| refused(&words))?;
    CHOSEN.get_or_init(|| planted);
    Ok(())
}

/// The bug that was chosen.
pub fn chosen() -> Planted {
    CHOSEN.get().copied().unwrap_or_default()
}

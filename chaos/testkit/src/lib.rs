//! Test utilities shared by Cairn's tests, `chaos live` and the benchmarks. The crate drives programs from outside, and
//! links none of the product's servers or clients.
//!
//! | purpose | modules |
//! |---|---|
//! | any test | [`seeds`], [`rng`], [`wait`], [`tools`] |
//! | processes | [`process`], [`addresses`], [`scrape`], [`signals`] |
//! | clusters | [`dev`] runs `cairn dev`; [`cluster`] starts each process by its own command line |
//! | guests | [`nbd`], [`nvme`], [`vhost`], [`tls`], [`stamped`], [`fio`], [`machine`] and [`linux`] (QEMU) |
//! | backup stores and mirrors | [`s3`], [`peer_link`] |
//! | formats | [`golden`], [`samples`] |
//! | faults | [`inject`], [`meta_disk`], [`seccomp`] |

#![allow(
    clippy::disallowed_methods,
    reason = "this crate watches real processes in real time; the simulator takes only `rng` from it"
)]

pub mod addresses;
pub mod cluster;
pub mod dev;
pub mod fio;
pub mod golden;
pub mod inject;
pub mod linux;
pub mod loop_device;
pub mod machine;
pub mod meta_disk;
pub mod nbd;
pub mod nvme;
pub mod peer_link;
pub mod process;
pub mod rng;
pub mod s3;
pub mod samples;
pub mod scrape;
pub mod seccomp;
pub mod signals;
pub mod stamped;
pub mod tls;
pub mod tools;
pub mod vhost;
pub mod wait;

/// How many seeds or cases a test tries: `quick`, unless `CAIRN_SEEDS` is `full` (as in `.ci/run`) or a number.
///
/// # Panics
/// The variable has another value.
pub fn seeds(quick: u64, full: u64) -> u64 {
    match std::env::var("CAIRN_SEEDS").as_deref() {
        Err(_) => quick,
        Ok("full") => full,
        Ok(count) => count.parse().expect("CAIRN_SEEDS is `full` or a number"),
    }
}

/// Returns whether a test may run that takes too long without optimisation, which is so if `CAIRN_SEEDS` is set.
/// Otherwise reports the test as skipped. If the test also works with fewer cases, prefer [`seeds`].
pub fn runs_long_tests() -> bool {
    seeds(0, 1) > 0 || tools::skip("takes long, and runs in .ci/run or with CAIRN_SEEDS=full")
}

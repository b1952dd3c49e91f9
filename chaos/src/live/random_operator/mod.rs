//! `--scenario random-operator`: several users run random commands on two paired clusters, beside faults.
//!
//! Reading order: `step` and `commands` (what a user does), `contents`, `protection` and `model` (what the user may
//! expect), `faults`, `teardown` and `tally`. These are pure. `sites`, `user` and `inject` do the I/O.

mod commands;
mod contents;
mod faults;
mod inject;
mod limits;
mod model;
mod protection;
mod sites;
mod step;
mod tally;
mod teardown;
mod user;
mod view;

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, thread};

use self::commands::Chooser;
pub use self::faults::FAULTS;
use self::limits::SETTLE_BOUND;
use self::sites::{Sites, lock};
pub use self::tally::Tally;
use self::tally::check_space;
use self::user::User;
use self::view::Site;
use super::report::{Failure, FailureKind};
use super::stop;

/// The time for which the users take random steps, unless the options say otherwise. The whole run then lasts at most
/// 15 minutes.
pub const SPAN: Duration = Duration::from_secs(9 * 60);

/// The settings of a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The `cairn` program.
    pub program: PathBuf,
    /// Additional environment variables for all its processes.
    pub env: Vec<(&'static str, String)>,
    /// An existing directory, which gets the timeline and the logs.
    pub dir: PathBuf,
    /// Chooses the faults, and each user's random numbers.
    pub seed: u64,
    /// The number of concurrent users.
    pub users: u8,
    /// The time for which the users take random steps.
    pub span: Duration,
    /// The names of the [`FAULTS`] to inject. If empty, all are injected.
    pub only: Vec<String>,
    /// Whether the first finding ends the run, as in the search for a planted bug.
    pub ends_at_finding: bool,
    /// Whether the timeline is printed to standard error.
    pub is_told: bool,
}

/// Runs the scenario. Unless the options say otherwise, it goes on after a finding, and returns all of them.
pub fn run(options: &Options) -> Tally {
    let mut tally = Tally::default();
    match Sites::start(options) {
        Ok(sites) => {
            if let Err(finding) = play(&sites, options) {
                sites.report(finding);
            }
            tally = std::mem::take(&mut lock(&sites.tally));
            tally.check_successes();
        }
        Err(failure) => tally.add(stop::judged(failure)),
    }
    if let (Err(stopped), None) = (stop::check(), tally.worst()) {
        tally.add(stopped);
    }
    tally
}

fn play(sites: &Sites, options: &Options) -> Result<(), Failure> {
    let new_bytes = [used_bytes(sites, Site::A)?, used_bytes(sites, Site::B)?];
    let user = |number| User::new(sites, Chooser::new(options.seed, number), options.dir.clone());
    let mut users = Vec::from_iter((1..=options.users).map(user));
    let plan = faults::plan(options.seed, options.span, &options.only);
    // This thread restarts the processes, because they may be set to die with the thread that has started them.
    let inject = || inject::inject_all(sites, &plan, options.span);
    in_parallel(sites, &mut users, |user| user.work(options.span), inject);
    if let Err(finding) = inject::check_processes(sites) {
        sites.report(finding);
    }
    sites.note("the users read everything");
    in_parallel(sites, &mut users, User::read_all, || ());
    sites.note("the users delete everything");
    in_parallel(sites, &mut users, User::delete_all, || ());
    for site in Site::BOTH {
        sites.demand(site, "backup sweep --grace 0s")?;
    }
    let end = sites.now() + SETTLE_BOUND;
    for site in Site::BOTH {
        let is_empty = || check_empty(sites, site, new_bytes[site as usize]);
        if let Err(finding) = sites.repeat(|| sites.is_past(end), is_empty) {
            sites.report(finding);
        }
    }
    inject::check_processes(sites)
}

/// Runs `work` for each user on a thread of its own, and `beside` on this one.
fn in_parallel<'a>(
    sites: &Sites,
    users: &mut [User<'a>],
    work: impl Fn(&mut User<'a>) -> Result<(), Failure> + Sync,
    beside: impl FnOnce(),
) {
    thread::scope(|scope| {
        for user in users {
            scope.spawn(|| work(user).unwrap_or_else(|finding| sites.report(finding)));
        }
        beside();
    });
}

/// Returns the space that a site uses on its devices, and in its store.
fn used_bytes(sites: &Sites, site: Site) -> Result<[u64; 2], Failure> {
    let store = sites.dev(site).path().join("backups");
    // A deletion may use the store's reserve up, and the next backup fills it again.
    let reserve = bytes_below(&store.join("reserve"));
    Ok([
        sites.status(site)?.used_bytes,
        bytes_below(&store).saturating_sub(reserve),
    ])
}

fn bytes_below(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| bytes_below(&entry.path())).sum(),
        Err(_) => fs::metadata(path).map_or(0, |file| file.len()),
    }
}

/// Checks that an emptied site has its space back, and has no problem left.
fn check_empty(sites: &Sites, site: Site, new_bytes: [u64; 2]) -> Result<(), Failure> {
    let bytes = used_bytes(sites, site)?;
    let places = ["the cluster", "its store"].into_iter().enumerate();
    let mut wrong = Vec::from_iter(places.filter_map(|(at, what)| check_space(what, new_bytes[at], bytes[at]).err()));
    let problems = sites.status(site)?.problems;
    wrong.extend(problems.iter().map(|it| format!("{}: {}", it.code, it.message)));
    if wrong.is_empty() {
        return Ok(());
    }
    let words = format!("at {site}, after everything was deleted: {}", wrong.join("; "));
    Err(Failure::new(FailureKind::Unhealed, words))
}

//! Chooses what a user does next. The choice depends only on the random numbers and on what the sites have listed.
//!
//! Each command of `cairn` has an [`Entry`] here, or a reason in `exempt.rs`. A test compares both with the reference.

mod backups;
#[cfg(test)]
mod exempt;
mod mirrors;
mod settings;
mod snapshots;
#[cfg(test)]
mod tests;
mod volumes;

use std::collections::BTreeSet;

use cairn_testkit::rng::Rng;

use super::limits::{RANGE_BLOCKS_MAX, REPLICAS, VOLUMES_MAX};
use super::protection::{Guard, guards};
use super::step::{Action, Effect, NewVolume, Step};
use super::view::{Site, View, Volume};

/// The factor by which a command is preferred until it has succeeded once.
const UNTRIED_FACTOR: u32 = 3;

/// Steps that are taken in a row, until one fails.
pub(super) type Sequence = Vec<Step>;

/// One way to use a command: its name, its weight, and a function that draws a sequence with it, if one makes sense.
#[derive(Clone, Copy)]
struct Entry(&'static str, u32, fn(&mut Draw) -> Option<Sequence>);

const GUESTS: &[Entry] = &[
    Entry("guest write", 40, write),
    Entry("guest discard", 6, discard),
    Entry("guest read", 16, read),
    Entry("look", 5, |draw| Some(vec![Step::new(draw.site, Action::Look)])),
];

fn entries() -> impl Iterator<Item = Entry> {
    let tables = [
        GUESTS,
        volumes::ENTRIES,
        settings::ENTRIES,
        snapshots::ENTRIES,
        backups::ENTRIES,
        mirrors::ENTRIES,
    ];
    tables.into_iter().flatten().copied()
}

/// Returns the names of all steps that count.
pub(super) fn names() -> BTreeSet<&'static str> {
    entries().map(|entry| entry.0).filter(|name| *name != "look").collect()
}

/// The random numbers and the counters of one user.
pub(super) struct Chooser {
    /// The name of the user, and of their mirror and profile. The names of their volumes start with it and a hyphen.
    user: String,
    rng: Rng,
    /// The last number that was used for a name or a stamp. No two users have the same numbers.
    serial: u32,
    /// The commands that have succeeded.
    pub succeeded: BTreeSet<String>,
}

impl Chooser {
    pub(super) fn new(seed: u64, number: u8) -> Chooser {
        let user = format!("u{number}");
        Chooser {
            rng: Rng::stream(seed, &user),
            user,
            serial: u32::from(number) << 24,
            succeeded: BTreeSet::new(),
        }
    }

    pub(super) fn user(&self) -> &str {
        &self.user
    }

    /// Draws the next sequence. It lowers replicas only if `may_lower` is set, and then raises them again.
    pub(super) fn choose(&mut self, views: [&View; 2], may_lower: bool) -> Sequence {
        let entries = Vec::from_iter(entries());
        let weight = |entry: &Entry| {
            let is_untried = entry.0 != "look" && !self.succeeded.contains(entry.0);
            entry.1 * if is_untried { UNTRIED_FACTOR } else { 1 }
        };
        let weights = Vec::from_iter(entries.iter().map(weight));
        // This ends, because a look is always possible.
        loop {
            let site = *self.rng.pick(&Site::BOTH);
            let Entry(_, _, draw) = entries[self.rng.weighted(&weights)];
            if let Some(sequence) = draw(&mut self.draw(site, views, may_lower)) {
                return sequence;
            }
        }
    }

    fn draw<'a>(&'a mut self, site: Site, views: [&'a View; 2], may_lower: bool) -> Draw<'a> {
        Draw {
            site,
            view: views[site as usize],
            peer: views[site.other() as usize],
            user: &self.user,
            rng: &mut self.rng,
            serial: &mut self.serial,
            may_lower,
        }
    }
}

/// Returns whether a sequence leaves a volume with too few replicas for a host to go down, for some time.
pub(super) fn lowers_replicas(sequence: &[Step]) -> bool {
    let mut effects = sequence.iter().flat_map(|step| &step.effects);
    effects.any(|effect| matches!(effect, Effect::Ends(_, Guard::Replicas(_))))
}

/// What an entry draws from.
struct Draw<'a> {
    site: Site,
    view: &'a View,
    /// The view of the other site.
    peer: &'a View,
    user: &'a str,
    rng: &'a mut Rng,
    serial: &'a mut u32,
    may_lower: bool,
}

impl<'a> Draw<'a> {
    fn one_in(&mut self, count: u64) -> bool {
        self.rng.chance(1, count)
    }

    /// Returns `words` in one of `count` cases, and otherwise nothing.
    fn maybe(&mut self, count: u64, words: &'static str) -> &'static str {
        if self.one_in(count) { words } else { "" }
    }

    fn pick<T>(&mut self, items: impl IntoIterator<Item = T>) -> Option<T> {
        let mut items = Vec::from_iter(items);
        (!items.is_empty()).then(|| items.swap_remove(self.rng.index(items.len())))
    }

    fn within(&mut self, low: usize, high: usize) -> usize {
        self.rng.within(low as u64, high as u64) as usize
    }

    fn stamp(&mut self) -> u32 {
        *self.serial += 1;
        *self.serial
    }

    fn number(&mut self) -> u32 {
        self.stamp() & 0xff_ffff
    }

    fn name(&mut self) -> String {
        let number = self.number();
        format!("{}-v{number}", self.user)
    }

    /// Returns the name for one more volume, if the user may have one.
    fn new_name(&mut self) -> Option<String> {
        (self.view.live().count() < VOLUMES_MAX).then(|| self.name())
    }

    /// Picks a volume that a guest may use.
    fn volume(&mut self) -> Option<&'a Volume> {
        self.volume_where(|_| true)
    }

    fn volume_where(&mut self, is_wanted: impl Fn(&Volume) -> bool) -> Option<&'a Volume> {
        self.pick(self.view.live().filter(|it| it.is_usable() && is_wanted(it)))
    }

    /// Returns the protection of `volume` that a copy or a clone of it must have too.
    fn inherited(&self, volume: &Volume, with_schedules: bool) -> Vec<Guard> {
        let mut all = guards(self.view, volume);
        all.retain(|guard| match guard {
            Guard::Replicas(_) | Guard::Encrypted | Guard::Kek(_) => true,
            Guard::Schedule(_) => with_schedules,
            _ => false,
        });
        all.into_iter().collect()
    }

    fn run(&self, line: impl Into<String>) -> Step {
        Step::run(self.site, line)
    }

    /// Returns the step, and in half of the cases a read of `path` after it. A volume that is not read stays idle.
    fn then_read(&mut self, step: Step, path: &str) -> Sequence {
        let read = Step::new(self.site, Action::Read(path.to_string()));
        if self.one_in(2) { vec![step, read] } else { vec![step] }
    }

    fn creating(&mut self, line: String, new: NewVolume) -> Sequence {
        let name = new.name.clone();
        self.then_read(self.run(line).with([Effect::Creates(new)]), &name)
    }

    fn change_blocks(&mut self, volume: &Volume, stamp: u32) -> Step {
        let start = self.within(0, volume.blocks() - 1);
        let end = volume.blocks().min(start + self.within(1, RANGE_BLOCKS_MAX));
        Step::new(self.site, Action::Write(volume.name.clone(), start..end, stamp))
    }

    fn write(&mut self, volume: &Volume) -> Step {
        let stamp = self.stamp();
        self.change_blocks(volume, stamp)
    }
}

/// The protection of a volume that is created without options.
fn default_guards() -> Vec<Guard> {
    vec![Guard::Replicas(REPLICAS)]
}

fn write(draw: &mut Draw) -> Option<Sequence> {
    let volume = draw.volume()?;
    Some(vec![draw.write(volume)])
}

fn discard(draw: &mut Draw) -> Option<Sequence> {
    let volume = draw.volume()?;
    Some(vec![draw.change_blocks(volume, 0)])
}

fn read(draw: &mut Draw) -> Option<Sequence> {
    let volume = draw.volume()?;
    let snapshot = draw.pick(draw.view.snapshots_of(volume.id)).filter(|_| draw.one_in(2));
    let path = snapshot.map_or_else(|| volume.name.clone(), |it| it.path());
    Some(vec![Step::new(draw.site, Action::Read(path))])
}

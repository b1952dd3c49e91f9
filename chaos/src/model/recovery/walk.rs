//! Random scenarios for the recovery model. Purely random steps rarely reach a second recovery, so each walk starts
//! from the scenarios of up to three rules and mutates them at random.

use std::ops::Range;

use cairn_testkit::rng::Rng;

use super::play;
use super::rules::Rule;
use super::step::{Step, VERBS};
use super::world::{CLIENTS, CLUSTERS_MAX, DEVICES, Devices, VOLUMES_MAX};

/// Maximum number of random changes to the story of one walk.
const CHANGES_MAX: u64 = 24;

/// Takes one random walk for each seed. Returns the first seed that violates an invariant, with its scenario reduced to
/// the necessary steps.
pub fn search(seeds: Range<u64>, without: Option<Rule>) -> Option<(u64, Vec<Step>)> {
    let stories: Vec<Vec<Step>> = Rule::ALL.iter().map(|rule| rule.story()).collect();
    let mut walks = seeds.map(|seed| (seed, draw(&mut Rng::stream(seed, "recovery"), &stories)));
    let (seed, story) = walks.find(|(_, story)| play(story, without).is_err())?;
    Some((seed, shorten(story, without)))
}

fn draw(rng: &mut Rng, stories: &[Vec<Step>]) -> Vec<Step> {
    let mut story = rng.pick(stories).clone();
    for _ in 0..rng.below(3) {
        let other = rng.pick(stories);
        story.truncate(1 + story.len() / 2 + rng.index(story.len()));
        story.extend(&other[rng.index(other.len())..]);
    }
    for _ in 0..rng.within(1, CHANGES_MAX) {
        let at = rng.index(story.len());
        let other = rng.pick(stories);
        match rng.below(8) {
            0 if at > 0 => _ = story.remove(at),
            1 if at > 1 => story.swap(at - 1, at),
            2 => story[0] = other[0],
            3 => story[at] = vary(rng, story[at]),
            4 | 5 => story.insert(at + 1, *rng.pick(other)),
            _ => {
                let step = Step::new(rng.pick(VERBS).0);
                story.insert(at + 1, (0..rng.below(4)).fold(step, |step, _| vary(rng, step)));
            }
        }
    }
    story
}

/// Returns `step` with one of its arguments changed at random.
fn vary(rng: &mut Rng, mut step: Step) -> Step {
    match rng.below(7) {
        0 => step.client = rng.index(CLIENTS),
        1 => step.volume = rng.index(VOLUMES_MAX),
        2 => step.group = rng.index(2),
        3 => step.cluster = Some(rng.index(CLUSTERS_MAX)),
        4 => step.devices = Devices::ALL.filter(|_| rng.chance(1, 2)),
        5 => step.devices = Devices::one(rng.index(DEVICES)),
        _ => step.second = Devices::one(rng.index(DEVICES)),
    }
    step
}

/// Removes each step without which the story still breaks a promise.
fn shorten(mut story: Vec<Step>, without: Option<Rule>) -> Vec<Step> {
    loop {
        let mut shorter = (0..story.len()).map(|at| [&story[..at], &story[at + 1..]].concat());
        match shorter.find(|shorter| play(shorter, without).is_err()) {
            Some(shorter) => story = shorter,
            None => return story,
        }
    }
}

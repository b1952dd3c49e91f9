//! Fuzzing of every decoder of external input. Well-formed inputs are mutated according to a seed and passed to the
//! decoder.
//!
//! A target fails by panicking, either in the decoder's own assertions or in the target's checks of the result. A seed
//! always produces the same inputs, so `chaos fuzz --target T --seed N` reproduces a failure.

mod backup;
mod images;
pub(crate) mod mutate;
mod nvme;
mod store;
mod targets;
mod trust;
mod vhost;
mod views;
mod wrapped_key;

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};

use cairn_testkit::rng::Rng;

/// Every target.
pub fn targets() -> impl Iterator<Item = &'static Target> {
    targets::TARGETS
        .iter()
        .chain(&store::TARGETS)
        .chain(trust::TARGETS)
        .chain(&vhost::TARGETS)
        .chain(&backup::TARGETS)
        .chain(&images::TARGETS)
        .chain([&wrapped_key::TARGET, &nvme::TARGET])
}

/// A fuzz target: a decoder of external input, with its seed corpus.
pub struct Target {
    /// The value for `chaos fuzz --target`.
    pub name: &'static str,
    /// Description of the decoder's input.
    pub what: &'static str,
    /// Relative cost of one input: 1 for a decoder of a few bytes. The number of runs is divided by it, so that slow
    /// targets get fewer inputs.
    pub cost: u64,
    /// Returns the well-formed inputs from which mutation starts.
    pub corpus: fn() -> Vec<Vec<u8>>,
    /// Recomputes the checksums of a mutated input, so that the mutation reaches the code behind them.
    pub fix_checksums: fn(&mut [u8]),
    /// Decodes an input, and panics if the result is wrong.
    pub run: fn(&[u8]),
}

/// A fuzz input that made a target panic.
#[derive(Debug)]
pub struct Failure {
    /// Name of the target.
    pub target: &'static str,
    /// The seed of the run.
    pub seed: u64,
    /// Index of the input within the run.
    pub input_number: u64,
    /// The input.
    pub input: Vec<u8>,
    /// The panic message.
    pub panic: String,
    /// The target's [`Target::cost`], which is needed to compute `--runs` for the replay command.
    pub cost: u64,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Failure {
            target,
            seed,
            input_number,
            panic,
            cost,
            ..
        } = self;
        writeln!(
            f,
            "{target} did not survive input {input_number} of seed {seed}: {panic}"
        )?;
        write!(f, "the input, {} bytes in hexadecimal: ", self.input.len())?;
        self.input.iter().try_for_each(|byte| write!(f, "{byte:02x}"))?;
        let runs = (input_number + 1) * cost;
        write!(
            f,
            "\nreplay it: chaos fuzz --target {target} --seed {seed} --runs {runs}"
        )
    }
}

/// Runs a target on `runs` inputs from one seed, or on fewer if its inputs are expensive.
pub fn fuzz(target: &Target, seed: u64, runs: u64) -> Result<(), Box<Failure>> {
    let corpus = (target.corpus)();
    let mut rng = Rng::stream(seed, target.name);
    for input_number in 0..runs.div_ceil(target.cost) {
        let mut input = mutate::mutated(&corpus, &mut rng);
        if rng.below(4) > 0 {
            (target.fix_checksums)(&mut input);
        }
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| (target.run)(&input))) {
            let message = panic.downcast_ref::<String>().cloned();
            let message = message.or_else(|| panic.downcast_ref::<&str>().map(|message| message.to_string()));
            let panic = message.unwrap_or_else(|| "a panic without a message".to_string());
            return Err(Box::new(Failure {
                target: target.name,
                seed,
                input_number,
                input,
                panic,
                cost: target.cost,
            }));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_target_survives_a_few_thousand_inputs() {
        if !cairn_testkit::runs_long_tests() {
            return;
        }
        for target in targets() {
            if let Err(failure) = fuzz(target, 1, 4000) {
                panic!("{failure}");
            }
        }
    }

    #[test]
    fn unmutated_seed_inputs_decode() {
        if !cairn_testkit::runs_long_tests() {
            return;
        }
        for target in targets() {
            let corpus = (target.corpus)();
            assert!(!corpus.is_empty(), "{} has nothing to begin with", target.name);
            corpus.iter().for_each(|input| (target.run)(input));
        }
    }

    /// Checks that the fuzzer catches a target's panic, and that the same seed finds the same input again.
    #[test]
    fn a_target_that_panics_is_reported_with_its_input() {
        let planted = Target {
            name: "planted",
            what: "panics on a zero byte in third place",
            cost: 1,
            corpus: || vec![vec![1, 2, 3, 4]],
            fix_checksums: |_| (),
            run: |input| assert!(input.get(2) != Some(&0), "a zero in third place"),
        };
        let failure = fuzz(&planted, 7, 10_000).expect_err("the planted bug is found");
        assert_eq!(failure.input[2], 0);
        assert!(failure.panic.contains("a zero in third place"));
        assert_eq!(fuzz(&planted, 7, 10_000).unwrap_err().input, failure.input);
    }
}

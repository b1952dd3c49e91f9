//! Runs production's client core, replica hosts and stores in virtual time, over models of devices and of a network.
//! The load of the machine changes no figure, and two runs print the same. See "The model" in `DESIGN.md`.
//!
//! Reading order: [`script`] and [`step`] parse a command, `cluster` runs it on the [`device`] model and returns
//! [`figures`], and `scenarios` compares those with their bounds.

mod agenda;
mod client;
mod cluster;
mod copier;
pub mod device;
pub mod figures;
mod hollow;
mod load;
mod meta;
mod network;
mod node;
mod scenarios;
pub mod script;
pub mod step;
#[cfg(test)]
mod tests;

use self::scenarios::Selection;
use self::script::Script;

/// A point in virtual time, or a span of it, in nanoseconds.
pub type Nanos = u64;

const MICROSECOND: Nanos = 1000;
const MILLISECOND: Nanos = 1000 * MICROSECOND;
const SECOND: Nanos = 1000 * MILLISECOND;
const MIB: u64 = 1 << 20;

/// The steps to run or, without any, the scenarios.
#[derive(clap::Args, Debug)]
pub struct ModelOptions {
    #[command(flatten)]
    selection: Selection,
    #[command(flatten)]
    script: Script,
}

/// Prints the figures of each step. Without steps, prints each row of the scenarios beside its bound.
///
/// # Errors
/// A bound is missed, an operation fails, or the options are invalid.
pub fn run(options: &ModelOptions) -> anyhow::Result<()> {
    if options.script.steps.is_empty() {
        return scenarios::run(&options.selection);
    }
    options.script.run(|step, figures| println!("{}", figures.line(step)))
}

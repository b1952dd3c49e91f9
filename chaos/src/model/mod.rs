//! An executable model of the replication protocol, with a model checker. It has one group on three devices plus a
//! spare, a few successive holders (coordinators), an adversarial network, and an observer that checks the guarantees
//! (*promises*) in every reachable state.
//!
//! The model is meant to be read. `proto/RULES.md` states the rules in prose, and these modules state them in code:
//! - [`state`]: the state of the metadata servers, devices and holders;
//! - [`device`]: how a device handles a request;
//! - [`coordinator`]: what a holder concludes from responses, and when it may propose a configuration change;
//! - [`message`]: the messages and the network;
//! - [`step`]: all possible transitions;
//! - [`promises`]: the invariants;
//! - [`rules`]: a switch for each rule. `chaos model --without RULE` shows what happens without it.
//!
//! The other modules explore the model. [`search`] is a breadth-first search that uses [`visited`] and [`fingerprint`],
//! and [`walk`] takes random walks. [`scope`] sets the bounds, [`canary`] and [`script`] say where to look for the
//! effect of a disabled rule, and [`story`] prints counterexamples.
//!
//! "The model" in DESIGN.md explains what is omitted, why that is sound, and how to add a rule.

pub mod canary;
pub mod coordinator;
pub mod device;
pub mod disks;
pub mod drops;
pub mod fingerprint;
pub mod guests;
pub mod initiators;
pub mod message;
pub mod mirrors;
pub mod promises;
pub mod quorums;
pub mod recovery;
pub mod rings;
pub mod rules;
pub mod scope;
pub mod script;
pub mod search;
pub mod snapshots;
pub mod state;
pub mod step;
pub mod story;
pub mod visited;
pub mod walk;
pub mod watermark;

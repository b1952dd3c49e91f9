//! The part of `chaos model` that runs the small models that are explored only by random walks.

use std::ops::Range;

use cairn_chaos::model::{drops, initiators, mirrors, quorums, rings, watermark};
use cairn_proto::planted::{self, Planted};
use serde_json::{Value, json};

use super::ModelArgs;

/// Maximum number of random walks in which a disabled rule must cause a violation.
const HUNT_WALKS: u64 = 20_000;

/// Function that runs one random walk per seed, optionally with one rule disabled. Returns the first seed that causes a
/// violation, and its description.
type Search<R> = fn(Range<u64>, Option<R>) -> Option<(u64, String)>;

/// All models that are explored only by random walks.
pub(super) const ALL: &[&dyn WalkedModel] = &[&RINGS, &WATERMARK, &DROPS, &QUORUMS, &INITIATORS, &MIRRORS];

/// A model that is explored only by random walks, whatever the type of its rules.
pub(super) trait WalkedModel {
    /// Returns the model's name for `--scope`.
    fn scope(&self) -> &'static str;

    /// Prints the model's rules.
    fn list(&self);

    /// Disables the rule `name`, and prints the resulting violation. Returns whether there is one, or `None` if this
    /// model has no such rule.
    fn without(&self, args: &ModelArgs, name: &str) -> Option<bool>;

    /// Takes random walks with all rules, then without each one. Returns whether the invariants hold and every rule
    /// proved necessary, and the results as JSON.
    fn check(&self, args: &ModelArgs) -> (bool, Value);
}

/// A [`WalkedModel`] whose rules have the type `R`.
struct Walked<R: 'static> {
    scope: &'static str,
    rules: &'static [(R, &'static str, &'static str)],
    search: Search<R>,
    /// The number of walks that `--walks` requests is divided by this, so that a model with slow walks takes fewer.
    walks_divisor: u64,
}

/// The model of vhost-user-blk virtqueues. Its walks are slow, so it takes fewer.
const RINGS: Walked<rings::Rule> = Walked {
    scope: "rings",
    rules: rings::RULES,
    search: rings::search,
    walks_divisor: 10,
};

/// The model of the stable watermark of a member that leaves its group and rejoins it.
const WATERMARK: Walked<watermark::Rule> = Walked {
    scope: "watermark",
    rules: watermark::RULES,
    search: watermark::search,
    walks_divisor: 1,
};

/// The model of a replica that its device drops and creates again.
const DROPS: Walked<drops::Rule> = Walked {
    scope: "drops",
    rules: drops::RULES,
    search: drops::search,
    walks_divisor: 1,
};

/// The model of changes to the number of replicas and the write quorum.
const QUORUMS: Walked<quorums::Rule> = Walked {
    scope: "quorums",
    rules: quorums::RULES,
    search: quorums::search,
    walks_divisor: 1,
};

/// The model of remote NVMe hosts. Its walks are slow, so it takes fewer.
const INITIATORS: Walked<initiators::Rule> = Walked {
    scope: "initiators",
    rules: initiators::RULES,
    search: initiators::search,
    walks_divisor: 5,
};

/// The model of mirrors between two clusters. Its rules are disabled by planted bugs, which only a build with the
/// feature `canary` has.
const MIRRORS: Walked<Planted> = Walked {
    scope: "mirrors",
    rules: if planted::BUILT_IN { mirrors::BUGS } else { &[] },
    search: mirrors::search,
    walks_divisor: 10,
};

impl<R: Copy> WalkedModel for Walked<R> {
    fn scope(&self) -> &'static str {
        self.scope
    }

    fn list(&self) {
        super::list_rules(self.scope, self.rules);
    }

    fn without(&self, args: &ModelArgs, name: &str) -> Option<bool> {
        let (rule, _, left_out) = self.rules.iter().find(|(_, known, _)| *known == name)?;
        let harm = (self.search)(args.seed..args.seed.saturating_add(HUNT_WALKS), Some(*rule)).map(|(_, harm)| harm);
        match args.json {
            true => println!(
                "{}",
                json!({ "without": name, "found": harm.is_some(), "story": [harm] })
            ),
            false => println!("if {left_out}: {}", harm.as_deref().unwrap_or("nothing goes wrong")),
        }
        Some(harm.is_some())
    }

    fn check(&self, args: &ModelArgs) -> (bool, Value) {
        let walks = args.walks.div_ceil(self.walks_divisor);
        let find = |walks, without| {
            let (seed, harm) = (self.search)(args.seed..args.seed.saturating_add(walks), without)?;
            Some((seed, format!("walk {seed}: {harm}")))
        };
        let headline = |(_, harm): (u64, String)| String::from_iter(harm.lines().next());
        let hunts = self.rules.iter();
        let hunts = hunts.map(|(rule, name, _)| (*name, find(HUNT_WALKS, Some(*rule)).map(headline)));
        super::report_walks(args, self.scope, walks, find(walks, None), hunts.collect())
    }
}

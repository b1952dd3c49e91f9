//! The model of the replication protocol: with all rules the promises hold, and without any one of them they do not.

use std::ops::ControlFlow;

use cairn_chaos::model::disks::search::Harm;
use cairn_chaos::model::message::{End, Message};
use cairn_chaos::model::rules::{Rule, Rules};
use cairn_chaos::model::scope::{DEEP, Reads, SCOPES, Scope};
use cairn_chaos::model::search::{self, Bounds, Found, search};
use cairn_chaos::model::state::State;
use cairn_chaos::model::step::{Action, Fate, Model};
use cairn_chaos::model::{canary, disks, story, walk};

/// One thread, so that the same is found each time.
const BOUNDS: Bounds = Bounds {
    depth: u32::MAX,
    memory: 512 << 20,
    threads: 1,
};

fn on(_: u64, _: u32, _: usize) -> ControlFlow<()> {
    ControlFlow::Continue(())
}

fn whole(scope: Scope) -> Found {
    let model = Model {
        rules: Rules::ALL,
        scope,
    };
    search(&model, &scope.start(), BOUNDS, on)
}

#[track_caller]
fn assert_kept(found: &Found) {
    assert_eq!(found.broken, None);
    assert_eq!(found.end, search::End::Complete);
    assert!(!found.crowded, "messages were lost for want of room");
}

#[test]
fn omitting_any_rule_violates_an_invariant() {
    for rule in Rule::ALL {
        let canary = canary::of(*rule);
        let found = canary.hunt(false, BOUNDS, on);
        let (broken, way) = found
            .broken
            .unwrap_or_else(|| panic!("rule {rule} can be left out and nothing happens: {:?}", found.end));
        let model = Model {
            rules: Rules::without(*rule),
            scope: canary.scope,
        };
        let (lines, told) = story::tell(&model, &canary.scope.start(), &way);
        assert_eq!(lines.len(), way.len());
        let told = told.expect("the story ends with what is broken");
        assert_eq!(
            std::mem::discriminant(&told),
            std::mem::discriminant(&broken),
            "rule {rule}"
        );
        println!("without rule {rule}: {}", rule.left_out());
        println!("  {}\n  {told}\n", lines.join("\n  "));
    }
}

#[test]
fn counterexample_start_states_pass_with_all_rules_enabled() {
    for rule in Rule::ALL {
        let canary = canary::of(*rule);
        let (model, state, _) = canary.start(Rules::ALL, false);
        let bounds = Bounds { depth: 7, ..BOUNDS };
        let found = search(&model, &state, bounds, on);
        assert_eq!(found.broken, None, "the beginning for rule {rule}");
    }
}

/// One small world: the commit tier searches larger ones with `chaos model`.
#[test]
fn takeover_with_ejection_preserves_invariants() {
    let scope = Scope {
        ejects: true,
        changes: 1,
        reads: Reads::Confirmed,
        writes: [1, 0, 0, 0],
        ..Scope::plain("take-over")
    };
    let found = whole(scope);
    assert_kept(&found);
    assert!(found.states > 1000, "{}", found.states);
}

#[test]
fn random_walks_preserve_invariants_and_progress_with_one_member_dead() {
    let mut changes = 0;
    let mut judged = 0;
    for seed in 1..=150 {
        let report = walk::walk(Rules::ALL, seed);
        if let Some((broken, way)) = report.broken {
            let model = walk::whole_model(Rules::ALL, seed);
            let (lines, _) = story::tell(&model, &model.scope.start(), &way);
            panic!("walk {seed}:\n  {}\n{broken}", lines.join("\n  "));
        }
        changes += u32::from(report.changes);
        judged += u32::from(!report.crowded);
    }
    assert!(changes > 150, "walks change configurations: {changes}");
    assert!(judged > 75, "most walks end with a look at progress: {judged}");
}

#[test]
fn random_walk_is_deterministic() {
    let one = walk::walk(Rules::ALL, 7);
    let two = walk::walk(Rules::ALL, 7);
    assert_eq!(
        (one.steps, one.attachments, one.changes),
        (two.steps, two.attachments, two.changes)
    );
}

#[test]
fn search_with_two_threads_matches_single_thread() {
    let scope = Scope {
        ejects: true,
        changes: 1,
        ..Scope::plain("threads")
    };
    let model = Model {
        rules: Rules::ALL,
        scope,
    };
    let two = search(&model, &scope.start(), Bounds { threads: 2, ..BOUNDS }, on);
    let one = search(&model, &scope.start(), BOUNDS, on);
    assert_eq!(
        (one.states, one.steps, one.depth, one.end),
        (two.states, two.steps, two.depth, two.end)
    );
}

/// The states that follow when that device is ejected, or gets the write first.
fn named(device: u8) -> (State, State) {
    let scope = Scope {
        ejects: true,
        changes: 1,
        ..Scope::plain("names")
    };
    let model = Model {
        rules: Rules::ALL,
        scope,
    };
    let step = |state: &State, action| model.step(state, action).expect("it can happen").state;
    let holder = 1;
    let ejected = step(&scope.start(), Action::Eject { holder, device });
    let block = 0;
    let discard = false;
    let writing = Action::Write { holder, block, discard };
    let written = step(&scope.start(), writing);
    let to_device = |message: &Message| message.end() == End::To(device);
    let message = written.net.iter().find(to_device).expect("it was sent");
    (ejected, step(&written, Action::Arrive(message, Fate::Late)))
}

#[test]
fn states_differing_only_in_device_names_are_merged() {
    let (ejected, written) = named(0);
    for other in [1, 2] {
        let (also_ejected, also_written) = named(other);
        assert!(ejected != also_ejected && written != also_written);
        assert_eq!(ejected.fingerprint(), also_ejected.fingerprint());
        assert_eq!(written.fingerprint(), also_written.fingerprint());
    }
    assert_ne!(ejected.fingerprint(), written.fingerprint());
    // The spare is no other name of a member.
    let mut moved = ejected.clone();
    moved.devices.swap(0, 3);
    assert_ne!(moved.fingerprint(), ejected.fingerprint());
}

#[test]
fn search_stops_at_depth_limit_memory_limit_or_on_request() {
    let model = Model {
        rules: Rules::ALL,
        scope: DEEP[0].0,
    };
    let start = model.scope.start();
    let shallow = search(&model, &start, Bounds { depth: 4, ..BOUNDS }, on);
    assert_eq!((shallow.end, shallow.depth), (search::End::Depth, 4));
    let small = search(
        &model,
        &start,
        Bounds {
            memory: 2 << 20,
            ..BOUNDS
        },
        on,
    );
    assert_eq!(small.end, search::End::Memory);
    let stopped = search(&model, &start, BOUNDS, |_, depth, _| {
        if depth < 3 {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    });
    assert_eq!((stopped.end, stopped.depth), (search::End::Stopped, 3));
}

#[test]
fn scope_and_rule_names_are_unique() {
    let scopes = SCOPES.iter().chain(DEEP).map(|(scope, _)| scope.name);
    let rules = Rule::ALL.iter().map(|rule| rule.name());
    let of_disks = disks::rules::RULES.iter().map(|about| about.name);
    let names: Vec<&str> = scopes.chain(rules).chain(of_disks).collect();
    let mut once = names.clone();
    once.sort_unstable();
    once.dedup();
    assert_eq!(once.len(), names.len());
    for rule in Rule::ALL {
        assert_eq!(Rule::named(rule.name()), Some(*rule));
    }
}

#[test]
fn power_cuts_lose_no_write_and_need_no_operator() {
    let (states, found) = disks::search::search(disks::search::POWER_CUTS, None);
    assert_eq!(found, None);
    assert!(states > 10_000, "{states}");
}

#[test]
fn random_walks_with_a_faulty_disk_preserve_invariants() {
    assert_eq!(disks::search::walk(0..2000, None), None);
}

#[test]
fn random_walks_with_a_faulty_disk_find_a_missing_rule() {
    let without = Some(disks::rules::Rule::NoWitness);
    let (_, found) = disks::search::walk(0..2000, without).expect("some walk trusts the reverted disk");
    assert!(found.story.len() < 40, "needless steps are left out: {found:?}");
}

#[test]
fn each_rule_for_faulty_disks_is_needed() {
    if !cairn_testkit::runs_long_tests() {
        return;
    }
    for about in disks::rules::RULES {
        let (_, found) = disks::search::search(about.scope, Some(about.rule));
        assert!(found.is_some(), "rule {} can be left out", about.name);
    }
}

/// Asserts that the counterexample without the rule `name` has `steps` in this order, and ends with `harm`.
#[track_caller]
fn assert_counterexample(name: &str, steps: &[&str], harm: Harm) {
    let about = disks::rules::RULES.iter().find(|about| about.name == name).unwrap();
    let found = disks::search::search(about.scope, Some(about.rule)).1.unwrap();
    let mut story = found.story.iter();
    for step in steps {
        assert!(story.any(|told| told.contains(step)), "`{step}` is missing: {found:?}");
    }
    assert_eq!(found.harm, harm);
}

#[test]
fn omitting_a_faulty_disk_rule_yields_its_expected_counterexample() {
    let crash = [
        "v2 reaches b",
        "v2 is corrupted",
        "a crashes",
        "b is ejected",
        "v1 is read",
    ];
    assert_counterexample("FD1", &crash, Harm::WrongData);
    let revert = ["v2 reaches b", "below meta's count", "b is ejected", "v1 is read"];
    assert_counterexample("FD2", &revert, Harm::WrongData);
    assert_counterexample("FD4", &revert, Harm::WrongData);
    let unacknowledged = [
        "the guest writes v2",
        "v2 is corrupted",
        "marker of v2 reaches b",
        "v2 reaches c",
    ];
    assert_counterexample("FD6", &unacknowledged, Harm::Destroyed);
    let reboot = ["c is ejected", "b goes away", "a read fails"];
    assert_counterexample("FD7", &reboot, Harm::NeedlessError);
}

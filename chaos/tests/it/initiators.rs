//! Remote hosts in the model and in the simulator (rules NV2, NV4, NV5 and NV7).

use cairn_chaos::model::initiators::{RULES, search};
use cairn_chaos::sim::options::Options;
use cairn_chaos::sim::run::{Report, run};
use cairn_chaos::sim::trace::Keep;

/// Runs a seed that must keep all promises.
fn run_kept(seed: u64) -> Report {
    let (report, _) = run(Options::with_initiators(seed), Keep::Hash);
    assert!(
        report.broken.is_none(),
        "{:?}\nreplay: chaos sim --initiators --seed {seed} --trace",
        report.broken
    );
    report
}

#[test]
fn remote_host_model_holds_unless_a_rule_is_omitted() {
    assert_eq!(search(0..500, None), None);
    for (rule, name, _) in RULES {
        assert!(search(0..20_000, Some(*rule)).is_some(), "{name} is not missed");
    }
}

#[test]
fn a_restarted_export_keeps_its_volume_before_its_first_report() {
    run_kept(90_604_481);
}

#[test]
fn seed_with_remote_hosts_is_deterministic() {
    assert_eq!(run(Options::with_initiators(1), Keep::All).0.hash, run_kept(1).hash);
}

#[test]
fn remote_hosts_fail_over_race_and_are_denied_in_the_first_seeds() {
    let mut missing = vec![
        "host-moves",
        "host-failovers",
        "host-late-commands",
        "host-challenge-timeouts",
        "host-denials-confirmed",
        "host-denials-fenced",
        "host-writes-given-up",
        "host-intruders-refused",
        "host-compares-lost",
        "host-renewals",
        "full",
    ];
    for report in (1..=40).map(run_kept) {
        missing.retain(|counter| !report.stats.faults.contains_key(counter));
    }
    assert!(missing.is_empty(), "{missing:?} never occurred");
}

//! Remote hosts in the model and in the simulator (rules NV2, NV4, NV5 and NV7).

use cairn_chaos::model::initiators::{RULES, search};
use cairn_chaos::sim::swarm::Scenario;

#[test]
fn remote_host_model_holds_unless_a_rule_is_omitted() {
    assert_eq!(search(0..500, None), None);
    for (rule, name, _) in RULES {
        assert!(search(0..20_000, Some(*rule)).is_some(), "{name} is not missed");
    }
}

#[test]
fn remote_hosts_fail_over_race_and_are_denied() {
    let overrides = Scenario::Initiators.with(&[]);
    let report = overrides.assert_reaches(&[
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
    ]);
    assert_eq!(overrides.assert_passes(report.seed).hash, report.hash);
}

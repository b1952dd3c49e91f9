//! Remote hosts in the model and in the simulator (rules NV2, NV4, NV5 and NV7).

use cairn_chaos::model::initiators::{RULES, search};
use cairn_chaos::sim::swarm::{Feature, Scenario};

#[test]
fn remote_host_model_holds_unless_a_rule_is_omitted() {
    assert_eq!(search(0..500, None), None);
    for (rule, name, _) in RULES {
        assert!(search(0..20_000, Some(*rule)).is_some(), "{name} is not missed");
    }
}

#[test]
fn simulation_covers_failover_races_and_access_denial_of_remote_hosts() {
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

#[test]
fn snapshots_are_taken_while_remote_hosts_write_and_holders_change() {
    let counters = [
        "host-snapshots-during-writes",
        "host-snapshots-during-holder-change",
        "taken-by-holder",
        "taken-at-rest",
        "reads",
        "reads-of-copies",
        "deleted",
    ];
    for features in [&[Feature::Snapshots][..], &[Feature::Snapshots, Feature::ModelStore]] {
        let overrides = Scenario::Initiators.with(features);
        let report = overrides.assert_reaches(&counters);
        assert_eq!(overrides.assert_passes(report.seed).hash, report.hash);
    }
}

#[test]
fn simulation_covers_remote_hosts_with_compression_and_faulty_disks() {
    let reaches =
        |features: &[Feature], counters: &[&str]| Scenario::Initiators.with(features).assert_reaches(counters);
    reaches(
        &[Feature::Compression, Feature::CorruptData, Feature::Scrub],
        &["blocks-decompressed", "containers-damaged"],
    );
    reaches(&[Feature::CorruptStore], &["bad-disk-replaced"]);
    reaches(&[Feature::RevertedDisk], &["disk-reverted"]);
}

#[test]
fn remote_hosts_find_the_snapshot_after_a_rollback_and_in_a_clone() {
    Scenario::Initiators
        .with(&[Feature::Snapshots])
        .assert_reaches(&["host-rollbacks-checked", "host-clones-checked"]);
}

#[test]
fn remote_hosts_keep_writing_through_a_metadata_recovery() {
    let overrides = Scenario::Initiators.with(&[Feature::Recovery]);
    let report = overrides.assert_reaches(&[
        "host-writes-during-recovery",
        "host-commands-of-strays",
        "host-commands-unconfirmed",
        "host-strays-denied",
    ]);
    assert_eq!(overrides.assert_passes(report.seed).hash, report.hash);
}

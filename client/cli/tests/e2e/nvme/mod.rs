//! NVMe over TCP, with the testkit's initiator. `proto/RULES.md` has the rules NV1 to NV8 that these tests name.
//! Cases that share a cluster each use their own volumes.

mod access;
mod bad_input;
mod commands;
mod counter;
mod denials;
mod identity;
mod paths;
mod reference;
mod rig;
mod volumes;

use cairn_testkit::nvme::limits::COMMAND_TIMEOUT;
use cairn_testkit::wait::wait_until;

use self::rig::Rig;

const BLOCK: usize = 4096;
/// An offset behind the start of the disk, where a read may be a probe.
const AT: u64 = 1 << 20;
pub(crate) const UNKNOWN_SUBSYSTEM: &str = "nqn.2014-08.org.example:unknown";

/// Returns the NQN of the host with this short name.
pub(crate) fn nqn(host: &str) -> String {
    format!("nqn.2014-08.org.example:{host}")
}

#[track_caller]
fn eventually(condition: impl FnMut() -> bool) {
    assert!(
        wait_until(COMMAND_TIMEOUT, condition),
        "the condition has not become true"
    );
}

#[test]
fn only_allowed_hosts_use_a_volume_and_bad_input_harms_no_other_connection() {
    let rig = &Rig::start(1);
    access::wrong_hosts_secrets_and_addresses_are_refused(rig);
    access::no_queue_is_served_before_its_authentication(rig);
    access::discovery_lists_only_the_volumes_of_the_host(rig);
    access::a_second_host_needs_a_shared_volume_or_the_same_family(rig);
    access::other_guests_and_a_deletion_are_refused_but_snapshots_work(rig);
    denials::a_running_export_fences_one_host_and_serves_the_other(rig);
    bad_input::a_malformed_pdu_ends_only_its_connection(rig);
    bad_input::a_bad_fused_pair_writes_nothing(rig);
}

#[test]
fn commands_and_volume_features_work_with_remote_hosts() {
    let rig = &mut Rig::start(1);
    commands::allow_prints_how_to_connect_and_show_lists_the_host(rig);
    commands::bad_input_allows_nobody(rig);
    volumes::growth_is_announced_on_both_paths(rig);
    volumes::an_encrypted_volume_leaves_no_plaintext_on_the_device(rig);
    volumes::limits_metrics_and_explanations_apply(rig);
    identity::volumes_of_one_host_share_no_identifier(rig);
    identity::identifiers_survive_growth_renaming_and_a_restart(rig);
    access::a_connect_may_be_retried_while_meta_is_away(rig);
    access::a_host_must_be_confirmed_after_a_recovery(rig);
}

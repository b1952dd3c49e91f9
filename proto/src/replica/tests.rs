use super::*;

const VOLUME: VolumeId = VolumeId(7);
const GRANT: Duration = Duration::from_secs(1);

fn holder(generation: u32) -> Holder {
    Holder {
        volume: VOLUME,
        generation: Generation::new(generation).unwrap(),
    }
}

fn at(ms: u64) -> Time {
    Time::from_nanos(ms * 1_000_000)
}

fn fresh() -> ReplicaRules {
    ReplicaRules::new(at(0), GRANT, [])
}

/// Seals, makes durable and opens.
fn take(rules: &mut ReplicaRules, now: Time, generation: u32) {
    assert_eq!(rules.seal(holder(generation)), SealStep::MakeDurable);
    rules.made_durable(holder(generation));
    assert_eq!(rules.open(now, holder(generation)), OpenStatus::Open);
}

#[test]
fn replica_serves_only_the_open_generation() {
    let mut rules = fresh();
    assert_eq!(rules.admit(holder(1)), Err(Refusal::NotSealed));
    take(&mut rules, at(0), 2);
    assert_eq!(rules.admit(holder(1)), Err(Refusal::Fenced(holder(2).generation)));
    assert_eq!(rules.admit(holder(2)), Ok(()));
    assert_eq!(rules.admit(holder(3)), Err(Refusal::NotSealed));
    assert_eq!(rules.seal(holder(1)), SealStep::Fenced(holder(2).generation));
    assert_eq!(rules.seal(holder(2)), SealStep::Durable);
}

#[test]
fn seal_fences_old_holder_immediately_and_admits_new_holder_once_durable() {
    let mut rules = fresh();
    take(&mut rules, at(0), 1);
    assert_eq!(rules.seal(holder(2)), SealStep::MakeDurable);
    assert_eq!(rules.admit(holder(1)), Err(Refusal::Fenced(holder(2).generation)));
    assert_eq!(rules.admit(holder(2)), Err(Refusal::NotSealed));
    assert_eq!(rules.open(at(0), holder(2)), OpenStatus::NotDurable);
    rules.made_durable(holder(2));
    assert_eq!(rules.open(at(0), holder(2)), OpenStatus::Open);
    assert_eq!(rules.admit(holder(2)), Ok(()));
}

#[test]
fn a_seal_waits_for_writes_that_were_accepted_before_it() {
    let mut rules = fresh();
    take(&mut rules, at(0), 1);
    rules.begin_request(holder(1));
    rules.begin_request(holder(1));
    rules.seal(holder(2));
    rules.made_durable(holder(2));
    assert_eq!(rules.open(at(1), holder(2)), OpenStatus::InFlight(2));
    rules.end_request(holder(1));
    assert_eq!(rules.open(at(1), holder(2)), OpenStatus::InFlight(1));
    rules.end_request(holder(1));
    assert_eq!(rules.open(at(1), holder(2)), OpenStatus::Open);
}

#[test]
fn seal_waits_for_the_previous_read_grant_to_expire() {
    let mut rules = fresh();
    take(&mut rules, at(0), 1);
    assert!(rules.grant(at(100), holder(1)));
    rules.seal(holder(2));
    rules.made_durable(holder(2));
    assert_eq!(rules.open(at(100), holder(2)), OpenStatus::Granted(at(1100)));
    assert!(!rules.grant(at(500), holder(1)), "a fenced holder gets no more");
    assert!(
        !rules.grant(at(500), holder(2)),
        "nor does one that has not been let in"
    );
    assert_eq!(rules.open(at(1099), holder(2)), OpenStatus::Granted(at(1100)));
    assert_eq!(rules.open(at(1100), holder(2)), OpenStatus::Open);
    assert!(rules.grant(at(1100), holder(2)));
}

#[test]
fn release_ends_the_read_grant_and_prevents_new_grants() {
    let mut rules = fresh();
    take(&mut rules, at(0), 1);
    assert!(rules.grant(at(0), holder(1)));
    rules.release(holder(1));
    assert!(!rules.grant(at(1), holder(1)));
    rules.seal(holder(2));
    rules.made_durable(holder(2));
    assert_eq!(rules.open(at(2), holder(2)), OpenStatus::Open);
}

#[test]
fn release_by_another_holder_does_not_end_the_grant() {
    let mut rules = fresh();
    take(&mut rules, at(0), 1);
    rules.release(holder(1));
    take(&mut rules, at(0), 2);
    assert!(rules.grant(at(0), holder(2)));
    rules.release(holder(1));
    rules.seal(holder(3));
    rules.made_durable(holder(3));
    assert_eq!(rules.open(at(1), holder(3)), OpenStatus::Granted(at(1000)));
}

#[test]
fn unexpired_read_grant_delays_all_later_seals_until_released() {
    let mut rules = fresh();
    take(&mut rules, at(0), 1);
    assert!(rules.grant(at(0), holder(1)));
    rules.seal(holder(2));
    rules.made_durable(holder(2));
    assert_eq!(rules.open(at(1), holder(2)), OpenStatus::Granted(at(1000)));
    rules.seal(holder(3));
    rules.made_durable(holder(3));
    assert_eq!(rules.open(at(2), holder(2)), OpenStatus::Fenced(holder(3).generation));
    assert_eq!(rules.open(at(2), holder(3)), OpenStatus::Granted(at(1000)));
    rules.release(holder(1));
    assert_eq!(rules.open(at(3), holder(3)), OpenStatus::Open);
}

#[test]
fn seals_wait_one_grant_period_after_restart() {
    let start = at(5000);
    let mut rules = ReplicaRules::new(start, GRANT, [(VOLUME, holder(2).generation)]);
    assert_eq!(rules.seal(holder(1)), SealStep::Fenced(holder(2).generation));
    assert_eq!(rules.admit(holder(2)), Err(Refusal::NotSealed));
    // Also the same generation: its seal may have been held back by an older grant when the device stopped.
    assert_eq!(rules.seal(holder(2)), SealStep::Durable);
    assert_eq!(rules.open(at(5001), holder(2)), OpenStatus::Granted(at(6000)));
    rules.release(holder(2));
    assert_eq!(rules.open(at(5001), holder(2)), OpenStatus::Granted(at(6000)));
    assert_eq!(rules.open(at(6000), holder(2)), OpenStatus::Open);

    let other = Holder {
        volume: VolumeId(8),
        ..holder(1)
    };
    assert_eq!(rules.seal(other), SealStep::MakeDurable);
    rules.made_durable(other);
    assert_eq!(rules.open(start, other), OpenStatus::Open, "it was never granted here");
}

#[test]
fn seal_is_forgotten_only_if_its_volume_is_gone_and_idle() {
    let mut rules = fresh();
    take(&mut rules, at(0), 5);
    let is_fenced = |rules: &mut ReplicaRules| matches!(rules.admit(holder(2)), Err(Refusal::Fenced(_)));
    rules.forget_removed_seals(|_| true);
    assert!(is_fenced(&mut rules));
    rules.begin_request(holder(5));
    rules.forget_removed_seals(|_| false);
    assert!(is_fenced(&mut rules));
    rules.end_request(holder(5));
    rules.forget_removed_seals(|_| false);
    assert_eq!(rules.seal(holder(2)), SealStep::MakeDurable);
}

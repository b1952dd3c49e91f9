//! Devices that do not come back.

use super::*;

const VOLUMES: u32 = 10;

/// Volumes that are attached while one of the devices which their groups name does not let anybody in.
fn without_a_device() -> Bench {
    let mut bench = Bench::new();
    bench.nodes.get_mut(&device(3)).unwrap().cluster = ClusterId([7; 16]);
    for config in &mut bench.configs {
        config.in_sync = vec![device(1), device(2)];
        config.stale = vec![device(3)];
    }
    for number in 1..=VOLUMES {
        let volume = VolumeHandle(number);
        if volume != V {
            let id = VolumeId(100 + u64::from(number));
            let description = VolumeDescription { id, ..description() };
            bench.tell(Event::OpenVolume { volume, description });
        }
        bench.generation = 0;
        let op = OpId(number.into());
        let length = BLOCK_BYTES as u32;
        let request = VolumeOp::Read { offset: 0, length };
        bench.tell(Event::Submit { volume, op, request });
        assert!(bench.replies[&op].is_ok());
    }
    bench
}

fn questions_in(bench: &mut Bench, span: Duration) -> usize {
    bench.asked.clear();
    bench.pass(span);
    let is_refresh = |asked: &&MetaCall| **asked == MetaCall::Refresh;
    bench.asked.iter().filter(is_refresh).count()
}

#[test]
fn address_lookup_of_offline_device_is_batched_with_backoff() {
    let mut bench = without_a_device();
    let asked = questions_in(&mut bench, Duration::from_secs(30));
    assert!((3..=6).contains(&asked), "{asked} questions in the first half minute");
    let asked = questions_in(&mut bench, Duration::from_secs(3600));
    assert!((30..=65).contains(&asked), "{asked} questions in an hour");
}

#[test]
fn no_address_lookup_for_device_outside_all_groups() {
    let mut bench = without_a_device();
    for config in &mut bench.configs {
        config.epoch = Epoch(2);
        config.stale.clear();
    }
    let ids = (1..=VOLUMES).map(|number| match VolumeHandle(number) {
        V => description().id,
        _ => VolumeId(100 + u64::from(number)),
    });
    let advice = |id| Advice {
        recovering: false,
        ended_waits: Vec::new(),
        revision: Revision(0),
        id,
        should_release: false,
        should_release_when_done: false,
        generation: Default::default(),
        should_refresh: true,
    };
    bench.tell(Event::Advice(ids.map(advice).collect()));
    assert!(
        questions_in(&mut bench, Duration::from_secs(5)) <= 1,
        "one was due already"
    );
    assert_eq!(questions_in(&mut bench, Duration::from_secs(600)), 0);
}

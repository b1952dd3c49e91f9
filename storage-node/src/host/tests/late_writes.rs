//! The check of a replica for writes that its group has discarded.

use bytes::Bytes;
use cairn_proto::block::{BlockState, Content, Run};
use cairn_proto::doubt::Doubt;
use cairn_proto::ids::{Generation, GroupId, GroupIndex, Layer, Seq, Version};

use super::support::*;
use crate::host::{FoundWrite, WriteCheck};
use crate::store::{StoreError, StoreReply, StoreRequest};

fn version(generation: u32, seq: u64) -> Version {
    Version::new(Generation::new(generation).unwrap(), Seq::new(seq).unwrap())
}

fn data(version: Version) -> BlockState {
    BlockState {
        content: Content::Data(Default::default()),
        version,
    }
}

fn run(start: u32, count: u32, version: Version) -> Run {
    Run {
        layer: Layer(0),
        range: range(start, count),
        state: data(version),
    }
}

/// Returns a check for write 5 of generation 1 to the blocks 10 to 12, which generation 2 has discarded.
fn check(unlisted_from: Option<Version>) -> WriteCheck {
    WriteCheck {
        id: 1,
        device: DEVICE,
        group: GroupId {
            volume: VOLUME,
            index: GroupIndex(0),
        },
        writes: vec![Doubt {
            range: range(10, 3),
            version: version(1, 5),
        }],
        unlisted_from,
        generation: Generation::new(2).unwrap(),
    }
}

/// Runs `check` on a store that replies with `listing`, and in which block 400 can't be read.
fn outcome(check: &WriteCheck, listing: StoreReply) -> Result<Vec<FoundWrite>, String> {
    outcome_in(&mut World::new(), check, listing)
}

fn outcome_in(world: &mut World, check: &WriteCheck, listing: StoreReply) -> Result<Vec<FoundWrite>, String> {
    let wanted = std::slice::from_ref(check);
    assert_eq!(world.host.check_writes(world.now, wanted), []);
    world.pass(0);
    while let Some((ticket, request)) = world.host.store.asked.clone().pop_first() {
        let reply = match (request, &listing) {
            (StoreRequest::Collect { above, .. }, _) => {
                let wants_any_version = check.writes[0].version == Version::ZERO;
                assert_eq!(
                    above,
                    if wants_any_version {
                        Version::ZERO
                    } else {
                        version(1, 4)
                    }
                );
                listing.clone()
            }
            (StoreRequest::Read { range, .. }, StoreReply::Collected { runs, .. }) => {
                let state = runs.iter().find(|run| run.range.overlaps(&range)).unwrap().state;
                let damaged = BlockState {
                    content: Content::Damaged,
                    ..state
                };
                let blocks = range.start()..range.end();
                StoreReply::Read {
                    blocks: blocks
                        .clone()
                        .map(|block| if block == 400 { damaged } else { state })
                        .collect(),
                    bytes: blocks
                        .filter(|block| *block != 400)
                        .map(|block| Bytes::from(vec![block as u8; 4096]))
                        .collect(),
                }
            }
            (other, _) => panic!("{other:?}"),
        };
        world.store_answers(ticket, reply);
    }
    world.host.check_writes(world.now, wanted).remove(0).1
}

/// Returns the first block and the number of blocks of each write that `check` finds among `runs`.
fn found(check: &WriteCheck, runs: &[Run]) -> Vec<(u32, u32)> {
    let found = outcome(
        check,
        StoreReply::Collected {
            runs: runs.to_vec(),
            next: None,
        },
    )
    .unwrap();
    for FoundWrite { write, bytes } in &found {
        let blocks = write.range.start()..write.range.end();
        assert!(
            *bytes == Vec::from_iter(blocks.flat_map(|block| [block as u8; 4096])),
            "{write:?}"
        );
    }
    found
        .iter()
        .map(|it| (it.write.range.start(), it.write.range.count()))
        .collect()
}

#[test]
fn late_write_check_finds_blocks_of_a_discarded_write_and_of_its_overwrites() {
    let check = check(None);
    assert_eq!(found(&check, &[run(10, 3, version(1, 5))]), [(10, 3)]);
    assert_eq!(found(&check, &[run(12, 2, version(1, 6))]), [(12, 2)]);
    assert_eq!(
        found(&check, &[run(10, 3, version(3, 1)), run(20, 1, version(1, 6))]),
        []
    );
    assert_eq!(
        outcome(&check, StoreReply::Failed(StoreError::NoReplica)),
        Ok(Vec::new())
    );
    assert!(outcome(&check, StoreReply::Failed(StoreError::IndexDamaged)).is_err());
}

#[test]
fn late_write_check_with_truncated_list_finds_all_later_writes_of_earlier_holders() {
    let runs = [
        run(20, 1, version(1, 6)),
        run(30, 300, version(1, 8)),
        run(400, 1, version(3, 1)),
    ];
    assert_eq!(found(&check(Some(version(1, 7))), &runs), [(30, 300)]);
}

#[test]
fn late_write_check_fails_above_its_read_size_limit() {
    let runs = vec![run(0, 16_384, version(1, 8)); 3];
    let error = outcome(&check(Some(version(1, 7))), StoreReply::Collected { runs, next: None }).unwrap_err();
    assert!(error.contains("128 MiB"), "{error}");
}

#[test]
fn check_fails_if_a_wanted_block_cannot_be_read() {
    let readable = run(400, 1, version(1, 8));
    let state = BlockState {
        content: Content::Damaged,
        ..readable.state
    };
    // After the first failed read, the store lists the block as damaged.
    for listed in [readable, Run { state, ..readable }] {
        let runs = vec![listed];
        let result = outcome(&check(Some(version(1, 7))), StoreReply::Collected { runs, next: None });
        assert_eq!(result, Err("1 of their blocks can't be read".to_string()));
    }
}

#[test]
fn late_write_check_returns_the_readable_blocks_after_retries_are_exhausted() {
    let (mut world, check) = (World::new(), check(Some(version(1, 7))));
    // A surviving holder may have discarded writes of its own generation.
    let runs = vec![run(399, 2, version(2, 1))];
    let listing = StoreReply::Collected { runs, next: None };
    for _ in 1..crate::host::limits::CHECK_READ_ATTEMPTS {
        assert!(outcome_in(&mut world, &check, listing.clone()).is_err());
    }
    let found = outcome_in(&mut world, &check, listing).unwrap();
    assert_eq!(Vec::from_iter(found.iter().map(|it| it.write.range.start())), [399]);
}

#[test]
fn content_that_a_damaged_write_has_replaced_is_saved_for_its_blocks_only() {
    let mut check = check(None);
    let earlier = [run(0, 64, version(1, 1))];
    assert_eq!(found(&check, &earlier), []);
    let replaced = Doubt {
        version: Version::ZERO,
        ..check.writes[0]
    };
    check.writes.insert(0, replaced);
    assert_eq!(found(&check, &earlier), [(10, 3)]);
}

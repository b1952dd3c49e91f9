//! A device of 128 TiB: all of it is used, and neither opening it nor a checkpoint costs what its map is large.

use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use bytes::Bytes;
use cairn_proto::disk::DiskGeometry;
use cairn_proto::ids::Epoch;
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::time::Time;

use super::rig::*;
use crate::driver::{BareDevice, DeviceFile, DevicePath, IoEngineSetting};
use crate::store::format::checkpoint_header::{CheckpointHeader, HeaderSlot};
use crate::store::inspect::{InspectOptions, inspect};
use crate::store::limits::MAP_PAGE_BLOCKS;
use crate::store::{Store, StoreAction, StoreLimits, StoreReply, StoreRequest, StoreState, Ticket};
use crate::testing::{PowerCut, Prng};

const BLOCKS: u64 = 1 << 35;
const GEOMETRY: DiskGeometry = DiskGeometry {
    blocks: BLOCKS,
    volatile_cache: true,
};
/// Where the log begins on the devices of these tests: 32 MiB before the end.
const NEAR_END: u64 = BLOCKS - 8192;
const SLOT: HeaderSlot = HeaderSlot::ALL[1];

/// The header of a fresh device, but with the log near the end: data follows the log.
fn header_near_end() -> Bytes {
    let device = formatted(GEOMETRY);
    let id = cairn_proto::ids::DeviceId {
        uuid: params().device,
        incarnation: params().incarnation,
    };
    let mut header = CheckpointHeader::decode(device.peek(SLOT.place()), SLOT, id, BLOCKS - 1).expect("it is fresh");
    (header.ahead.next, header.ahead.next_run) = (NEAR_END, NEAR_END + 1);
    header.encode()
}

fn assert_read(reply: StoreReply, start: u32, seq: u64) {
    let StoreReply::Read { bytes, .. } = reply else {
        panic!("{reply:?}")
    };
    assert_eq!(bytes.concat(), contents(range(0, start, 8), version(seq)));
}

/// Asserts that all data stands near the end.
fn assert_near_end(store: &Store) {
    let space = &store.engine().expect("it is open").cx.space;
    let near_end = space.marked().ones().filter(|place| *place > NEAR_END).count() as u64;
    assert!(near_end >= space.data_blocks() && space.data_blocks() > 0, "{near_end}");
    assert_eq!(store.space().capacity, BLOCKS - 5);
}

#[test]
fn data_near_end_of_device_survives_power_cuts() {
    if !cairn_testkit::runs_long_tests() {
        return;
    }
    let limits = StoreLimits {
        checkpoint_log_pages: 4,
        ..StoreLimits::default()
    };
    let mut device = formatted(GEOMETRY);
    device.poke(SLOT.place(), header_near_end()[..].try_into().expect("a block"));
    let mut rig = Rig::opening_watched(device, limits.clone(), 1);
    rig.settle();
    rig.create();
    rig.write(0, 0, 8, 1);
    rig.take_crash_points();
    let mut prng = Prng::new(1);
    let mut cuts = 0;
    for seq in 2..6 {
        let StoreReply::Durable { commit, .. } = rig.write(0, seq as u32 * 8 - 8, 8, seq) else {
            panic!("there is space")
        };
        for mut moment in rig.take_crash_points() {
            cuts += 1;
            let cut = [PowerCut::AllLost, PowerCut::Torn][cuts % 2];
            moment.device.power_cut_as(cut, &mut prng);
            let mut again = Rig::opening(moment.device, limits.clone(), 1);
            again.settle();
            assert_eq!(again.store.state(), StoreState::Open, "cut {cuts}");
            for seq in 1..seq + u64::from(moment.acknowledged >= commit.0) {
                let start = seq as u32 * 8 - 8;
                assert_read(again.read(0, start, 8), start, seq);
            }
            assert_near_end(&again.store);
        }
    }
    assert!(cuts > 12 && rig.store.counters().checkpoints > 1, "{cuts} cuts");
    let options = InspectOptions::VERIFY;
    assert_eq!(inspect(&mut rig.device, options, &mut |_| {}).damage.listed, []);
}

/// Hands a store on a real device a request, and takes its answer.
fn call(device: &mut BareDevice, store: &mut Store, request: StoreRequest) -> StoreReply {
    store.submit(Time::ZERO, Ticket(1), request);
    let mut reply = None;
    loop {
        while let Some(action) = store.poll_action() {
            match action {
                StoreAction::Disk(op) => device.submit(op),
                StoreAction::Reply(_, answer) => reply = Some(answer),
            }
        }
        if device.in_flight() == 0 {
            return reply.expect("an idle store has answered");
        }
        device.wait(Duration::from_secs(60)).unwrap();
        while let Some(done) = device.completion() {
            store.handle_disk(Time::ZERO, done);
        }
    }
}

/// The file is in memory: few file systems take one that is so long.
#[test]
fn a_sparse_file_is_written_near_its_end_by_the_real_driver_and_read_back() {
    let file = rustix::fs::memfd_create("device", rustix::fs::MemfdFlags::CLOEXEC).unwrap();
    let file = std::fs::File::from(file);
    file.set_len(BLOCKS * BLOCK_BYTES as u64).unwrap();
    let path = DevicePath {
        path: format!("/proc/self/fd/{}", file.as_raw_fd()).into(),
        create_size: None,
        volatile_cache: None,
    };
    let mut device = BareDevice::new(DeviceFile::open(&path).unwrap(), IoEngineSetting::Auto).unwrap();
    assert_eq!(device.format(params()).unwrap().blocks, BLOCKS);
    (file.write_all_at(&header_near_end(), SLOT.place().0 * BLOCK_BYTES as u64)).unwrap();
    let mut store = device.open(StoreLimits::default()).unwrap();
    let create = StoreRequest::CreateReplica {
        group: GROUP,
        role: 1,
        epoch: Epoch(1),
        config: Default::default(),
    };
    for request in [create, write_request(0, 0, 8, 1)] {
        let reply = call(&mut device, &mut store, request);
        assert!(matches!(reply, StoreReply::Durable { .. }), "{reply:?}");
    }
    // From the log, and then from a checkpoint.
    for _ in 0..2 {
        let mut store = device.open(StoreLimits::default()).unwrap();
        assert_read(call(&mut device, &mut store, read_request(0, 0, 8)), 0, 1);
        assert_near_end(&store);
    }
}

#[test]
fn open_and_checkpoint_costs_stay_bounded_with_data_in_every_free_space_map_page() {
    if !cairn_testkit::runs_long_tests() {
        return;
    }
    let limits = StoreLimits {
        index_memory_max: 1 << 30,
        ..StoreLimits::default()
    };
    let mut rig = Rig::new(BLOCKS, limits, 1);
    rig.create();
    let space = &mut rig.engine().cx.space;
    let places: Vec<u64> = (MAP_PAGE_BLOCKS + 9..BLOCKS)
        .step_by(MAP_PAGE_BLOCKS as usize)
        .collect();
    places
        .iter()
        .for_each(|place| assert!(space.allocator.allocate(*place)));
    space.mark_data(&places, true);
    rig.checkpoint();
    let mut rig = rig.reopen(true);
    rig.settle();
    let opened = rig.store.counters();
    assert_eq!(rig.store.space().data, places.len() as u64);
    // The pages of its map would be 4 GiB to read, and 8 GiB in memory.
    assert!(opened.device_blocks_read < (32 << 20) / 4096, "{opened:?}");
    assert!(opened.map_bytes_resident < 256 << 20, "{opened:?}");
    rig.write(0, 0, 8, 1);
    rig.checkpoint();
    let written = rig.store.counters().checkpoint_blocks - opened.checkpoint_blocks;
    assert!((1..64).contains(&written), "a checkpoint of {written} blocks");
}

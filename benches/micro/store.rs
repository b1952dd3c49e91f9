//! Microbenchmarks of the CPU cost per operation of the store and the replication core on no-op devices, and of the CRC
//! of a metadata block.

#![allow(
    missing_docs,
    reason = "the macros of criterion make public functions without documentation"
)]
#![allow(clippy::unwrap_used, reason = "a benchmark may panic")]

use std::hint::black_box;

use cairn_benches::path::cluster::Cluster;
use cairn_benches::store::driven::on_null_device;
use cairn_benches::store::work::{self, Load, Stop, Target};
use cairn_storage_node::store::StoreLimits;
use criterion::{BenchmarkId, Criterion, Throughput, criterion_group};

/// Number of blocks that the operations are spread over.
const SPAN: u64 = 1 << 16;
/// Operations of one measurement.
const OPERATIONS: u64 = 1024;

fn load(write: bool, depth: usize) -> Load {
    Load {
        write,
        random: true,
        blocks: 1,
        depth,
        span: SPAN,
        stop: Stop::Operations(OPERATIONS),
    }
}

/// Measures writes and reads of a target, which is first written in full.
fn measure(c: &mut Criterion, name: &str, target: &mut dyn Target, depths: &[usize]) {
    let fill = Load {
        stop: Stop::Once,
        ..load(true, 64)
    };
    work::run(target, &fill, 0).unwrap();
    for (kind, write) in [("write", true), ("read", false)] {
        let mut group = c.benchmark_group(format!("{name}-{kind}-4k"));
        group.throughput(Throughput::Elements(OPERATIONS));
        for depth in depths {
            let mut seed = 0;
            group.bench_function(BenchmarkId::new("depth", depth), |b| {
                b.iter(|| {
                    seed += 1;
                    work::run(target, &load(write, *depth), seed).unwrap()
                })
            });
        }
        group.finish();
    }
}

/// Measures batches, records, the allocator and the index together.
fn operations(c: &mut Criterion) {
    let mut driven = on_null_device(SPAN * 2, StoreLimits::default()).unwrap();
    measure(c, "store", &mut driven, &[1, 16, 64]);
}

/// The replication core: a client and the hosts and stores of three nodes, without sockets.
fn replication(c: &mut Criterion) {
    let mut cluster = Cluster::start(SPAN).unwrap();
    measure(c, "replicated", &mut cluster, &[1, 64]);
}

/// Measures only the log and the index: commits that allocate no data block, and lookups that need no device read.
fn log_and_index(c: &mut Criterion) {
    let mut driven = on_null_device(SPAN * 2, StoreLimits::default()).unwrap();
    (0..SPAN).for_each(|block| driven.write_zeroes(block).unwrap());
    // An odd step visits every block once before it repeats.
    let mut block = 0;
    let mut next = || {
        block = (block + 40_503) % SPAN;
        block
    };
    c.bench_function("log/commit of one record", |b| {
        b.iter(|| driven.write_zeroes(next()).unwrap())
    });
    c.bench_function("index/lookup of a block", |b| {
        b.iter(|| driven.read_zeroes(next()).unwrap())
    });
}

/// The allocator when nine of ten blocks are taken and free space is scattered.
fn full(c: &mut Criterion) {
    let mut driven = on_null_device(SPAN * 10 / 9, StoreLimits::default()).unwrap();
    let overwrite = Load {
        stop: Stop::Once,
        ..load(true, 64)
    };
    work::run(&mut driven, &overwrite, 0).unwrap();
    work::run(&mut driven, &overwrite, 1).unwrap();
    let mut group = c.benchmark_group("store-write-4k-90-percent-full");
    group.throughput(Throughput::Elements(OPERATIONS));
    let mut seed = 0;
    group.bench_function(BenchmarkId::new("depth", 64), |b| {
        b.iter(|| {
            seed += 1;
            work::run(&mut driven, &load(true, 64), seed).unwrap()
        })
    });
    group.finish();
}

fn crc(c: &mut Criterion) {
    let block = vec![7; 4096];
    let mut group = c.benchmark_group("crc");
    group.throughput(Throughput::Bytes(4096));
    group.bench_function("metadata block", |b| b.iter(|| crc32fast::hash(black_box(&block))));
    group.finish();
}

criterion_group!(store, operations, log_and_index, full, crc, replication);

fn main() {
    // `cargo test` runs each bench once, but must first fill its store.
    if std::env::args().any(|it| it == "--bench") || cairn_testkit::runs_long_tests() {
        store();
        Criterion::default().configure_from_args().final_summary();
    }
}

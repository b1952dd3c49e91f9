//! The scenario `recover`: all metadata is lost under load, and is recovered in each of the three supported ways.
//!
//! Each round takes a backup, grows a volume, creates an encrypted volume, a snapshot and a clone, and kills all
//! metadata servers. One server is recovered. Its two peers then return with their old directories, and must stop
//! serving. Guests must see no error, and each volume must keep its id, name, size, key and content.

use std::time::{Duration, Instant};

use cairn_testkit::cluster::Part;
use cairn_testkit::scrape;
use serde_json::Value;

use super::guest::Disk;
use super::rekey;
use super::report::{Failure, FailureKind};
use super::run::{Run, VolumeOptions, WELL_BOUND};
use super::snapshots::recovered;
use super::steps::{PAUSE_MAX, before};

/// The size of a new volume, and what a volume grows by.
const STEP_BYTES: u64 = 64 << 20;
/// Number of rounds that add a volume. Later rounds add none, because the devices would fill up.
const ADDING_ROUNDS_MAX: usize = 6;
/// Interval between two polls of the cluster.
const LOOK_INTERVAL: Duration = Duration::from_millis(200);
/// The server that is recovered.
const FIRST: Part = Part::Meta(1);
/// The export that serves the new volumes.
const EXPORT: u8 = 2;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Survivor,
    Backup,
    Nothing,
}

const WAYS: [(Source, &str); 3] = [
    (Source::Survivor, "recover-survivor"),
    (Source::Backup, "recover-backup"),
    (Source::Nothing, "recover-nothing"),
];

/// Runs each kind of recovery once, and continues until the time is over. The seed chooses the first kind.
pub(super) fn play(run: &mut Run, is_over: impl Fn() -> bool) -> Result<(), Failure> {
    let ways = WAYS.into_iter().cycle().skip(run.rng.index(WAYS.len()));
    for (round, (source, name)) in ways
        .enumerate()
        .take_while(|(round, _)| *round < WAYS.len() || !is_over())
    {
        let mut snapshots = Vec::new();
        run.step(name, Some(PAUSE_MAX), |run| {
            snapshots = lose_and_recover(run, round, source)?;
            Ok(())
        })?;
        // Restart an export, because the new holder can rely on nothing but the recovered metadata.
        run.step("kill-export", None, |run| {
            run.kill(&[Part::Export(EXPORT)]);
            run.start(Part::Export(EXPORT))?;
            run.wait_answers()?;
            compare(&snapshots, &recovered::contents(run)?)
        })?;
    }
    Ok(())
}

/// Runs one round: loses all metadata, and recovers it from `source`. Returns the contents of the snapshots and clones
/// from before the loss.
fn lose_and_recover(run: &mut Run, round: usize, source: Source) -> Result<Vec<String>, Failure> {
    let backup = run.cluster.dir().join(format!("backup-{round}")).display().to_string();
    command(run, &["meta", "backup", &backup])?;
    if round < ADDING_ROUNDS_MAX {
        recovered::add(run, round)?;
        add_and_grow(run, round)?;
    }
    let snapshots = recovered::contents(run)?;
    before(run)?;
    let known = volumes(run)?;
    // In a recovery from a backup, also keep one node down. The backup has that node's credential, so the node can
    // return after the recovery.
    let absent = (source == Source::Backup).then_some(Part::Node(1));
    let lost: Vec<Part> = run.cluster.metas().chain(absent).collect();
    run.kill(&lost);
    run.wait_answers()?;
    let survivor = run.cluster.meta_dir(1).display().to_string();
    match source {
        Source::Survivor => begin(run, round, &["--from-dir", &survivor])?,
        Source::Backup => begin(run, round, &["--backup", &backup])?,
        Source::Nothing => begin(run, round, &[])?,
    }
    finish(run, absent)?;
    compare(&known, &volumes(run)?)?;
    run.start_all(absent.as_slice())?;
    if round > 0 && absent.is_some() {
        discard_late_copies(run)?;
    }
    replace_peers(run, round).map(|()| snapshots)
}

pub(super) fn compare(known: &[String], found: &[String]) -> Result<(), Failure> {
    if found == known {
        return Ok(());
    }
    Err(Failure::new(
        FailureKind::Data,
        format!("the cluster had {known:?}, and now has {found:?}"),
    ))
}

/// Makes changes that the backup lacks: a new volume with its key, and a new size of another one. Guests write to both.
fn add_and_grow(run: &mut Run, round: usize) -> Result<(), Failure> {
    let newest = run
        .disk_names()
        .pop()
        .and_then(|name| run.disk(&name))
        .expect("a run has volumes");
    let shown = command(run, &["volume", "show", &newest.name])?;
    let bytes = shown["size_bytes"].as_u64().unwrap_or_default() + STEP_BYTES;
    command(run, &["volume", "resize", &newest.name, &bytes.to_string()])?;
    run.add_guest(Disk::new(newest.volume, &newest.name, bytes));
    let disk = run.create(&VolumeOptions {
        name: format!("late-{round}"),
        bytes: STEP_BYTES,
        export: EXPORT,
        kek: Some(rekey::name(0)),
    })?;
    run.add_guest(disk);
    run.wait_answers()
}

/// Gives a metadata server a directory that does not exist yet, and returns its path.
fn new_dir(run: &mut Run, id: u8, round: usize) -> String {
    let dir = run.cluster.dir().join(format!("meta-{id}-round-{round}"));
    run.cluster.use_meta_dir(id, dir.clone());
    dir.display().to_string()
}

fn begin(run: &mut Run, round: usize, source: &[&str]) -> Result<(), Failure> {
    let dir = new_dir(run, 1, round);
    let address = run.cluster.reached_at(FIRST);
    let recover = ["meta", "recover", "--dir", &dir, "--id", "1", "--advertise", &address];
    command(run, &[&recover, source].concat())?;
    run.start(FIRST)
}

/// Returns the output of `recover status` once all running nodes have reported.
fn status(run: &mut Run) -> Result<Value, Failure> {
    let running = run.cluster.nodes().filter(|node| run.cluster.is_running(*node)).count();
    let mut status = Value::Null;
    load_until(run, "all running nodes have reported", |run| {
        status = run.cluster.ask(&["meta", "recover", "status"]).json;
        status["nodes_heard"].as_array().map(Vec::len) == Some(running)
    })?;
    Ok(status)
}

/// Discards the replicas that a returning node has, and that meta reports as possibly newer than the recovered state.
/// After a cluster's first recovery meta can tell that such a replica is outdated, but after a later one it asks the
/// operator.
fn discard_late_copies(run: &mut Run) -> Result<(), Failure> {
    let status = status(run)?;
    for volume in status["volumes"]
        .as_array()
        .into_iter()
        .flatten()
        .filter(|volume| volume["state"] == "newer_replica")
    {
        command(run, &["meta", "recover", "discard", &volume["id"].to_string(), "--yes"])?;
    }
    Ok(())
}

/// Finishes the recovery, and declares the device of the `absent` node lost.
fn finish(run: &mut Run, absent: Option<Part>) -> Result<(), Failure> {
    let status = status(run)?;
    let missing = status["missing_devices"].as_array().into_iter().flatten();
    let missing: Vec<&str> = missing.filter_map(|device| device["uuid"].as_str()).collect();
    if missing.len() != absent.iter().len() {
        return Err(Failure::new(
            FailureKind::Operation,
            format!("the wrong devices are missing: {status}"),
        ));
    }
    run.wait_answers()?;
    let mut finish = vec!["meta", "recover", "finish", "--yes"];
    finish.extend(missing.into_iter().flat_map(|uuid| ["--lost", uuid]));
    command(run, &finish)?;
    run.timeline.note("the recovery is finished");
    Ok(())
}

/// Restarts the two lost metadata servers with their old directories. Although they are a majority of the old cluster,
/// they must stop serving. Then restarts them with empty directories, so that they join the recovered cluster.
fn replace_peers(run: &mut Run, round: usize) -> Result<(), Failure> {
    let peers: Vec<Part> = run.cluster.metas().filter(|meta| *meta != FIRST).collect();
    run.start_all(&peers)?;
    load_until(run, "the old servers are superseded", |run| {
        peers.iter().all(|peer| is_set(run, *peer, "cairn_meta_superseded"))
    })?;
    run.wait_answers()?;
    run.kill(&peers);
    for peer in &peers {
        if let Part::Meta(id) = peer {
            new_dir(run, *id, round);
        }
    }
    run.start_all(&peers)
}

/// The fault `empty-meta`: an operator creates a new cluster in place of the metadata servers.
pub(super) fn empty_meta(run: &mut Run) -> Result<(), Failure> {
    let metas: Vec<Part> = run.cluster.metas().collect();
    run.kill(&metas);
    let started = run.cluster.start_empty(metas[0]);
    started.map_err(|error| Failure::new(FailureKind::Setup, format!("no empty server starts: {error}")))?;
    load_until(run, "all nodes say `wrong-cluster`", |run| {
        run.cluster
            .nodes()
            .all(|node| is_set(run, node, "cairn_node_wrong_cluster"))
    })?;
    before(run)?;
    run.wait_answers_within(PAUSE_MAX)?;
    run.kill(&metas);
    run.start_all(&metas)
}

fn is_set(run: &Run, part: Part, gauge: &str) -> bool {
    scrape::sum(&run.cluster.metrics(part), gauge, "") > 0.0
}

/// Waits for a condition. All guests must get replies meanwhile.
pub(super) fn load_until(run: &mut Run, what: &str, mut is_so: impl FnMut(&Run) -> bool) -> Result<(), Failure> {
    let end = Instant::now() + WELL_BOUND;
    while !is_so(run) {
        if Instant::now() >= end {
            return Err(Failure::new(
                FailureKind::Unhealed,
                format!("after {WELL_BOUND:?} it is not true that {what}"),
            ));
        }
        run.load(LOOK_INTERVAL)?;
        run.wait_answers_within(PAUSE_MAX)?;
    }
    run.timeline.note(what);
    Ok(())
}

/// Returns the properties of each volume that a recovery must restore.
fn volumes(run: &Run) -> Result<Vec<String>, Failure> {
    let fields = [
        "id",
        "name",
        "size_bytes",
        "replicas",
        "write_quorum",
        "group_count",
        "created_unix_ms",
        "key",
    ];
    let listed = command(run, &["volume", "list"])?;
    let volumes = listed["volumes"].as_array().into_iter().flatten();
    Ok(volumes
        .map(|volume| fields.map(|field| volume[field].to_string()).join(" "))
        .collect())
}

/// Runs a `cairn` command that must succeed, and returns its JSON.
pub(super) fn command(run: &Run, args: &[&str]) -> Result<Value, Failure> {
    let said = run.cluster.ask(args);
    let failed = || {
        Failure::new(
            FailureKind::Operation,
            format!("`cairn {}`: {}", args.join(" "), said.err.trim()),
        )
    };
    said.is_success().then(|| said.json.clone()).ok_or_else(failed)
}

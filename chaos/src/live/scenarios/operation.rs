//! Operational events in a cluster under load: nodes are added or permanently lost, volumes migrate and grow, programs
//! are upgraded, and configurations contain errors.

use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use cairn_testkit::cluster::Part;
use cairn_testkit::inject::proxy;
use cairn_testkit::inject::shim::{Effect, Rule};
use cairn_testkit::process::Guarded;
use cairn_testkit::tools;
use cairn_testkit::wait::wait_until;

use crate::live::report::{Failure, FailureKind};
use crate::live::run::{Run, WELL_BOUND};
use crate::live::steps::{Fault, PAUSE_MAX, WAITS, before, fault};
use crate::live::zombie;

/// The operational events.
pub const FAULTS: &[Fault] = &[
    fault("add-node", "add-node", Some(PAUSE_MAX), add_node),
    fault("node-gone", "node-gone", Some(PAUSE_MAX), node_gone),
    fault("node-back", "node-back", Some(PAUSE_MAX), node_back),
    fault("node-lost", "node-lost", Some(PAUSE_MAX), node_lost),
    fault("rack-gone", "domain-gone", Some(PAUSE_MAX), rack_gone).with_racks(),
    fault("drain-node", "drain", Some(PAUSE_MAX), super::drain::drain),
    fault("grey-node", "grey-node", Some(PAUSE_MAX), grey_node),
    fault("upgrade", "upgrade", WAITS, upgrade),
    fault("grow", "grow", Some(PAUSE_MAX), grow),
    fault("migrate", "hand-over", Some(PAUSE_MAX), migrate),
    fault("reattach", "release", Some(PAUSE_MAX), reattach),
    fault("take-over", "take-over", Some(PAUSE_MAX), zombie::take_over),
    fault("kill-export-again", "death-in-write", WAITS, kill_export_again),
    fault("fio-verify", "kill-node", Some(PAUSE_MAX), fio_verify),
    fault("config-error", "config-error", Some(PAUSE_MAX), config_error),
];

/// Maximum number of nodes in a run. More would only cost memory.
const NODES_MAX: u8 = 6;
/// The export that volumes move to; no other guest uses it.
const TARGET: u8 = 60;
/// The number of the export that fio uses. `FIO_VOLUME` is the name of its volume.
const FIO: u8 = 59;
const FIO_VOLUME: &str = "fio";

/// Adds a node under load.
fn add_node(run: &mut Run) -> Result<(), Failure> {
    before(run)?;
    let nodes = run.cluster.nodes().count();
    if nodes >= usize::from(NODES_MAX) {
        run.timeline.note(format!("there are {nodes} nodes: no further one"));
        return run.load(Duration::from_secs(1));
    }
    let node = run.add_node()?;
    run.start(node)?;
    run.load(Duration::from_secs(3))
}

/// Repeatedly takes down a node with replicas, for long enough to affect guests but not to start a rebuild.
fn node_gone(run: &mut Run) -> Result<(), Failure> {
    for _ in 0..3 {
        before(run)?;
        let node = holder(run)?;
        run.kill(&[node]);
        let away = run.rng.span(run.rebuild_after() / 4, run.rebuild_after() * 3 / 4);
        run.load(away)?;
        run.start(node)?;
        run.load(Duration::from_secs(1))?;
    }
    Ok(())
}

/// Takes a node down until its replicas are rebuilt elsewhere, and restarts it much later.
fn node_back(run: &mut Run) -> Result<(), Failure> {
    let node = gone_until_rebuilt(run)?;
    run.start(node)?;
    run.load(Duration::from_secs(3))
}

/// Loses a node permanently. Its successor has the same name and an empty device.
fn node_lost(run: &mut Run) -> Result<(), Failure> {
    let node = gone_until_rebuilt(run)?;
    if let Part::Node(k) = node
        && let Some(shim) = run.shims.get(&k)
    {
        shim.wipe()
            .map_err(|error| Failure::new(FailureKind::Setup, error.to_string()))?;
        run.timeline.note(format!("{node} is new, with an empty device"));
    }
    run.start(node)?;
    run.load(Duration::from_secs(3))
}

/// Returns a node that holds replicas.
pub(super) fn holder(run: &mut Run) -> Result<Part, Failure> {
    let holders = run.cluster.holders();
    if holders.is_empty() {
        return Err(Failure::new(
            FailureKind::Operation,
            "no node holds replicas, says the cluster",
        ));
    }
    Ok(*run.rng.pick(&holders))
}

/// Ensures that there is one node more than a volume has replicas.
pub(super) fn with_a_spare(run: &mut Run) -> Result<(), Failure> {
    if run.cluster.nodes().count() >= 4 {
        return Ok(());
    }
    add_node(run)?;
    let well = run.cluster.wait_well(WELL_BOUND);
    well.map(drop)
        .map_err(|problems| unhealed("with a node more", &problems))
}

/// Kills a node that holds replicas, and waits until all volumes are healthy without it.
fn gone_until_rebuilt(run: &mut Run) -> Result<Part, Failure> {
    with_a_spare(run)?;
    before(run)?;
    let node = holder(run)?;
    run.kill(&[node]);
    whole_without(run, &[node])?;
    Ok(node)
}

/// Waits until all volumes are healthy without the nodes in `gone`.
fn whole_without(run: &mut Run, gone: &[Part]) -> Result<(), Failure> {
    let names = gone.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    let begun = std::time::Instant::now();
    // Ignore the problems that only report the missing nodes, because they remain while those nodes are down.
    let of_volumes = |words: &String| !words.starts_with("node-down") && !words.contains("devices are up");
    let left = |run: &Run| -> Vec<String> { run.cluster.problems().into_iter().filter(of_volumes).collect() };
    run.load(run.rebuild_after())?;
    while !left(run).is_empty() {
        run.load(Duration::from_millis(500))?;
        if begun.elapsed() > WELL_BOUND + run.rebuild_after() {
            return Err(unhealed(&format!("{names} gone for good"), &left(run)));
        }
    }
    let holders = run.cluster.holders();
    run.timeline.note(format!(
        "without {names} all volumes are complete again after {:.1} s, and replicas are on {}",
        begun.elapsed().as_secs_f64(),
        holders.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    ));
    if let Some(node) = gone.iter().find(|node| holders.contains(node)) {
        return Err(unhealed(&names, &[format!("{node} is said to hold replicas")]));
    }
    run.load(Duration::from_secs(2))
}

/// Cuts the power of a whole rack for longer than the rebuild timeout, and then restores it.
fn rack_gone(run: &mut Run) -> Result<(), Failure> {
    before(run)?;
    let nodes: Vec<Part> = run.cluster.nodes().collect();
    let rack_of = |run: &Run, node: &Part| match node {
        Part::Node(k) => run.cluster.rack(*k).map(str::to_string),
        _ => None,
    };
    let one = holder(run)?;
    let rack = rack_of(run, &one);
    let gone: Vec<Part> = nodes
        .iter()
        .copied()
        .filter(|node| rack_of(run, node) == rack)
        .collect();
    let mut racks: Vec<_> = nodes.iter().filter_map(|node| rack_of(run, node)).collect();
    racks.sort_unstable();
    racks.dedup();
    run.timeline.note(format!(
        "the power of {} fails",
        rack.unwrap_or_else(|| one.to_string())
    ));
    super::disk::cut(run, &gone, None)?;
    if racks.len() > 3 {
        whole_without(run, &gone)?;
    } else {
        // With only three racks there is nowhere to rebuild, so just keep the load running on the two remaining
        // replicas.
        let span = run.rebuild_after() + Duration::from_secs(5);
        run.load(span)?;
    }
    run.start_all(&gone)?;
    run.load(Duration::from_secs(2))
}

pub(super) fn unhealed(when: &str, problems: &[String]) -> Failure {
    let words = format!("{when}, and there is still: {}", problems.join("; "));
    Failure::new(FailureKind::Unhealed, words)
}

/// Slows down the disk and the network of a node at the same time.
fn grey_node(run: &mut Run) -> Result<(), Failure> {
    before(run)?;
    let nodes: Vec<Part> = run.cluster.nodes().collect();
    let node = *run.rng.pick(&nodes);
    let fixed = Duration::from_millis(30);
    let jitter = Duration::from_millis(120);
    run.timeline.note(format!(
        "disk and network of {node} are slow: {fixed:?} and up to {jitter:?} more"
    ));
    if let Part::Node(k) = node
        && let Some(shim) = run.shims.get(&k)
    {
        shim.add(Rule::always(None, Effect::Delay { fixed, jitter }))
            .map_err(|words| Failure::new(FailureKind::Setup, words))?;
    }
    if let Some(proxy) = run.proxies.get(&node) {
        proxy
            .set(proxy::Fault::Delay { fixed, jitter })
            .map_err(|error| Failure::new(FailureKind::Setup, error.to_string()))?;
    }
    run.load(Duration::from_secs(8))?;
    run.heal()
}

/// Restarts each process gracefully in turn, as in a rolling upgrade. The next one restarts when the cluster is
/// healthy.
fn upgrade(run: &mut Run) -> Result<(), Failure> {
    before(run)?;
    let mut parts = run.cluster.servers();
    parts.extend(run.exports());
    for part in parts {
        run.stop(part)?;
        let pause = run.rng.span(Duration::from_millis(10), Duration::from_millis(500));
        run.load(pause)?;
        run.start(part)?;
        run.cluster
            .wait_well(WELL_BOUND)
            .map_err(|problems| unhealed(&format!("{part} was upgraded"), &problems))?;
        run.load(Duration::from_millis(300))?;
    }
    Ok(())
}

/// Grows a volume while it is written.
fn grow(run: &mut Run) -> Result<(), Failure> {
    before(run)?;
    let said = run.cluster.ask(&["volume", "show", "b"]);
    let Some(bytes) = said.json["size_bytes"].as_u64() else {
        return Err(Failure::new(FailureKind::Operation, format!("no volume b: {said:?}")));
    };
    let wanted = (bytes + (32 << 20)).to_string();
    let said = run.cluster.ask(&["volume", "resize", "b", &wanted]);
    if !said.is_success() {
        let words = format!("volume b can't grow to {wanted}: {}", said.err.trim());
        return Err(Failure::new(FailureKind::Operation, words));
    }
    run.timeline.note(format!("volume b has grown to {wanted} bytes"));
    run.load(Duration::from_secs(2))
}

/// Moves volumes to another export and back. Guests complete their I/O in flight, and continue at the other export.
fn migrate(run: &mut Run) -> Result<(), Failure> {
    let exports = run.exports();
    let Part::Export(home) = *run.rng.pick(&exports) else {
        unreachable!("exports are exports")
    };
    run.cluster.start(Part::Export(TARGET))?;
    let socket = run.cluster.socket(TARGET);
    let listens = wait_until(WELL_BOUND, || std::os::unix::net::UnixStream::connect(&socket).is_ok());
    if !listens {
        return Err(Failure::new(
            FailureKind::Unhealed,
            "the export to migrate to does not listen",
        ));
    }
    for (from, to) in [(home, TARGET), (TARGET, home)] {
        before(run)?;
        run.timeline
            .note(format!("the guests of export-{from} move to export-{to}"));
        run.move_guests(home, to)?;
        run.load(Duration::from_secs(1))?;
    }
    run.stop(Part::Export(TARGET))
}

/// Makes all guests of an export release their volumes, and attach again immediately.
fn reattach(run: &mut Run) -> Result<(), Failure> {
    let exports = run.exports();
    for export in exports {
        let Part::Export(k) = export else { continue };
        before(run)?;
        run.timeline.note(format!("the guests of {export} begin anew"));
        run.move_guests(k, k)?;
    }
    run.load(Duration::from_secs(1))
}

/// Repeatedly kills an export at random moments, each time with requests in flight.
fn kill_export_again(run: &mut Run) -> Result<(), Failure> {
    let exports = run.exports();
    let export = *run.rng.pick(&exports);
    for _ in 0..4 {
        before(run)?;
        run.kill(&[export]);
        run.start(export)?;
        run.wait_answers()?;
    }
    Ok(())
}

/// fio writes a volume of its own and verifies it, while a node is killed and comes back.
fn fio_verify(run: &mut Run) -> Result<(), Failure> {
    let Some(fio) = tools::find("fio") else {
        run.timeline
            .note("fio is not there (package fio): nothing was verified");
        return run.load(Duration::from_secs(1));
    };
    let export = Part::Export(FIO);
    if !run.cluster.is_running(export) {
        run.cluster.start(export)?;
    }
    let socket = run.cluster.socket(FIO);
    if !wait_until(WELL_BOUND, || std::os::unix::net::UnixStream::connect(&socket).is_ok()) {
        return Err(Failure::new(
            FailureKind::Unhealed,
            "the export for fio does not listen",
        ));
    }
    let listed = run.cluster.ask(&["volume", "show", FIO_VOLUME]);
    if !listed.is_success() {
        run.cluster.create_volume(FIO_VOLUME, "64M")?;
    }
    let log = std::fs::File::create(run.cluster.dir().join("log/fio.log"))
        .map_err(|error| Failure::new(FailureKind::Setup, error.to_string()))?;
    let uri = cairn_testkit::nbd::uri(&socket, FIO_VOLUME);
    let mut command = Command::new(fio);
    command.args([
        "--name=verify",
        "--ioengine=nbd",
        "--rw=randwrite",
        "--bsrange=512-64k",
        "--iodepth=8",
    ]);
    command.args([
        "--blockalign=512",
        "--size=64m",
        "--io_size=48m",
        "--verify=crc32c",
        "--verify_fatal=1",
    ]);
    // `--thread` avoids a child process, which would outlive fio if that is killed. The rate is limited in bytes,
    // because fio computes a limit in operations from the smallest block size.
    command.args([
        "--do_verify=1",
        "--fsync=32",
        "--rate=4m",
        "--thread",
        "--verify_state_save=0",
    ]);
    command
        .arg(format!("--randseed={}", run.rng.word() >> 1))
        .arg(format!("--uri={uri}"));
    command
        .process_group(0)
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .stdout(log);
    let child = command.current_dir(run.cluster.dir()).spawn();
    let mut child = Guarded::new(child.map_err(|error| Failure::new(FailureKind::Setup, error.to_string()))?);
    let begun = std::time::Instant::now();
    let nodes: Vec<Part> = run.cluster.nodes().collect();
    let status = loop {
        before(run)?;
        if let Ok(Some(status)) = child.child().try_wait() {
            break status;
        }
        if begun.elapsed() > WELL_BOUND {
            return Err(Failure::new(FailureKind::Stall, "fio does not come to its end"));
        }
        let node = *run.rng.pick(&nodes);
        run.kill(&[node]);
        run.load(Duration::from_millis(700))?;
        run.start(node)?;
        run.load(Duration::from_secs(2))?;
    };
    run.stop(export)?;
    run.timeline.note(format!(
        "fio has ended after {:.1} s, {status}",
        begun.elapsed().as_secs_f64()
    ));
    if !status.success() {
        let text = std::fs::read_to_string(run.cluster.dir().join("log/fio.log")).unwrap_or_default();
        return Err(Failure {
            story: text.lines().map(str::to_string).collect(),
            ..Failure::new(FailureKind::Data, format!("fio has found something wrong, {status}"))
        });
    }
    Ok(())
}

/// Starts processes with invalid configurations. They must be refused without affecting the cluster.
fn config_error(run: &mut Run) -> Result<(), Failure> {
    before(run)?;
    let dir = run.cluster.dir().to_path_buf();
    let of_dir = |name: &str| dir.join(name).display().to_string();
    let empty = of_dir("wrong.img");
    let nodes: Vec<Part> = run.cluster.nodes().collect();
    let (Part::Node(one), node) = (nodes[0], nodes[0]) else {
        unreachable!("nodes are nodes")
    };
    let device = run.cluster.device(one).display().to_string();
    let address = run.cluster.address(node);
    let key = run.cluster.credential(node).display().to_string();
    let (host, _) = address.split_once(':').unwrap_or_default();
    let elsewhere = format!("{host}:0");
    let node_args = |listen: &str, device: &str, key: &str| -> Vec<String> {
        let args = [
            "serve",
            "node",
            "--name",
            "wrong",
            "--listen",
            listen,
            "--device",
            device,
            "--credential",
            key,
        ];
        args.iter().map(ToString::to_string).collect()
    };
    let mut tries = vec![
        (
            "a device that another node serves",
            node_args(&elsewhere, &device, &key),
        ),
        (
            "a device that does not exist",
            node_args(&elsewhere, &of_dir("none.img"), &key),
        ),
        ("an address that is taken", {
            let mut args = node_args(&address, &empty, &key);
            args.extend(["--device-size".to_string(), "64M".to_string()]);
            args
        }),
        (
            "a credential that does not exist",
            node_args(&elsewhere, &empty, &of_dir("none.cairn")),
        ),
    ];
    tries.push((
        "a directory that another metadata server has",
        [
            "serve",
            "meta",
            "--id",
            "1",
            "--listen",
            &elsewhere,
            "--dir",
            &run.cluster.meta_dir(1).display().to_string(),
        ]
        .iter()
        .map(ToString::to_string)
        .collect(),
    ));
    for (what, args) in tries {
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        let said = run.cluster.ask(&args);
        let words = said.err.lines().last().unwrap_or_default();
        run.timeline.note(format!("{what}: exit code {:?}, {words}", said.code));
        // Require an ordinary error exit with a message. A panic exits with 101, and there is no exit code after a
        // signal or if the process kept running until the timeout.
        if !matches!(said.code, Some(1..=20)) || said.err.trim().is_empty() {
            let words = format!("a process with {what} ended with {:?}: {}", said.code, said.err.trim());
            return Err(Failure::new(FailureKind::Operation, words));
        }
        run.watch()?;
    }
    Ok(())
}

//! Sends garbage to every socket that the cluster listens on while guests are running. The memory of every process is
//! monitored, and no guest may be affected.

use std::time::{Duration, Instant};

use cairn_testkit::cluster::Part;
use cairn_testkit::inject::garbage::{self, Manner, Memory, Port};
use cairn_testkit::{process, tls};
use cairn_trust::{Credential, Identity};

use super::report::{Failure, FailureKind};
use super::run::Run;

/// Duration of one injection.
const SPAN: Duration = Duration::from_secs(8);
/// Allowed growth of a process's resident memory during an injection. It covers the normal load, caches, and the
/// bounded buffers of connections.
const GROWTH_MAX: u64 = 96 << 20;
/// Minimum duration of an injection for which memory growth in its second half is checked.
const LATE_AFTER: Duration = Duration::from_secs(60);
/// Allowed excess of the peak memory in the second half over the peak in the first half.
const LATE_GROWTH_MAX: u64 = 16 << 20;
/// Number of idle or nearly idle connections that each unauthenticated peer keeps open.
const LINGERING: usize = 120;
/// Number of concurrent unauthenticated peers. Each opens one connection after another.
const UNAUTHENTICATED: u64 = 2;

/// Injects the fault `foreign`: garbage from unauthenticated peers at every socket, for [`SPAN`].
pub(super) fn foreign(run: &mut Run) -> Result<(), Failure> {
    unauthenticated_peers(run, SPAN)
}

/// All sockets on which the cluster's processes listen. A TLS port counts twice: before and after the handshake.
fn ports(run: &Run, member: &Identity) -> Vec<Port> {
    let running = run.cluster.running();
    let tcp: Vec<_> = running
        .iter()
        .flat_map(|part| process::listening(run.cluster.pid(*part)))
        .collect();
    let inner: Vec<Port> = std::thread::scope(|scope| {
        let ask = |at| scope.spawn(move || Some(Port::Tls(at, tls::key_at(member, at, garbage::HANDSHAKE_BOUND)?)));
        let asked: Vec<_> = tcp.iter().copied().map(ask).collect();
        asked.into_iter().filter_map(|thread| thread.join().ok()?).collect()
    });
    let exports = running.iter().filter_map(|part| match part {
        Part::Export(k) => Some(Port::Unix(run.cluster.socket(*k))),
        _ => None,
    });
    tcp.into_iter().map(Port::Tcp).chain(inner).chain(exports).collect()
}

/// Name of the volume that unauthenticated NBD peers open. They become its guests, which must not affect the guests of
/// other volumes.
const VOLUME: &str = "s";
const VOLUME_BYTES: &str = "32M";

/// Valid prefixes of each protocol: the NBD greeting with the choice of an export, a frame header, HTTP/2 for gRPC, and
/// a TLS handshake.
fn beginnings(member: &Identity) -> Vec<Vec<u8>> {
    let mut go = b"\0\0\0\x03IHAVEOPT\0\0\0\x07\0\0\0\x07\0\0\0\x01s\0\0".to_vec();
    let read = b"\x25\x60\x95\x13\0\0\0\0\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\0\0\0\x10\0";
    let chosen = go.clone();
    go.extend(read);
    let http = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
    vec![chosen, go, http, b"CRNF".to_vec(), tls::client_hello(member)]
}

/// Sends garbage from unauthenticated peers for `span`.
pub(super) fn unauthenticated_peers(run: &mut Run, span: Duration) -> Result<(), Failure> {
    run.load(Duration::from_secs(1))?;
    if !run.cluster.ask(&["volume", "show", VOLUME]).is_success() {
        run.cluster.create_volume(VOLUME, VOLUME_BYTES)?;
    }
    let running = run.cluster.running();
    let seed = run.rng.word();
    let credential = Credential::load(run.cluster.credential(Part::Meta(1)));
    let member = Identity::new(&credential.map_err(|error| Failure::new(FailureKind::Setup, error.to_string()))?);
    let ports = ports(run, &member);
    if !ports.iter().any(|port| matches!(port, Port::Tls(..))) {
        return Err(Failure::new(FailureKind::Setup, "no port has answered a TLS handshake"));
    }
    let plan = |seed: u64| garbage::Plan {
        ports: ports.clone(),
        member: Some(member.clone()),
        pids: running.iter().map(|part| run.cluster.pid(*part)).collect(),
        span,
        seed,
        lingering: LINGERING,
        beginnings: beginnings(&member),
    };
    let ports = ports.len();
    let plans: Vec<garbage::Plan> = (0..UNAUTHENTICATED).map(|k| plan(seed.wrapping_add(k))).collect();
    let threads: Vec<_> = plans
        .into_iter()
        .map(|plan| std::thread::spawn(move || garbage::run(&plan)))
        .collect();
    let end = Instant::now() + span;
    let mut result = Ok(());
    while Instant::now() < end && result.is_ok() {
        result = run.load(Duration::from_millis(500));
    }
    let outcomes: Vec<garbage::Outcome> = threads.into_iter().filter_map(|thread| thread.join().ok()).collect();
    result?;
    if outcomes.len() as u64 != UNAUTHENTICATED {
        return Err(Failure::new(FailureKind::Setup, "an unauthenticated peer has panicked"));
    }
    let count = |manner: &Manner| -> u64 {
        let of = |outcome: &garbage::Outcome| outcome.connections.get(manner).copied().unwrap_or(0);
        outcomes.iter().map(of).sum()
    };
    let told: Vec<String> = Manner::ALL
        .iter()
        .map(|manner| format!("{manner} {}", count(manner)))
        .collect();
    let sent: u64 = outcomes.iter().map(|outcome| outcome.bytes_sent).sum();
    run.timeline.note(format!(
        "foreign connections to {ports} sockets, {} MiB sent: {}",
        sent >> 20,
        told.join(", ")
    ));
    let refused: u64 = outcomes.iter().flat_map(|outcome| outcome.refused.values()).sum();
    if refused > 0 {
        run.timeline.note(format!("{refused} of them were refused at once"));
    }
    let memory = &outcomes[0].memory;
    running
        .iter()
        .zip(memory)
        .try_for_each(|(part, memory)| judge(run, *part, memory, span))
}

/// Checks the memory growth of one process.
fn judge(run: &mut Run, part: Part, memory: &Memory, span: Duration) -> Result<(), Failure> {
    let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
    let words = format!(
        "memory of {part}: {:.1} MiB before, {:.1} at the most, {:.1} after, grown by {:.1} in the second half of the time",
        mib(memory.before),
        mib(memory.most()),
        mib(memory.after.unwrap_or(0)),
        mib(memory.late_growth())
    );
    run.timeline.note(&words);
    let has_grown = memory.most().saturating_sub(memory.before) > GROWTH_MAX;
    let is_growing = span >= LATE_AFTER && memory.late_growth() > LATE_GROWTH_MAX;
    if has_grown || is_growing {
        return Err(Failure::new(FailureKind::Memory, words));
    }
    Ok(())
}

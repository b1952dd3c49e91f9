//! Attacks listening TCP and Unix sockets with misbehaving unauthenticated peers: seeded garbage, wrong protocols,
//! oversized and truncated frames, slow or idle connections, and port scans. Monitors the memory of the listening
//! processes meanwhile.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::{Duration, Instant};

use cairn_proto::keys::Fingerprint;
use cairn_trust::Identity;

use super::limits::{GARBAGE_ANSWER_BOUND, GARBAGE_BYTES_MAX, GARBAGE_CONNECTIONS_MAX, GARBAGE_SAMPLES_MAX};
use crate::process;
use crate::rng::Rng;
use crate::tls::{self, TlsStream};

/// Interval between two memory samples.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// A trickling connection sends a byte this often.
const TRICKLE_INTERVAL: Duration = Duration::from_millis(200);
/// How long a server may take for its part of a handshake.
pub const HANDSHAKE_BOUND: Duration = Duration::from_secs(2);

/// Address of a listening socket to attack.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Port {
    /// A TCP port.
    Tcp(SocketAddr),
    /// A TLS port with its server's key. [`Plan::member`] completes the handshake, and misbehaves inside the session.
    Tls(SocketAddr, Fingerprint),
    /// A Unix socket.
    Unix(PathBuf),
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Port::Tcp(address) => write!(f, "{address}"),
            Port::Tls(address, _) => write!(f, "{address} with TLS"),
            Port::Unix(path) => write!(f, "{}", path.display()),
        }
    }
}

impl FromStr for Port {
    type Err = String;

    fn from_str(text: &str) -> Result<Port, String> {
        if text.starts_with('/') {
            return Ok(Port::Unix(text.into()));
        }
        let address = text.parse();
        address.map(Port::Tcp).map_err(|_| {
            format!("`{text}` is neither an address, as in 127.0.0.1:7402, nor the absolute path of a socket")
        })
    }
}

/// The way in which a simulated peer misbehaves.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Manner {
    /// Connects and disconnects immediately.
    Scan,
    /// Sends random bytes.
    Garbage,
    /// Sends random bytes for as long as the server accepts them.
    Flood,
    /// Sends the start of another protocol: HTTP, TLS, SSH, NBD or HTTP/2.
    OtherProtocol,
    /// Sends headers that announce far more data than follows, in both byte orders.
    Oversized,
    /// Sends a valid prefix of one of Cairn's protocols, and then garbage or nothing.
    Truncated,
    /// Sends single bytes at long intervals.
    Trickle,
    /// Sends nothing, for as long as the server keeps the connection.
    Silent,
    /// Sends, reads nothing, and half-closes.
    HalfClose,
}

impl Manner {
    /// All kinds of misbehaviour.
    pub const ALL: [Manner; 9] = [
        Manner::Scan,
        Manner::Garbage,
        Manner::Flood,
        Manner::OtherProtocol,
        Manner::Oversized,
        Manner::Truncated,
        Manner::Trickle,
        Manner::Silent,
        Manner::HalfClose,
    ];
}

impl fmt::Display for Manner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Manner::Scan => "scan",
            Manner::Garbage => "garbage",
            Manner::Flood => "flood",
            Manner::OtherProtocol => "other-protocol",
            Manner::Oversized => "oversized",
            Manner::Truncated => "truncated",
            Manner::Trickle => "trickle",
            Manner::Silent => "silent",
            Manner::HalfClose => "half-close",
        })
    }
}

/// Targets, duration and seed of a garbage injection run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The sockets to attack.
    pub ports: Vec<Port>,
    /// A member of the cluster, for ports with TLS.
    pub member: Option<Identity>,
    /// Processes whose resident memory is watched.
    pub pids: Vec<i32>,
    /// Duration of the run.
    pub span: Duration,
    /// Seed of all random choices.
    pub seed: u64,
    /// Number of trickling or idle connections that are kept open, for all ports together.
    pub lingering: usize,
    /// Valid prefixes of the ports' protocols, such as one message. They are truncated or followed by garbage.
    pub beginnings: Vec<Vec<u8>>,
}

/// Resident memory of one process before, during and after garbage injection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Memory {
    /// The process id.
    pub pid: i32,
    /// Bytes before the run.
    pub before: u64,
    /// Bytes over time, twice a second at first, evenly thinned out when there are many.
    pub samples: Vec<u64>,
    /// Bytes after all peers have disconnected; `None` if the process has exited, which no unauthenticated peer may
    /// cause.
    pub after: Option<u64>,
}

impl Memory {
    /// Returns the largest sample.
    pub fn most(&self) -> u64 {
        self.samples
            .iter()
            .copied()
            .chain([self.before])
            .chain(self.after)
            .max()
            .unwrap_or(0)
    }

    /// Returns the peak of the second half of the run minus that of the first half. It is well above zero only if
    /// memory grows without bound.
    pub fn late_growth(&self) -> u64 {
        let (early, late) = self.samples.split_at(self.samples.len() / 2);
        let most = |samples: &[u64]| samples.iter().copied().max().unwrap_or(0);
        most(late).saturating_sub(most(early))
    }
}

/// Statistics of a garbage injection run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// Number of connections for each kind of misbehaviour.
    pub connections: BTreeMap<Manner, u64>,
    /// Bytes that the servers accepted.
    pub bytes_sent: u64,
    /// Bytes that the servers sent.
    pub bytes_received: u64,
    /// Connections that failed at once, by port.
    pub refused: BTreeMap<Port, u64>,
    /// The memory of each process.
    pub memory: Vec<Memory>,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (manner, count) in &self.connections {
            writeln!(f, "{manner:<15} {count:>8} connections")?;
        }
        writeln!(f, "{} bytes sent, {} received", self.bytes_sent, self.bytes_received)?;
        for (port, count) in &self.refused {
            writeln!(f, "{count} connections refused at {port}")?;
        }
        for memory in &self.memory {
            let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
            let after = memory
                .after
                .map_or("ended".to_string(), |after| format!("{:.1} MiB", mib(after)));
            writeln!(
                f,
                "process {}: {:.1} MiB before, {:.1} MiB at the most, {after} after; late growth {:.1} MiB",
                memory.pid,
                mib(memory.before),
                mib(memory.most()),
                mib(memory.late_growth())
            )?;
        }
        Ok(())
    }
}

enum Stream {
    Tcp(TcpStream),
    Tls(Box<TlsStream>),
    Unix(UnixStream),
}

impl Stream {
    fn connect(port: &Port, member: Option<&Identity>) -> io::Result<Stream> {
        let stream = match port {
            Port::Tcp(address) => Stream::Tcp(TcpStream::connect_timeout(address, GARBAGE_ANSWER_BOUND)?),
            Port::Tls(address, key) => {
                let member = member.ok_or(io::ErrorKind::InvalidInput)?;
                Stream::Tls(Box::new(tls::connect(member, *address, &[*key], HANDSHAKE_BOUND)?))
            }
            Port::Unix(path) => Stream::Unix(UnixStream::connect(path)?),
        };
        let bound = Some(GARBAGE_ANSWER_BOUND);
        match &stream {
            Stream::Tcp(tcp) => tcp.set_read_timeout(bound).and(tcp.set_write_timeout(bound)),
            Stream::Tls(tls) => tls.sock.set_read_timeout(bound).and(tls.sock.set_write_timeout(bound)),
            Stream::Unix(unix) => unix.set_read_timeout(bound).and(unix.set_write_timeout(bound)),
        }?;
        Ok(stream)
    }

    fn set_nonblocking(&self) -> io::Result<()> {
        match self {
            Stream::Tcp(tcp) => tcp.set_nonblocking(true),
            Stream::Tls(tls) => tls.sock.set_nonblocking(true),
            Stream::Unix(unix) => unix.set_nonblocking(true),
        }
    }

    fn half_close(&self) -> io::Result<()> {
        let how = std::net::Shutdown::Write;
        match self {
            Stream::Tcp(tcp) => tcp.shutdown(how),
            Stream::Tls(tls) => tls.sock.shutdown(how),
            Stream::Unix(unix) => unix.shutdown(how),
        }
    }
}

impl Read for Stream {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        match self {
            Stream::Tcp(tcp) => tcp.read(into),
            Stream::Tls(tls) => tls.read(into),
            Stream::Unix(unix) => unix.read(into),
        }
    }
}

impl Write for Stream {
    fn write(&mut self, from: &[u8]) -> io::Result<usize> {
        match self {
            Stream::Tcp(tcp) => tcp.write(from),
            Stream::Tls(tls) => tls.write(from),
            Stream::Unix(unix) => unix.write(from),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A long-lived attack connection that sends bytes very slowly or not at all.
struct Lingering {
    stream: Stream,
    trickles: bool,
    next: Instant,
    until: Instant,
}

struct Run<'a> {
    plan: &'a Plan,
    rng: Rng,
    lingering: Vec<Lingering>,
    visits: usize,
    outcome: Outcome,
}

/// Attacks the ports for the planned time, with each kind of misbehaviour at least once. Then disconnects, and gives
/// the processes a moment to settle.
pub fn run(plan: &Plan) -> Outcome {
    let resident = |pid: &i32| process::resident(*pid).map(|resident| resident.now);
    let memory = plan.pids.iter().map(|pid| Memory {
        pid: *pid,
        before: resident(pid).unwrap_or(0),
        samples: Vec::new(),
        after: None,
    });
    let mut run = Run {
        plan,
        rng: Rng::stream(plan.seed, "garbage"),
        lingering: Vec::new(),
        visits: 0,
        outcome: Outcome {
            connections: BTreeMap::new(),
            bytes_sent: 0,
            bytes_received: 0,
            refused: BTreeMap::new(),
            memory: memory.collect(),
        },
    };
    let end = Instant::now() + plan.span;
    let mut next_sample = Instant::now();
    let mut interval = SAMPLE_INTERVAL;
    let is_over = |visits: usize| {
        let has_ended = Instant::now() >= end && visits >= Manner::ALL.len();
        has_ended || plan.ports.is_empty() || crate::signals::asked().is_some()
    };
    while !is_over(run.visits) {
        run.visit();
        run.linger();
        if Instant::now() >= next_sample {
            next_sample = Instant::now() + interval;
            interval = run.sample(interval);
        }
    }
    run.lingering.clear();
    // Give the processes time to free what they held for unauthenticated peers.
    std::thread::sleep(SAMPLE_INTERVAL);
    for memory in &mut run.outcome.memory {
        memory.after = resident(&memory.pid);
    }
    run.outcome
}

impl Run<'_> {
    /// Samples the memory, and returns the time until the next sample.
    fn sample(&mut self, interval: Duration) -> Duration {
        let mut many = false;
        for memory in &mut self.outcome.memory {
            if let Some(resident) = process::resident(memory.pid) {
                memory.samples.push(resident.now);
            }
            many |= memory.samples.len() >= GARBAGE_SAMPLES_MAX;
        }
        if !many {
            return interval;
        }
        for memory in &mut self.outcome.memory {
            let mut odd = false;
            memory.samples.retain(|_| {
                odd = !odd;
                odd
            });
        }
        interval * 2
    }

    fn visit(&mut self) {
        let port = self.rng.pick(&self.plan.ports).clone();
        let manner = Manner::ALL[self.visits % Manner::ALL.len()];
        self.visits += 1;
        let stream = match Stream::connect(&port, self.plan.member.as_ref()) {
            Ok(stream) => stream,
            Err(_) => {
                *self.outcome.refused.entry(port).or_default() += 1;
                return;
            }
        };
        *self.outcome.connections.entry(manner).or_default() += 1;
        // The server is expected to disconnect an unauthenticated peer.
        let _ = self.behave(stream, manner);
    }

    fn behave(&mut self, mut stream: Stream, manner: Manner) -> io::Result<()> {
        match manner {
            Manner::Scan => {}
            Manner::Garbage => {
                let length = self.rng.within(1, 4096) as usize;
                self.send(&mut stream, length)?;
                self.hear(&mut stream)?;
            }
            Manner::Flood => {
                let mut left = GARBAGE_BYTES_MAX;
                while left > 0 {
                    let portion = left.min(64 << 10);
                    self.send(&mut stream, portion)?;
                    left -= portion;
                }
            }
            Manner::OtherProtocol => {
                let words: [&[u8]; 6] = [
                    b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
                    b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
                    b"SSH-2.0-OpenSSH_9.2p1\r\n",
                    b"\x00\x00\x00\x03IHAVEOPT\x00\x00\x00\x07\xff\xff\xff\xff",
                    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00",
                    b"EHLO stranger\r\n",
                ];
                let words = *self.rng.pick(&words);
                self.put(&mut stream, words)?;
                self.hear(&mut stream)?;
            }
            Manner::Oversized => {
                let huge = *self
                    .rng
                    .pick(&[u64::MAX, u64::from(u32::MAX), 1 << 31, 1 << 40, 1 << 24]);
                let mut header = Vec::new();
                for _ in 0..self.rng.within(1, 8) {
                    match self.rng.below(4) {
                        0 => header.extend(huge.to_le_bytes()),
                        1 => header.extend(huge.to_be_bytes()),
                        2 => header.extend((huge as u32).to_le_bytes()),
                        _ => header.extend((huge as u32).to_be_bytes()),
                    }
                }
                let beginning = self.beginning();
                self.put(&mut stream, &[beginning, header].concat())?;
                let length = self.rng.within(1, 64 << 10) as usize;
                self.send(&mut stream, length)?;
                self.hear(&mut stream)?;
            }
            Manner::Truncated => {
                let mut beginning = self.beginning();
                beginning.truncate(self.rng.below(beginning.len() as u64 + 1) as usize);
                self.put(&mut stream, &beginning)?;
                if self.rng.chance(1, 2) {
                    self.send(&mut stream, 256)?;
                    self.hear(&mut stream)?;
                }
            }
            Manner::Trickle | Manner::Silent => self.leave(stream, manner == Manner::Trickle)?,
            Manner::HalfClose => {
                self.send(&mut stream, 64)?;
                stream.half_close()?;
                self.hear(&mut stream)?;
            }
        }
        Ok(())
    }

    fn beginning(&mut self) -> Vec<u8> {
        if self.plan.beginnings.is_empty() {
            return Vec::new();
        }
        self.rng.pick(&self.plan.beginnings).clone()
    }

    fn send(&mut self, stream: &mut Stream, length: usize) -> io::Result<()> {
        let mut bytes = vec![0; length];
        for chunk in bytes.chunks_mut(8) {
            let word = self.rng.word().to_le_bytes();
            chunk.copy_from_slice(&word[..chunk.len()]);
        }
        self.put(stream, &bytes)
    }

    fn put(&mut self, stream: &mut Stream, bytes: &[u8]) -> io::Result<()> {
        stream.write_all(bytes)?;
        self.outcome.bytes_sent += bytes.len() as u64;
        Ok(())
    }

    /// Briefly reads what the server sends.
    fn hear(&mut self, stream: &mut Stream) -> io::Result<()> {
        let read = stream.read(&mut [0; 4096])?;
        self.outcome.bytes_received += read as u64;
        Ok(())
    }

    /// Keeps the connection open. The oldest one is closed when there are too many.
    fn leave(&mut self, stream: Stream, trickles: bool) -> io::Result<()> {
        stream.set_nonblocking()?;
        let now = Instant::now();
        let span = self.rng.span(Duration::from_secs(1), Duration::from_secs(60));
        self.lingering.push(Lingering {
            stream,
            trickles,
            next: now,
            until: now + span,
        });
        let most = self.plan.lingering.min(GARBAGE_CONNECTIONS_MAX);
        if self.lingering.len() > most {
            self.lingering.remove(0);
        }
        Ok(())
    }

    fn linger(&mut self) {
        let now = Instant::now();
        let rng = &mut self.rng;
        let sent = &mut self.outcome.bytes_sent;
        self.lingering.retain_mut(|one| {
            if now >= one.until {
                return false;
            }
            if !one.trickles || now < one.next {
                return true;
            }
            one.next = now + TRICKLE_INTERVAL;
            match one.stream.write(&[rng.word() as u8]) {
                Ok(written) => {
                    *sent += written as u64;
                    true
                }
                Err(error) => error.kind() == io::ErrorKind::WouldBlock,
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::os::unix::net::UnixListener;
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    /// Starts test servers on a TCP port and a Unix socket, which count the bytes that they receive in `heard`.
    fn ports(dir: &std::path::Path, heard: &'static AtomicU64) -> Vec<Port> {
        let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
        let unix = UnixListener::bind(dir.join("port")).unwrap();
        let ports = vec![Port::Tcp(tcp.local_addr().unwrap()), Port::Unix(dir.join("port"))];
        fn hear(mut stream: impl Read, heard: &AtomicU64) {
            let mut bytes = [0; 4096];
            while let Ok(read @ 1..) = stream.read(&mut bytes) {
                heard.fetch_add(read as u64, Ordering::Relaxed);
            }
        }
        std::thread::spawn(move || {
            for stream in tcp.incoming().flatten() {
                stream.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
                std::thread::spawn(move || hear(stream, heard));
            }
        });
        std::thread::spawn(move || {
            for stream in unix.incoming().flatten() {
                stream.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
                std::thread::spawn(move || hear(stream, heard));
            }
        });
        ports
    }

    #[test]
    fn garbage_run_sends_every_kind_samples_memory_and_reports_unreachable_ports() {
        static HEARD: AtomicU64 = AtomicU64::new(0);
        let dir = tempfile::tempdir().unwrap();
        let mut plan = Plan {
            ports: ports(dir.path(), &HEARD),
            pids: vec![std::process::id() as i32],
            span: Duration::from_millis(1500),
            seed: 1,
            lingering: 8,
            member: None,
            beginnings: vec![b"CAIRN".to_vec()],
        };
        let outcome = run(&plan);
        assert_eq!(outcome.connections.len(), Manner::ALL.len(), "{outcome}");
        // A busy machine sends less within the span, and so gets further runs.
        let has_heard_enough = || HEARD.load(Ordering::Relaxed) > 100_000;
        for _ in (0..10).take_while(|_| !has_heard_enough()) {
            run(&plan);
        }
        assert!(has_heard_enough(), "{outcome}");
        assert!(outcome.refused.is_empty(), "{outcome}");
        let memory = &outcome.memory[0];
        assert!(memory.before > 0 && memory.after.is_some() && !memory.samples.is_empty());
        // An unreachable port is reported.
        plan.ports = vec![Port::Unix(dir.path().join("nowhere"))];
        plan.span = Duration::from_millis(50);
        let refused = run(&plan).refused;
        assert!(refused[&plan.ports[0]] > 0);
    }

    #[test]
    fn unbounded_growth_is_detected_and_plateau_is_not() {
        let memory = |samples: Vec<u64>| Memory {
            pid: 1,
            before: 10,
            samples,
            after: Some(10),
        };
        assert_eq!(memory((0..100).collect()).late_growth(), 50);
        assert_eq!(memory(vec![10, 50, 50, 50, 50, 50]).late_growth(), 0);
        assert_eq!(memory(vec![10, 50, 50, 50, 20]).most(), 50);
    }

    #[test]
    fn port_syntax_round_trips() {
        for text in ["127.0.0.1:7402", "/run/x.sock", "[::1]:80"] {
            assert_eq!(text.parse::<Port>().unwrap().to_string(), text);
        }
        assert!("localhost".parse::<Port>().unwrap_err().contains("neither"));
    }
}

//! Reads cumulative counts of running processes: from `/proc`, from their sockets, from the preloaded library, and
//! from the kernel's performance counters.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{CStr, CString};
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, ensure};
use cairn_testkit::tools;
use perf_event::events::{Software, Tracepoint};
use perf_event::{Builder, Counter};

use super::quantity::Quantity;
use crate::calls::{self, Thread};
use crate::namespace::run_tool;

/// The functions whose calls are counted, by their demangled symbols.
const PROBED_FUNCTIONS: [(Quantity, &str); 4] = [
    (Quantity::Checksums, "<cairn_proto::checksum::ContentHash>::of"),
    (Quantity::Allocations, "__rustc::__rust_alloc"),
    (Quantity::Allocations, "__rustc::__rust_alloc_zeroed"),
    (Quantity::Allocations, "__rustc::__rust_realloc"),
];
const TRACEPOINTS: [(Quantity, &str); 2] = [
    (Quantity::SystemCalls, "raw_syscalls/sys_enter"),
    (Quantity::DeviceOperations, "io_uring/io_uring_queue_async_work"),
];
/// The names of the threads that serve I/O begin with this. The other threads talk to the metadata servers.
const IO_THREAD_PREFIX: &str = "cairn-";

/// Cumulative counts at one point in time. Each has its source, such as a thread or a socket, so that a source that
/// vanishes does not lower the sum.
#[derive(Default, Debug)]
pub(super) struct Reading(BTreeMap<(Quantity, String), u64>);

impl Reading {
    /// Returns how much each quantity has grown since `earlier`.
    pub(super) fn since(&self, earlier: &Reading) -> BTreeMap<Quantity, u64> {
        let mut sums = BTreeMap::new();
        for (key, count) in &self.0 {
            *sums.entry(key.0).or_default() += count.saturating_sub(earlier.0.get(key).copied().unwrap_or(0));
        }
        sums
    }

    fn insert(&mut self, quantity: Quantity, source: impl ToString, count: u64) {
        self.0.insert((quantity, source.to_string()), count);
    }
}

/// The library that counts copied and zeroed bytes, and the directory to which it writes them.
pub(super) struct Preload(tempfile::TempDir);

impl Preload {
    /// Compiles the library.
    pub(super) fn build() -> anyhow::Result<Preload> {
        let dir = tempfile::tempdir()?;
        let [source, library] = ["preload.c", "preload.so"].map(|name| dir.path().join(name).display().to_string());
        fs::write(&source, include_str!("preload.c"))?;
        let arguments = ["-O2", "-fno-builtin", "-shared", "-fPIC", "-o", &library, &source];
        tools::run("cc", &arguments).map_err(|error| anyhow!(error))?;
        Ok(Preload(dir))
    }

    /// The environment variables with which a process loads the library.
    pub(super) fn environment(&self) -> [(&'static str, String); 2] {
        let dir = self.0.path().display();
        [
            ("LD_PRELOAD", format!("{dir}/preload.so")),
            ("CAIRN_COUNTS_DIR", dir.to_string()),
        ]
    }

    /// Returns the bytes that a process has copied, and those that it has zeroed.
    fn read(&self, pid: i32) -> anyhow::Result<[u64; 2]> {
        let bytes = fs::read(self.0.path().join(pid.to_string())).context("a process has not loaded preload.so")?;
        let (&[copied, zeroed], []) = bytes.as_chunks() else {
            anyhow::bail!("preload.so has written {} bytes", bytes.len());
        };
        Ok([copied, zeroed].map(u64::from_ne_bytes))
    }
}

/// The source of the counts of some processes.
pub(super) struct Meter<'a> {
    pids: Vec<i32>,
    counters: Vec<(Quantity, Counter)>,
    mode: Mode<'a>,
}

enum Mode<'a> {
    Passive(&'a Preload),
    /// With the ids of the probed threads.
    Probing(BTreeSet<i32>),
}

impl<'a> Meter<'a> {
    /// Counts all that can be observed without slowing the processes down.
    pub(super) fn passive(pids: &[i32], preload: &'a Preload) -> anyhow::Result<Meter<'a>> {
        let mut counters = Vec::new();
        for (quantity, name) in TRACEPOINTS {
            let mut builder = Builder::new(tracepoint(name)?);
            builder.inherit(true);
            let threads = threads_of(pids).filter(|thread| !thread.is_kernel_worker());
            for thread in threads {
                counters.push((quantity, open(&mut builder, thread.id)?));
            }
        }
        Ok(Meter {
            pids: pids.to_vec(),
            counters,
            mode: Mode::Passive(preload),
        })
    }

    /// Counts the calls of functions in the threads that serve I/O now. A probe takes microseconds for each call, which
    /// would change the other counts.
    pub(super) fn probing(pids: &[i32]) -> anyhow::Result<Meter<'a>> {
        let program = fs::read_link(format!("/proc/{}/exe", pids.first().context("no process to probe")?))?;
        let symbols = Symbols::of(program)?;
        let threads = io_threads_of(pids);
        ensure!(!threads.is_empty(), "no thread's name begins with {IO_THREAD_PREFIX}");
        let path = CString::new(symbols.program.as_os_str().as_bytes())?;
        let mut counters = Vec::new();
        for (quantity, function) in PROBED_FUNCTIONS {
            let mut builder = uprobe(&path, symbols.file_offset(function)?)?;
            for thread in &threads {
                counters.push((quantity, open(&mut builder, *thread)?));
            }
        }
        Ok(Meter {
            pids: pids.to_vec(),
            counters,
            mode: Mode::Probing(threads),
        })
    }

    /// Returns the counts so far.
    pub(super) fn read(&mut self) -> anyhow::Result<Reading> {
        let mut reading = Reading::default();
        for (index, (quantity, counter)) in self.counters.iter_mut().enumerate() {
            reading.insert(*quantity, index, counter.read()?);
        }
        match &self.mode {
            Mode::Passive(preload) => {
                let sockets = run_tool("ss", "--tcp --info --numeric --processes --no-header --oneline")?;
                for pid in &self.pids {
                    read_process(*pid, preload, &mut reading)?;
                    read_sockets(*pid, &sockets, &mut reading);
                }
            }
            // New threads can't inherit a probe.
            Mode::Probing(threads) => ensure!(
                io_threads_of(&self.pids).is_subset(threads),
                "a thread has started after the warm-up, so its calls are not counted"
            ),
        }
        Ok(reading)
    }
}

fn threads_of(pids: &[i32]) -> impl Iterator<Item = Thread> {
    pids.iter().flat_map(|pid| calls::threads(*pid))
}

fn io_threads_of(pids: &[i32]) -> BTreeSet<i32> {
    let threads = threads_of(pids).filter(|thread| thread.name.starts_with(IO_THREAD_PREFIX));
    threads.map(|thread| thread.id).collect()
}

fn open(builder: &mut Builder<'_>, thread: i32) -> anyhow::Result<Counter> {
    let counter = builder.observe_pid(thread).include_kernel().enabled(true).build();
    counter.context("can't open a performance counter")
}

/// Describes a probe on the instruction at `offset` in the file `program`. The library has a type for such probes, but
/// its builder does not accept it.
fn uprobe(program: &CStr, offset: u64) -> anyhow::Result<Builder<'_>> {
    let kind = fs::read_to_string("/sys/bus/event_source/devices/uprobe/type").context("the kernel has no uprobes")?;
    let mut builder = Builder::new(Software::DUMMY);
    let attributes = builder.attrs_mut();
    attributes.type_ = kind.trim().parse()?;
    attributes.config = 0;
    attributes.uprobe_path = program.as_ptr().expose_provenance() as u64;
    attributes.probe_offset = offset;
    Ok(builder)
}

/// Looks a tracepoint up. It mounts tracefs in a namespace of its own, because the machine may have none.
fn tracepoint(name: &str) -> anyhow::Result<Tracepoint> {
    let dir = "/sys/kernel/tracing";
    let script = format!("test -d {dir}/events || mount -t tracefs none {dir} && cat {dir}/events/{name}/id");
    let id = tools::run("unshare", &["--mount", "sh", "-c", &script]).map_err(|error| anyhow!(error))?;
    Ok(Tracepoint::with_id(id.parse()?))
}

fn read_process(pid: i32, preload: &Preload, reading: &mut Reading) -> anyhow::Result<()> {
    let [copied, zeroed] = preload.read(pid)?;
    reading.insert(Quantity::CopiedBytes, pid, copied);
    reading.insert(Quantity::ZeroedBytes, pid, zeroed);
    for thread in calls::threads(pid).filter(|thread| !thread.is_kernel_worker()) {
        reading.insert(Quantity::Sleeps, thread.id, thread.sleeps);
    }
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // The count of minor faults is the eighth field after the name, which may contain spaces.
    let faults = stat.rsplit_once(") ").and_then(|(_, fields)| fields.split(' ').nth(7));
    reading.insert(Quantity::PageFaults, pid, faults.unwrap_or_default().parse()?);
    let io = fs::read_to_string(format!("/proc/{pid}/io"))?;
    let written = io.lines().find_map(|line| line.strip_prefix("write_bytes: "));
    reading.insert(Quantity::DiskBytes, pid, written.unwrap_or_default().parse()?);
    Ok(())
}

/// Adds the counts of the sockets of a process, from the output of `ss`.
fn read_sockets(pid: i32, sockets: &str, reading: &mut Reading) {
    for line in sockets.lines().filter(|line| line.contains(&format!("pid={pid},"))) {
        // `ss` leaves out a field that is zero.
        let field = |name: &str| {
            let value = line.split_whitespace().find_map(|word| word.strip_prefix(name));
            value.and_then(|value| value.parse().ok()).unwrap_or(0)
        };
        let addresses = Vec::from_iter(line.split_whitespace().skip(3).take(2)).join(" ");
        let bytes = field("bytes_acked:") + field("bytes_received:");
        reading.insert(Quantity::TlsBytes, &addresses, bytes);
        reading.insert(Quantity::Segments, &addresses, field("data_segs_out:"));
    }
}

/// The symbols of a program, as the tools of binutils list them.
struct Symbols {
    program: PathBuf,
    /// The output of `nm`.
    names: String,
    /// The output of `readelf --segments`.
    segments: String,
}

impl Symbols {
    fn of(program: PathBuf) -> anyhow::Result<Symbols> {
        Ok(Symbols {
            names: run_on("nm", "--demangle", &program)?,
            segments: run_on("readelf", "-lW", &program)?,
            program,
        })
    }

    /// Returns the position of a function's first instruction in the program's file.
    fn file_offset(&self, function: &str) -> anyhow::Result<u64> {
        let hex = |word: &str| u64::from_str_radix(word.trim_start_matches("0x"), 16);
        let line = self.names.lines().find(|line| line.split(' ').nth(2) == Some(function));
        let line = line.with_context(|| format!("{} has no symbol {function}", self.program.display()))?;
        let address = hex(line.split(' ').next().unwrap_or_default())?;
        let is_code = |line: &&str| line.contains("LOAD") && line.contains(" R E ");
        let code = self.segments.lines().find(is_code).context("the program has no code")?;
        let fields = Vec::from_iter(code.split_whitespace());
        Ok(address - hex(fields[2])? + hex(fields[1])?)
    }
}

fn run_on(tool: &str, option: &str, program: &Path) -> anyhow::Result<String> {
    tools::run(tool, &[option, &program.to_string_lossy()]).map_err(|error| anyhow!("{error} (package binutils)"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closed_socket_does_not_lower_the_bytes_of_the_others() {
        let socket = |port: u16, pid: i32, counts: &str| {
            format!("ESTAB 0 0 127.0.0.1:{port} 127.0.0.1:9 users:((\"cairn\",pid={pid},fd=5)) cubic {counts}\n")
        };
        let read = |sockets: &[String]| {
            let mut reading = Reading::default();
            read_sockets(7, &sockets.concat(), &mut reading);
            reading
        };
        let before = read(&[socket(1, 7, "bytes_acked:10"), socket(2, 7, "bytes_acked:5000")]);
        let after = read(&[
            socket(1, 7, "bytes_sent:99 bytes_acked:30 bytes_received:100 data_segs_out:4"),
            socket(3, 7, "bytes_received:1"),
            socket(4, 77, "bytes_received:1000"),
        ]);
        let expected = [(Quantity::TlsBytes, 121), (Quantity::Segments, 4)];
        assert_eq!(after.since(&before), expected.into());
    }

    #[test]
    fn function_offset_is_relative_to_the_file_and_needs_the_exact_name() {
        let symbols = Symbols {
            program: "cairn".into(),
            names: "0000000000005000 T mi_malloc_aligned_at\n0000000000005100 t mi_malloc_aligned\n".into(),
            segments: "  LOAD 0x0 0x0 0x0 0x10 0x10 R   0x1000\n  LOAD 0x3000 0x4000 0x4000 0x10 0x10 R E 0x1000"
                .into(),
        };
        assert_eq!(symbols.file_offset("mi_malloc_aligned").unwrap(), 0x4100);
        assert!(symbols.file_offset("mi_malloc").is_err());
    }
}

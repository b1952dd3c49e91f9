//! Runs a `cairn dev` cluster as a child process, in a temporary directory that is removed afterwards.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::Mutex;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};
use std::{fmt, fs};

use rustix::process::Signal;

use super::addresses::DevPorts;
use super::process::{self, CommandLine, Guarded};
use super::scrape::scrape;
use super::wait::wait_until;

/// Timeout for a cluster to report that it is ready, on a busy machine and with a slow build.
pub const READY_BOUND: Duration = Duration::from_secs(90);
/// Timeout for a cluster to stop on request.
pub const STOP_BOUND: Duration = Duration::from_secs(30);
/// A Unix socket's path has at most 107 bytes; this many are left for `/vhost/NAME.sock` and the like.
const DIR_BYTES_MAX: usize = 72;
/// Lines of each log that are shown when a test fails.
const LOG_TAIL_LINES: usize = 40;

/// Options for starting a `cairn dev` cluster.
#[derive(Clone, Debug)]
pub struct DevOptions {
    /// The `cairn` program.
    pub program: PathBuf,
    /// Volumes, each as `NAME:SIZE`.
    pub volumes: Vec<String>,
    /// How large each node's device is.
    pub device_size: String,
    /// Additional command-line arguments.
    pub args: Vec<String>,
    /// Whether its clients reach the devices over TCP and TLS, as on separate machines.
    pub local_tls: bool,
    /// Additional environment variables for all processes.
    pub env: Vec<(&'static str, String)>,
    /// A command that runs `cairn` under restrictions, as `prlimit --nofile=1024`. Empty to run it directly.
    pub launcher: Vec<String>,
}

impl DevOptions {
    /// One volume `demo` of 256 MiB on devices of 1 GiB.
    pub fn new(program: impl Into<PathBuf>) -> DevOptions {
        DevOptions {
            program: program.into(),
            volumes: vec!["demo:256M".to_string()],
            device_size: "1G".to_string(),
            args: Vec::new(),
            local_tls: false,
            env: Vec::new(),
            launcher: Vec::new(),
        }
    }

    /// Replaces the list of volumes.
    pub fn volumes(mut self, volumes: &[&str]) -> DevOptions {
        self.volumes = volumes.iter().map(ToString::to_string).collect();
        self
    }

    /// Sets the size of the devices.
    pub fn device_size(mut self, size: &str) -> DevOptions {
        self.device_size = size.to_string();
        self
    }

    /// Enables or disables TLS between clients and devices.
    pub fn local_tls(self, local_tls: bool) -> DevOptions {
        DevOptions { local_tls, ..self }
    }

    /// Appends to the launcher's command line.
    pub fn launcher(mut self, words: &[&str]) -> DevOptions {
        self.launcher.extend(words.iter().map(ToString::to_string));
        self
    }

    /// Appends command-line arguments.
    pub fn args(mut self, args: &[&str]) -> DevOptions {
        self.args.extend(args.iter().map(ToString::to_string));
        self
    }
}

/// Error from a `cairn dev` cluster that failed to start.
#[derive(Debug)]
pub struct StartError {
    /// Description of the failure.
    pub what: String,
    /// The exit status of `cairn dev`, if it has exited.
    pub status: Option<ExitStatus>,
    /// The output of `cairn dev`, and the tail of each log.
    pub output: String,
}

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cairn dev {}", self.what)?;
        if let Some(status) = self.status {
            write!(f, " ({status})")?;
        }
        write!(f, "; it had printed:\n{}", self.output)
    }
}

impl std::error::Error for StartError {}

/// Temporary directory of one cluster. Dropping it kills the cluster's processes and removes it. If the test is
/// panicking, the logs are printed.
#[derive(Debug)]
pub struct DevDir {
    path: PathBuf,
    ports: DevPorts,
}

impl DevDir {
    /// A new directory below `preferred`, or below the system's temporary directory where the path of a Unix socket
    /// would become too long.
    pub fn new(preferred: &Path) -> std::io::Result<DevDir> {
        let short = preferred.as_os_str().len() <= DIR_BYTES_MAX - 16;
        let base = if short {
            preferred.to_path_buf()
        } else {
            std::env::temp_dir()
        };
        DevDir::with_prefix(&base, "cairn-")
    }

    /// A new directory below `base` whose name begins with `prefix`, however long that makes its path.
    pub fn with_prefix(base: &Path, prefix: &str) -> std::io::Result<DevDir> {
        fs::create_dir_all(base)?;
        // `cairn dev` refuses a directory that its group may change, as a umask of 002 would allow.
        let mut builder = tempfile::Builder::new();
        builder.prefix(prefix).permissions(fs::Permissions::from_mode(0o700));
        let path = builder.tempdir_in(base)?.keep();
        let ports = DevPorts::lease();
        Ok(DevDir { path, ports })
    }

    /// The directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The ports of its cluster.
    pub fn ports(&self) -> &DevPorts {
        &self.ports
    }

    /// Sends SIGKILL to every process that names the directory on its command line, until none is left.
    pub fn kill_all(&self) {
        let gone = wait_until(STOP_BOUND, || {
            let pids = process::of_dir(&self.path);
            for pid in &pids {
                process::signal(*pid, Signal::KILL);
            }
            pids.is_empty()
        });
        assert!(
            gone || std::thread::panicking(),
            "processes of {} can't be killed",
            self.path.display()
        );
    }

    /// Returns the tail of each log.
    fn logs(&self) -> String {
        let entries = fs::read_dir(self.path.join("log")).into_iter().flatten();
        let mut files: Vec<_> = entries.flatten().map(|entry| entry.path()).collect();
        files.sort();
        let mut out = String::new();
        for file in files {
            let text = String::from_utf8_lossy(&fs::read(&file).unwrap_or_default()).into_owned();
            let lines: Vec<_> = text.lines().collect();
            let end = &lines[lines.len().saturating_sub(LOG_TAIL_LINES)..];
            out.push_str(&format!("--- {} (its end)\n{}\n", file.display(), end.join("\n")));
        }
        out
    }
}

impl Drop for DevDir {
    fn drop(&mut self) {
        self.kill_all();
        if std::thread::panicking() {
            eprintln!("{}", self.logs());
        }
        // Leftovers are harmless, because they lie in a temporary directory.
        let _ = fs::remove_dir_all(&self.path);
    }
}

/// The `cairn` program, isolated from the settings in the test's environment.
fn program(options: &DevOptions) -> Command {
    let mut words = options
        .launcher
        .iter()
        .map(Path::new)
        .chain([options.program.as_path()]);
    let mut command = Command::new(words.next().expect("there is at least the program"));
    command.args(words);
    for variable in ["CAIRN_CONFIG", "CAIRN_CREDENTIAL", "CAIRN_LOG"] {
        command.env_remove(variable);
    }
    // The harness reads /proc/PID of the processes, also when it is not root.
    command.env("CAIRN_DUMPABLE", "1");
    if options.local_tls {
        command.env(cairn_wire::local::LOCAL_TLS_VARIABLE, "1");
    }
    command.envs(options.env.clone()).stdin(Stdio::null());
    command
}

/// A running `cairn dev` cluster. Dropping it kills all its processes.
#[derive(Debug)]
pub struct Dev {
    options: DevOptions,
    // The field order matters: `cairn dev` and the restarted processes must exit before the directory is removed.
    main: Guarded,
    restarted: BTreeMap<String, Guarded>,
    /// In a mutex only so that threads can share the cluster.
    lines: Mutex<Receiver<String>>,
    printed: Vec<String>,
    dir: DevDir,
}

impl Dev {
    /// Starts the cluster in `dir`, and waits for `cluster ready`.
    pub fn start(options: DevOptions, dir: DevDir) -> Result<Dev, StartError> {
        let begun = |error: std::io::Error| StartError {
            what: format!("can't be started from {}: {error}", options.program.display()),
            status: None,
            output: String::new(),
        };
        let mut command = program(&options);
        command.envs([dir.ports.variable()]);
        command.arg("dev").arg("--dir").arg(dir.path());
        for volume in &options.volumes {
            command.args(["--volume", volume]);
        }
        command
            .args(["--device-size", &options.device_size])
            .args(&options.args);
        let errors = fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(dir.path().join("stderr"));
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(errors.map_err(begun)?);
        let mut main = Guarded::new(command.spawn().map_err(begun)?);
        let stdout = main.child().stdout.take().expect("standard output was piped above");
        let (sender, lines) = channel();
        // The thread ends when the pipe is closed.
        std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    break;
                }
            }
        });
        let mut dev = Dev {
            options,
            main,
            restarted: BTreeMap::new(),
            lines: Mutex::new(lines),
            printed: Vec::new(),
            dir,
        };
        match dev.wait_line("cluster ready", READY_BOUND) {
            Ok(()) => Ok(dev),
            Err(what) => Err(StartError {
                status: dev.main.wait(Duration::from_secs(1)),
                output: dev.output() + "\n" + &dev.dir.logs(),
                what,
            }),
        }
    }

    /// Reads the output until the line `wanted`.
    fn wait_line(&mut self, wanted: &str, bound: Duration) -> Result<(), String> {
        let end = Instant::now() + bound;
        loop {
            match self
                .lines
                .get_mut()
                .expect("nobody locks it")
                .recv_timeout(end.saturating_duration_since(Instant::now()))
            {
                Ok(line) => {
                    self.printed.push(line);
                    if self.printed.last().is_some_and(|line| line == wanted) {
                        return Ok(());
                    }
                }
                Err(RecvTimeoutError::Timeout) => return Err(format!("did not print `{wanted}` within {bound:?}")),
                Err(RecvTimeoutError::Disconnected) => return Err(format!("ended before it printed `{wanted}`")),
            }
        }
    }

    /// The lines that `cairn dev` printed up to `cluster ready`.
    pub fn printed(&self) -> &[String] {
        &self.printed
    }

    /// The standard output and standard error of `cairn dev` so far.
    pub fn output(&mut self) -> String {
        self.printed
            .extend(self.lines.get_mut().expect("nobody locks it").try_iter());
        let errors = fs::read(self.path().join("stderr")).unwrap_or_default();
        format!("{}\n{}", self.printed.join("\n"), String::from_utf8_lossy(&errors))
    }

    /// The cluster's directory.
    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// The directory of the sockets. If the cluster's own is too long for them, `cairn.toml` names another one.
    fn socket_dir(&self) -> PathBuf {
        let is_long = self.path().as_os_str().len() > DIR_BYTES_MAX;
        let config = is_long.then(|| fs::read_to_string(self.path().join("cairn.toml")).unwrap_or_default());
        let named = config
            .iter()
            .flat_map(|it| it.lines())
            .find_map(|line| line.strip_prefix("dir = "));
        named.map_or_else(|| self.path().to_path_buf(), |dir| dir.trim_matches('"').into())
    }

    /// The NBD socket.
    pub fn socket(&self) -> PathBuf {
        self.socket_dir().join("nbd.sock")
    }

    /// The vhost-user socket of a volume.
    pub fn vhost_socket(&self, volume: &str) -> PathBuf {
        self.socket_dir().join("vhost").join(format!("{volume}.sock"))
    }

    /// The NBD URI of a volume.
    pub fn uri(&self, volume: &str) -> String {
        super::nbd::uri(&self.socket(), volume)
    }

    /// A `cairn` command against this cluster.
    pub fn cairn(&self, args: &[&str]) -> Command {
        let mut command = program(&self.options);
        command.arg("--config").arg(self.path().join("cairn.toml")).args(args);
        command
    }

    /// Returns the current metrics of a part.
    pub fn metrics(&self, part: &str) -> std::io::Result<String> {
        let config = fs::read_to_string(self.path().join("conf").join(format!("{part}.toml")))?;
        let address = config.lines().find_map(|line| line.strip_prefix("metrics = "));
        scrape(address.unwrap_or_default().trim_matches('"'))
    }

    /// The process id of a part: `meta-1`, `node-2`, `export`. Panics when it has no readable pid file.
    pub fn pid(&self, part: &str) -> i32 {
        let pid = self.read_pid(part);
        pid.unwrap_or_else(|| panic!("{} holds no process id", self.pid_file(part).display()))
    }

    fn read_pid(&self, part: &str) -> Option<i32> {
        fs::read_to_string(self.pid_file(part)).ok()?.trim().parse().ok()
    }

    /// The process id of `cairn dev` itself.
    pub fn main_pid(&self) -> i32 {
        self.main.pid()
    }

    /// All parts that have a pid file, and their process ids.
    pub fn pids(&self) -> BTreeMap<String, i32> {
        let entries = fs::read_dir(self.path().join("run")).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        let parts = names.filter_map(|name| name.strip_suffix(".pid").map(str::to_string));
        parts
            .filter_map(|part| Some((part.clone(), self.read_pid(&part)?)))
            .collect()
    }

    fn pid_file(&self, part: &str) -> PathBuf {
        self.path().join("run").join(format!("{part}.pid"))
    }

    /// Kills one part with SIGKILL. Returns the command line for [`Dev::restart`].
    pub fn kill(&mut self, part: &str) -> CommandLine {
        let pid = self.pid(part);
        let line = CommandLine::of(pid).unwrap_or_else(|| panic!("{part}, process {pid}, does not run"));
        process::kill(pid);
        assert!(
            wait_until(READY_BOUND, || process::is_gone(pid)),
            "threads of {part} do not end"
        );
        self.restarted.remove(part);
        line
    }

    /// Starts a part again as it was started before, and waits until it has written its pid file.
    pub fn restart(&mut self, part: &str, line: &CommandLine) {
        let log = self.path().join("log").join(format!("{part}.log"));
        let child = line
            .start(&log)
            .unwrap_or_else(|error| panic!("{part} can't be started again: {error}"));
        let child = Guarded::new(child);
        let is_up = || self.read_pid(part) == Some(child.pid()) || !process::is_running(child.pid());
        assert!(
            wait_until(READY_BOUND, is_up),
            "{part} was started again and wrote no pid file"
        );
        self.restarted.insert(part.to_string(), child);
    }

    /// Appends sections to the configurations of the mover and of commands. It restarts the mover, and waits until the
    /// cluster knows that the mover has this store.
    pub fn add_store(&mut self, name: &str, sections: &str) {
        for path in ["cairn.toml", "conf/mover.toml"].map(|file| self.path().join(file)) {
            let written = fs::read_to_string(&path).and_then(|old| fs::write(&path, old + sections));
            written.expect("the configuration can be changed");
        }
        let pid = self.pid("mover");
        let line = CommandLine::of(pid).expect("the mover runs");
        // After SIGKILL its jobs would wait for the end of their lease.
        process::signal(pid, Signal::TERM);
        assert!(
            wait_until(STOP_BOUND, || process::is_gone(pid)),
            "the mover does not end"
        );
        self.restart("mover", &line);
        let is_known = || {
            let stores = process::run(&mut self.cairn(&["store", "list"])).out;
            stores
                .lines()
                .any(|line| line.starts_with(name) && line.contains("mover"))
        };
        assert!(wait_until(READY_BOUND, is_known), "no mover has the store {name}");
    }

    /// Kills all processes at once with SIGKILL, including `cairn dev`.
    pub fn kill_all(self) -> DevDir {
        let mut pids: Vec<i32> = self.pids().into_values().collect();
        pids.push(self.main.pid());
        for pid in &pids {
            process::signal(*pid, Signal::KILL);
        }
        for pid in pids {
            process::kill(pid);
        }
        self.take_dir()
    }

    /// Kills all processes at once with SIGKILL, and restarts `cairn dev` on the same directory.
    pub fn kill_all_and_start_again(self) -> Result<Dev, StartError> {
        let options = self.options.clone();
        let dir = self.kill_all();
        dir.kill_all();
        Dev::start(options, dir)
    }

    /// Sends a signal to `cairn dev` and waits until it has ended.
    pub fn stop(mut self, signal: Signal) -> (ExitStatus, DevDir) {
        process::signal(self.main.pid(), signal);
        let status = self.main.wait(STOP_BOUND);
        let status = status.unwrap_or_else(|| panic!("cairn dev did not end within {STOP_BOUND:?} of {signal:?}"));
        (status, self.take_dir())
    }

    fn take_dir(self) -> DevDir {
        // The children are dropped with the rest of `self`. The directory is kept.
        self.dir
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A program that stands in for `cairn`, and a directory for it.
    fn stand_in() -> (tempfile::TempDir, DevOptions, DevDir) {
        let base = tempfile::tempdir().unwrap();
        let dir = DevDir::new(base.path()).unwrap();
        let program = concat!(env!("CARGO_MANIFEST_DIR"), "/stand-in/cairn");
        (base, DevOptions::new(program), dir)
    }

    #[test]
    fn processes_are_killed_and_restarted_without_leftovers() {
        let (_base, options, dir) = stand_in();
        let mut dev = Dev::start(options, dir).unwrap();
        let path = dev.path().to_path_buf();
        assert!(dev.printed()[0].starts_with("ready nbd+unix:///demo?"));
        assert!(dev.printed()[0].ends_with(path.join("nbd.sock").to_str().unwrap()));
        assert_eq!(dev.pids().keys().collect::<Vec<_>>(), ["meta-1", "node-1"]);

        let before = dev.pid("node-1");
        let line = dev.kill("node-1");
        assert!(!process::is_running(before));
        dev.restart("node-1", &line);
        let after = dev.pid("node-1");
        assert!(after != before && process::is_running(after));

        let dev = dev.kill_all_and_start_again().unwrap();
        assert!(!process::is_running(after));
        let (status, dir) = dev.stop(Signal::TERM);
        assert!(status.success());
        assert!(wait_until(STOP_BOUND, || process::of_dir(dir.path()).is_empty()));
        drop(dir);
        assert!(!path.exists());
    }

    #[test]
    fn a_test_that_panics_leaves_no_process() {
        let (_base, options, dir) = stand_in();
        let path = dir.path().to_path_buf();
        let test = std::thread::spawn(move || {
            let dev = Dev::start(options, dir).unwrap();
            let pids = dev.pids();
            assert!(pids.is_empty(), "this test fails on purpose, with {pids:?}");
        });
        assert!(test.join().is_err());
        assert!(process::of_dir(&path).is_empty());
        assert!(!path.exists());
    }

    #[test]
    fn failed_cluster_start_reports_cause() {
        let (_base, options, dir) = stand_in();
        fs::write(dir.path().join("refuse"), "").unwrap();
        let error = Dev::start(options, dir).unwrap_err();
        assert_eq!(error.status.and_then(|status| status.code()), Some(4));
        assert!(error.to_string().contains("refused: there is a reason"), "{error}");
    }
}

//! `cairn dev` where it must refuse or give up: what it says, how it ends, and that it leaves no process behind.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};
use rustix::process::{Pid, Signal, kill_process};

const BOUND: Duration = Duration::from_secs(60);

fn dev(dir: &Path, args: &[&str]) -> Command {
    let mut command = super::program();
    command.arg("dev").arg("--dir").arg(dir).args(args);
    command
}

/// Runs it to its end, which must come by itself.
fn refused(dir: &Path, args: &[&str], code: i32) -> String {
    let output = dev(dir, args).output().unwrap();
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(code), "{args:?}: {text}");
    assert_eq!(output.stdout, b"", "only a cluster that is ready says so");
    assert_eq!(processes_of(dir), [] as [String; 0], "{text}");
    text
}

/// Command lines of running processes that name the directory.
fn processes_of(dir: &Path) -> Vec<String> {
    let dir = dir.to_str().unwrap();
    let entries = fs::read_dir("/proc").unwrap().filter_map(Result::ok);
    let lines = entries.filter_map(|entry| fs::read_to_string(entry.path().join("cmdline")).ok());
    lines
        .filter(|line| line.contains(dir))
        .map(|line| line.replace('\0', " "))
        .collect()
}

fn wait_until(what: &str, condition: impl FnMut() -> bool) {
    let has_happened = cairn_testkit::wait::wait_until(BOUND, condition);
    assert!(has_happened, "{what} did not happen within {BOUND:?}");
}

/// A child that does not outlive the test.
struct Guarded(Child);

impl Guarded {
    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_raw(self.0.id() as i32).unwrap(), signal).unwrap();
    }

    /// Reads what it prints until a line begins so.
    fn wait_for_line(&mut self, beginning: &str) {
        let stdout = self.0.stdout.take().unwrap();
        let wanted = beginning.to_string();
        let (sender, found) = mpsc::channel();
        // It ends with the pipe.
        std::thread::spawn(move || {
            let mut lines = BufReader::new(stdout).lines().map_while(Result::ok);
            let found = lines.any(|line| line.starts_with(&wanted));
            let _ = sender.send(found);
            lines.for_each(drop);
        });
        assert_eq!(found.recv_timeout(BOUND), Ok(true), "it did not print `{beginning}`");
    }

    fn output(mut self) -> Output {
        let stdout = self.0.stdout.take().map(std::io::read_to_string);
        let stderr = self.0.stderr.take().map(std::io::read_to_string);
        let status = self.0.wait().unwrap();
        let bytes = |text: Option<std::io::Result<String>>| text.and_then(Result::ok).unwrap_or_default().into_bytes();
        Output {
            status,
            stdout: bytes(stdout),
            stderr: bytes(stderr),
        }
    }
}

impl Drop for Guarded {
    fn drop(&mut self) {
        // Both fail only when it has ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn start(dir: &Path, args: &[&str]) -> Guarded {
    let mut command = dev(dir, args);
    Guarded(command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap())
}

/// A directory that remembers three metadata servers and two nodes.
fn remembering(dir: &Path, first_port: u16) {
    let mut text = "version = 2\nwas_ready = true\n".to_string();
    for (n, part) in ["meta-1", "meta-2", "meta-3", "node-1", "node-2"].iter().enumerate() {
        let listen = if n == 0 { first_port } else { 2 * n as u16 + 1 };
        text.push_str(&format!("[parts.{part}]\nlisten = {listen}\nmetrics = {}\n", 2 * n + 2));
    }
    text.push_str("[parts.export]\nmetrics = 99\n");
    fs::write(dir.join("dev.toml"), text).unwrap();
}

#[test]
fn a_directory_that_can_not_be_used_is_refused_with_message() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    fs::write(&file, "").unwrap();
    let text = refused(&file, &[], 1);
    assert!(text.contains("can't create the directory"), "{text}");
}

#[test]
fn locked_directory_is_refused_with_pid_of_lock_holder() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("dev.lock"), "4711\n").unwrap();
    let lock = fs::File::open(dir.path().join("dev.lock")).unwrap();
    flock(&lock, FlockOperation::LockExclusive).unwrap();
    let text = refused(dir.path(), &[], 7);
    assert!(text.contains("another cairn dev (process 4711)"), "{text}");
}

#[test]
fn saved_metadata_port_in_use_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let holder = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = holder.local_addr().unwrap().port();
    remembering(dir.path(), port);
    let text = refused(dir.path(), &[], 7);
    assert!(text.contains(&format!("port {port} of meta-1 is in use")), "{text}");
}

#[test]
fn options_cannot_shrink_existing_cluster() {
    let dir = tempfile::tempdir().unwrap();
    remembering(dir.path(), 1);
    let text = refused(dir.path(), &["--nodes", "1"], 2);
    assert!(text.contains("has 2 storage nodes"), "{text}");
    let text = refused(dir.path(), &["--metas", "1"], 2);
    assert!(text.contains("has 3 metadata servers"), "{text}");
}

#[test]
fn first_start_aborts_and_shows_the_log_of_a_node_that_fails_to_start() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("node-1")).unwrap();
    let device = dir.path().join("node-1").join("device-1");
    fs::write(
        &device,
        "these are somebody's photographs, not a device ".repeat(100_000),
    )
    .unwrap();
    let before = fs::read(&device).unwrap();
    let text = refused(dir.path(), &["--metas", "1", "--nodes", "1", "--device-size", "1G"], 1);
    assert!(
        text.contains("node-1") && text.contains("during startup; last lines of its log"),
        "{text}"
    );
    assert!(text.contains("device-1"), "it does not name the device: {text}");
    assert!(fs::read(&device).unwrap() == before, "a foreign file was changed");
}

#[test]
fn existing_volumes_become_ready_even_if_a_new_volume_cannot_be_placed() {
    let dir = tempfile::tempdir().unwrap();
    let options = ["--metas", "1", "--device-size", "1G"];
    let mut cluster = start(
        dir.path(),
        &[&options[..], &["--nodes", "2", "--volume", "old:64M"]].concat(),
    );
    cluster.wait_for_line("cluster ready");
    cluster.signal(Signal::INT);
    assert!(cluster.output().status.success());

    // Three replicas are wanted now, and the third node never comes up.
    fs::create_dir(dir.path().join("node-3")).unwrap();
    fs::write(dir.path().join("node-3").join("device-1"), "a letter ".repeat(100_000)).unwrap();
    let mut cluster = start(
        dir.path(),
        &[&options[..], &["--nodes", "3", "--volume", "new:64M"]].concat(),
    );
    cluster.wait_for_line("ready nbd+unix:///old?");
    cluster.signal(Signal::INT);
    let output = cluster.output();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn a_signal_during_the_start_stops_every_process() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = start(dir.path(), &["--metas", "1", "--nodes", "1", "--device-size", "1G"]);
    wait_until("a running node", || dir.path().join("run/node-1.pid").exists());
    cairn_client::Credential::load(dir.path().join("operator.cairn")).unwrap();
    cluster.signal(Signal::INT);
    let output = cluster.output();
    assert_eq!(
        output.status.code(),
        Some(0),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    assert_eq!(processes_of(dir.path()), [] as [String; 0]);
    assert_eq!(
        fs::read_dir(dir.path().join("run")).unwrap().count(),
        0,
        "process id files stay behind"
    );
}

#[test]
fn killing_cairn_dev_terminates_its_child_processes() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = start(dir.path(), &["--metas", "1", "--nodes", "1", "--device-size", "1G"]);
    wait_until("a running node", || dir.path().join("run/node-1.pid").exists());
    cluster.signal(Signal::KILL);
    assert_eq!(cluster.output().status.code(), None);
    wait_until("the end of all processes", || processes_of(dir.path()).is_empty());
}

#[test]
fn a_cluster_gets_more_nodes_both_while_running_and_on_restart() {
    let dir = tempfile::tempdir().unwrap();
    let stop = |cluster: Guarded| {
        cluster.signal(Signal::INT);
        assert!(cluster.output().status.success());
        assert_eq!(processes_of(dir.path()), [] as [String; 0]);
    };
    let mut cluster = start(dir.path(), &["--metas", "1", "--nodes", "1", "--device-size", "512MiB"]);
    cluster.wait_for_line("cluster ready");
    let second = |nodes| {
        dev(dir.path(), &["--nodes", nodes, "--device-size", "1GiB"])
            .output()
            .unwrap()
    };
    let grown = second("3");
    assert!(
        grown.status.success() && grown.stdout == b"cluster ready\n",
        "{grown:?}"
    );
    assert!(dir.path().join("run/node-3.pid").exists());
    let fewer = second("2");
    assert!(String::from_utf8_lossy(&fewer.stderr).contains("cairn node drain"));
    assert_eq!((fewer.status.code(), second("3").status.code()), (Some(2), Some(7)));
    stop(cluster);

    let mut cluster = start(dir.path(), &["--nodes", "4", "--device-size", "2GiB"]);
    cluster.wait_for_line("cluster ready");
    let mib = |k| {
        fs::metadata(dir.path().join(format!("node-{k}/device-1")))
            .unwrap()
            .len()
            >> 20
    };
    assert_eq!([1, 2, 3, 4].map(mib), [512, 1024, 1024, 2048]);
    stop(cluster);
}

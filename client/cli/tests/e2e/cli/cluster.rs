//! The real `cairn` program against a real metadata server, with storage nodes that exist on paper only: what commands
//! print, and how they end.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output};
use std::time::{Duration, Instant};

use cairn_api::{MetaClient, admin, internal};
use cairn_client::Credential;
use cairn_testkit::wait::wait_until;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::{program, stderr};
use crate::support::cairn;

const BOUND: Duration = Duration::from_secs(30);
const GIB: u64 = 1 << 30;

/// One metadata server, as a process of the program under test.
struct Cluster {
    dir: tempfile::TempDir,
    address: String,
    meta: Child,
}

impl Cluster {
    fn start() -> Cluster {
        let dir = tempfile::tempdir().unwrap();
        let address = cairn_testkit::addresses::unused().to_string();
        let config = format!(
            "version = 1\n[cluster]\ncredential = 'host.cairn'\n\
             [meta]\nid = 1\ndir = 'meta'\nlisten = '{address}'\n\
             [process]\nlog_file = 'meta.log'\npid_file = 'meta.pid'\n"
        );
        fs::write(dir.path().join("c.toml"), config).unwrap();
        let init = ["meta", "init", "--config", "c.toml", "--role", "node"];
        cairn_testkit::process::run(program().current_dir(dir.path()).args(init)).expect_success();
        let meta = program()
            .args(["serve", "meta"])
            .arg("--config")
            .arg(dir.path().join("c.toml"))
            .spawn()
            .unwrap();
        let cluster = Cluster { dir, address, meta };
        cluster.wait_until_up();
        cluster
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn wait_until_up(&self) {
        let is_up = cairn_testkit::wait::wait_until(BOUND, || self.cairn(&["status"]).status.success());
        let log = fs::read_to_string(self.path("meta.log")).unwrap_or_default();
        assert!(is_up, "the metadata server does not come up:\n{log}");
    }

    fn cairn(&self, args: &[&str]) -> Output {
        program()
            .arg("--config")
            .arg(self.path("c.toml"))
            .args(args)
            .output()
            .unwrap()
    }

    fn succeeds(&self, args: &[&str]) -> String {
        let output = self.cairn(args);
        assert_eq!(output.status.code(), Some(0), "{args:?}: {}", stderr(&output));
        String::from_utf8(output.stdout).unwrap()
    }

    fn json(&self, args: &[&str]) -> Value {
        serde_json::from_str(&self.succeeds(&[args, &["--json"]].concat())).unwrap()
    }

    fn fails(&self, args: &[&str], code: i32) -> String {
        let output = self.cairn(args);
        assert_eq!(output.status.code(), Some(code), "{args:?}: {}", stderr(&output));
        assert!(output.stdout.is_empty());
        stderr(&output)
    }

    /// Registers nodes as their processes would, and lets them be silent from then on.
    fn register_nodes(&self, count: u8) {
        let client = MetaClient::of(&Credential::load(self.path("host.cairn")).unwrap());
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        for n in 1..=count {
            let device = internal::RegisterDevice {
                last_volume: None,
                confirms_lost_writes: false,
                unverified: false,
                id: Some(internal::DeviceId {
                    uuid: vec![n; 16],
                    incarnation: 1,
                }),
                addresses: vec![format!("127.0.0.1:{n}")],
                capacity_bytes: 8 * GIB,
                used_bytes: 0,
                commit_seq: 1,
                cluster_id: Vec::new(),
            };
            let request = internal::RegisterNodeRequest {
                instance_id: 0,
                name: format!("node-{n}"),
                run_id: vec![n; 16],
                location: Some(cairn_api::admin::Location {
                    host: format!("node-{n}"),
                    ..admin::Location::default()
                }),
                devices: vec![device],
                version: crate::support::version(),
                feature_level: cairn_proto::level::FEATURE_LEVEL.0,
            };
            let answer = runtime.block_on(client.register_node(request)).unwrap();
            assert_eq!(answer.devices[0].code, "", "{answer:?}");
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // Both fail only when it has ended already.
        let _ = self.meta.kill();
        let _ = self.meta.wait();
    }
}

fn wait(child: &mut Child) -> Option<i32> {
    let end = Instant::now() + BOUND;
    loop {
        if let Some(status) = child.try_wait().unwrap() {
            return status.code();
        }
        assert!(Instant::now() < end, "the process does not end");
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn read_pid(path: &Path) -> Option<u32> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

#[test]
fn volume_can_be_created_listed_resized_and_deleted() {
    let cluster = Cluster::start();
    assert!(cluster.succeeds(&["volume", "list"]).contains("no volumes"));
    let text = cluster.fails(&["volume", "create", "demo", "1GiB"], 6);
    assert!(
        text.contains("can't create volume `demo`") && text.contains("3 "),
        "{text}"
    );
    cluster.register_nodes(3);

    assert_eq!(
        cluster.succeeds(&["volume", "create", "demo", "1GiB"]),
        "created volume demo (1 GiB, 3 replicas)\n"
    );
    let text = cluster.fails(&["volume", "create", "demo", "2GiB"], 4);
    assert!(text.contains("`demo`"), "{text}");
    assert_eq!(
        cluster.succeeds(&["volume", "list"]),
        "NAME   SIZE  DATA  STORED  REPLICAS  KEY  CLIENT  HOST\ndemo  1 GiB     ?       ?         3  -    -       -\n"
    );
    let shown = cluster.succeeds(&["volume", "show", "demo"]);
    for words in [
        "size         1 GiB\n",
        "replicas     3 (write quorum 2)\n",
        "client       none\n",
        "node-1",
        "node-2",
        "node-3",
    ] {
        assert!(shown.contains(words), "{words} is not in\n{shown}");
    }
    let shown = cluster.json(&["volume", "show", "demo"]);
    assert_eq!(shown["placement"]["groups"][0]["in_sync"].as_array().unwrap().len(), 3);
    assert_eq!((&shown["name"], &shown["attachment"]), (&"demo".into(), &Value::Null));

    for (verb, size, now) in [("resize", "1.5GiB", "1.5 GiB"), ("resize", "+512M", "2 GiB")] {
        let said = cluster.succeeds(&["volume", verb, "demo", size]);
        assert_eq!(said, format!("resized volume demo to {now}\n"));
    }
    assert_eq!(cluster.json(&["volume", "list"])["volumes"][0]["size_bytes"], 2 * GIB);
    let text = cluster.fails(&["volume", "resize", "demo", "1GiB"], 2);
    assert!(text.contains("cairn volume copy demo NEW --size 1GiB"), "{text}");
    labels_outlast_the_trash_and_a_rename(&cluster);

    let text = cluster.fails(&["volume", "delete", "demo"], 6);
    assert!(
        text.contains("Move volume demo (2 GiB) to the trash?") && text.contains("--yes"),
        "{text}"
    );
    assert_eq!(
        cluster.succeeds(&["volume", "delete", "demo", "--yes", "--now"]),
        "deleted volume demo\n\
         The volume was not encrypted: its data remains readable on the devices until it is overwritten.\n"
    );
    for args in [
        ["volume", "show", "demo"].as_slice(),
        &["volume", "resize", "demo", "3G"],
        &["volume", "delete", "demo", "--yes"],
    ] {
        let text = cluster.fails(args, 3);
        assert!(text.contains("volume `demo` not found"), "{text}");
    }
}

fn labels_outlast_the_trash_and_a_rename(cluster: &Cluster) {
    let json = |line: &str| cluster.json(&Vec::from_iter(line.split(' ')));
    let id = &json("volume set demo --label a=1 --label b=2 --description mine")["id"];
    json("volume delete demo --yes");
    cluster.register_nodes(3);
    json("volume create demo 1G");
    assert!(cluster.fails(&["trash", "restore", "demo"], 4).contains("--name"));
    json("volume delete demo --yes");
    assert!(cluster.fails(&["trash", "purge", "demo", "--yes"], 2).contains("--id"));
    json(&format!("trash restore --id {id} --name old"));
    json("volume rename old demo");
    let volume = json("volume set demo --remove-label a");
    assert_eq!(volume["labels"], serde_json::json!({ "b": "2" }));
    assert_eq!(volume["description"], "mine");
    cluster.fails(&["trash", "purge", "--all"], 6);
    assert_eq!(json("trash purge --all --yes")["volumes"][0]["size_bytes"], GIB);

    json("setting set trash-keep 0s");
    cluster.register_nodes(3);
    json("volume create brief 1G");
    json("volume delete brief --yes");
    assert!(wait_until(BOUND, || json("trash list")["volumes"][0].is_null()));
}

#[test]
fn wrong_names_and_sizes_are_refused_with_code_2() {
    let cluster = Cluster::start();
    for (name, size, words) in [
        ("demo", "0", "0 bytes"),
        ("demo", "257T", "256 TiB"),
        ("demo", "1000", "512 or 1024"),
        ("a b", "1G", "`a b`"),
        ("", "1G", "name"),
    ] {
        let text = cluster.fails(&["volume", "create", name, size], 2);
        assert!(text.contains(words), "{name:?} {size}: {text}");
    }
}

#[test]
fn nodes_and_the_state_of_the_cluster_are_shown() {
    let cluster = Cluster::start();
    assert!(cluster.succeeds(&["node", "list"]).contains("no storage nodes"));
    cluster.register_nodes(2);
    let nodes = cluster.json(&["node", "list"]);
    let names: Vec<_> = nodes["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .map(|node| node["name"].clone())
        .collect();
    assert_eq!(names, ["node-1", "node-2"]);
    let text = cluster.succeeds(&["node", "show", "node-2"]);
    assert!(
        text.contains("name      node-2\n") && text.contains("02020202"),
        "{text}"
    );
    assert!(
        cluster
            .fails(&["node", "show", "node-9"], 3)
            .contains("node `node-9` not found")
    );

    let status = cluster.json(&["status"]);
    assert_eq!((&status["nodes"], &status["leader_id"]), (&2.into(), &1.into()));
    assert_eq!(status["leader_address"], cluster.address);
    let text = cluster.succeeds(&["status"]);
    assert!(
        text.contains("1 of 1 up, leader is meta 1 at") && text.contains("2 nodes"),
        "{text}"
    );
}

#[test]
fn metadata_server_stops_cleanly_and_restarts_with_its_state() {
    let mut cluster = Cluster::start();
    cluster.register_nodes(3);
    cluster.succeeds(&["volume", "create", "demo", "1GiB"]);
    let pid_file = cluster.path("meta.pid");
    assert_eq!(read_pid(&pid_file), Some(cluster.meta.id()));

    // Neither its process id file nor its port is taken from it.
    let config = cluster.path("c.toml");
    let again = program()
        .args(["serve", "meta"])
        .arg("--config")
        .arg(&config)
        .output()
        .unwrap();
    assert_eq!(again.status.code(), Some(7), "{}", stderr(&again));
    assert!(
        stderr(&again).contains("already running as process"),
        "{}",
        stderr(&again)
    );
    assert_eq!(read_pid(&pid_file), Some(cluster.meta.id()));
    let other = cluster.path("other.pid");
    let mut again = program();
    again
        .args(["serve", "meta"])
        .arg("--config")
        .arg(&config)
        .arg("--pid-file")
        .arg(&other)
        .arg("--dir")
        .arg(cluster.path("other"));
    let again = again.output().unwrap();
    assert_eq!(again.status.code(), Some(7), "{}", stderr(&again));
    assert!(stderr(&again).contains(&cluster.address), "{}", stderr(&again));

    let pid = Pid::from_raw(cluster.meta.id() as i32).unwrap();
    kill_process(pid, Signal::TERM).unwrap();
    assert_eq!(wait(&mut cluster.meta), Some(0));
    assert!(!pid_file.exists());
    cluster.meta = program()
        .args(["serve", "meta"])
        .arg("--config")
        .arg(&config)
        .spawn()
        .unwrap();
    cluster.wait_until_up();
    assert_eq!(cluster.json(&["volume", "list"])["volumes"][0]["name"], "demo");
}

#[test]
fn process_raises_its_file_descriptor_limit() {
    let mut cluster = Cluster::start();
    let stop = |meta: &Child| kill_process(Pid::from_raw(meta.id() as i32).unwrap(), Signal::TERM).unwrap();
    stop(&cluster.meta);
    assert_eq!(wait(&mut cluster.meta), Some(0));
    let mut few = Command::new("sh");
    few.args(["-c", "ulimit -S -n 256 && exec \"$0\" serve meta --config \"$1\""]);
    few.arg(cairn()).arg(cluster.path("c.toml"));
    cluster.meta = few.spawn().unwrap();
    cluster.wait_until_up();
    let limits = fs::read_to_string(format!("/proc/{}/limits", cluster.meta.id())).unwrap();
    let line = limits.lines().find(|line| line.starts_with("Max open files")).unwrap();
    let numbers: Vec<&str> = line
        .split_whitespace()
        .filter(|word| word.parse::<u64>().is_ok())
        .collect();
    assert_eq!(numbers[0], numbers[1], "{line}");
}

#[test]
fn metadata_server_uses_no_huge_pages() {
    let cluster = Cluster::start();
    let status = fs::read_to_string(format!("/proc/{}/status", cluster.meta.id())).unwrap();
    let line = status.lines().find(|line| line.starts_with("THP_enabled"));
    // Kernels before 5.0 do not say.
    assert!(line.is_none_or(|line| line.ends_with('0')), "{line:?}");
}

#[test]
fn process_reports_missing_or_invalid_settings() {
    let dir = tempfile::tempdir().unwrap();
    let refused = |args: &[&str]| {
        let output = program().current_dir(dir.path()).args(args).output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{args:?}: {}", stderr(&output));
        stderr(&output)
    };
    super::write_credential(&dir.path().join("c"), cairn_trust::Role::Meta);
    assert!(refused(&["serve", "meta", "--credential", "c"]).contains("--dir DIR"));
    assert!(refused(&["serve", "export", "--credential", "c"]).contains("--nbd-unix PATH"));
    let text = refused(&[
        "serve",
        "meta",
        "--credential",
        "c",
        "--dir",
        "d",
        "--listen",
        "127.0.0.1:0",
    ]);
    assert!(text.contains("cairn meta init") && text.contains("--join"), "{text}");
    assert!(!dir.path().join("d").exists());
    super::write_credential(&dir.path().join("c"), cairn_trust::Role::Hypervisor);
    let text = refused(&[
        "serve",
        "export",
        "--credential",
        "c",
        "--nbd-unix",
        "s",
        "--log",
        "=x==",
    ]);
    assert!(text.contains("is not a valid log filter"), "{text}");
}

#[test]
fn volumes_are_listed_by_prefix_and_in_pages() {
    let cluster = Cluster::start();
    cluster.register_nodes(3);
    for name in ["db", "vm-1", "vm-2", "web"] {
        cluster.succeeds(&["volume", "create", name, "1GiB"]);
    }
    let list =
        |more: &[&str]| cluster.succeeds(&[&["volume", "list", "--prefix", "vm-", "--limit", "1"], more].concat());
    let first = list(&[]);
    assert!(
        first.ends_with("continue the list with --after vm-1\n") && !first.contains("vm-2"),
        "{first}"
    );
    let second = list(&["--after", "vm-1"]);
    assert!(second.contains("vm-2") && !second.contains("--after"), "{second}");
    assert_eq!(list(&["--after", "vm-2"]), "no matching volumes\n");
    assert_eq!(
        Vec::from_iter(list(&["--sort", "used"]).lines().skip(2)),
        ["more volumes exist: increase --limit to show them"]
    );
}

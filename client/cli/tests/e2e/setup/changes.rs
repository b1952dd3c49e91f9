//! Hosts that are reinstalled, get new addresses, or leave. `.ci/hosts/steps/rejoin` has the real systemd.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::process::Command;

use cairn_testkit::addresses::Loopback;
use cairn_testkit::nbd::Connection;
use cairn_testkit::process::run;
use cairn_testkit::stamped::Stamped;
use cairn_testkit::tools::available;
use cairn_testkit::wait::wait_until;
use cairn_trust::Credential;

use super::{Host, ends, three_hosts};
use crate::support::cairn;
use crate::support::cluster::WHOLE_BOUND;

const SYNCS_AND_REMOVALS: &str = "fsync,?unlink,unlinkat";

impl Host {
    /// Repeats a command until it ends with `code` and prints `expected`.
    #[track_caller]
    fn eventually_ends(&self, line: &str, code: i32, expected: &str) {
        let has_ended = || {
            let ran = self.cairn(line);
            ran.status.code() == Some(code) && (ran.out + &ran.err).contains(expected)
        };
        assert!(wait_until(WHOLE_BOUND, has_ended), "{:#?}", self.cairn(line));
    }

    /// Kills a command at the `nth` call of any of `syscalls`. Returns false if it has succeeded first.
    fn is_killed(&self, line: &str, syscalls: &str, nth: u8) -> bool {
        let mut strace = Command::new("strace");
        strace.args(["-e", &format!("trace={syscalls}")]);
        strace.args(["-e", &format!("inject={syscalls}:signal=KILL:when={nth}"), cairn()]);
        let ran = run(strace.args(line.split(' ')).current_dir(self.dir.path()));
        assert!(
            ran.status.success() || ran.err.contains("killed by SIGKILL"),
            "{ran:#?}"
        );
        !ran.status.success()
    }

    fn credential(&self, service: &str) -> Credential {
        Credential::load(self.path(&format!("etc/cairn/{service}.cairn"))).unwrap()
    }

    fn device_uuids(&self) -> BTreeSet<String> {
        self.eventually("node list");
        let listed = self.cairn("device list --json").expect_success().out;
        let listed: serde_json::Value = serde_json::from_str(&listed).unwrap();
        let devices = listed["devices"].as_array().unwrap().iter();
        devices.map(|it| format!("{} {}", it["node"], it["uuid"])).collect()
    }

    fn restart(&mut self, services: &[&'static str]) {
        self.servers.clear();
        services.iter().for_each(|service| self.start(service));
    }

    /// Creates the volume `vm`, and returns a guest that has written to it.
    fn guest(&self) -> (Connection, Stamped) {
        self.eventually("status --check");
        self.cairn("volume create vm 8MiB").expect_success();
        let mut guest = Connection::open(&self.path("run/cairn/nbd.sock"), "vm").unwrap();
        let mut region = Stamped::new(0, 20, 1);
        region.write_all(&mut guest).unwrap();
        (guest, region)
    }
}

fn await_current_files(hosts: [&Host; 3]) {
    let expected = BTreeSet::from_iter(hosts.map(|host| format!("{}:7401", host.ip)));
    for (host, service) in hosts.iter().flat_map(|host| [(host, "meta"), (host, "node")]) {
        let listed = || BTreeSet::from_iter(host.credential(service).meta);
        assert!(
            wait_until(WHOLE_BOUND, || listed() == expected),
            "{service}: {:?}",
            listed()
        );
    }
}

#[test]
fn reinstalled_host_rejoins_with_its_disk_at_a_new_address() {
    if !available(&[("strace", "strace")]) {
        return;
    }
    let network = Loopback::lease();
    let [first, second, mut third] = three_hosts(&network);
    let (mut guest, mut region) = first.guest();
    let devices = first.device_uuids();
    let mut new = Host::new(&network, 4);
    first.invite(&new, "host2", "meta,node --replace");
    let options = format!("--device disk --prefix . --skip space --address {}", new.ip);
    let join = format!("setup join host2.cairn {options} --name host2");
    new.eventually_ends(&join, 6, "a running service uses the credential `host2-node`");

    let old_key = new.path("old.cairn");
    fs::copy(second.path("etc/cairn/node.cairn"), &old_key).unwrap();
    fs::rename(second.path("disk"), new.path("kept")).unwrap();
    drop(second);
    region.write_all(&mut guest).unwrap();
    new.eventually_ends(&join, 6, "this host has none of its devices");
    fs::rename(new.path("kept"), new.path("disk")).unwrap();
    new.eventually_ends(&join.replace("--name host2", "--name other"), 6, "Pass --name host2.");
    assert!(!new.path("etc").exists());
    new.eventually_ends(&format!("{join} --dry-run"), 0, "would remove metadata server");
    // Each run gets a little further than the one before.
    let kills = (1..).take_while(|nth| new.is_killed(&join, "fsync", *nth)).count();
    assert!(kills > 2, "{kills}");
    new.restart(&["meta", "node"]);
    first.eventually("status --check");
    assert_eq!(first.device_uuids(), devices);
    await_current_files([&first, &new, &third]);
    new.eventually_ends("status --credential old.cairn", 10, "unknown to this cluster");

    // Both quorums need the reinstalled host now.
    third.servers.clear();
    region.write_all(&mut guest).unwrap();
    region.check(&mut guest);
    first.eventually("access list");
}

#[test]
fn reinstalled_host_without_cluster_key_rejoins_and_serves_the_only_replica() {
    let network = Loopback::lease();
    let [mut first, mut second] = [1, 2].map(|number| Host::new(&network, number));
    first.setup("new --role meta,hypervisor").expect_success();
    first.restart(&["meta", "export"]);
    first.invite(&second, "host2", "node,hypervisor");
    second.setup("join host2.cairn --device disk").expect_success();
    second.start("node");
    first.eventually("volume create vm 8MiB --replicas 1");
    let open = || Connection::open(&first.path("run/cairn/nbd.sock"), "vm").unwrap();
    let mut region = Stamped::new(0, 20, 1);
    region.write_all(&mut open()).unwrap();

    second.servers.clear();
    for path in ["etc", "var"] {
        fs::remove_dir_all(second.path(path)).unwrap();
    }
    first.invite(&second, "host2", "node,hypervisor --replace");
    let options = format!("--prefix . --skip space --address {} --name host2", second.ip);
    let join = format!("setup join host2.cairn --device disk {options}");
    second.eventually_ends(&join, 0, "node `host2` returns with 1 of its 1 device");
    second.start("node");
    second.eventually_ends(
        "doctor --prefix . --skip space",
        8,
        "this host is online in the cluster",
    );
    region.check(&mut open());
}

#[test]
fn host_address_change_updates_all_credential_files() {
    let network = Loopback::lease();
    let [first, mut second, mut third] = three_hosts(&network);
    let (mut guest, mut region) = first.guest();
    let old = format!("{}:", second.ip);
    second.ip = network.host(12);
    let join = format!("setup join --prefix . --skip space --address {}", second.ip);
    ends(second.cairn(&join), 0, "Restart the servers");
    assert!(!second.read("etc/cairn/cairn.toml").contains(&old));
    second.restart(&["meta", "node"]);
    second.eventually("doctor --prefix . --skip space");
    first.eventually("status --check");
    await_current_files([&first, &second, &third]);
    ends(second.cairn(&format!("{join} --json")), 0, "\"changed\": false");
    third.servers.clear();
    region.write_all(&mut guest).unwrap();
    region.check(&mut guest);
}

#[test]
fn cluster_keeps_working_after_all_hosts_change_address_at_once() {
    let network = Loopback::lease();
    let mut hosts = three_hosts(&network);
    let (mut guest, mut region) = hosts[0].guest();
    let meta = [11, 12, 13]
        .map(|number| format!("{}:7401", network.host(number)))
        .join(",");
    for host in &mut hosts {
        host.servers.retain(|service, _| *service == "export");
    }
    for (host, number) in hosts.iter_mut().zip(11..) {
        host.ip = network.host(number);
        let join = format!("setup join --prefix . --skip space --address {} --meta {meta}", host.ip);
        ends(
            host.cairn(&join),
            0,
            "when a majority of the metadata servers have their new addresses",
        );
        host.start("meta");
        host.start("node");
    }
    await_current_files(hosts.each_ref());
    hosts[0].eventually("status --check");
    // The export was not restarted. It has found the new addresses in its credential file.
    region.write_all(&mut guest).unwrap();
    region.check(&mut guest);
}

#[test]
fn a_host_leaves_only_after_its_removal_and_erases_its_disk_on_request() {
    let network = Loopback::lease();
    let [mut first, mut second] = [1, 2].map(|number| Host::new(&network, number));
    first.setup("new --role meta").expect_success();
    first.start("meta");
    first.invite(&second, "host2", "node");
    second.setup("join host2.cairn --device disk").expect_success();
    second.start("node");
    second.eventually("doctor --prefix . --skip space");
    let leave = "setup leave --prefix . --yes";
    ends(second.cairn(leave), 7, "Stop the servers");
    second.servers.clear();
    second.eventually_ends(&format!("{leave} --erase"), 6, "Run `cairn host remove host2`");
    first.eventually("host remove host2 --yes");
    first.servers.clear();
    let before = second.files(".");
    ends(second.cairn(&format!("{leave} --erase")), 5, "Pass --force");
    first.start("meta");
    second.eventually_ends("setup leave --prefix . --dry-run", 0, "would remove");
    ends(second.cairn("setup leave --prefix ."), 6, "Pass --yes");
    assert_eq!(second.files("."), before);

    second.cairn("key create etc/cairn/vms.kek").expect_success();
    let config = second.read("etc/cairn/cairn.toml") + "\n[keys.vms]\nfile = 'vms.kek'\n";
    fs::write(second.path("etc/cairn/cairn.toml"), config).unwrap();
    let disk = File::options().write(true).open(second.path("disk")).unwrap();
    disk.write_all_at(b"a guest's data", 100 << 20).unwrap();
    let is_zeroed = || {
        let mut cmp = Command::new("cmp");
        run(cmp.args(["-n", "256M", "/dev/zero"]).arg(second.path("disk")))
            .status
            .success()
    };
    ends(second.cairn(leave), 0, "Its devices still contain data");
    let files = second.files("etc") + &second.files("var");
    assert!(!files.contains(".cairn ") && !files.contains("members"), "{files}");
    assert!(files.contains("vms.kek") && !is_zeroed(), "{files}");
    ends(second.cairn(&format!("{leave} --erase")), 0, "erase ");
    assert!(is_zeroed());
    ends(
        second.cairn(&format!("{leave} --erase --json")),
        0,
        "\"changed\": false",
    );
    second.setup("new --device disk").expect_success();
}

#[test]
fn setup_leave_can_be_rerun_after_kill_at_any_step_and_never_erases_foreign_disk() {
    if !available(&[("strace", "strace")]) {
        return;
    }
    let network = Loopback::lease();
    let leave = "setup leave --prefix . --yes --erase";
    for nth in 1.. {
        let host = Host::new(&network, 1);
        host.setup("new --device disk").expect_success();
        let cluster = host.credential("meta").cluster;
        host.cairn(&format!("device format disk --cluster {cluster}"))
            .expect_success();
        let was_killed = host.is_killed(&format!("{leave} --force"), SYNCS_AND_REMOVALS, nth);
        let is_decided = host.path("etc/cairn/.departure").exists();
        if is_decided && host.path("etc/cairn/cairn.toml").exists() {
            host.leaves_all("join", 6, "`cairn setup leave` was interrupted");
        }
        // The recorded decision stands, although no cluster can confirm it.
        let again = format!("{leave}{}", if is_decided { "" } else { " --force" });
        host.cairn(&again).expect_success();
        let files = run(Command::new("find")
            .args(["etc", "var", "-type", "f"])
            .current_dir(host.dir.path()));
        assert_eq!(files.out.trim(), "etc/cairn/cairn.toml.old", "{nth}");
        ends(host.setup("new --device disk --dry-run"), 0, "is empty");
        if !was_killed {
            assert!(nth > 3, "{nth}");
            break;
        }
    }
    let host = Host::new(&network, 1);
    host.setup("new --device disk").expect_success();
    let disk = File::options().read(true).write(true).open(host.path("disk")).unwrap();
    disk.write_all_at(b"x", 0).unwrap();
    ends(host.cairn(&format!("{leave} --force")), 6, "was not erased");
    let mut first_byte = [0];
    disk.read_exact_at(&mut first_byte, 0).unwrap();
    assert_eq!(&first_byte, b"x");
}

#[test]
fn setup_leave_succeeds_with_a_dead_disk_and_erases_it_when_it_is_back() {
    let network = Loopback::lease();
    let host = Host::new(&network, 1);
    host.setup("new --device disk").expect_success();
    let cluster = host.credential("meta").cluster;
    host.cairn(&format!("device format disk --cluster {cluster}"))
        .expect_success();
    fs::rename(host.path("disk"), host.path("pulled")).unwrap();
    let leave = "setup leave --prefix . --yes --erase --force --json";
    let left = host.cairn(leave).expect_success();
    assert!(left.err.contains("disk was not erased"), "{left:?}");
    assert!(!left.out.contains("\"not_erased\": []"), "{left:?}");

    fs::rename(host.path("pulled"), host.path("disk")).unwrap();
    ends(host.cairn(leave), 0, "\"not_erased\": []");
    ends(host.setup("new --device disk --dry-run"), 0, "is empty");
}

#[test]
fn setup_refresh_updates_credentials_of_stopped_services_during_root_key_rotation() {
    let network = Loopback::lease();
    let mut host = Host::new(&network, 1);
    host.setup("new --device disk").expect_success();
    host.start("meta");
    host.eventually("node list");
    ends(host.cairn("setup refresh --prefix ."), 0, "up to date");
    let old_root = host.credential("node").roots;
    host.cairn("access rotate-root --out new-root").expect_success();
    fs::rename(host.path("new-root/host1.cairn"), host.path("etc/cairn/meta.cairn")).unwrap();
    let is_waiting_for_operator = || {
        host.cairn("setup refresh --prefix .");
        host.cairn("access list")
            .out
            .contains("step 2 of 3 is waiting for `cairn access rotate-root --finish`")
    };
    assert!(
        wait_until(WHOLE_BOUND, is_waiting_for_operator),
        "{:#?}",
        host.cairn("access list")
    );
    host.cairn("access rotate-root --finish").expect_success();
    host.eventually("setup refresh --prefix .");
    for service in ["node", "export"] {
        let roots = host.credential(service).roots;
        assert!(roots != old_root && roots.0.len() == 1, "{service}: {roots:?}");
        host.eventually(&format!("volume list --credential etc/cairn/{service}.cairn"));
    }
}

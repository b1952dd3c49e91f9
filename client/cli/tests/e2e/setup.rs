//! `cairn setup`, `cairn doctor`, and what servers do for systemd. `.ci/hosts/steps/setup` has the real systemd.

mod changes;
mod hosts;
mod separation;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, symlink};
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::process::Command;

use cairn_testkit::addresses::Loopback;
use cairn_testkit::loop_device::LoopDevice;
use cairn_testkit::nbd::Connection;
use cairn_testkit::process::{Guarded, Ran, run};
use cairn_testkit::stamped::Stamped;
use cairn_testkit::tools::available;
use cairn_testkit::wait::wait_until;
use cairn_trust::Credential;
use tempfile::TempDir;

use crate::support::cairn;
use crate::support::cluster::WHOLE_BOUND;

struct Host {
    servers: BTreeMap<&'static str, Guarded>,
    dir: TempDir,
    ip: Ipv4Addr,
}

#[track_caller]
fn ends(ran: Ran, code: i32, words: &str) {
    let has_words = ran.out.contains(words) || ran.err.contains(words);
    assert!(
        ran.status.code() == Some(code) && has_words,
        "not {code} and `{words}`: {ran:#?}"
    );
}

impl Host {
    fn new(network: &Loopback, number: u8) -> Host {
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        File::create(dir.path().join("disk"))
            .unwrap()
            .set_len(256 << 20)
            .unwrap();
        Host {
            servers: BTreeMap::new(),
            dir,
            ip: network.host(number),
        }
    }

    fn path(&self, path: &str) -> PathBuf {
        self.dir.path().join(path)
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.path(path)).unwrap_or_default()
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(cairn());
        command.args(line.split(' ')).current_dir(self.dir.path());
        command
            .env("CAIRN_CONFIG", "etc/cairn/cairn.toml")
            .env("CAIRN_CREDENTIAL", "etc/cairn/meta.cairn");
        command
    }

    fn cairn(&self, line: &str) -> Ran {
        run(&mut self.command(line))
    }

    fn setup_command(&self, line: &str) -> Command {
        let ip = self.ip;
        let number = self.ip.octets()[3];
        self.command(&format!(
            "setup {line} --prefix . --skip space --address {ip} --name host{number}"
        ))
    }

    fn setup(&self, line: &str) -> Ran {
        run(&mut self.setup_command(line))
    }

    /// Each file with its size and the time of its last change.
    fn files(&self, below: &str) -> String {
        run(Command::new("find")
            .arg(self.path(below))
            .args(["-printf", "%p %s %C@\n"]))
        .expect_success()
        .out
    }

    #[track_caller]
    fn leaves_all(&self, line: &str, code: i32, words: &str) {
        let before = self.files(".");
        ends(self.setup(line), code, words);
        assert_eq!(self.files("."), before);
    }

    /// Starts a server as systemd does, and waits until it is ready and has fed the watchdog twice.
    fn start(&mut self, service: &'static str) {
        let sockets = tempfile::tempdir().unwrap();
        let systemd = UnixDatagram::bind(sockets.path().join("notify")).unwrap();
        systemd.set_read_timeout(Some(WHOLE_BOUND)).unwrap();
        let log = File::create(self.path(&format!("{service}.log"))).unwrap();
        let stream = log.metadata().map(|it| format!("{}:{}", it.dev(), it.ino())).unwrap();
        let files = format!("--config etc/cairn/cairn.toml --credential etc/cairn/{service}.cairn");
        let mut shell = Command::new("sh");
        shell.args([
            "-c",
            &format!("WATCHDOG_PID=$$ exec \"$0\" serve {service} {files}"),
            cairn(),
        ]);
        shell
            .env("NOTIFY_SOCKET", sockets.path().join("notify"))
            .env("WATCHDOG_USEC", "200000");
        shell
            .env("JOURNAL_STREAM", stream)
            .stderr(log)
            .current_dir(self.dir.path());
        self.servers.insert(service, Guarded::new(shell.spawn().unwrap()));
        for expected in ["READY=1\n", "WATCHDOG=1\n", "WATCHDOG=1\n"] {
            let mut said = [0; 64];
            let length = systemd.recv(&mut said).unwrap_or(0);
            assert_eq!(
                &said[..length],
                expected.as_bytes(),
                "{}",
                self.read(&format!("{service}.log"))
            );
        }
    }

    fn invite(&self, other: &Host, name: &str, roles: &str) {
        self.eventually("node list");
        let mut create = self.command(&format!("access create {name} --role {roles} --out"));
        run(create.arg(other.path(&format!("{name}.cairn")))).expect_success();
    }

    #[track_caller]
    fn eventually(&self, line: &str) {
        assert!(
            wait_until(WHOLE_BOUND, || self.cairn(line).status.success()),
            "{:#?}",
            self.cairn(line)
        );
    }
}

#[test]
fn store_add_on_metadata_host_configures_a_working_backup_mover() {
    let network = Loopback::lease();
    let mut host = Host::new(&network, 1);
    host.setup("new --role meta").expect_success();
    host.start("meta");
    host.eventually("node list");
    let add = format!("store add nas file://{} --prefix . --yes", host.path("nas").display());
    ends(host.cairn(&add), 0, "created backup store nas");
    host.start("mover");
    host.eventually("backup create _metadata --to nas");
    ends(host.cairn("store list"), 0, " KiB");
    ends(host.cairn(&add), 0, "added the existing backup store nas");
}

#[test]
fn a_console_is_added_with_a_credential_of_its_own_and_a_certificate_for_its_address() {
    if !available(&[("curl", "curl")]) {
        return;
    }
    let network = Loopback::lease();
    let mut host = Host::new(&network, 1);
    host.setup("new --role meta").expect_success();
    host.start("meta");
    host.eventually("node list");
    let url = format!("https://{}:7480/", host.ip);
    ends(host.setup("join --console"), 0, &format!("The console is at {url}"));
    let credential = Credential::load(host.path("etc/cairn/console.cairn")).unwrap();
    assert_eq!(credential.name, "host1-console");
    ends(
        host.cairn("volume list --credential etc/cairn/console.cairn"),
        10,
        "has role console",
    );
    host.start("console");
    let mut curl = Command::new("curl");
    curl.args([
        "--disable",
        "--silent",
        "--show-error",
        "--noproxy",
        "*",
        &url,
        "--cacert",
    ]);
    ends(
        run(curl.arg(host.path("var/lib/cairn/console/tls.pem"))),
        0,
        "Password or code",
    );
    let fingerprint =
        cairn_trust::browser_certificate::fingerprint(host.read("var/lib/cairn/console/tls.pem").as_bytes());
    ends(host.setup("join"), 0, &fingerprint.unwrap());
    host.eventually("doctor --prefix . --skip space");
}

#[test]
fn failed_check_changes_nothing_and_suggests_a_fix() {
    let network = Loopback::lease();
    let mut host = Host::new(&network, 1);
    let used = File::create(host.path("used")).unwrap();
    used.write_all_at(b"x", (256 << 20) - 1).unwrap();
    host.leaves_all("new --device disk --device used", 6, "used --blank`");
    host.leaves_all("new --device dsik", 6, "dsik does not exist");
    host.leaves_all("new", 2, "Pass --device");
    host.leaves_all(
        "new --role meta --device disk",
        2,
        "requires this host to have the role `node`",
    );
    host.leaves_all("join --device disk", 2, "no credential file is specified");
    host.leaves_all("new --device disk --dry-run", 0, "would create a cluster");
    let _taken = TcpListener::bind((host.ip, 7402)).unwrap();
    host.leaves_all("new --device disk", 6, "7402 is already in use");
    host.ip = [192, 0, 2, 1].into();
    host.leaves_all("new --device disk", 6, "Run `ip address` to list");
    ends(host.cairn("doctor --prefix ."), 8, "not set up");
}

#[test]
fn two_paths_to_one_disk_fail_the_checks() {
    if !LoopDevice::is_available() {
        return;
    }
    let network = Loopback::lease();
    let host = Host::new(&network, 1);
    let loops = [(); 2].map(|()| LoopDevice::attach(&host.path("disk")).unwrap());
    let [first, second] = [0, 1].map(|index| loops[index].path().display().to_string());
    for alias in [second.as_str(), "disk"] {
        let line = format!("new --device {first} --device {alias}");
        host.leaves_all(&line, 6, "are two paths to the same disk");
    }
}

#[test]
fn a_second_run_adds_only_what_is_new_and_never_replaces_lost_metadata() {
    let network = Loopback::lease();
    let host = Host::new(&network, 1);
    fs::create_dir_all(host.path("dev/disk/by-id")).unwrap();
    symlink("../../../disk", host.path("dev/disk/by-id/nvme-A")).unwrap();
    ends(host.setup("new --device disk"), 0, "cairn setup join host2.cairn");
    let first = host.read("etc/cairn/cairn.toml");
    assert!(first.contains("by-id/nvme-A\"]"), "{first}");
    host.leaves_all("new --device disk --json", 0, "\"changed\": false");

    File::create(host.path("second")).unwrap().set_len(256 << 20).unwrap();
    ends(host.setup("join --device second --json"), 0, "\"changed\": true");
    assert_eq!(host.read("etc/cairn/cairn.toml.old"), first);
    let check = || host.cairn("serve node --check --credential etc/cairn/node.cairn");
    ends(check(), 0, "");
    fs::remove_file(host.path("second")).unwrap();
    ends(check(), 2, "second does not exist");

    let other = Host::new(&network, 2);
    other.setup("new --role meta").expect_success();
    fs::copy(other.path("etc/cairn/meta.cairn"), host.path("other.cairn")).unwrap();
    host.leaves_all("join other.cairn", 4, "A host can belong to only one cluster");
    fs::remove_dir_all(host.path("var/lib/cairn/meta")).unwrap();
    host.leaves_all("new --device disk", 4, "`cairn meta recover`");
    fs::remove_dir_all(other.path("etc")).unwrap();
    other.leaves_all("new --role meta", 6, "meta.cairn is missing");
}

/// Kills `setup` at its `nth` sync. A file has one before and one after it gets its name. False if it has ended first.
fn cut_off(host: &Host, line: &str, nth: u8) -> bool {
    let mut strace = Command::new("strace");
    strace.args([
        "-e",
        "trace=fsync",
        "-e",
        &format!("inject=fsync:signal=KILL:when={nth}"),
        cairn(),
    ]);
    let ran = run(strace
        .args(host.setup_command(line).get_args())
        .current_dir(host.dir.path()));
    assert!(
        ran.status.success() || ran.err.contains("killed by SIGKILL"),
        "{ran:#?}"
    );
    !ran.status.success()
}

#[test]
fn a_setup_that_is_killed_at_any_step_can_be_run_again() {
    if !available(&[("strace", "strace")]) {
        return;
    }
    let network = Loopback::lease();
    let (new, mut leader) = ("new --device disk", Host::new(&network, 1));
    leader.setup(new).expect_success();
    leader.start("meta");
    for nth in 1.. {
        let mut first = Host::new(&network, 2);
        let second = Host::new(&network, 3);
        let mut was_cut = cut_off(&first, new, nth);
        first.setup(new).expect_success();
        // It starts only with the key of its metadata.
        first.start("meta");
        let join = format!("join try{nth}.cairn --device disk");
        leader.invite(&second, &format!("try{nth}"), "meta,node,hypervisor");
        was_cut |= cut_off(&second, &join, nth);
        second.setup(&join).expect_success();
        let cluster = |service: &str| {
            Credential::load(first.path(&format!("etc/cairn/{service}.cairn")))
                .unwrap()
                .cluster
        };
        for service in ["node", "export"] {
            assert_eq!(cluster(service), cluster("meta"));
            second
                .cairn(&format!("volume list --credential etc/cairn/{service}.cairn"))
                .expect_success();
        }
        let files = first.files("etc") + &second.files("etc");
        assert!(!files.contains("etc/cairn/."), "{nth}: a secret is left over: {files}");
        if !was_cut {
            return assert!(nth > 20, "{nth}");
        }
    }
}

/// The third host gets its role meta later, and at the same time as the second.
fn three_hosts(network: &Loopback) -> [Host; 3] {
    let [mut first, mut second, mut third] = [1, 2, 3].map(|number| Host::new(network, number));
    first.setup("new --device disk").expect_success();
    // They are ready without a leader.
    ["export", "node", "meta"]
        .into_iter()
        .for_each(|service| first.start(service));
    first.invite(&second, "host2", "meta,node");
    first.invite(&third, "host3", "node");
    first.invite(&third, "host3-meta", "meta");
    if available(&[("faketime", "faketime")]) {
        let mut join = second.setup_command("join host2.cairn --device disk");
        ends(
            run(join.envs(crate::clocks::wrong_by("+60"))),
            6,
            "s ahead of the cluster's",
        );
    }
    second.setup("join host2.cairn --device disk").expect_success();
    third.setup("join host3.cairn --device disk").expect_success();
    third.start("node");
    third.setup("join host3-meta.cairn").expect_success();
    second.start("meta");
    second.start("node");
    third.start("meta");
    for host in [&first, &second, &third] {
        host.eventually("doctor --prefix . --skip space");
        let report = host.cairn("doctor --prefix . --skip space");
        assert!(report.out.contains("the running node uses io_uring"), "{report:?}");
        assert_eq!(report.out.contains("WARN  build"), cfg!(debug_assertions), "{report:?}");
        assert!(
            Credential::load(host.path("etc/cairn/node.cairn"))
                .unwrap()
                .cluster_key
                .is_none()
        );
    }
    [first, second, third]
}

#[test]
fn three_hosts_are_set_up_and_only_one_may_shut_down_while_a_guest_runs() {
    let network = Loopback::lease();
    let [mut first, mut second, third] = three_hosts(&network);
    let fourth = Host::new(&network, 4);
    first.invite(&fourth, "gone", "meta");
    first.cairn("access revoke gone --yes").expect_success();
    fourth.leaves_all("join gone.cairn", 6, "`gone` has been revoked");
    ends(first.cairn("status --check"), 8, "root-exposed");
    first.cairn("volume create vm 8MiB").expect_success();

    // The credentials of the first host name only its own metadata server.
    let knows_all = || first.read("var/lib/cairn/export/members").matches(":7401").count() == 3;
    assert!(wait_until(WHOLE_BOUND, knows_all));
    first.servers.retain(|service, _| *service == "node");
    first.start("export");
    let mut guest = Connection::open(&first.path("run/cairn/nbd.sock"), "vm").unwrap();
    let mut region = Stamped::new(0, 20, 1);
    region.write_all(&mut guest).unwrap();
    // The closed port shows at once. The leader misses the server only after some seconds.
    let is_missed = || {
        let ran = first.cairn("doctor --prefix .");
        assert_eq!(ran.status.code(), Some(8), "{ran:#?}");
        ran.out.contains("this host's metadata server is not online")
    };
    assert!(wait_until(WHOLE_BOUND, is_missed));
    let stays = |host: &Host, why: &str| {
        let says_why = || {
            let ran = host.cairn("serve linger --timeout 1s");
            assert_eq!(ran.status.code(), Some(6), "{ran:#?}");
            ran.err.contains(why)
        };
        assert!(wait_until(WHOLE_BOUND, says_why), "{why}");
    };
    stays(&second, "would lose quorum");
    first.start("meta");

    // A node can't speak for a metadata server.
    ends(
        third.cairn("serve linger --credential etc/cairn/node.cairn"),
        10,
        "is not permitted to",
    );
    ends(second.cairn("serve linger"), 0, "no running guest depends on");
    stays(&third, "volumes in use would become unavailable (1)");
    second.servers.clear();
    region.write_all(&mut guest).unwrap();
    stays(&third, "volumes in use would become unavailable (1)");
    drop(guest);
    ends(third.cairn("serve linger"), 0, "no running guest depends on");

    let name = format!("host2:{}[", second.path("disk").display());
    let export = first.read("export.log");
    assert!(export.contains(&format!(" {name}")), "{export}");
    for log in [export, second.read("node.log")] {
        // `start` has closed the socket.
        assert!(
            log.contains("\n<4>cairn::serve::systemd: can't notify") && log.starts_with("<6>cairn::"),
            "{log}"
        );
        assert!(log.contains(&format!("device={name}")), "{log}");
    }
}

#[test]
fn doctor_detects_blocked_ports_and_loss_of_large_packets() {
    if !crate::paths::can_filter() {
        return;
    }
    let mut namespaces = cairn_testkit::inject::netns::Network::new().unwrap();
    let namespace = namespaces.join().unwrap();
    let story = || {
        let network = Loopback::lease();
        let [first, second, _third] = three_hosts(&network);
        let doctor = || first.cairn("doctor --prefix . --skip space");
        let iptables = |rule: &str| {
            let program = cairn_testkit::tools::find("iptables").unwrap();
            run(Command::new(program).args(rule.split_whitespace())).expect_success();
        };
        let reaches_all = || doctor().out.contains("this host reaches 6 servers");
        assert!(wait_until(WHOLE_BOUND, reaches_all), "{:#?}", doctor());
        for (condition, symptom) in [
            ("", "connections fail or time out"),
            (
                "-m length --length 4000:65535",
                "small packets pass, but large ones are lost",
            ),
        ] {
            let ip = second.ip;
            iptables(&format!("-A INPUT -d {ip} -p tcp --dport 7402 {condition} -j DROP"));
            ends(
                doctor(),
                8,
                &format!("can't reach node `host2` at {ip}:7402: {symptom}"),
            );
            iptables("-F");
        }
        first.eventually("doctor --prefix . --skip space");
    };
    namespaces.within(namespace, story).unwrap();
}

//! Real HTTP and SMTP servers receive the notifications of a cluster.

use std::fs;
use std::io::Read as _;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::Command;

use cairn_testkit::addresses::Loopback;
use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::process::{Guarded, run};
use cairn_testkit::tools;
use cairn_testkit::wait::wait_until;
use serde_json::Value;

use crate::support::cluster::{WHOLE_BOUND, ends, json, leader, log_of, metric, says};
use crate::support::runbook::Runbook;
use crate::support::{cairn, start_with};

const PYTHON: &str = "/usr/bin/python3";
/// The secret part of each URL, and the password of the SMTP server.
const SECRET: &str = "secret-4711";

/// The servers of `receivers.py`.
struct Servers {
    dir: PathBuf,
    host: Ipv4Addr,
    _process: Guarded,
    _lease: Loopback,
}

/// Starts a cluster and the servers, or returns `None` if a program is missing.
fn start(metas: &str) -> Option<(Dev, Servers)> {
    let has_smtp = tools::run(PYTHON, &["-c", "import aiosmtpd"]).is_ok() || tools::skip("needs python3-aiosmtpd");
    if !has_smtp || !tools::available(&[("openssl", "openssl")]) {
        return None;
    }
    let options = DevOptions::new(cairn()).volumes(&["demo:8M"]).device_size("64M");
    let dev = start_with(options.args(&["--metas", metas]));
    let lease = Loopback::lease();
    let host = lease.host(1);
    let dir = dev.path().join("receivers");
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("password"), format!("{SECRET}\n")).unwrap();
    let request = format!(
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=receiver -keyout key.pem -out cert.pem \
         -addext subjectAltName=IP:{host} -addext basicConstraints=critical,CA:FALSE"
    );
    run(Command::new("openssl").args(request.split(' ')).current_dir(&dir)).expect_success();
    let mut python = Command::new(PYTHON);
    python
        .args(["-c", include_str!("receivers.py"), &host.to_string(), SECRET])
        .current_dir(&dir)
        .stderr(fs::File::create(dir.join("log")).unwrap());
    let servers = Servers {
        dir,
        host,
        _process: Guarded::new(python.spawn().unwrap()),
        _lease: lease,
    };
    servers.wait_for("ready", "true");
    Some((dev, servers))
}

impl Servers {
    /// Runs `cairn notify add` with `arguments`, in which `$HOST`, `$DIR` and `$SECRET` are replaced.
    #[track_caller]
    fn add(&self, dev: &Dev, code: i32, arguments: &str) -> String {
        let arguments = arguments
            .replace("$HOST", &self.host.to_string())
            .replace("$DIR", &self.dir.display().to_string())
            .replace("$SECRET", SECRET);
        ends(dev, code, &format!("notify add {arguments}"))
    }

    fn received(&self, name: &str) -> String {
        fs::read_to_string(self.dir.join(format!("received.{name}"))).unwrap_or_default()
    }

    #[track_caller]
    fn wait_for(&self, name: &str, text: &str) {
        assert!(
            wait_until(WHOLE_BOUND, || self.received(name).contains(text)),
            "{name} lacks {text}: {}\n{}",
            self.received(name),
            fs::read_to_string(self.dir.join("log")).unwrap()
        );
    }

    /// Returns the kinds of the notifications about the problem `code` that the webhook `name` has received.
    fn kinds(&self, name: &str, code: &str) -> Vec<String> {
        let received = self.received(name);
        let all = received
            .lines()
            .filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let own = all.filter(|it| it["code"] == code);
        own.map(|it| it["kind"].as_str().unwrap().to_string()).collect()
    }
}

fn receiver(dev: &Dev, name: &str) -> Value {
    let list = json(dev, &["notify", "list"]);
    let mut all = list["receivers"].as_array().into_iter().flatten();
    all.find(|it| it["name"] == name).cloned().unwrap_or_default()
}

#[test]
fn each_receiver_gets_problem_start_and_end_once_across_leader_failover() {
    let Some((mut dev, servers)) = start("3") else { return };
    for arguments in [
        "a-hang --webhook http://$HOST:8080/hang/$SECRET",
        "hook --webhook https://$HOST:8443/hook/$SECRET --ca-file $DIR/cert.pem",
        "chat --slack http://$HOST:8080/chat/$SECRET",
        "pulse --heartbeat http://$HOST:8080/pulse/$SECRET --every 1s",
        "ops --mail ops@example.org,boss@example.org --from cairn@example.org --smtp $HOST:2587 --user cairn \
         --password-file $DIR/password --ca-file $DIR/cert.pem",
    ] {
        servers.add(&dev, 0, arguments);
    }
    ends(&dev, 0, "notify test ops");
    servers.wait_for("boss", "this is a test");

    let node = dev.kill("node-3");
    let readers = ["chat", "ops"];
    for name in readers {
        servers.wait_for(name, "warning: node-down:node-3 started");
    }
    assert!(wait_until(WHOLE_BOUND, || servers.kinds("hook", "node-down") == ["started"]));
    // A delivery that is not recorded yet may be repeated by the next leader.
    let is_recorded = || {
        ["hook", "chat", "ops"]
            .iter()
            .all(|name| receiver(&dev, name)["pending"] == 0)
    };
    assert!(wait_until(WHOLE_BOUND, is_recorded));

    let old_leader = leader(&dev);
    dev.kill(&old_leader);
    assert!(wait_until(WHOLE_BOUND, || !servers
        .kinds("hook", "meta-down")
        .is_empty()));
    assert_eq!(servers.kinds("hook", "node-down"), ["started"]);
    let heartbeats = servers.received("pulse").len();
    dev.restart("node-3", &node);
    for name in readers {
        servers.wait_for(name, "resolved: node-down:node-3 ended");
        let received = servers.received(name);
        let starts = received.lines().filter(|it| it.contains("node-down:node-3 started"));
        assert_eq!(starts.count(), 1, "{received}");
    }
    assert!(wait_until(WHOLE_BOUND, || servers.kinds("hook", "node-down")
        == ["started", "ended"]));
    assert!(servers.received("pulse").len() > heartbeats);
    assert!(receiver(&dev, "a-hang")["pending"].as_u64() >= Some(2));
    let events = ends(&dev, 0, "events --severity warning --limit 1000");
    for change in ["started", "ended"] {
        let text = format!("problem `node-down:node-3` {change}");
        assert_eq!(events.matches(&text).count(), 1, "{events}");
    }
}

#[test]
fn surviving_server_alerts_on_quorum_loss_and_stops_heartbeats() {
    let Some((mut dev, servers)) = start("3") else { return };
    servers.add(&dev, 0, "hook --webhook http://$HOST:8080/hook --severity critical");
    servers.add(&dev, 0, "pulse --heartbeat http://$HOST:8080/pulse --every 1s");
    servers.wait_for("pulse", "GET");
    // The leader survives, because it is the only server that certainly has the receivers by now.
    let survivor = leader(&dev);
    let others = Vec::from_iter(["meta-1", "meta-2", "meta-3"].into_iter().filter(|it| *it != survivor));
    let lines = Vec::from_iter(others.iter().map(|part| dev.kill(part)));
    assert!(wait_until(WHOLE_BOUND, || metric(
        &dev,
        &survivor,
        "cairn_meta_problem"
    ) > 0.0
        && metric(&dev, &survivor, "cairn_meta_leader") == 0.0));
    let heartbeats = servers.received("pulse").lines().count();
    assert!(wait_until(WHOLE_BOUND, || servers.kinds("hook", "no-leader") == ["started"]));
    assert!(
        servers.received("pulse").lines().count() <= heartbeats + 1,
        "one may have been on its way"
    );
    dev.restart(others[0], &lines[0]);
    assert!(wait_until(WHOLE_BOUND, || servers.kinds("hook", "no-leader")
        == ["started", "ended"]));
}

#[test]
fn a_failing_receiver_is_reported_without_leaking_its_secret() {
    let Some((dev, servers)) = start("1") else { return };
    let mut shown = failed_tests(&dev, &servers);
    let broken = servers.dir.join("broken.pulse");
    fs::write(&broken, "").unwrap();
    fs::write(
        servers.dir.join("url"),
        format!("http://{}:8080/pulse/{SECRET}\n", servers.host),
    )
    .unwrap();
    shown += &servers.add(&dev, 0, "pulse --heartbeat @$DIR/url --json");
    servers.add(
        &dev,
        0,
        "ops --mail ops@example.org --from cairn@example.org --smtp $HOST:2525 --tls none",
    );
    servers.add(
        &dev,
        0,
        "tls --mail tls@example.org --from cairn@example.org --smtp $HOST:2465 --tls implicit --ca-file $DIR/cert.pem",
    );
    let failing = Runbook::of(&dev).sees("receiver-failing");
    for name in ["ops", "tls"] {
        servers.wait_for(name, "receiver `pulse` gets no notifications: HTTP status 500");
    }

    let dir = dev.path().display();
    for line in [
        "status",
        "status --json",
        "notify list",
        "notify list --json",
        "events --all --json",
    ] {
        shown += &ends(&dev, 0, line);
    }
    ends(&dev, 0, &format!("support-bundle {dir}/bundle"));
    let mut bundle = flate2::read::GzDecoder::new(fs::File::open(dev.path().join("bundle")).unwrap());
    bundle.read_to_string(&mut shown).unwrap();
    ends(&dev, 0, &format!("meta backup {dir}/backup"));
    for file in ["backup", "meta-1/audit.log"] {
        shown += &String::from_utf8_lossy(&fs::read(dev.path().join(file)).unwrap());
    }
    shown += &log_of(&dev, "meta-1");
    assert!(shown.contains("AddReceiver") && shown.contains("a delivery failed"));
    assert_eq!(shown.lines().find(|line| line.contains(SECRET)), None);

    ends(&dev, 0, "tenant create shop");
    ends(
        &dev,
        0,
        &format!("access create shop --role observer --tenant shop --out {dir}/shop"),
    );
    says(&dev, 0, &format!("--credential {dir}/shop notify list"), "no receivers");
    assert!(!ends(&dev, 0, &format!("--credential {dir}/shop status")).contains("pulse"));
    servers.add(
        &dev,
        10,
        &format!("own --webhook http://$HOST:8080/own --credential {dir}/shop"),
    );

    failing.follow(|| fs::remove_file(broken).unwrap());
}

/// Checks that bad settings and failed deliveries are reported with their reason. Returns all output.
fn failed_tests(dev: &Dev, servers: &Servers) -> String {
    let mail = "--mail a@example.org --from b@example.org --smtp";
    fs::write(servers.dir.join("wrong"), format!("not-{SECRET}")).unwrap();
    let mut shown = servers.add(dev, 2, "bad --webhook ftp://$HOST/$SECRET");
    shown += &servers.add(
        dev,
        2,
        &format!("bad {mail} $HOST:2525 --tls none --user a --password-file $DIR/wrong"),
    );
    shown += &servers.add(dev, 2, "bad --mail nobody --from b@example.org --smtp $HOST:2525");
    shown += &ends(dev, 3, "notify test bad");
    for (arguments, reason) in [
        (
            "--webhook http://$HOST:8080/moved/$SECRET".into(),
            "redirects are not followed",
        ),
        ("--slack http://a:$SECRET@$HOST:1/$SECRET".into(), "refused"),
        ("--webhook https://$HOST:8443/hook/$SECRET".into(), "certificate"),
        (format!("{mail} $HOST:2525"), "STARTTLS"),
        (format!("{mail} $HOST:2587"), "certificate"),
        (
            format!("{mail} $HOST:2587 --ca-file $DIR/cert.pem --user a --password-file $DIR/wrong"),
            "SMTP status 535",
        ),
    ] {
        servers.add(dev, 0, &format!("bad {arguments}"));
        let failure = ends(dev, 5, "notify test bad");
        assert!(failure.contains(reason), "{arguments}: {failure}");
        shown += &failure;
        ends(dev, 0, "notify remove bad");
    }
    assert_eq!(["target", "hook", "a"].map(|name| servers.received(name)), [""; 3]);
    shown
}

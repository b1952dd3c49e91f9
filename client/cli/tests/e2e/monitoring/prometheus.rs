//! A real Prometheus scrapes a cluster, with the alert rules and the dashboard of `deploy/`.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;

use cairn_cli::config::Config;
use cairn_testkit::addresses::Loopback;
use cairn_testkit::dev::Dev;
use cairn_testkit::nbd::Connection;
use cairn_testkit::process::{Guarded, run};
use cairn_testkit::wait::wait_until;
use cairn_testkit::{scrape, tools};
use serde_json::{Value, json};

use crate::support::cluster::{WHOLE_BOUND, ends, log_of, metric};
use crate::support::start;

const PARTS: [&str; 8] = [
    "meta-1", "meta-2", "meta-3", "node-1", "node-2", "node-3", "export", "mover",
];

fn deployed(name: &str) -> String {
    fs::read_to_string(format!("{}/../deploy/{name}", env!("CARGO_MANIFEST_DIR"))).unwrap()
}

struct Prometheus {
    address: SocketAddr,
    _process: Guarded,
    _lease: Loopback,
}

impl Prometheus {
    fn start(dev: &Dev) -> Prometheus {
        let targets = PARTS.map(|part| {
            Config::load(&dev.path().join(format!("conf/{part}.toml")))
                .unwrap()
                .process
                .metrics
        });
        // JSON is YAML too.
        let config = json!({
            "global": {"scrape_interval": "2s", "evaluation_interval": "1s"},
            "rule_files": ["rules.yml"],
            "scrape_configs": [{"job_name": "cairn", "static_configs": [{"targets": targets}]}],
        });
        fs::write(dev.path().join("prometheus.yml"), config.to_string()).unwrap();
        // `promtool test rules` checks the real delays.
        let rules = deployed("prometheus/cairn.rules.yml").replace("for: 1m", "for: 1s");
        fs::write(dev.path().join("rules.yml"), rules).unwrap();
        let lease = Loopback::lease();
        let address = SocketAddr::from((lease.host(1), 9099));
        let mut command = Command::new("prometheus");
        command
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb"])
            .arg(format!("--web.listen-address={address}"))
            .current_dir(dev.path())
            .stderr(fs::File::create(dev.path().join("log/prometheus.log")).unwrap());
        Prometheus {
            address,
            _process: Guarded::new(command.spawn().unwrap()),
            _lease: lease,
        }
    }

    /// The labels of the series in the answer that have a number.
    fn ask(&self, query: &str) -> Vec<Value> {
        let mut curl = Command::new("curl");
        curl.args(["--disable", "--silent", "--noproxy", "*", "--data-urlencode"])
            .args([
                format!("query={query}"),
                format!("http://{}/api/v1/query", self.address),
            ]);
        let answer: Value = serde_json::from_str(&run(&mut curl).out).unwrap_or_default();
        assert_ne!(answer["errorType"], "bad_data", "{query}: {answer}");
        let all = answer["data"]["result"].as_array().into_iter().flatten();
        all.filter(|it| it["value"][1] != "NaN")
            .map(|it| it["metric"].clone())
            .collect()
    }
}

#[test]
fn prometheus_scrapes_cluster_fires_alert_and_serves_dashboard_queries() {
    if !tools::available(&[
        ("prometheus", "prometheus"),
        ("promtool", "prometheus"),
        ("curl", "curl"),
    ]) {
        return;
    }
    let mut dev = start(&["vm1:16M", "vm2:16M"]);
    let prometheus = Prometheus::start(&dev);
    let mut guest = Connection::open(&dev.socket(), "vm1").unwrap();
    guest.write(0, &[1; 4096]);
    a_volume_has_its_own_series_while_it_is_open(&dev);
    ends(&dev, 0, "volume limit vm1 --iops 10");
    // The polls below may be too rare to exceed the limit.
    let is_limited = wait_until(WHOLE_BOUND, || {
        (0..20).for_each(|_| guest.write(0, &[1; 4096]));
        metric(&dev, "export", "cairn_volume_limited_seconds_total") > 0.0
    });
    assert!(is_limited);
    let scrapes_all = || prometheus.ask("cairn_build_info and on (instance) up == 1").len() == PARTS.len();
    assert!(wait_until(WHOLE_BOUND, scrapes_all), "{}", log_of(&dev, "prometheus"));
    PARTS.iter().for_each(|part| promtool_is_silent(&dev, part));

    let alert = r#"ALERTS{alertname="CairnNodeDown",alertstate="firing"}"#;
    assert!(prometheus.ask(alert).is_empty());
    let line = dev.kill("node-2");
    let mut answered = |query: &str| {
        let mut series = Vec::new();
        wait_until(WHOLE_BOUND, || {
            guest.write(0, &[2; 4096]);
            guest.read(0, 4096);
            series = prometheus.ask(query);
            !series.is_empty()
        });
        series.pop().unwrap_or_else(|| panic!("no data for {query}"))
    };
    let firing = answered(alert);
    assert_eq!([&firing["code"], &firing["subject"]], ["node-down", "node-2"]);
    answered(r#"ALERTS{alertname="CairnVolumesDegraded",subject="vm1"}"#);
    assert_eq!(answered("cairn_volume_limited_seconds_total > 0")["volume"], "vm1");
    each_query_of_the_dashboard_has_data(answered);
    dev.restart("node-2", &line);
    assert!(wait_until(WHOLE_BOUND, || prometheus.ask(alert).is_empty() && scrapes_all()));
}

fn a_volume_has_its_own_series_while_it_is_open(dev: &Dev) {
    let is_gone = || !dev.metrics("export").unwrap().contains("vm2");
    // `cairn dev` has tried the volume.
    assert!(wait_until(WHOLE_BOUND, is_gone));
    let mut guest = Connection::open(&dev.socket(), "vm2").unwrap();
    (0..3).for_each(|_| guest.write(0, &[1; 8192]));
    guest.read(0, 4096);
    let counted = |name: &str| {
        let text = dev.metrics("export").unwrap();
        ["read", "write"].map(|op| scrape::sum(&text, name, &format!("volume=\"vm2\",op=\"{op}\"")))
    };
    assert!(wait_until(WHOLE_BOUND, || counted("cairn_volume_bytes_total") == [4096.0, 24576.0]));
    assert_eq!(counted("cairn_volume_operation_seconds_count"), [1.0, 3.0]);
    assert_eq!(metric(dev, "export", "cairn_volume_limited_seconds_total"), 0.0);
    drop(guest);
    assert!(wait_until(WHOLE_BOUND, is_gone));
}

fn promtool_is_silent(dev: &Dev, part: &str) {
    let answer = dev.metrics(part).unwrap();
    let mut text = answer.split_once("\r\n\r\n").unwrap().1.to_string();
    // Some series appear only after a fault. Their names must pass too.
    for it in cairn_http::catalog::ALL.iter().flat_map(|(_, metrics)| *metrics) {
        if it.kind != "histogram" && !text.contains(&format!("# TYPE {} ", it.name)) {
            text += &format!("# HELP {0} {1}\n# TYPE {0} {2}\n{0} 0\n", it.name, it.help, it.kind);
        }
    }
    fs::write(dev.path().join("scraped"), text).unwrap();
    let ran = run(Command::new("sh")
        .args(["-c", "promtool check metrics <scraped 2>&1"])
        .current_dir(dev.path()));
    assert!(ran.status.success() && ran.out.is_empty(), "{part}: {}", ran.out);
}

/// Each label that a variable or a legend names must be in the answer.
fn each_query_of_the_dashboard_has_data(mut answered: impl FnMut(&str) -> Value) {
    let text = deployed("grafana/cairn.json");
    let values = [
        ("$job", "cairn"),
        ("$volume", ".*"),
        ("$device", ".*"),
        ("$__rate_interval", "1m"),
    ];
    let text = values
        .iter()
        .fold(text, |text, (name, value)| text.replace(*name, value));
    let dashboard: Value = serde_json::from_str(&text).unwrap();
    for variable in dashboard["templating"]["list"].as_array().unwrap() {
        if let Some(arguments) = variable["query"].as_str().unwrap().strip_prefix("label_values(") {
            let (query, label) = arguments.trim_end_matches(')').rsplit_once(", ").unwrap();
            assert!(answered(query)[label].is_string(), "{variable}");
        }
    }
    let panels = dashboard["panels"].as_array().unwrap().iter();
    let targets = Vec::from_iter(panels.filter_map(|panel| panel["targets"].as_array()).flatten());
    assert_eq!(targets.len(), text.matches("\"expr\"").count());
    for target in targets {
        let labels = answered(target["expr"].as_str().unwrap());
        for rest in target["legendFormat"].as_str().unwrap().split("{{").skip(1) {
            assert!(
                labels[rest.split_once("}}").unwrap().0].is_string(),
                "{target}: {labels}"
            );
        }
    }
}

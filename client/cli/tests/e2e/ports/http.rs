//! curl asks each kind of process for its metrics, as Prometheus does.

use std::fs;
use std::process::Command;

use cairn_cli::config::Config;
use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::process::{PROGRAM_BOUND, run};
use cairn_testkit::tools;
use cairn_testkit::wait::wait_until;
use cairn_trust::atomic_file;

use super::assert_refused;
use crate::support::export::port_after;
use crate::support::{cairn, start_with};

const TOKEN: &str = "bm9ib2R5IGd1ZXNzZXMgdGhpcw";

fn curl(url: &str) -> Command {
    let mut command = Command::new("curl");
    command.args(["--disable", "--silent", "--show-error", "--fail", "--noproxy", "*", url]);
    command
}

#[test]
fn metrics_need_tls_and_a_token_except_on_loopback() {
    if !tools::available(&[("curl", "curl")]) {
        return;
    }
    let mut dev = start_with(DevOptions::new(cairn()).args(&["--metas", "1"]));
    let ca = run(&mut dev.cairn(&["access", "ca"])).expect_success().out;
    fs::write(dev.path().join("ca.pem"), ca).unwrap();

    let token = dev.path().join("token");
    let mut export = dev.cairn(&["serve", "export", "--nbd-tcp", "127.0.0.1:0", "--metrics", "0.0.0.0:0"]);
    export.arg("--check");
    assert_refused(&mut export, "requires a token");
    export.arg("--http-token-file").arg(&token);
    for (mode, text, words) in [
        (0o644, TOKEN, "can be read by others"),
        (0o600, "\n", "does not contain a valid token"),
    ] {
        atomic_file::write(&token, mode, text).unwrap();
        let ran = run(&mut export);
        assert!(ran.status.code() == Some(2) && ran.err.contains(words), "{ran:#?}");
    }
    atomic_file::write(&token, 0o600, &format!("{TOKEN}\n")).unwrap();

    for (part, metric) in [
        ("export", "cairn_export_"),
        ("node-1", "cairn_node_"),
        ("meta-1", "cairn_meta_"),
    ] {
        scrape(&mut dev, part, metric);
    }
}

/// Scrapes a part on loopback. Then restarts it with a port on all addresses, and scrapes that.
fn scrape(dev: &mut Dev, part: &str, metric: &str) {
    let path = dev.path().join(format!("conf/{part}.toml"));
    let mut config = Config::load(&path).unwrap();
    let url = format!("http://{}/metrics", config.process.metrics.unwrap());
    assert!(run(&mut curl(&url)).expect_success().out.contains(metric));
    assert_refused(curl(&url).args(["--header", "Host: rebound.example"]), "error: 403");

    let log = dev.path().join(format!("{part}.log"));
    config.process.metrics = Some("0.0.0.0:0".parse().unwrap());
    config.process.http_token_file = Some("../token".into());
    config.process.log_file = Some(log.clone());
    fs::write(&path, config.to_toml()).unwrap();
    let line = dev.kill(part);
    dev.restart(part, &line);
    let logged = || fs::read_to_string(&log).unwrap_or_default();
    let words = "serving metrics on https://";
    wait_until(PROGRAM_BOUND, || logged().contains(words));
    let port = port_after(&logged(), words);

    let https = || {
        let mut command = curl(&format!("https://cairn:{port}/metrics"));
        command.args(["--resolve", &format!("cairn:{port}:127.0.0.1"), "--cacert"]);
        command.arg(dev.path().join("ca.pem"));
        command
    };
    let bearer = ["--oauth2-bearer", TOKEN];
    assert!(wait_until(PROGRAM_BOUND, || run(https().args(bearer))
        .expect_success()
        .out
        .contains(metric)));
    assert_refused(&mut https(), "error: 401");
    assert_refused(https().args(["--oauth2-bearer", &TOKEN[1..]]), "error: 401");
    assert_refused(https().args(bearer).args(["--tls-max", "1.2"]), "(35)");
    assert_refused(
        curl(&format!("http://127.0.0.1:{port}/metrics")).args(bearer),
        "error: 400",
    );
}

//! A support bundle has what a bug report needs, and no secret.

use std::collections::BTreeMap;
use std::fs;
use std::io::Read as _;

use base64::prelude::*;
use cairn_api::MetaClient;
use cairn_cli::config::Config;
use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::nbd::Connection;
use cairn_testkit::process::{run, signal};
use cairn_testkit::wait::wait_until;
use cairn_trust::{Credential, atomic_file};
use rustix::process::Signal;

use crate::support::cluster::{WHOLE_BOUND, ends, json, log_of, says, wait_healthy};
use crate::support::{cairn, start_with};

const HTTP_TOKEN: &str = "token-of-the-metrics-port-4711";
const COMMAND_TOKEN: &str = "argument-of-a-key-command";
const VARIABLE_TOKEN: &str = "variable-of-a-key-command";
const GUEST_DATA: &str = "the diary of the guest, page one";

/// Makes a bundle, and returns its files.
fn bundle(dev: &Dev, name: &str, more: &str, code: i32) -> BTreeMap<String, String> {
    let path = dev.path().join(name);
    ends(dev, code, &format!("support-bundle {}{more}", path.display()));
    let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(fs::File::open(path).unwrap()));
    let mut files = BTreeMap::<String, String>::new();
    for mut entry in archive.entries().unwrap().map(Result::unwrap) {
        let name = entry
            .path()
            .unwrap()
            .strip_prefix("cairn-support")
            .unwrap()
            .display()
            .to_string();
        entry.read_to_string(files.entry(name).or_default()).unwrap();
    }
    files
}

#[test]
fn a_bundle_has_all_hosts_and_no_key_no_token_and_no_guest_data() {
    let mut options = DevOptions::new(cairn()).volumes(&["plain:16M"]);
    options.env.push(("VAULT_TOKEN", VARIABLE_TOKEN.into()));
    let mut dev = start_with(options);
    give_the_export_secrets(&dev);
    ends(&dev, 0, "volume create locked 16M --encrypt");
    let _guests = ["plain", "locked"].map(|volume| {
        let mut guest = Connection::open(&dev.socket(), volume).unwrap();
        guest.write(0, GUEST_DATA.repeat(128).as_bytes());
        assert!(guest.read(0, 4096).starts_with(GUEST_DATA.as_bytes()));
        guest
    });
    wait_healthy(&dev);

    let files = bundle(&dev, "all", "", 0);
    assert!(
        files["bundle.json"].contains("\"missing\": []"),
        "{}",
        files["bundle.json"]
    );
    for (name, words, count) in [
        ("/log.txt", " starting", 8),
        ("/log.txt", "TRACE", 0),
        ("/metrics.txt", "cairn_build_info", 8),
        ("/process.txt", "MemTotal", 8),
        ("/config.toml", "[cluster]", 8),
        ("/config.toml", "[keys.vault]", 1),
        ("/config.toml", "[stores.local]", 8),
        ("/config.toml", "file://", 0),
        ("status.json", "rebuild_after_ms", 4),
        ("events.json", "volume `locked` created", 1),
    ] {
        let found = files
            .iter()
            .filter(|(path, text)| path.ends_with(name) && text.contains(words));
        assert_eq!(found.count(), count, "{words} in {name}");
    }
    for secret in secrets(&dev) {
        for (path, text) in &files {
            assert!(!shows(text, &secret), "{path} has {}", secret.escape_ascii());
        }
    }
    says(
        &dev,
        4,
        &format!("support-bundle {}/all", dev.path().display()),
        "exists",
    );

    let hypervisor = Config::load(&dev.path().join("conf/export.toml"))
        .unwrap()
        .cluster
        .credential
        .unwrap();
    let files = bundle(&dev, "denied", &format!(" --credential {}", hypervisor.display()), 1);
    assert!(files["bundle.json"].contains("is not permitted to collect") && !files.contains_key("meta/1/log.txt"));

    let typo = dev.path().join("typo");
    says(
        &dev,
        3,
        &format!("support-bundle {} --only nod-1", typo.display()),
        "no node or export named `nod-1`",
    );
    assert!(!typo.exists());

    dev.kill("node-3");
    let files = bundle(&dev, "some", " --only node-1,node-3", 0);
    assert!(files.contains_key("node/node-1/log.txt") && !files.contains_key("node/node-2/log.txt"));
    assert!(files["bundle.json"].contains("node/node-3: "));

    dev.kill("meta-2");
    dev.kill("meta-3");
    assert!(wait_until(WHOLE_BOUND, || json(&dev, &["status"])["leader_id"].is_null()));
    let files = bundle(&dev, "leaderless", "", 0);
    assert!(
        files["bundle.json"].contains("the metadata servers have no leader") && files.contains_key("meta/1/log.txt")
    );
}

/// The export gets tokens, logs all it can, and quotes one of the tokens in an error.
fn give_the_export_secrets(dev: &Dev) {
    let path = dev.path().join("conf/export.toml");
    let token = dev.path().join("token");
    atomic_file::write(&token, 0o600, HTTP_TOKEN).unwrap();
    let mut config = Config::load(&path).unwrap();
    (config.process.http_token_file, config.process.log) = (Some(token), Some("trace".into()));
    for (command, logged) in [
        (format!("'vault {COMMAND_TOKEN}'"), COMMAND_TOKEN),
        (format!("['vault', '{COMMAND_TOKEN}']"), "TRACE"),
    ] {
        fs::write(
            &path,
            format!("{}\n[keys.vault]\ncommand = {command}\n", config.to_toml()),
        )
        .unwrap();
        signal(dev.pid("export"), Signal::HUP);
        assert!(
            wait_until(WHOLE_BOUND, || log_of(dev, "export").contains(logged)),
            "{logged}"
        );
    }
}

/// Whether the text has the secret's first 12 bytes: as they are, in hexadecimal, in base64, or as Rust prints bytes.
fn shows(text: &str, secret: &[u8]) -> bool {
    let head = &secret[..12];
    let hex = String::from_iter(head.iter().map(|byte| format!("{byte:02x}")));
    let list = format!("{head:?}").replace(['[', ']'], "");
    [head.escape_ascii().to_string(), hex, BASE64_STANDARD.encode(head), list]
        .iter()
        .any(|form| text.contains(form.as_str()))
}

/// All secrets of the cluster. [`shows`] must find each key in the file that has it.
fn secrets(dev: &Dev) -> Vec<Vec<u8>> {
    let mut all = Vec::from([HTTP_TOKEN, COMMAND_TOKEN, VARIABLE_TOKEN, GUEST_DATA].map(Vec::<u8>::from));
    let mut grep = std::process::Command::new("grep");
    let lines = run(grep.args(["-rhIE", "^(cluster_)?key = "]).arg(dev.path())).out;
    assert_eq!(
        lines.lines().count(),
        5,
        "the keys of operator, node, export, mover and cluster"
    );
    let mut keys = Vec::from_iter(
        lines
            .lines()
            .map(|line| BASE64_STANDARD.decode(line.rsplit(['"', ':']).nth(1).unwrap()).unwrap()),
    );
    let keks =
        ["default", "backup"].map(|name| fs::read_to_string(dev.path().join(format!("keys/{name}.kek"))).unwrap());
    keys.extend(
        keks.iter()
            .map(|kek| cairn_crypt::Kek::from_hex(kek.trim().as_bytes()).unwrap().0.to_vec()),
    );
    assert!(keys.iter().all(|key| shows(&lines, key) || shows(&keks.concat(), key)));
    all.extend(keys);

    let operator = Config::load(&dev.path().join("cairn.toml"))
        .unwrap()
        .cluster
        .credential
        .unwrap();
    let meta = MetaClient::of(&Credential::load(operator).unwrap());
    let volumes = tokio::runtime::Runtime::new()
        .unwrap()
        .block_on(meta.all_volumes())
        .unwrap()
        .volumes;
    all.push(volumes.into_iter().find_map(|it| it.key).unwrap().wrapped);
    all
}

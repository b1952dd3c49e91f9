//! Encryption at rest. The stories share one cluster; `crypt/DESIGN.md` has the invariants that they test.

mod commands;
mod copies;
mod holders;
mod luks;
mod thief;

use std::fs;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::Command;

use cairn_cli::config::Config;
use cairn_testkit::dev::Dev;
use cairn_testkit::nbd::Connection;
use cairn_testkit::process::{Guarded, Ran, run};
use cairn_testkit::wait::wait_until;
use cairn_trust::Credential;
use serde_json::Value;

use crate::support::cluster::{WHOLE_BOUND, json};
use crate::support::{cairn, start};

const BLOCK: u32 = 4096;

#[test]
fn encrypted_volumes_are_readable_only_with_their_keys() {
    let mut dev = start(&["plain:128M"]);
    thief::finds_plaintext_only_of_a_plain_volume(&dev);
    let other = Host::start(&dev);
    holders::a_host_without_the_kek_is_told_so_and_takes_nothing(&dev, &other);
    holders::hosts_that_opened_a_volume_without_a_key_agree_on_one(&dev, &other);
    holders::a_probe_that_cannot_get_the_key_leaves_the_holder_alone(&dev, &other);
    holders::a_new_kek_comes_and_the_old_one_goes_beside_a_guest(&dev, &other);
    holders::the_library_takes_keys(&dev);
    holders::a_silent_key_service_delays_no_plain_volume(&dev);
    commands::the_key_command_of_the_guide_works(&dev, &other);
    drop(other);
    commands::a_copy_has_the_content_and_a_key_of_its_own(&dev);
    commands::a_copy_that_fails_leaves_nothing(&dev);
    thief::finds_ciphertext_where_a_repair_worker_has_copied(&mut dev);

    // One volume whose key is destroyed does not keep the others from starting.
    fs::remove_file(kek_file(&dev, "new")).unwrap();
    let mut dev = dev.kill_all_and_start_again().unwrap();
    assert!(
        dev.output()
            .contains("volume `rotated` needs the key-encryption key `new`")
    );
    assert_eq!(connect(&dev, "raced").read(0, BLOCK), block("first"));
}

/// A second hypervisor: an export with a credential and keys of its own.
struct Host {
    dir: PathBuf,
    _export: Guarded,
}

impl Host {
    /// It has no keys at first.
    fn start(dev: &Dev) -> Host {
        let dir = dev.path().join("h");
        fs::create_dir(&dir).unwrap();
        let mut config = Config::load(&dev.path().join("cairn.toml")).unwrap();
        config.kek_dir = None;
        let credential = dir.join("other.cairn");
        let text = must(dev, "access create other --role hypervisor,provisioner");
        cairn_trust::atomic_file::write(&credential, 0o600, &text).unwrap();
        config.cluster.credential = Some(credential);
        fs::write(dir.join("cairn.toml"), config.to_toml()).unwrap();
        let mut export = Command::new(cairn());
        export.args(["serve", "export", "--config", "cairn.toml", "--nbd-unix", "sock"]);
        export
            .current_dir(&dir)
            .stderr(fs::File::create(dev.path().join("log/other.log")).unwrap());
        let _export = Guarded::new(export.spawn().unwrap());
        assert!(wait_until(WHOLE_BOUND, || UnixStream::connect(dir.join("sock")).is_ok()));
        Host { dir, _export }
    }

    /// Adds a section to its configuration, while it runs.
    fn add_key(&self, name: &str, line: &str) {
        let path = self.dir.join("cairn.toml");
        let text = fs::read_to_string(&path).unwrap();
        fs::write(path, format!("{text}\n[keys.{name}]\n{line}\n")).unwrap();
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(cairn());
        command
            .arg("--config")
            .arg(self.dir.join("cairn.toml"))
            .args(line.split(' '));
        command
    }

    fn connect(&self, volume: &str) -> Connection {
        Connection::open(&self.dir.join("sock"), volume).unwrap()
    }
}

fn ask(dev: &Dev, line: &str) -> Ran {
    run(&mut dev.cairn(&line.split(' ').collect::<Vec<_>>()))
}

/// Runs a command that must succeed, and returns what it has printed.
#[track_caller]
fn must(dev: &Dev, line: &str) -> String {
    ask(dev, line).expect_success().out
}

#[track_caller]
fn assert_failed(ran: &Ran, code: i32, words: &str) {
    assert!(ran.status.code() == Some(code) && ran.err.contains(words), "{ran:#?}");
}

fn shown(dev: &Dev, volume: &str) -> Value {
    let shown = json(dev, &["volume", "show", volume]);
    assert_eq!(shown["name"], volume);
    shown
}

fn wait_released(dev: &Dev, volume: &str) {
    assert!(wait_until(
        WHOLE_BOUND,
        || shown(dev, volume)["attachment"]["repair_worker"] != false
    ));
}

fn kek_file(dev: &Dev, name: &str) -> PathBuf {
    dev.path().join(format!("keys/{name}.kek"))
}

fn create_kek(dev: &Dev, name: &str) -> Ran {
    run(dev.cairn(&["key", "create"]).arg(kek_file(dev, name)))
}

fn connect(dev: &Dev, volume: &str) -> Connection {
    Connection::open(&dev.socket(), volume).unwrap()
}

/// A block that repeats these words.
fn block(words: &str) -> Vec<u8> {
    words.bytes().cycle().take(BLOCK as usize).collect()
}

fn operator(dev: &Dev) -> Credential {
    Credential::load(dev.path().join("operator.cairn")).unwrap()
}

//! The real `cairn` program: what it says, and the code that it ends with, when something is wrong.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use cairn_testkit::addresses::unused;

use super::stderr;

/// The program in `dir`. Where `--meta` names servers, it has a credential.
fn command(dir: &Path, args: &[&str]) -> Command {
    let mut command = super::program();
    if args.contains(&"--meta") {
        super::write_credential(&dir.join("c"), cairn_trust::Role::Hypervisor);
        command.env("CAIRN_CREDENTIAL", "c");
    }
    command.env("HOME", dir).args(args).current_dir(dir);
    command
}

fn cairn(dir: &Path, args: &[&str]) -> Output {
    let output = command(dir, args).output();
    output.expect("the program was built for this test")
}

#[test]
fn unreachable_metadata_servers_end_a_command_in_bounded_time_with_code_5() {
    let dir = tempfile::tempdir().unwrap();
    let addresses = format!("{},{}", unused(), unused());
    let check = |args: &[&str]| {
        let start = Instant::now();
        let output = cairn(dir.path(), &[&["--meta", &addresses], args].concat());
        assert!(
            start.elapsed() < Duration::from_secs(15),
            "{args:?} took {:?}",
            start.elapsed()
        );
        assert_eq!(output.status.code(), Some(5), "{args:?}: {}", stderr(&output));
        assert!(output.stdout.is_empty());
        let text = stderr(&output);
        for address in addresses.split(',') {
            assert!(text.contains(address), "{args:?} does not name {address}: {text}");
        }
        assert!(text.contains("cairn dev"), "{args:?} does not say what to do: {text}");
    };
    std::thread::scope(|scope| {
        scope.spawn(|| check(&["volume", "list"]));
        scope.spawn(|| check(&["volume", "create", "demo", "1GiB"]));
        scope.spawn(|| check(&["volume", "delete", "demo", "--yes"]));
        scope.spawn(|| check(&["node", "list"]));
        scope.spawn(|| check(&["status"]));
    });
}

#[test]
fn command_times_out_on_unresponsive_server() {
    let dir = tempfile::tempdir().unwrap();
    // Connections are accepted by the kernel, and that is all.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    for args in [["status"].as_slice(), &["volume", "list"]] {
        let start = Instant::now();
        let output = cairn(dir.path(), &[&["--meta", &address], args].concat());
        assert!(
            start.elapsed() < Duration::from_secs(15),
            "{args:?} took {:?}",
            start.elapsed()
        );
        assert_eq!(output.status.code(), Some(5), "{args:?}: {}", stderr(&output));
        assert!(stderr(&output).contains(&address), "{}", stderr(&output));
    }
}

#[test]
fn failures_are_reported_as_json() {
    let dir = tempfile::tempdir().unwrap();
    let output = cairn(dir.path(), &["--json", "--meta", &unused().to_string(), "status"]);
    assert_eq!(output.status.code(), Some(5));
    let error: serde_json::Value = serde_json::from_slice(&output.stderr).unwrap();
    assert_eq!(error["error"]["kind"], "unreachable");
    assert!(
        error["error"]["message"]
            .as_str()
            .unwrap()
            .contains("no metadata server is reachable")
    );
}

#[test]
fn missing_cluster_error_lists_ways_to_select_one() {
    let dir = tempfile::tempdir().unwrap();
    if Path::new("/etc/cairn").exists() {
        cairn_testkit::tools::skip("needs a machine without a configuration in /etc/cairn");
        return;
    }
    let output = cairn(dir.path(), &["status"]);
    assert_eq!(output.status.code(), Some(10));
    let text = stderr(&output);
    assert!(
        text.contains("--credential") && text.contains("--config") && text.contains("cairn dev"),
        "{text}"
    );
}

#[test]
fn a_wrong_configuration_file_is_refused_with_code_2() {
    let dir = tempfile::tempdir().unwrap();
    let refused = |text: Option<&str>| {
        if let Some(text) = text {
            fs::write(dir.path().join("c.toml"), text).unwrap();
        }
        let output = cairn(dir.path(), &["--config", "c.toml", "status"]);
        assert_eq!(output.status.code(), Some(2), "{text:?}");
        stderr(&output)
    };
    assert!(refused(None).contains("can't read the configuration file c.toml"));
    assert!(refused(Some("version = 7\n")).contains("has configuration version 7"));
    assert!(refused(Some("[cluster]\n")).contains("has no `version`"));
    let text = refused(Some("version = 1\n[cluster]\nmeat = []\n"));
    assert!(
        text.contains("unknown key `meat`") && text.contains("did you mean `meta`?"),
        "{text}"
    );
}

#[test]
fn the_configuration_of_a_dev_cluster_is_found_in_the_working_directory() {
    let dir = tempfile::tempdir().unwrap();
    let address = unused().to_string();
    fs::create_dir(dir.path().join("cairn-data")).unwrap();
    super::write_credential(&dir.path().join("cairn-data/c"), cairn_trust::Role::Meta);
    let text = format!("version = 1\n[cluster]\ncredential = 'c'\nmeta = ['{address}']\n");
    fs::write(dir.path().join("cairn-data/cairn.toml"), text).unwrap();
    let output = cairn(dir.path(), &["status"]);
    assert_eq!(output.status.code(), Some(5), "{}", stderr(&output));
    assert!(stderr(&output).contains(&address));
}

#[test]
fn invalid_command_line_exits_with_code_2_and_explains() {
    let dir = tempfile::tempdir().unwrap();
    for (args, words) in [
        (["volume", "create", "demo", "ten"].as_slice(), "is not a valid size"),
        (&["volume", "create", "demo"], "<SIZE>"),
        (&["volume", "crate"], "exist: 'rename', 'create'"),
        (&["dev", "--volume", "demo"], "NAME:SIZE"),
        (&["dev", "--metas", "4"], "an odd number"),
        (&["--meta", "nonsense", "status"], "HOST:PORT"),
    ] {
        let output = cairn(dir.path(), args);
        assert_eq!(output.status.code(), Some(2), "{args:?}");
        assert!(stderr(&output).contains(words), "{args:?}: {}", stderr(&output));
    }
}

#[test]
fn unwritable_stderr_does_not_change_exit_code() {
    let dir = tempfile::tempdir().unwrap();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = taken.local_addr().unwrap().to_string();
    let nobody = unused().to_string();
    for (args, code) in [
        // It logs that it starts, and why it ends.
        (
            ["serve", "export", "--meta", &nobody, "--nbd-tcp", &taken].as_slice(),
            7,
        ),
        (&["--meta", &nobody, "status"], 5),
        (&["--json", "--meta", &nobody, "status"], 5),
    ] {
        let full = fs::OpenOptions::new().write(true).open("/dev/full").unwrap();
        let status = command(dir.path(), args).stderr(full).status().unwrap();
        assert_eq!(status.code(), Some(code), "{args:?}: {status}");
    }
}

#[test]
fn help_and_version_exit_successfully() {
    let dir = tempfile::tempdir().unwrap();
    for args in [
        ["--version"].as_slice(),
        &["--help"],
        &["volume", "create", "--help"],
        &["dev", "--help"],
    ] {
        let output = cairn(dir.path(), args);
        assert_eq!(output.status.code(), Some(0), "{args:?}");
        assert!(!output.stdout.is_empty() && output.stderr.is_empty());
    }
    let output = cairn(dir.path(), &["--version"]);
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(
        text.starts_with(&format!("cairn {}", env!("CARGO_PKG_VERSION"))),
        "{text}"
    );
    // With `option_env!`, each commit would compile all end-to-end tests again.
    let commit = format!("{:.10}", std::env::var("CAIRN_COMMIT").unwrap_or_default());
    assert!(text.contains(&commit), "{text}");
    assert_eq!(text.contains("CANARY"), cairn_client::planted::BUILT_IN);
}

#[cfg(feature = "canary")]
#[test]
fn canary_build_serves_only_with_a_named_planted_bug() {
    let dir = tempfile::tempdir().unwrap();
    for args in [
        ["dev", "--dir", "d"].as_slice(),
        &["serve", "export", "--meta", "127.0.0.1:1", "--nbd-unix", "s"],
    ] {
        let output = command(dir.path(), args)
            .env_remove(cairn_client::planted::VARIABLE)
            .output()
            .unwrap();
        assert_eq!(output.status.code(), Some(6), "{args:?}: {}", stderr(&output));
        assert!(
            stderr(&output).contains("deliberately injected bugs"),
            "{}",
            stderr(&output)
        );
    }
    assert!(!dir.path().join("d").exists());
}

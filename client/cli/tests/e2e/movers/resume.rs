//! Long jobs continue where they were interrupted.

use std::fs;
use std::process::Stdio;
use std::time::Duration;

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::process::{self, CommandLine, Guarded, run};
use cairn_testkit::wait::{busy_wait_for, busy_wait_until, wait_until};
use rustix::process::Signal;
use serde_json::Value;

use super::{MIB, Model};
use crate::support::cluster::{WHOLE_BOUND, ends, json, says};
use crate::support::{cairn, start_with};

const JOB_BOUND: Duration = Duration::from_secs(300);

/// Starts a cluster whose store `slow` is the store `local` with a limited `rate`.
pub(super) fn start_with_slow_store(device_size: &str, rate: &str) -> Dev {
    let options = DevOptions::new(cairn()).volumes(&["demo:1M"]).device_size(device_size);
    let mut dev = start_with(options.args(&["--metas", "1"]));
    add_slow_store(&mut dev, "slow", rate);
    dev
}

/// Adds the store `local` once more, under `name` and with a limited `rate` of its own.
pub(super) fn add_slow_store(dev: &mut Dev, name: &str, rate: &str) {
    let section = format!(
        "\n[stores.{name}]\nurl = 'file://{}/backups'\nrate = '{rate}'\n",
        dev.path().display()
    );
    dev.add_store(name, &section);
}

/// Creates a volume of random bytes, and backs it up.
pub(super) fn backed_up(dev: &Dev, name: &str, size: usize) -> Model {
    ends(dev, 0, &format!("volume create {name} {size} --replicas 1"));
    let mut model = Model::new(&dev.socket(), name, size);
    model.write(0, size);
    await_state(dev, queue(dev, &format!("backup create {name} --to local")), "done");
    model
}

#[track_caller]
pub(super) fn queue(dev: &Dev, line: &str) -> u64 {
    let text = ends(dev, 0, &format!("{line} --no-wait --json"));
    let response = serde_json::Deserializer::from_str(&text).into_iter::<Value>().next();
    response.unwrap().unwrap()["jobs"][0]["id"].as_u64().unwrap()
}

/// Waits until the job fulfils `condition`, and returns it. Panics if the job ends before.
#[track_caller]
pub(super) fn await_job(dev: &Dev, id: u64, condition: impl Fn(&Value) -> bool) -> Value {
    // Callers act while the job still runs, which may be for a few seconds only.
    let found = busy_wait_for(JOB_BOUND, || {
        std::thread::sleep(Duration::from_millis(200));
        let all = json(dev, &["backup", "jobs", "--all"]);
        let job = all["jobs"].as_array()?.iter().find(|job| job["id"] == id)?;
        assert!(condition(job) || job["ended_unix_ms"].is_null(), "{job:#}");
        condition(job).then(|| job.clone())
    });
    found.unwrap_or_else(|| panic!("{}", ends(dev, 0, "backup jobs --all")))
}

#[track_caller]
fn await_state(dev: &Dev, id: u64, state: &str) -> Value {
    await_job(dev, id, |job| job["state"] == state)
}

#[track_caller]
pub(super) fn await_bytes(dev: &Dev, id: u64, bytes: usize) {
    await_job(dev, id, |job| {
        job["progress"]["done_bytes"].as_u64() >= Some(bytes as u64)
    });
}

/// Returns the bytes that the mover's process has read, as the kernel counts them. They include all that it has fetched
/// from a directory store, whether or not it has used them.
fn fetched_bytes(dev: &Dev) -> usize {
    let counters = fs::read_to_string(format!("/proc/{}/io", dev.pid("mover"))).unwrap();
    let count = counters.lines().find_map(|line| line.strip_prefix("rchar: "));
    count.unwrap().parse().unwrap()
}

#[test]
fn restore_resumes_after_three_mover_kills_with_bounded_refetching() {
    const SIZE: usize = 1024 * MIB;
    let dev = &mut start_with_slow_store("4G", "64MiB");
    let model = backed_up(dev, "vm", SIZE);
    ends(dev, 0, "volume delete vm --now --yes --force");

    let before = fetched_bytes(dev);
    await_state(dev, queue(dev, "backup restore vm@latest calm --store local"), "done");
    let undisturbed = fetched_bytes(dev) - before;
    assert!((SIZE..SIZE + SIZE / 20).contains(&undisturbed), "{undisturbed}");
    ends(dev, 0, "volume delete calm --now --yes --force");

    let before = fetched_bytes(dev);
    let job = queue(dev, "backup restore vm@latest copy --store slow");
    let mut fetched = 0;
    for quarters in 1..=3 {
        await_bytes(dev, job, SIZE / 4 * quarters);
        process::freeze(dev.pid("mover"));
        fetched += fetched_bytes(dev);
        let line = dev.kill("mover");
        dev.restart("mover", &line);
        await_job(dev, job, |job| job["state"] == "running");
    }
    let done = await_state(dev, job, "done");
    let disturbed = fetched + fetched_bytes(dev) - before;
    eprintln!("fetched {disturbed} bytes with three kills, and {undisturbed} without");
    assert!(
        2 * disturbed <= 3 * undisturbed,
        "{disturbed} bytes instead of {undisturbed}"
    );
    assert_eq!(done["result"]["volume_bytes"], SIZE);
    model.assert_is("copy");
}

/// Restarts the mover without the rate limit, while its store is not mounted. The store returns once `job` has failed
/// to open it.
pub(super) fn interrupt(dev: &mut Dev, job: u64) {
    let pid = dev.pid("mover");
    let line = CommandLine::of(pid).unwrap();
    process::signal(pid, Signal::TERM);
    assert!(wait_until(WHOLE_BOUND, || process::is_gone(pid)));
    let [store, aside, config] = ["backups", "aside", "conf/mover.toml"].map(|name| dev.path().join(name));
    fs::rename(&store, &aside).unwrap();
    let unlimited = fs::read_to_string(&config).unwrap().replace("\nrate = ", "\n# rate = ");
    fs::write(config, unlimited).unwrap();
    dev.restart("mover", &line);
    await_job(dev, job, |job| job["progress"]["retry_reason"].is_string());
    says(dev, 0, "backup jobs", "retrying");
    assert!(!ends(dev, 0, "status").contains("volume-unfinished"));
    fs::rename(aside, store).unwrap();
}

#[test]
fn restore_survives_restart_outage_and_deletion_of_its_backup() {
    let dev = &mut start_with_slow_store("1G", "2MiB");
    let model = backed_up(dev, "vm", 80 * MIB);
    let job = queue(dev, "backup restore vm@latest copy --store slow");
    await_bytes(dev, job, 20 * MIB);
    ends(dev, 0, "backup delete vm@latest --store local --yes");
    interrupt(dev, job);
    await_state(dev, job, "done");
    assert!(fetched_bytes(dev) < 72 * MIB, "{}", fetched_bytes(dev));
    model.assert_is("copy");
}

#[test]
fn verification_resumes_after_restart_and_outage_and_keeps_its_findings() {
    let dev = &mut start_with_slow_store("1G", "2MiB");
    backed_up(dev, "first", MIB);
    let packs = run(std::process::Command::new("find")
        .arg(dev.path().join("backups"))
        .args(["-name", "*.pack"]));
    fs::write(packs.out.lines().next().unwrap(), "damaged").unwrap();
    backed_up(dev, "second", 80 * MIB);
    let job = queue(dev, "backup verify --store slow");
    await_bytes(dev, job, 20 * MIB);
    interrupt(dev, job);
    let failed = await_state(dev, job, "failed");
    assert_eq!(failed["failure"]["code"], "backup-damaged");
    assert!(
        failed["result"]["store_bytes"].as_u64() > Some(81 * MIB as u64),
        "{failed}"
    );
    assert!(fetched_bytes(dev) < 72 * MIB, "{}", fetched_bytes(dev));
    let problems = || json(dev, &["status"])["problems"].to_string();
    assert!(wait_until(WHOLE_BOUND, || problems().contains("`first`")));
}

/// Runs a command in short slices, kills it when `has_checkpoint`, and runs it again. Returns the second output.
#[track_caller]
fn kill_and_repeat(dev: &Dev, line: &str, has_checkpoint: impl Fn() -> bool) -> String {
    let mut command = dev.cairn(&Vec::from_iter(line.split(' ')));
    let mut child = Guarded::new(command.stdout(Stdio::null()).spawn().unwrap());
    let pid = child.pid();
    let is_reached = busy_wait_until(JOB_BOUND, || {
        process::resume(pid);
        std::thread::sleep(Duration::from_millis(40));
        assert!(process::is_running(pid), "`{line}` has ended without a checkpoint");
        process::freeze(pid);
        has_checkpoint()
    });
    assert!(is_reached, "{line}");
    process::kill(pid);
    child.wait(WHOLE_BOUND);
    let output = ends(dev, 0, line);
    assert!(output.contains("resuming"), "{line}: {output}");
    output
}

#[test]
fn killed_exports_and_imports_resume() {
    const SIZE: usize = 192 * MIB;
    let dev = &start_with(DevOptions::new(cairn()).volumes(&["demo:1M"]).args(&["--metas", "1"]));
    let mut model = backed_up(dev, "vm", SIZE);
    let backup = model.bytes.clone();
    model.discard(MIB, 3 * MIB);
    ends(dev, 0, "snapshot create vm@one");
    let export = |source: &str, name: &str| {
        let file = dev.path().join(name);
        let partial = dev.path().join(format!("{name}.cairn-partial"));
        // An image ends at a sector boundary, and the checkpoint follows it.
        let has_checkpoint = || partial.metadata().is_ok_and(|it| !it.len().is_multiple_of(512));
        kill_and_repeat(dev, &format!("{source} -o {}", file.display()), has_checkpoint);
        assert!(!partial.exists());
        file
    };
    for format in ["raw", "qcow2"] {
        let file = export("volume export vm@one", &format!("vm.{format}"));
        let has_checkpoint = || json(dev, &["volume", "list"]).to_string().contains("cairn/import-done");
        let line = format!("volume import {} {format} --replicas 1", file.display());
        let output = kill_and_repeat(dev, &line, has_checkpoint);
        assert!(
            output.contains("189 MiB of data") && !output.contains("modified"),
            "{output}"
        );
        model.assert_is(format);
        fs::remove_file(file).unwrap();
    }
    assert!(fs::read(export("backup export vm@latest", "backup.raw")).unwrap() == backup);
    let volumes = json(dev, &["volume", "list"]).to_string();
    assert!(
        !volumes.contains(".importing-") && !volumes.contains("cairn/import-"),
        "{volumes}"
    );
}

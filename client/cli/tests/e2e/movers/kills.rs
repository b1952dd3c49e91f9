//! Two movers, the leader and a node fail while a backup and a restore run. Both jobs must succeed all the same.
//!
//! In the first round a low rate holds the jobs at a known place. `CAIRN_MOVER_ROUNDS` asks for more rounds, which
//! strike at random times. 27 have each combination of faults.

use std::time::Duration;

use cairn_backup::limits::SECTION_BYTES;
use cairn_testkit::cluster::{Cluster, ClusterOptions, Part};
use cairn_testkit::process::{freeze, resume};
use cairn_testkit::rng::Rng;
use cairn_testkit::scrape;
use cairn_testkit::wait::{busy_wait_until, wait_for, wait_until};
use serde_json::Value;

use super::{MIB, Model};
use crate::support::{cairn, cluster_dir};

const BOUND: Duration = Duration::from_secs(180);
const DATA: usize = 2 * MIB;
/// At this rate one pack passes, and the next one waits for two minutes. Small requests overtake it.
const CRAWL: &str = "16KiB";
/// It has only the store `new`, which gets the backups.
const SAVER: Part = Part::Mover(1);
/// It has only the store `old`, from which the restores read.
const RESTORER: Part = Part::Mover(2);
/// It has both stores.
const SPARE: Part = Part::Mover(3);

#[derive(Clone, Copy, PartialEq, Debug)]
enum Fault {
    Freeze,
    Kill,
    Stop,
}

#[track_caller]
fn ask(cluster: &Cluster, line: &str) -> Value {
    let said = cluster.ask(&Vec::from_iter(line.split(' ')));
    assert!(said.is_success(), "{line}: {said:?}");
    said.json
}

/// A job may take longer than one command may.
#[track_caller]
fn run_job(cluster: &Cluster, line: &str) {
    let id = ask(cluster, &format!("{line} --no-wait"))["jobs"][0]["id"].to_string();
    let watch = || Some(cluster.ask(&["backup", "jobs", "--wait", &id])).filter(|said| said.code.is_some());
    let said = wait_for(BOUND, watch).expect(line);
    assert!(said.is_success(), "{line}: {said:?}");
}

/// Waits until the two newest jobs are like this. Returns the newest.
#[track_caller]
fn await_jobs(cluster: &Cluster, what: &str, is_so: impl Fn(&Value) -> bool) -> Value {
    let mut jobs = Value::Null;
    // The faults must strike while the jobs still run.
    let are_so = busy_wait_until(BOUND, || {
        std::thread::sleep(Duration::from_millis(300));
        jobs = cluster.ask(&["backup", "jobs", "--all"]).json["jobs"].take();
        let Some(own) = jobs.as_array_mut() else { return false };
        own.retain(|job| job["kind"] != "sweep");
        own.truncate(2);
        assert!(own.iter().all(|job| job["state"] != "failed"), "{own:#?}");
        own.iter().all(&is_so)
    });
    assert!(are_so, "not {what}: {jobs:#}");
    jobs[0].take()
}

fn configure(cluster: &Cluster, mover: Part, rate: &str) {
    let mut text = "kek_dir = '.'\n[mover]\ncommit_interval = '1ms'\n".to_string();
    for (name, _) in [("new", SAVER), ("old", RESTORER)]
        .iter()
        .filter(|(_, its)| [*its, SPARE].contains(&mover))
    {
        text += &format!(
            "[stores.{name}]\nurl = 'file://{}/{name}'\nrate = '{rate}'\n",
            cluster.dir().display()
        );
    }
    cluster.configure_movers(&text).unwrap();
}

fn start_mover(cluster: &mut Cluster, mover: Part, rate: &str) {
    configure(cluster, mover, rate);
    cluster.start(mover).unwrap();
    let is_heard = || {
        cluster
            .ask(&["store", "list"])
            .json
            .to_string()
            .contains(&mover.to_string())
    };
    assert!(wait_until(BOUND, is_heard), "{mover}");
}

fn await_idle(cluster: &Cluster, mover: Part) {
    assert!(
        wait_until(BOUND, || cluster.metrics(mover).contains("\ncairn_mover_jobs 0")),
        "{mover}"
    );
}

/// Returns whether a backup has committed anything to the store `new`.
fn has_catalog(cluster: &Cluster) -> bool {
    let folders = cluster.dir().join("new").read_dir().unwrap().flatten();
    let mut logged = folders.flat_map(|series| series.path().join("log").read_dir().into_iter().flatten().flatten());
    logged.any(|entry| entry.file_name().to_string_lossy().ends_with(".catalog"))
}

fn start_jobs(cluster: &mut Cluster, rate: &str) {
    start_mover(cluster, SAVER, rate);
    start_mover(cluster, RESTORER, rate);
    ask(cluster, "backup restore image@latest copy --store old --no-wait");
    ask(cluster, "backup create vm --to new --no-wait");
    await_jobs(cluster, "begun", |job| job["state"] != "queued");
    if rate != CRAWL {
        return;
    }
    for (mover, way) in [(SAVER, "sent"), (RESTORER, "received")] {
        let moved = || scrape::sum(&cluster.metrics(mover), &format!("cairn_mover_{way}_bytes_total"), "");
        assert!(wait_until(BOUND, || moved() > DATA as f64), "{mover}");
    }
    assert!(wait_until(BOUND, || has_catalog(cluster)), "the first half is saved");
    await_jobs(cluster, "half done", |job| {
        job["progress"]["total_bytes"].as_u64() > Some(0)
    });
    // The rate holds up no listing.
    ask(cluster, "backup list --store old");
}

#[test]
fn backup_and_restore_jobs_survive_mover_leader_and_node_failures() {
    let dir = cluster_dir();
    let options = ClusterOptions {
        program: cairn().into(),
        dir: dir.path().into(),
        metas: 3,
        nodes: 3,
        device_bytes: 1 << 30,
        rebuild_after: Duration::from_secs(600),
        env: Vec::new(),
    };
    let cluster = &mut Cluster::new(options).unwrap();
    cluster.begin().unwrap();
    cluster.start(Part::Export(1)).unwrap();
    configure(cluster, SPARE, "1GiB");
    ask(cluster, "key create backup.kek");
    ask(cluster, "--config mover.toml store init old --yes");
    ask(cluster, "--config mover.toml store init new --yes");
    start_mover(cluster, SPARE, "1GiB");
    assert!(wait_until(BOUND, || cluster.socket(1).exists()));
    // The halves of `vm` lie in two sections, so that a backup can save its progress between them.
    let [mut image, mut vm] = [("image", 0), ("vm", SECTION_BYTES as usize - DATA)].map(|(name, start)| {
        ask(
            cluster,
            &format!("volume create {name} {} --group-size 128G", start + 2 * DATA),
        );
        Model {
            start,
            ..Model::new(&cluster.socket(1), name, 2 * DATA)
        }
    });
    for offset in [0, DATA] {
        image.write(offset, DATA);
        run_job(cluster, "backup create image --to old");
    }
    cluster.stop(SPARE, BOUND).unwrap();

    for number in 0..std::env::var("CAIRN_MOVER_ROUNDS").map_or(1, |it| it.parse().unwrap()) {
        vm.write(0, DATA);
        vm.write(DATA, DATA);
        strike(cluster, number);
        run_job(cluster, "backup sweep --store new");
        run_job(cluster, "backup restore vm@latest back --store new");
        for (model, name) in [(&image, "copy"), (&vm, "back")] {
            model.assert_is(name);
            ask(cluster, &format!("volume delete {name} --now --yes --force"));
        }
        assert_eq!(
            ask(cluster, "backup list vm --store new")["backups"]
                .as_array()
                .unwrap()
                .len(),
            number + 1
        );
        cluster.stop(SPARE, BOUND).unwrap();
    }
    vm.write(0, DATA);
    vm.write(DATA, DATA);
    cancel(cluster);
    assert_eq!(ask(cluster, "volume list")["volumes"].as_array().unwrap().len(), 2);
}

fn strike(cluster: &mut Cluster, round: usize) {
    let leader = wait_for(BOUND, || cluster.leader()).unwrap();
    let fault = |shift: usize| [Fault::Freeze, Fault::Kill, Fault::Stop][(round + shift) % 3];
    let node = Part::Node(1 + round as u8 / 2 % 3);
    let faults = [
        (SAVER, fault(1)),
        (RESTORER, fault(0)),
        (leader, fault(1 + round / 3)),
        (node, fault(round / 9)),
    ];
    eprintln!("round {round}: {faults:?}");
    start_jobs(cluster, if round == 0 { CRAWL } else { "700KiB" });
    std::thread::sleep(Rng::new(round as u64).span(Duration::ZERO, Duration::from_secs(3)));
    for (part, fault) in faults {
        match fault {
            Fault::Freeze => freeze(cluster.pid(part)),
            Fault::Kill => cluster.kill(&[part]),
            Fault::Stop => assert!(cluster.stop(part, BOUND).unwrap().success(), "{part}"),
        }
    }
    start_mover(cluster, SPARE, "1MiB");
    // A frozen mover wakes while its successor works.
    await_jobs(cluster, "taken over", |job| {
        job["mover"] == SPARE.to_string() || job["state"] == "done"
    });
    for (part, fault) in faults {
        match fault {
            Fault::Freeze => resume(cluster.pid(part)),
            _ => cluster.start(part).unwrap(),
        }
    }
    let backup = await_jobs(cluster, "done", |job| job["state"] == "done");
    assert!(
        round > 0 || backup["result"]["volume_bytes"] == DATA,
        "it resumes at the second half (BK7): {backup}"
    );
    for mover in [SAVER, RESTORER] {
        await_idle(cluster, mover);
        cluster.stop(mover, BOUND).unwrap();
    }
    cluster.wait_well(BOUND).unwrap();
}

fn cancel(cluster: &mut Cluster) {
    start_jobs(cluster, CRAWL);
    for job in ask(cluster, "backup jobs")["jobs"].as_array().unwrap() {
        ask(cluster, &format!("backup cancel {}", job["id"]));
    }
    for mover in [SAVER, RESTORER] {
        await_idle(cluster, mover);
        assert!(scrape::sum(&cluster.metrics(mover), "cairn_mover_jobs_total", "stopped") >= 1.0);
    }
}

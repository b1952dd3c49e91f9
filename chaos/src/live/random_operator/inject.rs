//! Injects the planned faults, beside the users.

use std::fs;
use std::time::{Duration, SystemTime};

use cairn_testkit::process::{self, CommandLine};

use super::faults::{Fault, NODES_AND_METAS, Planned};
use super::limits::{
    COMMAND_BOUND, CRASHED_GUESTS, HOST_GRACE, RECOVERY_GRACE, REPLICAS, RESTART_GRACE, SETTLE_BOUND,
    WORKER_CHECK_PAUSE,
};
use super::sites::{Sites, lock, setup};
use super::view::{Site, Volume};
use crate::live::report::{Failure, FailureKind};

/// Injects each fault at its time, or as soon after it as the previous one allows. None begins after `end`.
pub(super) fn inject_all(sites: &Sites, plan: &[Planned], end: Duration) {
    for planned in plan {
        sleep_until(sites, planned.begin);
        if sites.is_past(end) {
            break;
        }
        let result = inject(sites, &planned.fault, planned.end - planned.begin, end);
        sites.note(format!("fault {:?} has ended", planned.fault));
        let mut conditions = sites.conditions();
        (conditions.needs_replicas, conditions.is_paused) = (false, false);
        drop(conditions);
        match result {
            Ok(()) => lock(&sites.tally).count_fault(planned.fault.name()),
            Err(mut finding) => {
                finding.story.extend(sites.explanation());
                sites.report(finding);
            }
        }
    }
}

fn inject(sites: &Sites, fault: &Fault, length: Duration, end: Duration) -> Result<(), Failure> {
    let last = || {
        sites.note(format!("fault {fault:?} has begun"));
        sleep_until(sites, end.min(sites.now() + length));
    };
    match fault {
        Fault::HostsDown(host) => keep_hosts_down(sites, *host, length, end)?,
        Fault::Kill(site, part) => {
            if part.starts_with("node") {
                await_replicas(sites)?;
            }
            let parts = [(*site, part.clone())];
            excused(sites, RESTART_GRACE, || {
                let lines = kill(sites, &parts)?;
                last();
                restart(sites, &parts, &lines);
                Ok::<(), Failure>(())
            })?;
        }
        Fault::Drain(node) => {
            sites.demand(Site::B, &format!("node drain node-{node} --yes"))?;
            last();
            sites.demand(Site::B, &format!("node undrain node-{node}"))?;
        }
        Fault::Recover => recover(sites, Site::A)?,
        Fault::LinkCut => excused(sites, RESTART_GRACE, || {
            sites.link.cut();
            last();
            sites.link.heal();
        }),
    }
    Ok(())
}

/// Takes a host down at each site. That of site a also has the export and some guests, which crash with it. They leave
/// replicas that may differ, so repair workers must compare these while a node is missing.
fn keep_hosts_down(sites: &Sites, host: u64, length: Duration, end: Duration) -> Result<(), Failure> {
    let names = Vec::from_iter((1..=CRASHED_GUESTS).map(|number| format!("crashed-{number}")));
    for name in &names {
        sites.demand(Site::A, &format!("volume create {name} 1M"))?;
    }
    await_replicas(sites)?;
    let guests = names
        .iter()
        .map(|name| sites.persist(|| sites.start_guest(Site::A, name)));
    let guests = guests.collect::<Result<Vec<_>, _>>();
    let guests = guests.map_err(|error| Failure::new(FailureKind::GuestError, error.to_string()))?;
    let parts = [(Site::A, "node"), (Site::B, "node"), (Site::B, "meta")];
    let parts = parts.map(|(site, role)| (site, format!("{role}-{host}")));
    let lines = excused(sites, RESTART_GRACE, || {
        let export = [(Site::A, "export".to_string())];
        let lines = kill(sites, &[&parts[..], &export[..]].concat())?;
        // The users go on, as if through the export of another host.
        restart(sites, &export, &lines[parts.len()..]);
        Ok::<_, Failure>(lines)
    })?;
    drop(guests);
    sites.note(format!("fault HostsDown({host}) has begun"));
    let end = end.min(sites.now() + length);
    while !sites.is_past(end) {
        if let Err(mut finding) = check_repair_workers(sites) {
            finding.story.extend(sites.explanation());
            sites.report(finding);
            break;
        }
        sleep_until(sites, end.min(sites.now() + WORKER_CHECK_PAUSE));
    }
    sleep_until(sites, end);
    excused(sites, HOST_GRACE, || restart(sites, &parts, &lines));
    for name in &names {
        sites.demand(Site::A, &format!("volume delete {name} --now --force --yes"))?;
    }
    Ok(())
}

/// Checks that no repair worker of site a keeps its slot for longer than a job may take. The site has no device on
/// which it could rebuild a replica, so a worker has nothing to wait for.
fn check_repair_workers(sites: &Sites) -> Result<(), Failure> {
    let now = SystemTime::UNIX_EPOCH.elapsed().map_err(setup)?;
    for volume in sites.list::<Volume>(Site::A, "volume list", "volumes")? {
        let worker = volume.attachment.filter(|it| it.repair_worker);
        if worker.is_some_and(|it| now > Duration::from_millis(it.since_unix_ms) + COMMAND_BOUND) {
            let message = format!("at a, a repair worker does not release {}", volume.name);
            return Err(Failure::new(FailureKind::Stall, message));
        }
    }
    Ok(())
}

fn sleep_until(sites: &Sites, time: Duration) {
    // The attempt never succeeds, so this returns at that time or when the run must end.
    let _ = sites.repeat(|| sites.is_past(time), || Err::<(), ()>(()));
}

/// Runs `work`. No command counts as hung meanwhile, nor for `grace` afterwards.
fn excused<T>(sites: &Sites, grace: Duration, work: impl FnOnce() -> T) -> T {
    let earlier = std::mem::replace(&mut sites.conditions().excused_until, Duration::MAX);
    let result = work();
    sites.conditions().excused_until = earlier.max(sites.now() + grace);
    result
}

fn kill(sites: &Sites, parts: &[(Site, String)]) -> Result<Vec<CommandLine>, Failure> {
    check_processes(sites)?;
    Ok(parts.iter().map(|(site, part)| sites.dev(*site).kill(part)).collect())
}

fn restart(sites: &Sites, parts: &[(Site, String)], lines: &[CommandLine]) {
    for ((site, part), line) in parts.iter().zip(lines) {
        sites.dev(*site).restart(part, line);
    }
}

/// Checks that all processes run, and that none has logged a panic. Call it only between faults.
pub(super) fn check_processes(sites: &Sites) -> Result<(), Failure> {
    for site in Site::BOTH {
        let (nodes, metas) = NODES_AND_METAS[site as usize];
        let numbered = |role: &'static str, count: u64| (1..=count).map(move |number| format!("{role}-{number}"));
        let parts = numbered("node", nodes).chain(numbered("meta", metas));
        let (pids, logs) = {
            let dev = sites.dev(site);
            (dev.pids(), dev.path().join("log"))
        };
        for part in parts.chain(["export", "mover"].map(String::from)) {
            let log = fs::read(logs.join(format!("{part}.log"))).unwrap_or_default();
            let is_running = pids.get(&part).is_some_and(|pid| process::is_running(*pid));
            if let Some(how) = death(is_running, &String::from_utf8_lossy(&log)) {
                return Err(Failure::new(FailureKind::Died, format!("at {site}, {part} {how}")));
            }
        }
    }
    Ok(())
}

fn death(is_running: bool, log: &str) -> Option<String> {
    match log.find("panicked at") {
        Some(start) => Some(Vec::from_iter(log[start..].lines().take(2)).join(" ")),
        None => (!is_running).then(|| "has exited".to_string()),
    }
}

/// Waits until each volume can bear the loss of a node, and keeps the users from changing that.
fn await_replicas(sites: &Sites) -> Result<(), Failure> {
    sites.conditions().needs_replicas = true;
    let unhealed = |words: String| Err(Failure::new(FailureKind::Unhealed, words));
    for site in Site::BOTH {
        sites.await_ok(SETTLE_BOUND, || {
            if sites.conditions().lowering > 0 {
                return unhealed("a user has not raised the replicas again".to_string());
            }
            let volumes: Vec<Volume> = sites.list(site, "volume list", "volumes")?;
            if let Some(volume) = volumes
                .iter()
                .find(|it| it.replicas.min(it.wanted_replicas()) < REPLICAS)
            {
                return unhealed(format!("at {site}, {} does not get {REPLICAS} replicas", volume.name));
            }
            match sites.status(site)?.groups_degraded {
                0 => Ok(()),
                count => unhealed(format!(
                    "at {site}, {count} groups stay degraded although all nodes are up"
                )),
            }
        })?;
    }
    Ok(())
}

/// Loses and recovers the metadata. The users wait meanwhile, because a recovery may lose what they did after the
/// backup. Jobs, rounds and repairs go on.
fn recover(sites: &Sites, site: Site) -> Result<(), Failure> {
    sites.conditions().is_paused = true;
    let is_idle = || (sites.conditions().active == 0).then_some(()).ok_or(());
    let waited = sites.await_ok(COMMAND_BOUND * 4, is_idle);
    waited.map_err(|()| Failure::new(FailureKind::Stall, "the users' steps do not end"))?;
    sites.note("fault Recover has begun");
    let home = sites.dev(site).path().to_path_buf();
    let backup = home.join("meta.backup");
    sites.demand(site, &format!("meta backup {}", backup.display()))?;
    excused(sites, RECOVERY_GRACE, || {
        let parts = [(site, "meta-1".to_string())];
        let lines = kill(sites, &parts)?;
        fs::remove_dir_all(home.join("meta-1")).map_err(setup)?;
        let mut command = std::process::Command::new(&lines[0].args[0]);
        command.args(["meta", "recover", "--config", "conf/meta-1.toml", "--backup"]);
        let ran = process::run(command.arg(&backup).current_dir(&home));
        if !ran.status.success() {
            return Err(Failure::new(FailureKind::Operation, ran.err));
        }
        restart(sites, &parts, &lines);
        sites.conditions().recoveries += 1;
        sites.await_ok(SETTLE_BOUND, || {
            let heard = sites.ask(site, "meta recover status")?["nodes_heard"].take();
            if heard.as_array().map_or(0, Vec::len) as u64 != NODES_AND_METAS[site as usize].0 {
                return Err(Failure::new(
                    FailureKind::Unhealed,
                    format!("a recovery hears only {heard}"),
                ));
            }
            sites.ask(site, "meta recover finish").map(drop)
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_that_has_exited_or_logged_a_panic_is_a_finding() {
        assert_eq!(death(true, "started\n"), None);
        assert_eq!(death(false, "started\n").unwrap(), "has exited");
        let log = "thread 'io' panicked at a.rs:1:\nno such group\nmore";
        assert_eq!(death(true, log).unwrap(), "panicked at a.rs:1: no such group");
    }
}

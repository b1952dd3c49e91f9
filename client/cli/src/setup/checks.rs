//! Local host checks for `cairn setup` and `cairn doctor`: systemd units, files, devices, memory, disk space and ports.
//! No check changes anything.

use std::fs::{self, Metadata};
use std::io::ErrorKind;
use std::net::TcpListener;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use cairn_cli::config::Config;
use cairn_client::accounts::{group_id, user_id};
use cairn_ops::{Failure, FailureKind};
use cairn_proto::ids::ClusterId;
use cairn_proto::shell::quote_path;
use cairn_proto::units::ByteSize;
use cairn_storage_node::config::DEVICES_MAX;
use cairn_storage_node::driver::{DeviceError, IoEngine, IoEngineSetting, disk_helper};
use cairn_storage_node::process::format::{ExistingContent, FormatPlan};
use cairn_storage_node::process::{NodeError, aliases, memory};
use serde::Serialize;

use super::host::{Host, Service, systemctl};
use super::plan::{Plan, Port, Purpose, has};
use crate::limits::{INDEX_MIN_PER_TIB, NODE_MEMORY_BESIDE, STATE_FREE_MIN, STORE_CHECK_BOUND};
use crate::output::{Table, count};

/// Result of one check: a description of what is fine, or a failure whose hint says how to fix the problem.
pub(super) type Finding = Result<String, Failure>;

pub(super) fn failed_check(what: impl Into<String>, cure: impl Into<String>) -> Finding {
    Err(Failure::failed(what).hint(cure))
}

#[derive(Serialize)]
pub(super) struct Check {
    name: &'static str,
    ok: bool,
    /// True if the check has passed, but the operator should read its message.
    warning: bool,
    message: String,
    advice: Option<String>,
}

#[derive(Default)]
pub(super) struct Report {
    pub(super) checks: Vec<Check>,
}

impl Report {
    pub(super) fn add(&mut self, name: &'static str, finding: Finding) {
        let ok = finding.is_ok();
        let (message, advice) =
            finding.map_or_else(|failure| (failure.message, failure.hint), |message| (message, None));
        self.checks.push(Check {
            name,
            ok,
            warning: false,
            message,
            advice,
        });
    }

    fn warn(&mut self, name: &'static str, message: &str) {
        self.checks.push(Check {
            name,
            ok: true,
            warning: true,
            message: message.to_string(),
            advice: None,
        });
    }

    pub(super) fn text(&self) -> String {
        let mut table = Table::pairs();
        for check in &self.checks {
            let mut lines = check
                .message
                .lines()
                .chain(check.advice.iter().flat_map(|advice| advice.lines()));
            let result = match (check.ok, check.warning) {
                (false, _) => "FAIL",
                (true, true) => "WARN",
                (true, false) => "ok",
            };
            table.row([result, check.name, lines.next().unwrap_or_default()]);
            lines.for_each(|line| table.row(["", "", line.trim()]));
        }
        table.render()
    }

    pub(super) fn verdict(&self, kind: FailureKind, so: &str) -> Result<(), Failure> {
        let mut failed = Vec::from_iter(self.checks.iter().filter(|check| !check.ok).map(|check| check.name));
        let checks = count(failed.len() as u64, "check");
        failed.dedup();
        match failed.is_empty() {
            true => Ok(()),
            false => Err(Failure::new(
                kind,
                format!("{checks} failed ({}): {so}", failed.join(", ")),
            )),
        }
    }
}

/// Runs all host checks of `cairn setup` and `cairn doctor`, and returns a report of those not named in `skip`.
/// `should_run` means that the host is already set up (`cairn doctor`), so a service that is not running counts as a
/// failure too.
pub(super) async fn all(plan: &mut Plan, skip: &[String], should_run: bool) -> Report {
    let mut report = Report::default();
    if let Some(warning) = crate::BUILD_WARNING {
        report.warn("build", warning);
    }
    if plan.host.has_systemd {
        plan.services()
            .for_each(|service| report.add("unit", unit(plan, service, should_run)));
    }
    for service in plan.services() {
        if let Err(failure) = files(plan, service, should_run) {
            report.add("files", Err(failure));
        }
    }
    if let Some(node) = &plan.config.node {
        report.add("io_engine", io_engine(node.io_engine.unwrap_or_default()));
        let paths = plan.devices(&plan.config);
        devices(plan, &paths)
            .into_iter()
            .for_each(|finding| report.add("device", finding));
        if paths.len() > DEVICES_MAX {
            report.add(
                "device",
                failed_check(
                    format!("a node supports at most {DEVICES_MAX} devices"),
                    "Specify fewer devices.",
                ),
            );
        }
        let indexes = node.memory.unwrap_or_else(|| memory::default_budget(paths.len()));
        let sizes = Vec::from_iter(paths.iter().map(|path| bytes_of(path).unwrap_or(0)));
        report.add("memory", enough_memory(&sizes, indexes, memory::host_memory()));
    }
    if let Some(dir) = crate::commands::block::configured_dir(&plan.config).filter(|_| should_run) {
        super::block::check(&dir, plan.host.has_systemd, &mut report).await;
    }
    if should_run && plan.config.mover.is_some() {
        for name in plan.config.stores.keys() {
            report.add("store", store(plan, name).await);
        }
        super::pairing::check(&plan.host, &mut report);
    }
    report.add("space", space(&plan.meta_dir()));
    // These listeners stand in for the servers that are not yet running, while the leader tests whether it can reach
    // them.
    let mut listeners = Vec::new();
    for port in plan.ports() {
        report.add("port", listen(plan, &port, (!should_run).then_some(&mut listeners)));
    }
    if let Err(failure) = super::cluster::check(plan, &mut report, should_run).await {
        report.add("cluster", Err(failure));
    }
    report
        .checks
        .retain(|check| !skip.iter().any(|name| name == check.name));
    report
}

/// Reports which disk I/O engine (io_uring or a thread pool) a storage node would get with `setting`, by probing from
/// this process. The running node may be sandboxed differently, so a separate check queries the cluster for the engine
/// actually in use.
fn io_engine(setting: IoEngineSetting) -> Finding {
    let choice = setting.probe().map_err(|error| Failure::failed(error.to_string()))?;
    Ok(match (choice.engine, choice.fallback) {
        (IoEngine::IoUring, _) => "io_uring is available".to_string(),
        (IoEngine::Threads, None) => "using the thread pool, as configured".to_string(),
        (IoEngine::Threads, Some(reason)) => {
            format!("using the thread pool, which is slower than io_uring, because {reason}")
        }
    })
}

fn unit(plan: &Plan, service: Service, should_run: bool) -> Finding {
    let unit = service.unit();
    if !sd_notify::booted().unwrap_or(false) {
        return failed_check(
            "systemd is not running on this host",
            "Pass --prefix DIR, and start the servers manually.",
        );
    }
    if systemctl(&["cat"], service).is_err() {
        return failed_check(format!("{unit}.service is not installed"), "Install the Cairn package.");
    }
    if let Err(what) = user_id(&unit).and(group_id(&unit)).and(group_id("cairn")) {
        return failed_check(what, "Run `systemd-sysusers`.");
    }
    match (
        should_run,
        plan.host.is_in_state("active", service),
        plan.host.is_in_state("enabled", service),
    ) {
        (_, true, true) => Ok(format!("{unit} is running")),
        (false, ..) => Ok(format!("{unit} is installed")),
        (_, false, _) => failed_check(
            format!("{unit} is not running"),
            format!("{} Start it with `systemctl start {unit}`.", service.see_log()),
        ),
        (_, _, false) => failed_check(
            format!("{unit} is not enabled to start at boot"),
            format!("Run `systemctl enable {unit}`."),
        ),
    }
}

/// Returns whether the user of `service` owns `file`, or has the `rwx` permission `bits` on it through `group` or the
/// service's own group.
pub(super) fn has_permission(service: Service, group: &str, bits: u32, file: &Metadata) -> bool {
    let is_member = [group, &service.unit()]
        .iter()
        .any(|group| group_id(group) == Ok(file.gid()));
    user_id(&service.unit()) == Ok(file.uid()) || (is_member && (file.mode() >> 3) & bits == bits)
}

fn files(plan: &Plan, service: Service, should_run: bool) -> Finding {
    let path = plan.host.credential(service);
    let unit = service.unit();
    let can_be_made = !should_run && (plan.creates_cluster || plan.credentials.contains_key(&Service::Meta));
    if !plan.credentials.contains_key(&service) && !can_be_made {
        let cure = format!(
            "Restore the file, or run `cairn setup join` with a credential that has role {}.",
            service.role()
        );
        return failed_check(format!("{} is missing", path.display()), cure);
    }
    let token = plan
        .config
        .process
        .http_token_file
        .as_ref()
        .map(|token| (plan.host.etc().join(token), "cairn"));
    for (path, group) in token.into_iter().chain([(path, unit.as_str())]) {
        let is_closed = |file: Metadata| !has_permission(service, group, 0o4, &file) || file.mode() & 0o037 != 0;
        if plan.host.has_systemd && fs::metadata(&path).map_or(should_run, is_closed) {
            let path = quote_path(path);
            return failed_check(
                format!("{unit} can't use {path}: the file is missing, or has the wrong owner or permissions"),
                format!("Run `chown root:{group} {path}; chmod 640 {path}`."),
            );
        }
    }
    let has_key = plan.host.staged_credential(service).exists() || plan.host.credential(service).exists();
    if service == Service::Meta && plan.has_metadata() && !has_key && plan.before.meta.is_none() {
        let what = format!(
            "{} contains data from a previous metadata server",
            plan.meta_dir().display()
        );
        return failed_check(
            what,
            "Restore that server's files to /etc/cairn, or move the directory elsewhere: a new server then \
             replaces it.",
        );
    }
    Ok(String::new())
}

/// Checks that the backup store `name` can be opened, and that the Unix user of the mover (the service that runs backup
/// jobs) can read the store's encryption key and access secret files.
async fn store(plan: &Plan, name: &str) -> Finding {
    let config = Config::load(&plan.host.config())?;
    let settings = config.store(name)?;
    let kek = match config.keys.get(&settings.kek) {
        Some(key) => key.file.clone(),
        None => config
            .kek_dir
            .as_ref()
            .map(|dir| dir.join(format!("{}.kek", settings.kek))),
    };
    for path in kek.iter().chain(&config.stores[name].secret_file) {
        if plan.host.has_systemd
            && fs::metadata(path).is_ok_and(|file| !has_permission(Service::Mover, "cairn", 0o4, &file))
        {
            let path = quote_path(path);
            return failed_check(
                format!("cairn-mover has no permission to read {path}"),
                format!("Run `chown root:cairn-mover {path}; chmod 640 {path}`."),
            );
        }
    }
    let remote = cairn_stores::Remote::new(settings);
    let keys = config.keks();
    match tokio::time::timeout(STORE_CHECK_BOUND, remote.open(&keys, Default::default())).await {
        Ok(opened) => Ok(format!("backup store `{name}` is accessible (id {})", opened?.id())),
        Err(_) => failed_check(
            format!("backup store `{name}` is not responding"),
            "Check the store's `url` and `endpoint` settings, and the firewall.",
        ),
    }
}

/// Checks each of the node's disks, and then that no two of them hold the same device.
fn devices(plan: &Plan, paths: &[PathBuf]) -> Vec<Finding> {
    let listed = plan.devices(&plan.before);
    let is_own = |cluster| plan.credentials.values().any(|own| own.cluster == cluster);
    let check = |(index, path): (usize, &PathBuf)| {
        let others = [&paths[..index], &paths[index + 1..]].concat();
        usable_device(&plan.host, path, &others, listed.contains(path), &is_own)
    };
    let mut findings = Vec::from_iter(paths.iter().enumerate().map(check));
    if findings.iter().all(Result::is_ok)
        && let Err(error) = aliases::check_unique_uuids(paths)
    {
        findings.push(Err(Failure::failed(error.to_string())));
    }
    findings
}

/// Checks that the node of `host` can use the disk at `path` beside its disks `others`, without destroying data.
/// `is_listed` means that the node's configuration has the disk already, and `is_own` recognizes the host's cluster.
pub(super) fn usable_device(
    host: &Host,
    path: &Path,
    others: &[PathBuf],
    is_listed: bool,
    is_own: &dyn Fn(ClusterId) -> bool,
) -> Finding {
    // This comes first, because the advice to erase a disk must not be given for another path to one that has data.
    aliases::check_distinct(path, others).map_err(|error| Failure::failed(error.to_string()))?;
    let name = path.display();
    let erase = format!(
        "Choose another disk, or erase this one: `cairn device format {} --blank`.",
        quote_path(path)
    );
    let state = match FormatPlan::open(path, None).map(|opened| opened.loss().clone()) {
        Ok(ExistingContent::Nothing) => "is empty",
        Ok(ExistingContent::Device(found)) if is_own(found.cluster) => "belongs to this cluster",
        Ok(ExistingContent::Device(found)) => {
            return failed_check(format!("{name} belongs to another cluster ({})", found.cluster), erase);
        }
        Ok(ExistingContent::Other { description }) => {
            return failed_check(format!("{name} is not empty: it contains {description}"), erase);
        }
        Err(NodeError::Device {
            error: DeviceError::InUse,
            ..
        }) if is_listed => "is in use",
        Err(error) => {
            let what = if path.exists() {
                error.to_string()
            } else {
                format!("{name} does not exist")
            };
            return match is_listed {
                true => failed_check(
                    what,
                    format!(
                        "If the disk has failed, run `cairn device replace {} NEW_DISK`.",
                        quote_path(path)
                    ),
                ),
                false => failed_check(what, "Run `lsblk` to list the disks and see what is using them."),
            };
        }
    };
    let found = fs::metadata(path).ok().filter(|_| host.has_systemd);
    if found.as_ref().is_some_and(|found| !found.is_file()) {
        disk_helper::check_path(path).map_err(|error| Failure::failed(format!("can't use {name}: {error}")))?;
    } else if let Some(found) = found.filter(|_| !is_listed) {
        let dir = host.state().join("node");
        if !path.starts_with(&dir) {
            return failed_check(
                format!("{name} is a regular file in a directory that cairn-node can't write to"),
                format!("Move the file into {}.", dir.display()),
            );
        }
        if !has_permission(Service::Node, "cairn", 0o6, &found) {
            return failed_check(
                format!("cairn-node has no write permission for {name}"),
                format!("Run `chown cairn-node: {}`.", quote_path(path)),
            );
        }
    }
    Ok(format!("{name} ({}) {state}", ByteSize(bytes_of(path).unwrap_or(0))))
}

pub(super) fn bytes_of(path: &Path) -> Option<u64> {
    let found = fs::metadata(path).ok()?;
    let major = rustix::fs::major(found.rdev());
    let minor = rustix::fs::minor(found.rdev());
    match fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/size")) {
        Ok(sectors) => Some(sectors.trim().parse::<u64>().ok()? * 512),
        Err(_) => Some(found.len()),
    }
}

pub(super) fn enough_memory(sizes: &[u64], indexes: ByteSize, host: Option<ByteSize>) -> Finding {
    let least = |size: &u64| (((size >> 30) * INDEX_MIN_PER_TIB.0) >> 10).max(memory::DEVICE_MEMORY_MIN.0);
    let least = ByteSize(sizes.iter().map(least).sum());
    let all = ByteSize(indexes.0 + NODE_MEMORY_BESIDE.0.0 + NODE_MEMORY_BESIDE.1.0 * sizes.len() as u64);
    let cure = "Add RAM, or specify fewer devices. Alternatively, pass --skip memory and set `memory` under [node].";
    match host {
        _ if indexes.0 < least.0 => failed_check(
            format!("the devices need {least} of memory for their indexes, but the memory budget is only {indexes}"),
            cure,
        ),
        Some(host) if host.0 < all.0 => failed_check(
            format!("the storage node needs {all} of memory, but this host has {host}"),
            cure,
        ),
        _ => Ok(format!("the storage node will use up to {all} of memory")),
    }
}

fn space(dir: &Path) -> Finding {
    let found = dir
        .ancestors()
        .find_map(|dir| Some((dir.display(), rustix::fs::statvfs(dir).ok()?)));
    let (dir, found) =
        found.ok_or_else(|| Failure::failed(format!("can't determine the free space in {}", dir.display())))?;
    let free = ByteSize(found.f_bavail.saturating_mul(found.f_frsize));
    match free.0 < STATE_FREE_MIN.0 {
        true => failed_check(
            format!("{dir} has only {free} free"),
            format!("Free up disk space: at least {STATE_FREE_MIN} is required."),
        ),
        false => Ok(format!("{dir} has {free} free")),
    }
}

fn listen(plan: &Plan, port: &Port, keep: Option<&mut Vec<TcpListener>>) -> Finding {
    let Port {
        service,
        address,
        purpose,
    } = port;
    let was_configured = match purpose {
        Purpose::Nvme => super::nvme::address(&plan.before).is_some_and(|it| it.port() == address.port()),
        _ => has(&plan.before, *service),
    };
    let option = if *purpose == Purpose::Nvme {
        "--nvme-tcp ADDR"
    } else {
        "--address IP"
    };
    let is_own = || was_configured && (!plan.host.has_systemd || plan.host.is_running(*service));
    match (TcpListener::bind(address), keep) {
        (Ok(listener), Some(keep)) => {
            // Do not hold the port of an already configured server: it may be starting right now, and this command may
            // need to query it.
            keep.extend(plan.has_new_ports(*service).then_some(listener));
            Ok(format!("{address} is available"))
        }
        (Ok(_), None) => failed_check(
            format!("cairn-{service} is not listening on {address}"),
            "Start or restart the service.",
        ),
        (Err(error), _) if error.kind() != ErrorKind::AddrInUse => failed_check(
            format!("can't listen on {address}: {error}"),
            format!(
                "Run `ip address` to list the addresses of this host. If it has a new one, run `cairn setup join \
                 {option}`."
            ),
        ),
        _ if is_own() => Ok(format!("cairn-{service} is listening on {address}")),
        _ => failed_check(
            format!("{address} is already in use"),
            format!(
                "Find the process with `ss -ltnp sport = {}`, and stop it.",
                address.port()
            ),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_or_many_devices_need_more_memory() {
        let with = |sizes: &[u64], gib: u64| enough_memory(sizes, ByteSize(gib << 28), Some(ByteSize(gib << 30)));
        assert!(with(&[1 << 40], 1).is_ok() && with(&[16 << 40; 4], 64).is_ok());
        assert!(
            with(&[16 << 40; 4], 16)
                .unwrap_err()
                .message
                .contains("for their indexes")
        );
        assert!(
            with(&[1 << 30; 8], 1)
                .unwrap_err()
                .message
                .contains("this host has 1 GiB")
        );
    }
}

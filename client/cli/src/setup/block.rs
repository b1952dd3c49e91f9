//! `cairn doctor` checks for a host that exports volumes as kernel block devices.

use std::fs;
use std::path::Path;

use cairn_export::block::{self, Device, State};

use super::checks::{Finding, Report, failed_check};

const UDEV_DIRS: [&str; 4] = ["/etc", "/run", "/usr/local/lib", "/usr/lib"];

pub(super) async fn check(dir: &Path, has_systemd: bool, report: &mut Report) {
    // The runtime directory remains after the service has been disabled.
    let listed = block::list(dir).await;
    let unit = "/etc/systemd/system/multi-user.target.wants/cairn-block.service";
    let is_off = dir == Path::new(crate::commands::block::SERVICE_DIR) && !Path::new(unit).exists();
    if is_off && listed.as_ref().is_ok_and(Vec::is_empty) {
        return;
    }
    let mut add = |finding| report.add("block", finding);
    add(match Path::new("/sys/module/nbd").exists() {
        true => Ok("the nbd kernel module is loaded".to_string()),
        false => failed_check("the nbd kernel module is not loaded", "Run `modprobe nbd`."),
    });
    let has_rule = |dir: &&str| Path::new(dir).join("udev/rules.d/55-cairn.rules").exists();
    if has_systemd && !UDEV_DIRS.iter().any(has_rule) {
        let what =
            "the udev rule 55-cairn.rules is missing, so the host's LVM and mdadm may claim Cairn's block devices";
        add(failed_check(what, "Install the Cairn package."));
    }
    let swaps = fs::read_to_string("/proc/swaps").unwrap_or_default();
    match listed {
        Ok(devices) => devices.iter().for_each(|it| add(device(it, &swaps))),
        Err(error) => add(failed_check(
            format!("{}: {error}", dir.display()),
            "Start the export service.",
        )),
    }
}

fn device(device: &Device, swaps: &str) -> Finding {
    let path = device.path.display().to_string();
    let what = format!("{path} (`{}`) is {}", device.name, device.state);
    let is_part = |swap: &&str| *swap == path || swap.starts_with(&format!("{path}p"));
    if let Some(swap) = swaps.split_whitespace().find(is_part) {
        let what = format!("{swap} is used as swap, which can hang the host under memory pressure");
        return failed_check(what, format!("Run `swapoff {swap}`."));
    }
    let cure = match device.state {
        State::Serving | State::Following => return Ok(what),
        State::Waiting => "See `systemctl status cairn-block` and `cairn status`.".to_string(),
        State::Lost => format!("Unmount the device, then run `cairn detach {path}`."),
    };
    failed_check(format!("{what}: {}", device.reason), cure)
}

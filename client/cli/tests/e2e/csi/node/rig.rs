//! A host with an export and the node plugin.

use std::path::{Path, PathBuf};
use std::process::Command;

use cairn_csi::capability::Mode;
use cairn_csi::v1::*;
use cairn_testkit::dev::{Dev, READY_BOUND};
use cairn_testkit::process::{self, Guarded};
use cairn_testkit::wait::{wait_for, wait_until};
use cairn_testkit::{linux, tools};

use crate::block::Host;
use crate::csi::requests::{MIB, Rpc, create, range};
use crate::csi::{Client, Plugin, block, mount, small_cluster};
use crate::support::cairn;

pub(super) const SIZE: i64 = 320 * MIB;
const TESTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e");

pub(super) struct Rig {
    pub(super) csi: Client,
    pub(super) controller: Plugin,
    pub(super) socket: PathBuf,
    machine: Machine,
    pub(super) dev: Dev,
}

enum Machine {
    /// With NBD devices.
    Guest(Box<Host>),
    /// Namespaces of this machine, with loop devices. They are faster, but don't grow and don't outlive their export.
    Here { init: String, _unshare: Guarded },
}

/// A volume that is staged at `/mnt/NAME`, and published at `/mnt/NAME.POD`.
#[derive(Clone)]
pub(super) struct Disk {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) capability: VolumeCapability,
}

impl Rig {
    /// `CAIRN_CSI_GUEST=1` chooses the guest.
    pub(super) fn start() -> Option<Rig> {
        let in_guest = std::env::var_os("CAIRN_CSI_GUEST").is_some();
        let needed = [
            ("mke2fs", "e2fsprogs"),
            ("mkfs.xfs", "xfsprogs"),
            ("nbdfuse", "libnbd-bin"),
            ("strace", "strace"),
        ];
        let is_root = rustix::process::geteuid().is_root() || tools::skip("needs root");
        if !is_root || !tools::available(&needed) || (in_guest && !linux::available()) {
            return None;
        }
        let dev = small_cluster();
        let machine = if in_guest {
            Machine::Guest(Box::new(Host::boot(&dev)))
        } else {
            namespaces()
        };
        let socket = match &machine {
            Machine::Guest(host) => host.forward("/run/csi.sock"),
            Machine::Here { init, .. } => format!("/proc/{init}/root/run/csi.sock").into(),
        };
        let (csi, controller) = (Client::connect(&socket), Plugin::controller(&dev, "csi", &[], &[]));
        let mut rig = Rig {
            csi,
            controller,
            socket,
            machine,
            dev,
        };
        if !in_guest {
            rig.sh("mount -t tmpfs -o mode=755 run /run; mount -t tmpfs mnt /mnt; start_export");
        }
        rig.start_plugin();
        Some(rig)
    }

    pub(super) fn has_nbd(&self) -> bool {
        matches!(self.machine, Machine::Guest(_))
    }

    /// Runs a script with the functions of `plugin.sh`.
    #[track_caller]
    pub(super) fn sh(&self, script: &str) -> String {
        match self.try_sh(script) {
            Ok(said) => said,
            Err(said) => panic!("this failed:\n{script}\n--- It printed:\n{said}"),
        }
    }

    pub(super) fn try_sh(&self, script: &str) -> Result<String, String> {
        let script = format!("source {TESTS}/csi/node/plugin.sh\n{script}");
        let programs = Path::new(cairn()).parent().unwrap().display();
        let dev = self.dev.path().display();
        match &self.machine {
            Machine::Guest(host) => host.try_sh(&format!("driver=nbd; {script}")),
            Machine::Here { init, .. } => {
                let script =
                    format!("PATH={programs}:$PATH dev={dev} driver=loop; source {TESTS}/block/host.sh; {script}");
                tools::run("nsenter", &["-t", init, "-m", "-p", "bash", "-exc", &script])
            }
        }
    }

    pub(super) fn start_plugin(&mut self) {
        self.sh("start_plugin");
        self.csi = Client::connect(&self.socket);
    }

    /// Kills the plugin when the call enters the system call `NAME[:when=COUNT]`, and starts another.
    #[track_caller]
    pub(super) fn kill_within(&mut self, request: &impl Rpc, point: &str) {
        self.sh(&format!("inject {point}:signal=KILL"));
        let answer = self.csi.send(request);
        let is_cut_off = answer.as_ref().is_err_and(|it| std::error::Error::source(it).is_some());
        assert!(is_cut_off, "{request:?} has not come to {point}: {answer:?}");
        self.start_plugin();
    }

    /// `kind` is a file system, or `raw`.
    pub(super) fn disk(&self, name: &str, kind: &str) -> Disk {
        let id = self
            .controller
            .made(&create(name).but(|it| it.capacity_range = range(SIZE, 0)));
        Disk {
            id,
            name: name.into(),
            capability: VolumeCapability::default(),
        }
        .used_as(kind, Mode::SingleNodeMultiWriter)
    }

    /// Stages a disk, and publishes it for pod `a`.
    #[track_caller]
    pub(super) fn up(&self, disk: &Disk) {
        self.csi.twice(&disk.stage());
        self.csi.twice(&disk.publish("a"));
    }

    /// Undoes that. Nothing may stay.
    #[track_caller]
    pub(super) fn down(&self, disk: &Disk) {
        self.csi.twice(&disk.unpublish("a"));
        self.csi.twice(&disk.unstage());
        self.sh(&format!("is_gone {}", disk.name));
    }

    pub(super) fn condition(&self, disk: &Disk, pod: &str) -> VolumeCondition {
        self.csi.send(&disk.statistics(pod)).unwrap().volume_condition.unwrap()
    }

    #[track_caller]
    pub(super) fn await_trouble(&self, disk: &Disk, words: &str) {
        let has_it = || matches!(self.condition(disk, "a"), it if it.abnormal && it.message.contains(words));
        assert!(wait_until(READY_BOUND, has_it), "{:?}", self.condition(disk, "a"));
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        if std::thread::panicking() {
            process::resume(self.dev.pid("meta-1"));
            eprintln!("{}", self.try_sh("after_failure").unwrap_or_else(|said| said));
        }
    }
}

fn namespaces() -> Machine {
    let mut unshare = Command::new("unshare");
    unshare.args([
        "--pid",
        "--mount-proc",
        "--kill-child",
        "bash",
        "-c",
        "sleep infinity & wait",
    ]);
    let unshare = Guarded::new(unshare.spawn().unwrap());
    let child = || tools::run("pgrep", &["-P", &unshare.pid().to_string(), "-x", "bash"]).ok();
    Machine::Here {
        init: wait_for(READY_BOUND, child).unwrap().trim().into(),
        _unshare: unshare,
    }
}

impl Disk {
    pub(super) fn used_as(&self, kind: &str, mode: Mode) -> Disk {
        Disk {
            capability: if kind == "raw" { block(mode) } else { mount(kind, mode) },
            ..self.clone()
        }
    }

    pub(super) fn with_options(&self, options: &str) -> Disk {
        let mut disk = self.clone();
        if let Some(volume_capability::AccessType::Mount(mount)) = &mut disk.capability.access_type {
            mount.mount_flags = options.split_whitespace().map(String::from).collect();
        }
        disk
    }

    fn staging(&self) -> String {
        format!("/mnt/{}", self.name)
    }

    fn target(&self, pod: &str) -> String {
        format!("/mnt/{}.{pod}", self.name)
    }

    pub(super) fn stage(&self) -> NodeStageVolumeRequest {
        NodeStageVolumeRequest {
            volume_id: self.id.clone(),
            staging_target_path: self.staging(),
            volume_capability: Some(self.capability.clone()),
            ..Default::default()
        }
    }

    pub(super) fn unstage(&self) -> NodeUnstageVolumeRequest {
        NodeUnstageVolumeRequest {
            volume_id: self.id.clone(),
            staging_target_path: self.staging(),
        }
    }

    pub(super) fn publish(&self, pod: &str) -> NodePublishVolumeRequest {
        NodePublishVolumeRequest {
            volume_id: self.id.clone(),
            staging_target_path: self.staging(),
            target_path: self.target(pod),
            volume_capability: Some(self.capability.clone()),
            ..Default::default()
        }
    }

    pub(super) fn unpublish(&self, pod: &str) -> NodeUnpublishVolumeRequest {
        NodeUnpublishVolumeRequest {
            volume_id: self.id.clone(),
            target_path: self.target(pod),
        }
    }

    pub(super) fn statistics(&self, pod: &str) -> NodeGetVolumeStatsRequest {
        NodeGetVolumeStatsRequest {
            volume_id: self.id.clone(),
            volume_path: self.target(pod),
            ..Default::default()
        }
    }

    pub(super) fn expand(&self, size: i64) -> NodeExpandVolumeRequest {
        NodeExpandVolumeRequest {
            volume_id: self.id.clone(),
            volume_path: self.target("a"),
            capacity_range: range(size, 0),
            ..Default::default()
        }
    }
}

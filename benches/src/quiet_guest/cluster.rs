//! Starts the clusters: three nodes with two devices each, and an export, over TCP and TLS.

use std::path::Path;

use cairn_proto::units::ByteSize;
use cairn_testkit::dev::{Dev, DevDir, DevOptions};

use super::guests::{self, VOLUME_SIZE};
use crate::guest::vhost::Guest;
use crate::mirror::command;
use crate::targets::{Medium, add_devices, check_room, stop_flushing};

const NODES: u64 = 3;
const DEVICES: u8 = 2;
/// The devices of a [`LoudCluster`] are small, because they are written once before the first round.
const LOUD_DEVICE_SIZE: ByteSize = ByteSize(384 << 20);

/// The settings that all clusters of one build share.
#[derive(Clone, Copy)]
pub(super) struct Recipe<'a> {
    pub(super) cairn: &'a Path,
    pub(super) dir: &'a Path,
    pub(super) medium: Medium,
    pub(super) export_threads: u8,
}

impl Recipe<'_> {
    /// Starts a cluster that is measured.
    pub(super) fn start(self, device_size: ByteSize) -> anyhow::Result<Dev> {
        self.start_with(device_size, DEVICES, true)
    }

    /// Starts the follower of a mirror. It is as cheap as possible, so that it slows a round as little as possible.
    pub(super) fn start_follower(self, device_size: ByteSize) -> anyhow::Result<Dev> {
        self.start_with(device_size, 1, false)
    }

    fn start_with(self, device_size: ByteSize, devices: u8, has_tls: bool) -> anyhow::Result<Dev> {
        check_room(self.dir, ByteSize(NODES * u64::from(devices) * device_size.0))?;
        let threads = self.export_threads.to_string();
        let options = DevOptions::new(self.cairn)
            .local_tls(has_tls)
            .volumes(&["unused:1M"])
            .device_size(&device_size.0.to_string())
            .args(&["--metas", "1", "--export-threads", threads.as_str()]);
        let mut cluster = Dev::start(options, DevDir::new(self.dir)?)?;
        add_devices(&mut cluster, devices)?;
        if self.medium == Medium::Memory {
            stop_flushing(&mut cluster)?;
        }
        // A move would be background work that no row has asked for.
        command(&cluster, "balance pause")?;
        Ok(cluster)
    }
}

/// A cluster with a quiet and a loud guest, each on a volume of its own.
pub(super) struct LoudCluster {
    pub(super) quiet: Guest,
    pub(super) loud: Guest,
    /// This field is last, so that the guests disconnect first.
    pub(super) dev: Dev,
}

impl LoudCluster {
    pub(super) fn start(recipe: Recipe<'_>) -> anyhow::Result<LoudCluster> {
        let dev = recipe.start(LOUD_DEVICE_SIZE)?;
        let quiet = guests::create(&dev, "quiet", VOLUME_SIZE)?;
        // Both guests together write as much as a node's devices hold, so that no measurement writes to a part of a
        // device's file for the first time.
        let rest = ByteSize(u64::from(DEVICES) * LOUD_DEVICE_SIZE.0 - VOLUME_SIZE.0);
        let loud = guests::create(&dev, "loud", rest)?;
        Ok(LoudCluster { quiet, loud, dev })
    }
}

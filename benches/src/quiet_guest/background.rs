//! Prepares, starts and ends background work on a cluster, once for each round.

use std::time::Duration;

use cairn_proto::units::ByteSize;
use cairn_testkit::dev::Dev;
use cairn_testkit::fio::{self, Target};
use cairn_testkit::nbd::Connection;
use cairn_testkit::peer_link::PeerLink;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use super::cluster::Recipe;
use super::guests::VOLUME_SIZE;
use crate::compression;
use crate::mirror::{command, start_sites};
use crate::rebuild::hold_of;
use crate::targets::sum_of_nodes;

/// The name of the volume that the work is about, and of its mirror.
const VOLUME: &str = "other";
/// The size of a group is a multiple of this.
const GROUP_UNIT_BYTES: u64 = 64 << 20;
const FILL_TIMEOUT: Duration = Duration::from_secs(600);

/// A kind of background work.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Job {
    /// A volume with two replicas gets a third. That is copied like a lost one, but no node needs to fail for it.
    Rebuild,
    /// `volume compact` of a volume that compresses to half.
    Compression,
    /// A round that copies a whole volume to a second cluster.
    Mirror,
}

impl Job {
    /// The time by which [`Rig::counter`] may be behind. Devices publish their stores' metrics at this interval.
    pub(super) fn counter_lag(self) -> Duration {
        match self {
            Job::Compression => Duration::from_millis(500),
            Job::Rebuild | Job::Mirror => Duration::ZERO,
        }
    }

    /// The time from the first progress until all devices take part. Each node learns of a pass with its heartbeat.
    pub(super) fn ramp(self) -> Duration {
        match self {
            Job::Compression => Duration::from_secs(1),
            Job::Rebuild | Job::Mirror => Duration::ZERO,
        }
    }
}

/// A cluster on which one kind of job runs again and again.
pub(super) struct Rig {
    pub(super) job: Job,
    volume_bytes: u64,
    /// Keeps the volume attached, so that the export directs its rebuild, as it does for a guest's volume.
    attachment: Option<Connection>,
    follower: Option<Follower>,
    pub(super) cluster: Dev,
}

/// The second cluster of a mirror. While it exists, the thread that has started it has only half of its CPUs.
struct Follower {
    link: PeerLink,
    cluster: Dev,
    all_cpus: CpuSet,
}

impl Drop for Follower {
    fn drop(&mut self) {
        sched_setaffinity(None, &self.all_cpus).expect("a thread may return to its former CPUs");
    }
}

impl Rig {
    /// Starts the cluster. A mirror's round is slower than the other jobs, so it copies only a quarter of `size`.
    pub(super) fn start(recipe: Recipe<'_>, job: Job, size: ByteSize) -> anyhow::Result<Rig> {
        let volume_bytes = if job == Job::Mirror { size.0 / 4 } else { size.0 };
        // A device has half of the volume. It stays far below 80 %, where compression stops yielding, even if a
        // deletion lags behind. A mirror also keeps snapshots, and a device of its follower has the whole volume.
        let room = if job == Job::Mirror {
            4 * volume_bytes
        } else {
            3 * volume_bytes / 2
        };
        let device_size = ByteSize(room.next_multiple_of(1 << 20) + 2 * VOLUME_SIZE.0);
        let (cluster, follower) = if job == Job::Mirror {
            let all_cpus = sched_getaffinity(None)?;
            let (primary, cluster, link) =
                start_sites(|| recipe.start(device_size), || recipe.start_follower(device_size))?;
            (
                primary,
                Some(Follower {
                    link,
                    cluster,
                    all_cpus,
                }),
            )
        } else {
            (recipe.start(device_size)?, None)
        };
        Ok(Rig {
            job,
            volume_bytes: volume_bytes.next_multiple_of(1 << 20),
            attachment: None,
            follower,
            cluster,
        })
    }

    /// Writes the data for the next job.
    pub(super) fn prepare(&mut self) -> anyhow::Result<()> {
        if self.attachment.is_none() {
            self.create_volume()?;
            self.attachment = Some(hold_of(&self.cluster.socket(), VOLUME)?);
        }
        if self.job == Job::Compression {
            return compression::fill(&self.cluster, VOLUME, self.volume_bytes);
        }
        let size = format!("--size={}", self.volume_bytes);
        let args = [
            "--rw=write",
            "--bs=1M",
            "--iodepth=8",
            "--refill_buffers",
            size.as_str(),
        ];
        fio::run(VOLUME, &Target::Nbd(self.cluster.uri(VOLUME)), &args, FILL_TIMEOUT)?;
        Ok(())
    }

    fn create_volume(&self) -> anyhow::Result<()> {
        let size = self.volume_bytes;
        // Two groups can use both devices of each node. Of more groups, some would wait for their turn to be rebuilt.
        let group_size = (size / 2).next_multiple_of(GROUP_UNIT_BYTES);
        let flags = match self.job {
            Job::Rebuild => "--compression off --replicas 2",
            Job::Compression => "--compression on",
            Job::Mirror => "--compression off",
        };
        command(
            &self.cluster,
            &format!("volume create {VOLUME} {size} --group-size {group_size} {flags}"),
        )?;
        if let Some(follower) = &self.follower {
            command(
                &self.cluster,
                &format!("mirror create {VOLUME} {VOLUME} --peer b --every 1d"),
            )?;
            command(&follower.cluster, &format!("mirror follow {VOLUME} --peer a"))?;
        }
        Ok(())
    }

    /// Requests the job, and returns before it has begun.
    pub(super) fn request(&self) -> anyhow::Result<()> {
        let line = match self.job {
            Job::Rebuild => format!("volume set {VOLUME} --replicas 3"),
            Job::Compression => format!("volume compact {VOLUME} --no-wait"),
            Job::Mirror => format!("mirror sync {VOLUME} --no-wait"),
        };
        let cluster = self.follower.as_ref().map_or(&self.cluster, |it| &it.cluster);
        command(cluster, &line).map(drop)
    }

    /// Returns the bytes that all jobs so far have copied or compressed.
    pub(super) fn counter(&self) -> anyhow::Result<f64> {
        match &self.follower {
            Some(follower) => Ok(follower.link.bytes() as f64),
            None if self.job == Job::Compression => compression::compressed_bytes(&self.cluster),
            None => sum_of_nodes(&self.cluster, "cairn_node_copied_bytes_total", ""),
        }
    }

    /// Returns the bytes that a whole job adds to the counter.
    pub(super) fn job_bytes(&self) -> f64 {
        // Each replica is compressed by its own device.
        let copies: u64 = if self.job == Job::Compression { 3 } else { 1 };
        (copies * self.volume_bytes) as f64
    }

    /// Ends the job. It waits for a mirror's round, and cuts the other jobs short by deleting their volume.
    pub(super) fn finish(&mut self) -> anyhow::Result<()> {
        if let Some(follower) = &self.follower {
            return command(&follower.cluster, &format!("mirror sync {VOLUME}")).map(drop);
        }
        self.attachment = None;
        command(&self.cluster, &format!("volume delete {VOLUME} --yes --force --now")).map(drop)
    }
}

//! Automatic local backups of the metadata. Each server keeps one per hour for 2 days, and one per day for 30 days.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, io};

use cairn_trust::atomic_file;

use super::driver::{Handle, unix_ms};
use crate::config::MetaConfig;
use crate::log::removal;
use crate::log::snapshot_file::PacedWriter;
use crate::process::lock;
use cairn_meta::limits::{BACKUP_CHECK_S, BACKUP_INTERVAL_S, BACKUP_RETRY_S, BACKUPS_KEPT_S};
use cairn_meta::metadata_backup::Backup;

const DAY_S: u64 = 86_400;
const SUFFIX: &str = ".backup";

/// Writes and prunes one server's automatic metadata backups. Several servers and clusters may share a backup
/// directory.
#[derive(Debug)]
pub(crate) struct Backups {
    dirs: Vec<PathBuf>,
    /// Prefix of the backup file names, which is followed by the Unix time in seconds.
    prefix: String,
    started_s: u64,
    /// Unix time in seconds at which all directories last received a backup. `None` before the first attempt.
    newest_s: Mutex<Option<u64>>,
}

impl Backups {
    pub(crate) fn new(config: &MetaConfig, member: u64) -> Backups {
        Backups {
            dirs: [config.dir.join("backups")]
                .into_iter()
                .chain(config.backup_to.clone())
                .collect(),
            prefix: format!("{:.8}-meta-{member}-", config.credential.cluster.to_string()),
            started_s: unix_ms() / 1000,
            newest_s: Mutex::default(),
        }
    }

    /// Writes a metadata backup every hour. Returns only if this server is obsolete, because the cluster's metadata has
    /// since been recovered on other servers.
    pub(crate) async fn run(self: Arc<Backups>, handle: Handle) {
        loop {
            tokio::time::sleep(Duration::from_secs(BACKUP_CHECK_S)).await;
            // A server that is superseded, behind or partitioned would stamp an old state with the current time. Doubts
            // about individual volumes do not stop a backup (rule T1).
            if handle.succession.is_superseded() {
                return;
            }
            let state = handle.read_local(|leader, cx| {
                let cluster = leader.view(cx);
                let is_current = cluster.status.leader != 0
                    && cluster.state.cluster().is_some()
                    && cluster.check_ids_are_new().is_ok();
                // A clock that is far ahead would make all earlier backups seem too old.
                let now_ms = cluster.clocks().expiry_ms();
                Ok((is_current && !cluster.state.is_recovering()).then(|| Backup {
                    time_ms: now_ms,
                    state: cluster.state.clone(),
                }))
            });
            let Ok(Some(backup)) = state.await else {
                continue;
            };
            let backups = self.clone();
            let now_s = backup.time_ms / 1000;
            let stored = tokio::task::spawn_blocking(move || backups.store(now_s, &backup));
            let mut interval_s = BACKUP_RETRY_S;
            if let Ok(newest_s) = stored.await {
                if newest_s == now_s {
                    interval_s = BACKUP_INTERVAL_S;
                }
                // If the driver is overloaded, it learns of the next backup, long before this one counts as old.
                let _ = handle
                    .read_local(move |leader, _| {
                        leader.record_metadata_backup(newest_s * 1000);
                        Ok(())
                    })
                    .await;
            }
            tokio::time::sleep(Duration::from_secs(interval_s - BACKUP_CHECK_S)).await;
        }
    }

    /// Writes `backup` to all directories, and logs any errors. Returns the Unix time in seconds at which all of them
    /// last received a backup.
    fn store(&self, now_s: u64, backup: &Backup) -> u64 {
        // Create only the server's own directory. A missing `backup_to` may be a disk that is not mounted.
        let _ = fs::create_dir(&self.dirs[0]);
        atomic_file::remove_unfinished(&self.dirs[0]);
        let mut newest_s = now_s;
        for dir in &self.dirs {
            if let Err(error) = self.store_in(dir, now_s, backup) {
                tracing::error!("can't write a metadata backup to {}: {error}", dir.display());
                let before = self.times(dir).last().copied().or(*lock(&self.newest_s));
                newest_s = newest_s.min(before.unwrap_or(self.started_s));
            }
        }
        *lock(&self.newest_s) = Some(newest_s);
        metrics::gauge!("cairn_meta_backup_timestamp_seconds").set(newest_s as f64);
        newest_s
    }

    fn store_in(&self, dir: &Path, now_s: u64, backup: &Backup) -> io::Result<()> {
        let path = |time_s| dir.join(format!("{}{time_s}{SUFFIX}", self.prefix));
        let written = atomic_file::write_with(&path(now_s), 0o600, &|file| {
            backup.write(&mut PacedWriter::new(file, None))
        });
        // Old backups are pruned after a failure too, because they may be what fills the disk. The newest one stays.
        let mut times = self.times(dir);
        match written.is_ok() {
            true => times.take(&now_s),
            false => times.pop_last(),
        };
        let mut periods = BTreeSet::new();
        // Keep the oldest backup of each period: it may be the last one before a disaster.
        for time_s in times {
            let age_s = now_s.saturating_sub(time_s);
            let period_s = if age_s < BACKUPS_KEPT_S.0 {
                BACKUP_INTERVAL_S
            } else {
                DAY_S
            };
            if age_s >= BACKUPS_KEPT_S.1 || !periods.insert((period_s, time_s / period_s)) {
                removal::remove_gradually(&path(time_s))?;
            }
        }
        written
    }

    fn times(&self, dir: &Path) -> BTreeSet<u64> {
        let names = fs::read_dir(dir)
            .into_iter()
            .flatten()
            .flatten()
            .map(|file| file.file_name());
        names
            .filter_map(|name| {
                name.to_str()?
                    .strip_prefix(&self.prefix)?
                    .strip_suffix(SUFFIX)?
                    .parse()
                    .ok()
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use cairn_testkit::inject::full_disk::{FullDisk, Shortage};

    use super::*;

    #[test]
    fn old_backups_are_pruned_on_a_full_disk_but_the_newest_is_kept() {
        let Some(disk) = FullDisk::mount() else { return };
        let backups = Backups {
            dirs: vec![disk.path().into()],
            prefix: "a-".into(),
            started_s: 0,
            newest_s: Mutex::default(),
        };
        backups.store(DAY_S, &Backup::default());
        backups.store(2 * DAY_S, &Backup::default());
        fs::write(disk.path().join(".new-0"), "left by a crash").unwrap();
        disk.run_out_after(0, Shortage::Lasting);
        assert_eq!(backups.store(99 * DAY_S, &Backup::default()), 2 * DAY_S);
        assert_eq!(fs::read_dir(disk.path()).unwrap().count(), 1);
    }

    #[test]
    fn old_backups_are_thinned_out_and_a_missing_directory_makes_the_backup_overdue() {
        let dir = tempfile::tempdir().unwrap();
        let own = dir.path().join("own");
        let other = dir.path().join("other");
        let now = 40 * DAY_S;
        let dirs = vec![own.clone(), other.clone()];
        let backups = Backups {
            dirs,
            prefix: "a-".into(),
            started_s: now,
            newest_s: Mutex::default(),
        };
        fs::create_dir(&other).unwrap();
        for name in (0..now)
            .step_by(1800)
            .map(|time| format!("a-{time}"))
            .chain(["b-1".into()])
        {
            fs::write(other.join(name + SUFFIX), "").unwrap();
        }
        backups.store(now, &Backup::default());
        let kept = backups.times(&other);
        assert_eq!(
            (kept.range(..=38 * DAY_S).count(), kept.range(38 * DAY_S + 1..).count()),
            (29, 49)
        );
        assert!(other.join("b-1.backup").exists(), "it belongs to another server");
        assert_eq!(
            Backup::load(&own.join(format!("a-{now}.backup"))).unwrap(),
            Backup::default()
        );

        fs::remove_dir_all(&other).unwrap();
        let is_old_after = |hours: u64| {
            let newest_s = backups.store(now + hours * 3600, &Backup::default());
            now + hours * 3600 - newest_s >= cairn_meta::limits::BACKUP_OLD_S
        };
        assert!(!is_old_after(25) && is_old_after(26));
        fs::create_dir(&other).unwrap();
        assert!(!is_old_after(27));
    }
}

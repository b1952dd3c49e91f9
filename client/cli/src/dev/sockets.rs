//! Creates a vhost-user socket for every volume of a `cairn dev` cluster, so that the user need not run `cairn attach`.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::time::Instant;

use cairn_api::MetaClient;
use cairn_export::{AttachError, attach, detach};
use cairn_trust::{Credential, Role};

use super::credentials::OPERATOR;
use super::layout::Layout;
use super::say;
use crate::limits::{SOCKETS_PAUSE, SOCKETS_PAUSE_FACTOR};

/// Keeps one vhost-user socket available for each volume of a development cluster, and tracks the sockets already
/// requested from the server process that provides them.
pub(super) struct Sockets<'a> {
    dir: &'a Path,
    credential: PathBuf,
    meta: MetaClient,
    /// Maps the name of each requested vhost-user socket, which is a volume name, to the id of the volume that last had
    /// this name. `None` until the name has appeared in a volume listing.
    requested: BTreeMap<String, Option<u64>>,
}

impl Sockets<'_> {
    pub(super) fn new(layout: &Layout, meta: MetaClient) -> Sockets<'_> {
        Sockets {
            dir: layout.socket_dir(),
            credential: layout.credential(OPERATOR),
            meta,
            requested: BTreeMap::new(),
        }
    }

    /// Requests a vhost-user socket from the export process for each volume in `names` that has none yet. If the export
    /// is down, returns early and leaves the remaining volumes to the next call.
    pub(super) async fn attach_all(&mut self, names: impl Iterator<Item = &str>) {
        for name in names {
            if self.requested.contains_key(name) {
                continue;
            }
            match attach(self.dir, name).await {
                Ok(_) => {}
                Err(AttachError::NoExport(_)) => return,
                Err(error) => say!("volume {name} is served over NBD only: {error}"),
            }
            self.requested.insert(name.to_string(), None);
        }
    }

    /// Polls the volume list forever, adding and removing vhost-user sockets to match. A renamed volume also keeps the
    /// socket with its old name, because a running VM may reconnect to that path.
    pub(super) async fn follow(mut self) -> Infallible {
        loop {
            let began = Instant::now();
            let volumes = self.meta.all_volumes().await.map(|all| all.volumes);
            let pause = (began.elapsed() * SOCKETS_PAUSE_FACTOR).clamp(SOCKETS_PAUSE.0, SOCKETS_PAUSE.1);
            // The cluster key may have been replaced.
            if volumes.as_ref().is_err_and(|error| error.is_access_error())
                && let Ok(file) = Credential::load(&self.credential)
                && let Some(own) = file.self_issued(Role::Operator)
            {
                self.meta.identity().replace(&own);
            }
            if let Ok(volumes) = volumes {
                // A volume that follows a mirror gets its socket after a promotion.
                let usable = volumes.iter().filter(|volume| !volume.follower);
                self.attach_all(usable.map(|volume| volume.name.as_str())).await;
                for volume in &volumes {
                    self.requested
                        .entry(volume.name.clone())
                        .and_modify(|id| *id = Some(volume.id));
                }
                self.detach_all_but(volumes.iter().map(|volume| volume.id).collect())
                    .await;
            }
            tokio::time::sleep(pause).await;
        }
    }

    async fn detach_all_but(&mut self, existing: BTreeSet<u64>) {
        let gone = self
            .requested
            .iter()
            .filter(|(_, id)| id.is_none_or(|id| !existing.contains(&id)));
        for name in gone.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            if let Ok(_) | Err(AttachError::NotAttached) = detach(self.dir, &name).await {
                self.requested.remove(&name);
            }
        }
    }
}

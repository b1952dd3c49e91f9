//! Finds the volumes of a request that can't be backed up, so that the others can go on without them (rule VS7).

use std::collections::BTreeMap;

use cairn_api::Code;

use crate::leader::ClusterView;
use crate::state::Refusal;
use crate::state::access::{Access, Rpc};
use crate::state::backups::{JobSpec, snapshot_name};
use crate::state::command::VolumeRef;
use crate::state::history::{RequestId, SnapshotOptions};

impl ClusterView<'_> {
    /// Returns the reason for each of `volumes` that the backup request `id` can't include. Returns none if the request
    /// already has its jobs.
    ///
    /// # Errors
    /// The request as a whole can't be served, for example during a recovery.
    pub fn refused_backups(
        &self,
        access: &Access,
        id: RequestId,
        volumes: &[String],
        order: JobSpec,
    ) -> Result<BTreeMap<String, Refusal>, Refusal> {
        let state = self.state;
        let mut refused = BTreeMap::new();
        if !state.backups.jobs_of(&access.name, id).is_empty() {
            return Ok(refused);
        }
        state.check_not_recovering()?;
        let snapshot = snapshot_name(&order.store, id);
        let details = SnapshotOptions {
            id,
            job: Some(Box::new(order)),
            ..SnapshotOptions::default()
        };
        let unresponsive = self.leader.known_unresponsive(state, self.now).unwrap_or_default();
        let (mut accepted, mut unavailable) = (Vec::new(), BTreeMap::new());
        for name in volumes {
            let selector = VolumeRef::Name(name.clone());
            let visible = access.check_volume(state, Rpc::CreateBackups, &selector, |_| false);
            let volume = match visible.and_then(|()| state.find_live(&selector)) {
                Ok((volume, _)) => volume,
                Err(why) if why.code == Code::Denied => return Err(why),
                Err(why) => {
                    refused.insert(name.clone(), why);
                    continue;
                }
            };
            if let Err(why) = state.check_write_quorum(volume, &unresponsive) {
                unavailable.insert(name.clone(), why);
                continue;
            }
            // Quotas and the length of the queue apply to all volumes together.
            accepted.push((volume, snapshot.clone()));
            if let Err(why) = state.check_snapshots(&accepted, &details) {
                accepted.pop();
                refused.insert(name.clone(), why);
            }
        }
        // If they delay no other volume, the request waits for the devices as any other does.
        if !accepted.is_empty() {
            refused.append(&mut unavailable);
        }
        Ok(refused)
    }
}

#[cfg(test)]
mod tests {
    use cairn_proto::ids::{ClientId, GroupId, GroupIndex, VolumeId};

    use super::*;
    use crate::leader::testing::Rig;
    use crate::state::history::Import;
    use crate::state::tests::{GIB, create, device};

    #[test]
    fn each_volume_that_would_stop_the_others_is_refused_with_its_reason() {
        let mut rig = Rig::new(3);
        for name in ["good", "importing", "offline"] {
            rig.apply(create(name, GIB));
        }
        rig.stop_node(3);
        rig.pass(10);
        let state = &mut rig.fixture.0;
        let client = ClientId([1; 16]);
        state.volumes.get_mut(&VolumeId(2)).unwrap().history.import = Some(Import { client, undo: None });
        let group = GroupId {
            volume: VolumeId(3),
            index: GroupIndex(0),
        };
        let mut degraded = state.groups[&group].clone();
        degraded.in_sync = [device(1), device(3)].into();
        state.put_group(group, degraded);
        let mut refused = |names: &[&str]| {
            let names = Vec::from_iter(names.iter().map(ToString::to_string));
            let order = JobSpec {
                store: "s3".into(),
                ..JobSpec::default()
            };
            let access = crate::health::operator();
            let all = rig.call(|leader, cx| {
                leader
                    .view(cx)
                    .refused_backups(&access, RequestId([1; 16]), &names, order)
            });
            Vec::from_iter(
                all.unwrap()
                    .into_iter()
                    .map(|(name, why)| format!("{name} {}", why.code.as_str())),
            )
        };
        assert_eq!(
            refused(&["absent", "importing", "offline", "good"]),
            ["absent volume-not-found", "importing recovering", "offline group-waits"]
        );
        assert_eq!(refused(&["absent", "offline"]), ["absent volume-not-found"]);
    }
}

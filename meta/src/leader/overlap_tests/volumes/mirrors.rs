//! The long operations on a mirror, as the CLI and the server's handlers perform them.

use cairn_api::Code;
use cairn_api::admin::{self, Switchover};
use cairn_api::internal::PeerMirror;

use super::super::Hint;
use super::operations::{PROFILE, SUBJECT, new_volume};
use super::operator::{Ending, Operator, Place};
use super::world::Work;
use crate::state::Refusal;
use crate::state::command::*;
use crate::state::mirrors::tests::{NAME, PEER, create_follower};
use crate::state::mirrors::{Mirror, MirrorEdits, MirrorRole, MirrorSource};
use crate::state::tests::by_name;
use crate::{health, queries};

/// Seconds for which a drill keeps its clones.
const DRILL_SECONDS: u64 = 3;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::leader::overlap_tests) enum MirrorOperation {
    /// `mirror delete` at the follower, `volume rename` of its copy, and `mirror follow`.
    Follow,
    Sync,
    /// `mirror add` of the subject and of a new volume, and a round.
    Add,
    /// `mirror set` with a bandwidth, which ends the running round, and a round.
    Throttle,
    /// `mirror remove` of the subject at the primary, and then at the follower.
    Remove,
    /// `mirror test`, and the deletion of its clones.
    Drill,
    Switchover,
    /// `mirror promote --force`, and `mirror demote` at the former primary.
    Failover,
    /// `mirror delete` at both sites.
    Delete,
}

/// The state of the mirror that ends the wait of a command.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Goal {
    NewPoint,
    Primary,
}

impl MirrorOperation {
    /// Returns the work that the operation waits for.
    pub(super) fn works(self) -> &'static [Work] {
        use MirrorOperation as Op;
        match self {
            Op::Follow | Op::Sync | Op::Add | Op::Throttle | Op::Remove | Op::Switchover | Op::Failover => {
                &[Work::Round]
            }
            Op::Drill | Op::Delete => &[],
        }
    }

    /// Returns whether the operation takes away what another one may act on.
    pub(super) fn removes(self) -> bool {
        use MirrorOperation as Op;
        matches!(self, Op::Follow | Op::Remove | Op::Delete)
    }

    pub(super) async fn run(self, operator: Operator<'_>) -> Ending {
        let follower = operator.at(Place::Site(operator.follower_index()));
        let (any_primary, any_follower) = (operator.at(Place::Primary), operator.at(Place::Follower));
        match self {
            MirrorOperation::Follow => {
                follower.delete_mirror().await?;
                follower.rename_away(SUBJECT).await?;
                follower.follow_mirror().await
            }
            MirrorOperation::Sync => operator.sync().await,
            MirrorOperation::Add => {
                any_primary.add_member(SUBJECT).await?;
                any_primary.add_new_member().await?;
                operator.sync().await
            }
            MirrorOperation::Throttle => {
                any_follower.throttle().await?;
                operator.sync().await
            }
            MirrorOperation::Remove => {
                let key = any_primary.member_key(SUBJECT);
                any_primary.remove_member(key).await?;
                operator.sync().await?;
                any_follower.remove_member(key).await
            }
            MirrorOperation::Drill => follower.drill().await,
            MirrorOperation::Switchover => follower.switch_over().await,
            MirrorOperation::Failover => {
                follower.fail_over().await?;
                operator.sync().await
            }
            MirrorOperation::Delete => {
                follower.delete_mirror().await?;
                follower.at_peer().delete_mirror().await
            }
        }
    }
}

impl Operator<'_> {
    pub(super) fn mirror(self) -> Result<Mirror, Refusal> {
        self.site().state().mirror(NAME).cloned()
    }

    fn has_role(self, role: MirrorRole) -> bool {
        self.mirror().is_ok_and(|it| it.role == role)
    }

    /// Returns the site that follows. During a switchover both do, and this is the one that has made no offer.
    pub(super) fn follower_index(self) -> usize {
        let [first, second] = [0, 1].map(|site| self.at(Place::Site(site)));
        let has_offered = second.mirror().is_ok_and(|it| it.offer.is_some());
        let is_first = first.has_role(MirrorRole::Follower) && (!second.has_role(MirrorRole::Follower) || has_offered);
        usize::from(!is_first && (first.mirror().is_ok() || !second.has_role(MirrorRole::Primary)))
    }

    /// Returns what a probe of the peer finds.
    fn probe(self) -> Result<PeerMirror, Refusal> {
        let peer = self.at_peer().site();
        let described = peer.state().mirror_state(NAME, PEER, peer.rig.unix_ms)?;
        Ok(described.public.unwrap())
    }

    async fn change(self, command: impl Into<Command>) -> Result<(), Hint> {
        let caller = self.site().operator.clone();
        Ok(self.world.change_mirror(self.index(), &caller, command.into()).await?)
    }

    /// Watches the mirror as the CLI does.
    async fn wait_for(self, goal: Goal) -> Result<(), Hint> {
        let here = self.at(Place::Site(self.index()));
        let has_changed = || Hint(format!("the mirror has changed: see `cairn mirror show {NAME}`"));
        let check = || {
            let shown = here.query(|cluster| queries::mirrors::get(cluster, &health::operator(), NAME))?;
            let (role, switchover) = (shown.role(), shown.switchover());
            match goal {
                Goal::Primary if role == admin::MirrorRole::Primary => return Ok(Some(())),
                Goal::Primary if switchover != Switchover::Requested => {
                    return Err(shown.failure.map_or_else(has_changed, |it| Hint(it.message)));
                }
                _ if role != admin::MirrorRole::Follower => return Err(has_changed()),
                Goal::NewPoint if !shown.sync_pending => {
                    let skipped = shown.skipped.into_iter().find_map(|it| it.reason);
                    return skipped.map_or(Ok(Some(())), |it| Err(Hint(it.message)));
                }
                _ => {}
            }
            let is_transient = |code| matches!(code, Code::Busy | Code::StaleGeneration | Code::SnapshotNotFound);
            let failure = shown.failure.filter(|it| !is_transient(it.known_code()));
            failure.map_or(Ok(None), |it| Err(Hint(it.message)))
        };
        self.world.watch(check).await
    }

    /// Runs `mirror sync` at the follower.
    pub(super) async fn sync(self) -> Ending {
        let follower = self.at(Place::Follower);
        let sync = async || {
            let mirror = follower.mirror()?.to_ref();
            follower.change(SyncMirror { mirror }).await?;
            follower.wait_for(Goal::NewPoint).await
        };
        follower.insist(sync).await
    }

    pub(super) async fn follow_mirror(self) -> Ending {
        let follow = async || {
            // The other operation may be the same.
            if self.mirror().is_ok() {
                return Ok(());
            }
            let peer = self.probe()?;
            let edits = MirrorEdits {
                profile: Some(PROFILE.into()),
                kek: peer.volumes.iter().any(|it| it.encrypted).then(|| "key".into()),
                ..MirrorEdits::default()
            };
            let create = CreateMirror {
                request: self.site().new_request(),
                source: Some(MirrorSource::of(&peer)?),
                edits: Box::new(edits),
                ..create_follower(NAME)
            };
            self.change(create).await
        };
        self.insist(follow).await?;
        self.sync().await
    }

    async fn delete_mirror(self) -> Ending {
        let delete = async || match self.mirror().map(|it| it.to_ref()) {
            Ok(mirror) => self.change(DeleteMirror { mirror }).await,
            Err(_) => Ok(()),
        };
        self.insist(delete).await
    }

    async fn add_member(self, name: &str) -> Ending {
        let add = async || {
            let update = UpdateMirror {
                mirror: self.mirror()?.to_ref(),
                add: vec![self.find(name)?],
                ..UpdateMirror::default()
            };
            self.change(update).await
        };
        self.insist(add).await
    }

    pub(super) async fn add_new_member(self) -> Ending {
        let add = async || {
            let name = self.new_name("member");
            let mirror = self.mirror()?.to_ref();
            self.apply(new_volume(&self.state(), &name, None))?;
            let update = UpdateMirror {
                mirror,
                add: vec![self.find(&name)?],
                ..UpdateMirror::default()
            };
            self.change(update).await
        };
        self.insist(add).await
    }

    async fn throttle(self) -> Ending {
        let throttle = async || {
            let edits = MirrorEdits {
                bytes_per_second: Some(self.site().serial() << 20),
                ..MirrorEdits::default()
            };
            let update = UpdateMirror {
                mirror: self.mirror()?.to_ref(),
                edits: Box::new(edits),
                ..UpdateMirror::default()
            };
            self.change(update).await
        };
        self.insist(throttle).await
    }

    /// Returns the key of volume `name` in the mirror. The other site may have another name for that member.
    pub(super) fn member_key(self, name: &str) -> Option<u64> {
        let id = self.find(name).ok()?;
        Some(self.state().volumes()[&id].mirror.as_ref()?.key)
    }

    /// Runs `mirror remove` for the member with `key`, unless that has left already.
    pub(super) async fn remove_member(self, key: Option<u64>) -> Ending {
        let remove = async || {
            let mirror = self.mirror()?;
            let Some(id) = key.and_then(|key| mirror.members.get(&key).copied()) else {
                return Ok(());
            };
            let request = self.site().new_request();
            let remove = RemoveMirrorVolumes {
                mirror: mirror.to_ref(),
                request,
                volumes: vec![id],
            };
            self.change(remove).await
        };
        self.insist(remove).await
    }

    async fn drill(self) -> Ending {
        let suffix = self.new_name("-drill");
        let test = async || {
            let request = self.site().new_request();
            let follower = self.at(Place::Follower);
            let test = TestMirror {
                mirror: follower.mirror()?.to_ref(),
                request,
                suffix: suffix.clone(),
                unresponsive: Vec::new(),
            };
            follower.apply(test)?;
            Ok(self.at(Place::Site(follower.index())))
        };
        let follower = self.at(Place::Follower).insist(test).await?;
        self.world.sleep(DRILL_SECONDS).await;
        let state = follower.state();
        for name in state.names().keys().filter(|it| it.ends_with(&suffix)) {
            let volume = by_name(name);
            follower.insist_on(DeleteVolume { volume, force: false }).await?;
        }
        Ok(())
    }

    async fn promote(self, force: bool) -> Result<(), Hint> {
        let mirror = self.mirror()?;
        let has_open_offer = mirror.offer.is_some_and(|it| !it.is_taken);
        if !force && mirror.role == MirrorRole::Follower && mirror.ticket.is_none() && !has_open_offer {
            let peer = self.probe()?;
            if peer.offer.is_none() {
                let source = MirrorSource::of(&peer)?;
                self.query(|cluster| cluster.check_can_follow(NAME, &source))?;
            }
        }
        let promote = PromoteMirror {
            mirror: mirror.to_ref(),
            request: self.site().new_request(),
            epoch: mirror.epoch,
            force,
        };
        self.change(promote).await
    }

    /// Makes this site the primary without a loss.
    pub(super) async fn switch_over(self) -> Ending {
        let switch_over = async || {
            self.promote(false).await?;
            self.wait_for(Goal::Primary).await
        };
        self.insist(switch_over).await
    }

    /// Makes this site the primary by force, and the other one its follower.
    pub(super) async fn fail_over(self) -> Ending {
        self.insist(async || self.promote(true).await).await?;
        self.at_peer().demote().await
    }

    /// Makes this site the follower if both are primaries.
    async fn demote(self) -> Ending {
        let demote = async || {
            let mirror = self.mirror()?;
            if mirror.role != MirrorRole::Primary || !self.at_peer().has_role(MirrorRole::Primary) {
                return Ok(());
            }
            let demote = DemoteMirror {
                mirror: mirror.to_ref(),
                request: self.site().new_request(),
                epoch: mirror.epoch,
            };
            self.change(demote).await
        };
        self.insist(demote).await
    }
}

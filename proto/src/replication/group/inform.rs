//! Tracks which members are *informed*: they have stored the committed configuration and the current descriptor. Only
//! informed members count towards quorums (rules 63 and 64). Also decides whether the attachment can continue under a
//! configuration from a metadata recovery (rule 66).

use super::{Group, Slot, SlotMask, Step};
use crate::ids::{Epoch, Version};
use crate::replication::api::Action;
use crate::replication::attachment::context::Context;
use crate::replication::config::{GroupConfig, Provenance};

impl Group {
    /// Returns the group's committed configuration.
    pub(crate) fn config(&self) -> &GroupConfig {
        &self.config
    }

    /// Returns the epoch and the provenance of the configuration under which the last write was acknowledged, if any.
    pub(crate) fn last_written(&self) -> Option<(Epoch, Provenance)> {
        self.last_written
    }

    /// Adopts a new signature for the unchanged committed configuration, as issued after a rotation of the root key.
    pub(crate) fn renew_proof(&mut self, cx: &mut Context, config: &GroupConfig) {
        if config.proof.is_some() && config.proof != self.config.proof && config.unsigned() == self.config.unsigned() {
            self.config = config.clone();
            config
                .devices()
                .for_each(|device| self.place_device(cx, device, config));
        }
    }

    /// Stops counting any member towards quorums until it has acknowledged a new `Join`, because the group
    /// configuration or the volume descriptor has changed and members must store it first.
    pub(crate) fn forget_informed(&mut self) {
        (self.informed, self.informing) = (SlotMask::NONE, SlotMask::NONE);
    }

    /// Returns true if enough members have stored the volume's current size and settings that the next client to attach
    /// the volume, or a recovery of the cluster metadata, is certain to find them on at least one.
    pub(crate) fn is_described(&self, cx: &Context) -> bool {
        self.is_confirm_quorum(&cx.settings, self.informed)
    }

    /// Returns true if an earlier client is known to have used this group, because some replica reported a nonzero
    /// `stable` watermark, the point up to which writes are fully replicated.
    pub(crate) fn has_watermark(&self) -> bool {
        self.replicas.values().any(|replica| replica.stable > Version::ZERO)
    }

    /// Handles a replica's response to `Join`, the request that delivers the group configuration. Sends another `Join`
    /// if the configuration, the volume's settings or the doubts about the replica have changed in the meantime.
    pub(super) fn handle_join_response(&mut self, cx: &mut Context, slot: Slot) {
        if self.informing.remove(slot) {
            self.informed.insert(slot);
            cx.schedule_view_check();
        }
        self.join(cx, slot);
    }

    /// Returns true if `config`, received from meta, is valid and newer than the committed configuration.
    pub(super) fn is_replaced_by(&self, config: &GroupConfig) -> bool {
        config.order_key() > self.config.order_key() && config.validation_error().is_none()
    }

    /// Returns true if this client can switch to the newer group configuration `config` without re-attaching the
    /// volume. A configuration rebuilt by metadata recovery qualifies only if its in-sync set is the current one or one
    /// that this client proposed, because the client does not know what other replicas contain.
    pub(super) fn can_adopt(&self, cx: &Context, config: &GroupConfig) -> bool {
        let in_sync = self.slots(|replica| config.in_sync.contains(&cx.members[replica.member].device));
        let proposed = self.change.filter(|change| change.step != Step::Planned);
        let is_own = in_sync == self.in_sync || proposed.is_some_and(|change| change.in_sync == in_sync);
        let is_recovered = config.origin.incarnation != self.config.origin.incarnation;
        !self.awaits_renewal && (!is_recovered || (is_own && in_sync.len() == config.in_sync.len()))
    }

    /// Suspends the group's I/O, by counting no member towards quorums, and requests that the client re-attach the
    /// volume. Re-attaching compares the replicas again and retries the pending operations.
    pub(crate) fn await_renewal(&mut self, cx: &mut Context) {
        (self.awaits_renewal, self.change) = (true, None);
        self.forget_informed();
        cx.actions.push_back(Action::Renew);
    }
}

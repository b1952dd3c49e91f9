//! Tracks which members are *informed*: they have stored the committed configuration and the current descriptor. Only
//! informed members count towards quorums (rules 63 and 64). Also decides whether the attachment can continue under a
//! configuration from a metadata recovery (rule 66).

use super::{Group, Slot, SlotMask, Step};
use crate::ids::Version;
use crate::replication::api::Action;
use crate::replication::attachment::context::Context;
use crate::replication::config::GroupConfig;

impl Group {
    /// Returns the group's committed configuration.
    pub(crate) fn config(&self) -> &GroupConfig {
        &self.config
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

    /// Returns true if enough members have stored the current volume descriptor (the record of its size and settings)
    /// that a new holder or a metadata recovery is certain to reach one of them.
    pub(crate) fn is_described(&self, cx: &Context) -> bool {
        self.is_confirm_quorum(&cx.settings, self.informed)
    }

    /// Returns true if some member, when it joined, reported a nonzero stable watermark (the version up to which all
    /// in-sync members have every write). That proves that an earlier holder has used this group.
    pub(crate) fn has_watermark(&self) -> bool {
        self.replicas.values().any(|replica| replica.stable > Version::ZERO)
    }

    /// Handles a member's response to `Join`. Sends another `Join` if the configuration or descriptor has changed in
    /// the meantime.
    pub(super) fn handle_join_response(&mut self, cx: &mut Context, slot: Slot) {
        if self.informing.remove(slot) {
            self.informed.insert(slot);
            cx.schedule_view_check();
        } else {
            self.join(cx, slot);
        }
    }

    /// Returns true if `config`, received from meta, is valid and newer than the committed configuration.
    pub(super) fn is_replaced_by(&self, config: &GroupConfig) -> bool {
        config.order_key() > self.config.order_key() && config.validation_error().is_none()
    }

    /// Returns true if this attachment can continue under the newer `config`. It knows the content only of the current
    /// in-sync set and of one that it has proposed, whereas a metadata recovery may choose any other members.
    pub(super) fn can_adopt(&self, cx: &Context, config: &GroupConfig) -> bool {
        let in_sync = self.slots(|replica| config.in_sync.contains(&cx.members[replica.member].device));
        let proposed = self.change.filter(|change| change.step != Step::Planned);
        let is_own = in_sync == self.in_sync || proposed.is_some_and(|change| change.in_sync == in_sync);
        let is_recovered = config.origin.incarnation != self.config.origin.incarnation;
        !self.awaits_renewal && (!is_recovered || (is_own && in_sync.len() == config.in_sync.len()))
    }

    /// Stops counting any member towards quorums and requests a new attachment, which will compare the replicas again
    /// and repeat the pending operations.
    pub(crate) fn await_renewal(&mut self, cx: &mut Context) {
        (self.awaits_renewal, self.change) = (true, None);
        self.forget_informed();
        cx.actions.push_back(Action::Renew);
    }
}

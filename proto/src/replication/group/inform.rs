//! Members that have the committed configuration and the current descriptor are *informed*. Only their answers count
//! (rules 63 and 64). This file also decides what follows from a recovered configuration (rule 66).

use super::{Group, Mask, Slot, Step};
use crate::ids::Version;
use crate::replication::api::Action;
use crate::replication::attachment::context::Context;
use crate::replication::config::GroupConfig;

impl Group {
    /// The committed configuration.
    pub(crate) fn config(&self) -> &GroupConfig {
        &self.config
    }

    /// Takes another signature of the committed configuration: the root may have been replaced.
    pub(crate) fn renew_proof(&mut self, cx: &mut Context, config: &GroupConfig) {
        if config.proof.is_some() && config.proof != self.config.proof && config.unsigned() == self.config.unsigned() {
            self.config = config.clone();
            config.named().for_each(|device| self.place_device(cx, device, config));
        }
    }

    /// The configuration or the descriptor has changed: no member counts until it has joined again.
    pub(crate) fn forget_informed(&mut self) {
        (self.informed, self.informing) = (Mask::NONE, Mask::NONE);
    }

    /// Whether any `S(I)` members would show the current descriptor.
    pub(crate) fn is_described(&self, cx: &Context) -> bool {
        self.is_confirm_quorum(&cx.settings, self.informed)
    }

    /// Whether a holder had told some member a watermark before it joined.
    pub(crate) fn has_watermark(&self) -> bool {
        self.replicas.values().any(|replica| replica.stable > Version::ZERO)
    }

    /// A member has answered a join. If that is out of date by now, the member gets another one.
    pub(super) fn join_answered(&mut self, cx: &mut Context, slot: Slot) {
        if self.informing.remove(slot) {
            self.informed.insert(slot);
            cx.look_at_views_soon();
        } else {
            self.join(cx, slot);
        }
    }

    /// Whether a configuration that meta has told replaces the committed one.
    pub(super) fn is_replaced_by(&self, config: &GroupConfig) -> bool {
        config.age() > self.config.age() && config.problem().is_none()
    }

    /// Whether this attachment can go on under a newer configuration. It knows what the members of `I` have, and those
    /// of an `I′` that it has asked for. A recovery may name any others.
    pub(super) fn can_adopt(&self, cx: &Context, config: &GroupConfig) -> bool {
        let in_sync = self.slots(|replica| config.in_sync.contains(&cx.members[replica.member].device));
        let asked = self.change.filter(|change| change.step != Step::Wanted);
        let is_own = in_sync == self.in_sync || asked.is_some_and(|change| change.in_sync == in_sync);
        let is_recovered = config.origin.incarnation != self.config.origin.incarnation;
        !self.awaits_renewal && (!is_recovered || (is_own && in_sync.len() == config.in_sync.len()))
    }

    /// From now on no answer counts. The next attachment compares the members, and repeats the open operations.
    pub(crate) fn await_renewal(&mut self, cx: &mut Context) {
        (self.awaits_renewal, self.change) = (true, None);
        self.forget_informed();
        cx.actions.push_back(Action::Renew);
    }
}

//! Keeps writes that wait for free space from delaying anything else on their thread. Such a wait has no limit.

use std::collections::BTreeSet;

use super::{Driver, Source};
use crate::core::api::Event;
use crate::driver::frontends::FrontendId;
use crate::driver::limits::WAITING_BYTES_MAX;
use crate::frontend::Tag;
use crate::volume::api::{OpId, VolumeOp};

impl Driver {
    /// Recomputes `waiting_bytes`, and resumes the frontends whose share of memory may have changed.
    pub(super) fn count_waiting_bytes(&mut self) {
        let mut bytes = 0;
        for key in &self.frontends {
            let Some(Some(Source::Frontend(entry))) = self.sources.get_mut(*key) else {
                continue;
            };
            let volume = self.volumes.handle_of_user(*key);
            let lacks_space = volume.is_some_and(|volume| self.core.lacks_space(volume));
            if std::mem::replace(&mut entry.slot.lacks_space, lacks_space) || lacks_space {
                self.resumed.insert(*key);
            }
            bytes += if lacks_space { entry.slot.held } else { 0 };
        }
        self.waiting_bytes = bytes.min(WAITING_BYTES_MAX);
        if bytes > 0 {
            self.resumed.append(&mut self.starved);
        }
    }

    /// Returns the writes of frontend `id` that have been refused for lack of space.
    pub(in crate::driver) fn waiting_writes_of(&self, id: FrontendId) -> Vec<(OpId, Tag, VolumeOp)> {
        let volume = self.volumes.handle_of_user(id.key);
        let all = volume.map(|it| self.core.waiting_writes(it)).unwrap_or_default();
        let own = all.into_iter().filter_map(|(op, request)| {
            let (origin, tag) = self.pending.get(op.0 as usize)?.origin;
            (origin == id).then_some((op, tag, request))
        });
        own.collect()
    }

    pub(in crate::driver) fn withdraw(&mut self, id: FrontendId, is_selected: impl Fn(Tag) -> bool) {
        let selected = self.waiting_writes_of(id).into_iter().filter(|it| is_selected(it.1));
        let ops = Vec::from_iter(selected.map(|it| it.0));
        if let Some(volume) = self.volumes.handle_of_user(id.key).filter(|_| !ops.is_empty()) {
            self.core.handle(self.now, Event::Withdraw { volume, ops });
        }
    }

    /// Returns whether operations are pending, and all of them wait for free space.
    pub(super) fn only_waits_for_space(&self) -> bool {
        let volumes = BTreeSet::from_iter(self.pending.iter().map(|(_, op)| op.volume));
        let waiting = volumes.into_iter().map(|volume| self.core.waiting_writes(volume).len());
        !self.pending.is_empty() && waiting.sum::<usize>() == self.pending.len()
    }
}

//! The dirty bitmaps of an export: the snapshots and marks from which it descends.

use super::{Guest, Stage};
use crate::core::api::MetaError;
use crate::driver::Core;
use crate::driver::meta::Job;
use crate::driver::meta::snapshots::{Base, Bases, select_name};
use crate::driver::snapshots::{BasesAsker, BasesQuestion};
use crate::driver::thread::Driver;
use crate::nbd::Bitmap;

impl<C: Core> Driver<C> {
    pub(super) fn list_bitmaps(&mut self, key: usize, guest: &mut Guest, export: &str) {
        let is_asked = self.served_name(export).is_some_and(|name| {
            let (disk, serial) = (select_name(&name), guest.serial);
            self.ask(Job::Bases(BasesQuestion {
                disk,
                asker: BasesAsker::Guest { key, serial, name },
            }))
            .is_ok()
        });
        if !is_asked && let Stage::Handshake(handshake) = &mut guest.stage {
            handshake.bitmaps(&[]);
        }
    }

    /// Without an answer of meta there are no bitmaps: the client must still get `base:allocation`.
    pub(in crate::driver) fn guest_bitmaps(
        &mut self,
        key: usize,
        serial: u64,
        name: &str,
        answer: Result<Bases, MetaError>,
    ) {
        let Some(guest) = self.handshaking(key, serial) else {
            return;
        };
        let Stage::Handshake(handshake) = &mut guest.stage else {
            return;
        };
        if let Err(error @ MetaError::Unreachable(_)) = &answer {
            tracing::warn!(export = name, "an NBD client gets no dirty bitmaps: {error}");
        }
        let bases = answer.ok().filter(|bases| guest.pass.opens(name, Some(bases.disk.0)));
        if handshake.is_selecting() {
            guest.bitmaps_of = bases.as_ref().map(|bases| bases.disk);
        }
        let bitmaps = bases
            .into_iter()
            .flat_map(|bases| bases.by_name)
            .filter_map(|(name, base)| match base {
                Base::Ancestor(above) => Some(Bitmap { name, above }),
                Base::OtherLine(..) | Base::Unusable => None,
            });
        handshake.bitmaps(&bitmaps.collect::<Vec<_>>());
        self.resumed.insert(key);
    }
}

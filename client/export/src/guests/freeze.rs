//! Freezes and thaws guests for snapshots, by forwarding the metadata leader's orders to the `cairn-libvirt` service,
//! which is allowed to use libvirt.
//!
//! The protocol is line-based. The export sends `freeze PROCESS` and receives `frozen`, then sends `thaw` and receives
//! `thawed`. Any other line is an error message. The service also thaws the guest when the connection closes, or after
//! 10 s.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cairn_api::internal::{FreezeAnswer, FreezeOrder};
use cairn_proto::guests::Guest;
use cairn_proto::ids::GuestName;
use slab::Slab;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::sync::{Notify, watch};

use super::helper;
use crate::limits::CONTROL_BYTES_MAX;
use crate::shared::ExportState;

/// The guests that are flushing their file systems for a freeze. Their connections let them overdraw their rate limits,
/// or the freeze would time out (rule Q5).
#[derive(Default)]
pub(crate) struct FreezingGuests(Mutex<Slab<GuestName>>);

/// Keeps a guest in [`FreezingGuests`] until it is dropped.
struct FreezingGuard<'a>(&'a FreezingGuests, usize);

impl FreezingGuests {
    fn names(&self) -> MutexGuard<'_, Slab<GuestName>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn add(&self, guest: GuestName) -> FreezingGuard<'_> {
        FreezingGuard(self, self.names().insert(guest))
    }

    pub(crate) fn contains(&self, guest: GuestName) -> bool {
        self.names().iter().any(|(_, name)| *name == guest)
    }
}

impl Drop for FreezingGuard<'_> {
    fn drop(&mut self) {
        self.0.names().remove(self.1);
    }
}

/// Freezes of guest file systems that the metadata leader has ordered for snapshots and that are in progress, keyed by
/// order id.
#[derive(Default)]
pub(super) struct Freezes(BTreeMap<String, Freeze>);

/// One freeze of a guest's file systems, in progress for a snapshot. Dropping this value closes the connection to the
/// `cairn-libvirt` helper service, which then thaws the guest.
struct Freeze {
    thaw: Arc<Notify>,
    response: watch::Receiver<Option<FreezeAnswer>>,
}

impl Freezes {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn responses(&self) -> Vec<FreezeAnswer> {
        self.0
            .values()
            .filter_map(|freeze| freeze.response.borrow().clone())
            .collect()
    }

    /// Synchronizes the guest freezes in progress with `orders`, the metadata leader's complete list of guests to
    /// freeze for snapshots. Starts new freezes, thaws where requested, and abandons freezes that are no longer listed.
    pub(super) fn reconcile(&mut self, export: &Arc<ExportState>, orders: Vec<FreezeOrder>) {
        let mut former = std::mem::take(&mut self.0);
        for order in orders {
            let freeze = former
                .remove(&order.id)
                .unwrap_or_else(|| Freeze::begin(export.clone(), order.clone()));
            if order.thaw {
                freeze.thaw.notify_one();
            }
            self.0.insert(order.id, freeze);
        }
    }
}

impl Freeze {
    fn begin(export: Arc<ExportState>, order: FreezeOrder) -> Freeze {
        let (sender, response) = watch::channel(None);
        let thaw = Arc::new(Notify::new());
        let freeze = Freeze {
            thaw: thaw.clone(),
            response,
        };
        tokio::spawn(async move {
            let guest = order.guest.and_then(|guest| guest.to_guest()).unwrap_or_default();
            let say = |thawed, failure| {
                drop(sender.send(Some(FreezeAnswer {
                    id: order.id.clone(),
                    thawed,
                    failure,
                })))
            };
            let held = match order.resumes {
                true => Err(io::Error::other("the export restarted during the file system freeze")),
                false => tokio::select! {
                    held = hold_frozen(&export, &guest, &thaw, || say(false, None)) => held,
                    () = sender.closed() => Err(io::Error::other("the metadata leader cancelled the freeze")),
                },
            };
            if let Err(why) = &held {
                export.freeze_failures.increment(1);
                tracing::warn!(
                    "can't freeze the file systems of {} for a snapshot: {why}",
                    guest.description
                );
            }
            say(held.is_ok(), held.err().map(|why| why.to_string()));
        });
        freeze
    }
}

/// Freezes `guest`, calls `frozen`, and thaws the guest when `thaw` is notified. Succeeds only if the guest stayed
/// frozen for that entire interval.
async fn hold_frozen(export: &ExportState, guest: &Guest, thaw: &Notify, frozen: impl FnOnce()) -> io::Result<()> {
    let (mut stream, process) = helper::connect(export, guest).await?;
    let (reader, mut writer) = stream.split();
    let mut lines = BufReader::new(reader.take(CONTROL_BYTES_MAX)).lines();
    let failure = |line: Option<String>| {
        io::Error::other(line.unwrap_or_else(|| "the cairn-libvirt helper exited unexpectedly".to_string()))
    };
    let expect = |word: &str, line: Option<String>| match line.as_deref() == Some(word) {
        true => Ok(()),
        false => Err(failure(line)),
    };
    let flushing = export.freezing.add(guest.name);
    writer.write_all(format!("freeze {process}\n").as_bytes()).await?;
    expect("frozen", lines.next_line().await?)?;
    drop(flushing);
    frozen();
    tokio::select! {
        () = thaw.notified() => {}
        line = lines.next_line() => return Err(failure(line?)),
    }
    writer.write_all(b"thaw\n").await?;
    expect("thawed", lines.next_line().await?)
}

//! Limits the bytes that a loud volume has in flight, while another volume of its export is quiet. The rules EW1 to EW6
//! are in DESIGN.md, "Sharing an export".
//!
//! This file decides which piece may start. `share` computes how much may be in flight, and `signals` connects the
//! volumes of an export.

mod share;
mod signals;

use std::time::Duration;

use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::qos::Share;
use cairn_proto::time::Time;

use self::share::WindowShare;
pub(crate) use self::share::{PathLoad, RoundTrip};
pub use self::signals::SharedWindow;
use super::limits::{FLOOR_CREDIT, FLOOR_REQUEST_BYTES, REQUEST_COST_BYTES, WINDOW_STALL_TIMEOUT};
use super::piece::{AccessKind, Span};
use super::{OpKey, VolumeLayer};

/// The state of one volume's passage through the window.
#[derive(Default)]
pub(super) struct WindowState {
    /// `None` until the volume is first attached, so snapshots are never limited.
    share: Option<WindowShare>,
    floor_iops: u32,
    /// Time from which the next piece is within the volume's floor.
    floor_at: Time,
    /// Sum of the charges of all pieces.
    charged: u64,
    /// Operations that were submitted until this time bypass the window.
    exempt_until: Option<Time>,
    /// Time of the next check for a stall. Always set while a piece waits for the window.
    pub(super) check_at: Option<Time>,
    /// Whether a piece has ended since `check_at` was set.
    has_progress: bool,
    is_waiting: bool,
    /// Number of pieces that have had to wait since the last `take_window_waits`.
    waits: u64,
}

/// The cost of a piece in the window, in bytes. Zero for a piece that bypasses the window.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Charge(u64);

impl WindowState {
    /// Returns the charge of a piece that has ended to the window.
    pub(super) fn release(&mut self, charge: Charge) {
        self.charged -= charge.0;
        self.has_progress = true;
    }

    /// Resets the state after all pieces have been dropped.
    pub(super) fn clear(&mut self) {
        self.charged = 0;
        self.check_at = None;
        self.is_waiting = false;
    }

    fn hold(&mut self, now: Time) {
        self.waits += u64::from(!std::mem::replace(&mut self.is_waiting, true));
        if self.check_at.is_none() {
            self.check_at = Some(now + WINDOW_STALL_TIMEOUT);
            self.has_progress = false;
        }
    }

    /// Returns whether a request of `bytes` bytes is within the volume's floor, and if so uses the floor up by the
    /// request's cost on a flash device (rule Q2).
    fn take_floor(&mut self, now: Time, bytes: u64) -> bool {
        if self.floor_iops == 0 || self.floor_at > now {
            return false;
        }
        let bytes_per_second = u64::from(self.floor_iops) * (BLOCK_BYTES as u64 + FLOOR_REQUEST_BYTES);
        let cost = Duration::from_nanos((bytes + FLOOR_REQUEST_BYTES) * 1_000_000_000 / bytes_per_second);
        let earliest = Time::from_nanos(now.as_nanos().saturating_sub(FLOOR_CREDIT.as_nanos() as u64));
        self.floor_at = self.floor_at.max(earliest) + cost;
        true
    }
}

impl VolumeLayer {
    /// Makes the volume share the window `shared`, with the floor and weight `qos`. Later calls only update these two.
    pub(crate) fn join_window(&mut self, shared: &SharedWindow, qos: Share) {
        let create = || WindowShare::new(self.limits.window, shared.clone(), qos.weight());
        self.window.share.get_or_insert_with(create).weight = qos.weight();
        self.window.floor_iops = qos.floor_iops;
    }

    /// Returns the load under which a response that arrives at `now` has travelled.
    pub(crate) fn path_load(&self, now: Time) -> PathLoad {
        self.window
            .share
            .as_ref()
            .map_or(PathLoad::Heavy, |it| it.path_load(now))
    }

    /// Records the round trip that has completed a block operation. Call before delivering its result.
    pub(crate) fn record_round_trip(&mut self, trip: RoundTrip) {
        let backlog = self.backlog();
        if let Some(share) = &mut self.window.share {
            share.record(self.now, backlog, trip);
        }
    }

    /// Returns and resets the number of requests that have waited for the export's window.
    pub fn take_window_waits(&mut self) -> u64 {
        std::mem::take(&mut self.window.waits)
    }

    /// Returns the cost of all admitted operations and of the read-ahead in flight.
    fn backlog(&self) -> u64 {
        self.op_bytes + self.ops.len() as u64 * REQUEST_COST_BYTES + self.ahead.bytes_in_flight()
    }

    /// Returns the bytes that are left of the volume's share; `None` if the volume is not limited now.
    fn window_room(&mut self) -> Option<u64> {
        let backlog = self.backlog();
        let in_flight = self.window.charged + self.ahead.bytes_in_flight();
        let limit = self.window.share.as_mut()?.limit(self.now, backlog, in_flight)?;
        Some(limit.saturating_sub(in_flight))
    }

    /// Returns whether the window has room for another read-ahead request.
    pub(super) fn may_read_ahead(&mut self) -> bool {
        self.window_room() != Some(0)
    }

    /// Takes the range of the next piece from the operation `key`, and charges it to the window. Returns `None` if the
    /// piece must wait.
    pub(super) fn take_next_span(&mut self, key: OpKey) -> Option<(Span, Charge)> {
        let op = &self.ops[key.0];
        let retried = op.undone.last().copied();
        let mut span = retried.unwrap_or_else(|| op.work.next_span(op.at, op.end));
        let mut charge = Charge::default();
        if matches!(op.work, AccessKind::Read | AccessKind::Write(_)) && self.window.exempt_until < Some(op.since) {
            if let Some(room) = self.window_room()
                && !self.window.take_floor(self.now, span.length)
            {
                // A volume without a charged piece always starts one, because no completion would resume it.
                if room == 0 && self.window.charged > 0 {
                    self.window.hold(self.now);
                    return None;
                }
                if let Some(share) = self.window.share.as_ref().filter(|_| retried.is_none()) {
                    span = cut(span, share.piece_bytes());
                }
            }
            charge = Charge(span.length + REQUEST_COST_BYTES);
        }
        self.window.charged += charge.0;
        self.window.is_waiting = false;
        let op = &mut self.ops[key.0];
        op.undone.pop();
        op.at = op.at.max(span.end());
        Some((span, charge))
    }

    /// Lets all operations that were submitted until now bypass the window. Returns whether any had pieces left.
    pub(super) fn bypass_window(&mut self, now: Time) -> bool {
        let has_pieces = !self.unsplit.is_empty();
        self.now = now;
        self.window.exempt_until = Some(now);
        self.pump();
        has_pieces
    }

    /// Opens the window if the check for a stall is due, and no piece has ended since it was scheduled (rule EW4).
    pub(super) fn check_window_stall(&mut self) {
        if self.window.check_at.take_if(|at| *at <= self.now).is_none() {
            return;
        }
        if !self.window.has_progress {
            for (_, piece) in &mut self.pieces {
                piece.charge = Charge::default();
            }
            self.window.charged = 0;
            self.window.exempt_until = Some(self.now);
        }
        self.pump();
    }
}

/// Shortens `span` to at most `bytes` bytes, a multiple of the block size. The cut falls on a block boundary, so that
/// the pieces of one write share no block.
fn cut(span: Span, bytes: u64) -> Span {
    let length = match span.length > bytes {
        true => bytes - span.head() as u64,
        false => span.length,
    };
    Span { length, ..span }
}

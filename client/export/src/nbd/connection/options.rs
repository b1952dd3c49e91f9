//! Handles the NBD handshake options that need the metadata servers: listing exports, listing dirty bitmaps, and
//! selecting an export.

use cairn_client::core::api::{MetaError, VolumeDescription};
use cairn_client::driver::OpenError;
use cairn_client::driver::limits::WARNING_PERIOD;
use cairn_client::frontend::{BaseRelation, Bases, Context, Lookup, Tag, disk_id};
use cairn_client::volume::api::VolumeOp;
use cairn_proto::guests::{Guest, Verdict};
use cairn_proto::ids::{GuestName, VolumeId};

use super::{CLAIM, Connection, EndReason, PeerOrigin, Stage};
use crate::access::volume_of;
use crate::guests::{CheckOutcome, ConnectCheck, GuestOrigin};
use crate::limits::{BITMAPS_DEADLINE, DESCRIBE_PAUSE, HANDSHAKE_IDLE};
use crate::nbd::protocol::limits::LISTED_EXPORTS_MAX;
use crate::nbd::protocol::{
    self, Bitmap, CloseReason, ExportInfo, Handshake, HandshakeAction, Negotiated, Refusal, Transmission,
    TransmissionLimits,
};
use crate::shared::{claim_mode, split_name};
use crate::takeover::Disk;

impl Connection {
    /// Executes the handshake's actions until it has to wait or the client has selected an export.
    pub(super) fn take_options(&mut self, cx: &mut Context<'_>) -> Result<(), EndReason> {
        while self.closing.is_none()
            && self.negotiated.is_none()
            && let Some(action) = self.handshake().poll_action()
        {
            match action {
                HandshakeAction::Send(bytes) => self.outbox.push(bytes.into()),
                HandshakeAction::StartTls => self.start_tls(cx),
                HandshakeAction::Close(reason) => self.closing = Some(reason),
                HandshakeAction::ListExports => cx.list(),
                HandshakeAction::ListBitmaps(export) => {
                    let is_sent =
                        self.select(&export) && cx.list_bases(Tag(0), Some(&self.name), BITMAPS_DEADLINE).is_ok();
                    if !is_sent {
                        self.handshake().supply_bitmaps(&[]);
                    }
                }
                HandshakeAction::Describe(export) => {
                    self.id = split_name(&export).1;
                    match self.select(&export) {
                        true => cx.describe(&self.name, Lookup::NameOrOpen),
                        false => self.handshake().supply_description(Err(Refusal::Unknown)),
                    }
                }
                HandshakeAction::Transmission(negotiated) => self.open_selected(cx, negotiated)?,
            }
        }
        Ok(())
    }

    /// Returns the NBD handshake state machine. Panics if the handshake is over. Handlers of metadata responses may
    /// call this safely, because the handshake cannot end while such a response is outstanding.
    pub(super) fn handshake(&mut self) -> &mut Handshake {
        match &mut self.stage {
            Stage::Handshake(handshake) => handshake,
            Stage::Transmission(_) => unreachable!("the handshake is over"),
        }
    }

    /// Resolves the NBD export name `export` to a volume or snapshot name, and stores it in `self.name` if this server
    /// is configured to serve it. Returns whether it is.
    fn select(&mut self, export: &str) -> bool {
        let name = Some(split_name(export).0).filter(|name| !name.is_empty());
        let name = name.or_else(|| self.export.config.default_export.clone());
        let served = name.filter(|name| self.export.serves(name));
        served.map(|name| self.name = name).is_some()
    }

    pub(super) fn handle_export_list(&mut self, result: Result<Vec<(String, VolumeId)>, MetaError>) {
        let names = result.map(|mut volumes| {
            volumes.retain(|(name, id)| self.export.serves(name) && self.authorization.may_open(name, Some(*id)));
            if volumes.len() > LISTED_EXPORTS_MAX {
                volumes.retain(|(name, _)| volume_of(name) == name);
            }
            volumes.into_iter().map(|(name, _)| name).collect()
        });
        let names = names.map_err(|error| Refusal::Unavailable(error.to_string()));
        self.handshake().supply_exports(names);
    }

    /// Passes the available dirty bitmaps to the NBD handshake: one for each earlier snapshot of the disk, including
    /// deleted ones for which change tracking was kept. If the metadata servers did not respond, passes an empty list
    /// instead of failing, so that the client still gets the `base:allocation` context.
    pub(super) fn handle_bitmap_list(&mut self, result: Result<Bases, MetaError>) {
        if let Err(error @ MetaError::Unreachable(_)) = &result {
            tracing::warn!(
                export = self.name,
                "can't provide dirty bitmaps to an NBD client: {error}"
            );
        }
        let bases = result
            .ok()
            .filter(|bases| self.authorization.may_open(&self.name, Some(bases.disk.0)));
        if self.handshake().is_selecting() {
            self.bitmaps_of = bases.as_ref().map(|bases| bases.disk);
        }
        let bitmaps = bases
            .into_iter()
            .flat_map(|bases| bases.by_name)
            .filter_map(|(name, base)| match base {
                BaseRelation::Ancestor(above) => Some(Bitmap { name, above }),
                BaseRelation::OtherBranch(..) | BaseRelation::Unusable => None,
            });
        self.handshake().supply_bitmaps(&bitmaps.collect::<Vec<_>>());
    }

    /// Handles the result of a volume lookup. Before a VM or a TCP client may select a writable volume, checks that no
    /// living guest has it (D10). A local tool is not checked, because it may read alongside that guest (D5).
    pub(super) fn handle_lookup(&mut self, cx: &mut Context<'_>, result: Result<Box<VolumeDescription>, OpenError>) {
        match result {
            Ok(volume) if self.handshake().is_choosing_export() && !self.export.is_read_only(&self.name) => {
                let mut guest = self.name_guest(cx);
                let origin = self.inspect_origin(&mut guest);
                match (origin.is_vm || origin.terms.is_tcp) && ConnectCheck::is_needed(&volume, &guest) {
                    true => self.check.start(cx, volume, &guest, origin.terms),
                    false => self.describe_export(cx, Ok(volume)),
                }
            }
            result => self.describe_export(cx, result),
        }
    }

    pub(super) fn handle_admission(&mut self, cx: &mut Context<'_>, verdict: Result<Verdict, MetaError>) {
        match self.check.finish(cx.now(), verdict) {
            CheckOutcome::Admitted { volume, is_follower } => {
                self.is_follower = is_follower;
                self.describe_export(cx, Ok(volume));
            }
            CheckOutcome::Undecided if self.readiness.closed => {
                self.handshake().supply_description(Err(Refusal::Shutdown))
            }
            CheckOutcome::Undecided => {
                self.deadline = cx.now() + HANDSHAKE_IDLE;
                self.describe_at = Some(cx.now() + DESCRIBE_PAUSE);
            }
            CheckOutcome::Refused(message) => {
                self.record_refusal(cx, &message);
                self.handshake().supply_description(Err(Refusal::Denied(message)));
            }
        }
    }

    fn peer_process(&self) -> Option<u32> {
        match self.caller {
            PeerOrigin::User(_) => cairn_wire::local::peer_process(&self.channel.stream),
            PeerOrigin::Tcp(_) => None,
        }
    }

    fn name_guest(&self, cx: &Context<'_>) -> Guest {
        cx.name_guest(self.id.as_deref(), self.peer_process(), self.caller)
    }

    fn inspect_origin(&self, guest: &mut Guest) -> GuestOrigin {
        match self.caller {
            PeerOrigin::User(_) => GuestOrigin::of_process(guest, self.peer_process()),
            PeerOrigin::Tcp(address) => GuestOrigin::of_address(guest, address.ip()),
        }
    }

    /// Begins the session of `self.guest` on the open volume.
    pub(super) fn begin_session(&mut self, cx: &mut Context<'_>, volume: VolumeId) {
        let mut guest = self.guest.clone();
        let terms = self.inspect_origin(&mut guest).terms;
        let mode = claim_mode(&guest, self.is_remote());
        self.presence = self.export.roster.presence.connect(volume, &guest);
        cx.begin_session_on_terms(guest, mode, None, terms);
    }

    /// Claims the volume without waiting for a request of the guest.
    pub(super) fn claim_volume(&mut self, cx: &mut Context<'_>) {
        self.is_claiming = cx.is_open();
        if self.is_claiming {
            cx.submit(CLAIM, VolumeOp::Read { offset: 0, length: 1 }, false);
        }
    }

    /// Returns whether this client may only read `volume`, because nothing would tell it from its successor (rule D13).
    fn lacks_id(&self, volume: &VolumeDescription) -> bool {
        self.id.is_none() && matches!(self.caller, PeerOrigin::Tcp(_)) && !volume.allows_unnamed_writers
    }

    fn describe_export(&mut self, cx: &mut Context<'_>, result: Result<Box<VolumeDescription>, OpenError>) {
        let read_only = self.export.is_read_only(&self.name) || result.as_ref().is_ok_and(|it| self.lacks_id(it));
        let info = match result {
            Ok(volume) => {
                let place = self.slot.expect("only a connection with a pass hears of a volume");
                let chosen = self
                    .export
                    .admission()
                    .slots
                    .assign_disk(place, disk_id(&volume), read_only);
                let size = self.description.insert(volume).size.0;
                let chosen = chosen.inspect_err(|why| self.record_refusal(cx, &format_args!("`{}`: {why}", self.name)));
                chosen.map(|()| ExportInfo { size, read_only }).map_err(Refusal::Denied)
            }
            Err(why @ (OpenError::Unreachable(_) | OpenError::Withheld)) if !self.readiness.closed => {
                return self.schedule_lookup_retry(cx, &why);
            }
            Err(OpenError::NotFound(_)) if !self.authorization.may_open(&self.name, None) => {
                let refusal = self.authorization.denial_message(&self.name);
                self.record_refusal(cx, &refusal);
                Err(Refusal::Denied(refusal))
            }
            Err(OpenError::NotFound(_)) => Err(Refusal::Unknown),
            Err(OpenError::Shutdown) => Err(Refusal::Shutdown),
            Err(error) => Err(Refusal::Unavailable(error.to_string())),
        };
        let is_single = self.is_remote() && !read_only;
        self.handshake().set_single_connection(is_single);
        self.handshake().supply_description(info);
    }

    /// Schedules a retry of the volume lookup instead of rejecting the client. After a power failure the metadata
    /// servers may start last, and a VM whose disk was rejected does not restart by itself.
    fn schedule_lookup_retry(&mut self, cx: &Context<'_>, why: &OpenError) {
        let now = cx.now();
        (self.deadline, self.describe_at) = (now + HANDSHAKE_IDLE, Some(now + DESCRIBE_PAUSE));
        let next_log = &mut self.export.admission().next_wait_log;
        if now >= *next_log {
            *next_log = now + WARNING_PERIOD;
            tracing::warn!(
                volume = self.name,
                "can't open the volume yet, so NBD clients are waiting: {why}"
            );
        }
    }

    /// Opens the volume that the client has selected. The final handshake reply stays in the outbox, so the client
    /// receives it only once the volume is open.
    fn open_selected(&mut self, cx: &mut Context<'_>, negotiated: Negotiated) -> Result<(), EndReason> {
        let volume = self
            .description
            .clone()
            .expect("an export is chosen after it was described");
        let has_bitmaps = negotiated
            .contexts
            .iter()
            .any(|it| *it != protocol::Context::Allocation);
        if has_bitmaps && self.bitmaps_of != Some(disk_id(&volume)) {
            let why = "the export name now refers to a different volume or snapshot than when the dirty bitmaps were \
                 selected";
            return Err(EndReason::Closed(CloseReason::Refused(why.to_string())));
        }
        if !self
            .registration
            .register_disk(Disk::new(disk_id(&volume), &self.name, negotiated.info.read_only))
        {
            return Err(EndReason::Shutdown);
        }
        self.negotiated = Some(negotiated);
        cx.open(volume);
        Ok(())
    }

    /// Registers the client with the component that arbitrates exclusive access to the volume, and switches from the
    /// NBD handshake to the transmission phase.
    pub(super) fn start_transmission(&mut self, cx: &mut Context<'_>, volume: &VolumeDescription) {
        if let Some(state) = self.adopted.take() {
            return self.resume_transmission(cx, volume.id, &state);
        }
        let guest = self.name_guest(cx);
        let name = &volume.name;
        if guest.name == GuestName::NONE && !self.export.is_read_only(name) {
            let who = &guest.description;
            let effect = match self.lacks_id(volume) {
                true => format!("it may only read, unless you run `cairn volume set {name} --tcp-without-id`"),
                false => "it can't be fenced and could take the volume back from another client".to_string(),
            };
            tracing::warn!("{who} connected without a guest ID, so {effect}: connect with the export name `{name}:ID`");
        }
        self.export.roster.record_guest(volume.id, &guest);
        self.guest = guest;
        self.begin_session(cx, volume.id);
        if self.is_follower {
            self.claim_volume(cx);
        }
        let negotiated = self.negotiated.take().expect("a volume is opened when it is chosen");
        let rest = std::mem::take(self.handshake()).into_rest();
        self.channel.grow_receive_buffer();
        tracing::debug!(
            export = name,
            structured = negotiated.structured,
            "NBD connection established"
        );
        let mut transmission = Transmission::new(negotiated, &rest, TransmissionLimits::default());
        transmission.set_paused(self.registration.is_paused());
        self.stage = Stage::Transmission(Box::new(transmission));
    }

    /// Returns whether this is a TCP client that has identified its VM with an export name `VOLUME:ID`. Each connection
    /// of such a client acquires exclusive access to the volume separately, so that delayed writes on an older
    /// connection are fenced (D4).
    pub(super) fn is_remote(&self) -> bool {
        self.id.is_some() && matches!(self.caller, PeerOrigin::Tcp(_))
    }
}

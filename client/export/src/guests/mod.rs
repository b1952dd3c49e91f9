//! Management of this host's VMs, apart from their I/O: which disks they have plugged in, which VMs have died, and
//! which must be frozen for a snapshot.
//!
//! Connections record their guests in `roster`. This file reports that state to the metadata leader and carries out the
//! orders in its response. `qemu` finds the sockets that starting VMs are waiting for, and `domain_disks` the disks
//! that each VM may open. See "libvirt" in `DESIGN.md` for the rationale.

mod admission;
mod domain_disks;
mod domains;
mod freeze;
mod helper;
mod presence;
mod qemu;
mod reconnect;
mod roster;

use std::path::PathBuf;
use std::sync::Arc;

use cairn_api::MetaClient;
use cairn_api::internal::ReportGuestsRequest;
use cairn_proto::ids::ExportId;
use tokio::time::{Instant, sleep, timeout};

pub(crate) use self::admission::{CheckOutcome, ConnectCheck, GuestOrigin};
pub(crate) use self::domain_disks::{DomainCheck, DomainTable, DomainVerdict, LocalPeer};
use self::freeze::Freezes;
pub(crate) use self::freeze::FreezingGuests;
pub(crate) use self::presence::PresenceGuard;
pub(crate) use self::roster::{DomainProcess, PlugGuard, Roster};
use crate::control::{SocketOp, send_socket_request};
use crate::limits::{FULL_LOOK_EVERY, GUEST_REPORT_DEADLINE, GUEST_REPORT_PAUSE, OFFER_AGAIN, PROCESS_LOOK_PAUSE};
use crate::shared::ExportState;

/// Settings for libvirt integration, in which the export creates vhost-user sockets for VMs automatically.
#[derive(Clone, Debug)]
pub struct Libvirt {
    /// Directory in which the server remembers this host's VMs and their disk sizes across reboots. `None` disables
    /// persistence.
    pub state_dir: Option<PathBuf>,
    /// Path of the socket of the `cairn-libvirt` helper service.
    pub helper_socket: PathBuf,
}

/// Runs the background tasks for this host's VMs, for the lifetime of the export: reporting them to the metadata
/// leader, scanning for QEMU processes, and reconnecting disks. While a new export process takes over from an old one,
/// the tasks run only in the process that accepts connections.
pub(crate) async fn run_background_tasks(
    export: Arc<ExportState>,
    meta: MetaClient,
    id: ExportId,
    clients: Vec<[u8; 16]>,
) {
    let meta = meta.with_deadline(GUEST_REPORT_DEADLINE);
    // Connections wait for the list of domains in either process of a take-over.
    tokio::join!(
        domain_disks::run(&export),
        run_while_accepting(&export, meta, id, &clients)
    );
}

async fn run_while_accepting(export: &Arc<ExportState>, meta: MetaClient, id: ExportId, clients: &[[u8; 16]]) {
    loop {
        export.until_accepting(true).await;
        let work = async {
            tokio::join!(
                report(export, meta.clone(), id, clients),
                scan_processes(export),
                reconnect::run(export)
            )
        };
        tokio::select! {
            _ = work => {}
            () = export.until_accepting(false) => {}
        }
    }
}

async fn report(export: &Arc<ExportState>, meta: MetaClient, id: ExportId, clients: &[[u8; 16]]) {
    let roster = &export.roster;
    let mut contested = Vec::new();
    let mut freezes = Freezes::default();
    let mut domains = domains::DomainReads::default();
    let mut last_event = 0;
    let mut listed = Instant::now();
    loop {
        if listed.elapsed() >= OFFER_AGAIN {
            (last_event, listed) = (0, Instant::now());
        }
        contested.retain(|guest| roster.presence.is_gone(guest));
        let request = ReportGuestsRequest {
            client_ids: clients.iter().map(Vec::from).collect(),
            gone: std::mem::take(&mut contested),
            export_id: id.to_string(),
            plugged: roster.plugged(),
            dead: roster.dead(),
            freezes: freezes.responses(),
            domains: domains.responses(),
            volumes_after_event: export.config.libvirt.is_some().then_some(last_event),
        };
        match meta.report_guests(request).await {
            Ok(response) => {
                roster.handle_response(&response.forgotten);
                freezes.reconcile(export, response.freezes);
                domains.reconcile(export, response.domains);
                last_event = response.last_event;
                contested = response.contested;
                for name in response.volumes.into_iter().filter(|name| export.serves(name)) {
                    request_socket(export, name, SocketOp::Offer).await;
                }
            }
            Err(error) => tracing::debug!(%error, "can't report the connected guests to the metadata servers"),
        }
        let (busy, idle) = GUEST_REPORT_PAUSE;
        sleep(busy).await;
        if freezes.is_empty() && domains.is_empty() {
            let _ = timeout(idle, roster.changed.notified()).await;
        }
    }
}

/// Periodically scans the host's processes for VMs that have exited, and for new QEMU processes that need a vhost-user
/// socket. Works without the metadata servers.
async fn scan_processes(export: &Arc<ExportState>) {
    if export.config.libvirt.is_none() {
        return;
    }
    let mut search = qemu::ProcessScanner::default();
    for round in (0..FULL_LOOK_EVERY).cycle() {
        let shared = export.clone();
        let look = tokio::task::spawn_blocking(move || {
            if round == 0 {
                shared.roster.find_dead();
            }
            shared.roster.save();
            (search.needed_sockets(&shared.config, round == 0), search)
        });
        let Ok((needed, rest)) = look.await else { return };
        search = rest;
        if needed.is_unverified {
            export.domains.request();
        }
        for name in needed.names {
            request_socket(export, name, SocketOp::Require).await;
        }
        sleep(PROCESS_LOOK_PAUSE).await;
    }
}

async fn request_socket(export: &ExportState, name: String, operation: SocketOp) {
    if let Some(sockets) = export.vhost_sockets.get() {
        // The sockets frontend logs any failure itself.
        let _ = send_socket_request(sockets, name, operation).await;
    }
}

//! The VMs of this host, beside their I/O: which disks they have plugged in, which have died, and which to freeze.
//!
//! `roster` is what the connections note. This file tells it to the leader, and does what the leader answers. `qemu`
//! finds the sockets that starting VMs wait for. `DESIGN.md`, "libvirt", has the reasons.

mod freeze;
mod qemu;
mod reconnect;
mod roster;

use std::path::PathBuf;
use std::sync::Arc;

use cairn_api::MetaClient;
use cairn_api::internal::ReportGuestsRequest;
use cairn_proto::ids::ExportId;
use tokio::time::{Instant, sleep, timeout};

use self::freeze::Freezes;
pub(crate) use self::roster::{Link, Plug, Roster};
use crate::control::{Verb, ask_sockets};
use crate::limits::{FULL_LOOK_EVERY, GUEST_REPORT_DEADLINE, GUEST_REPORT_PAUSE, OFFER_AGAIN, PROCESS_LOOK_PAUSE};
use crate::shared::Shared;

/// The settings of an export that makes the vhost-user sockets for libvirt by itself.
#[derive(Clone, Debug)]
pub struct Libvirt {
    /// Where it remembers its guests and the sizes of their disks over a reboot.
    pub state_dir: Option<PathBuf>,
    /// The socket of the service `cairn-libvirt`.
    pub helper_socket: PathBuf,
}

/// Runs for as long as the export does. During a take-over only one of the two processes does this work.
pub(crate) async fn tend(export: Arc<Shared>, meta: MetaClient, id: ExportId) {
    let meta = meta.with_deadline(GUEST_REPORT_DEADLINE);
    loop {
        export.until_accepting(true).await;
        let work = async {
            tokio::join!(
                report(&export, meta.clone(), id),
                look_around(&export),
                reconnect::run(&export)
            )
        };
        tokio::select! {
            _ = work => {}
            () = export.until_accepting(false) => {}
        }
    }
}

async fn report(export: &Arc<Shared>, meta: MetaClient, id: ExportId) {
    let (roster, mut freezes) = (&export.roster, Freezes::default());
    let (mut last_event, mut listed) = (0, Instant::now());
    loop {
        if listed.elapsed() >= OFFER_AGAIN {
            (last_event, listed) = (0, Instant::now());
        }
        let request = ReportGuestsRequest {
            export_id: id.to_string(),
            plugged: roster.plugged(),
            dead: roster.dead(),
            freezes: freezes.answers(),
            volumes_after_event: export.config.libvirt.is_some().then_some(last_event),
        };
        match meta.report_guests(request).await {
            Ok(answer) => {
                roster.heard(&answer.forgotten);
                freezes.follow(export, answer.freezes);
                last_event = answer.last_event;
                for name in answer.volumes.into_iter().filter(|name| export.serves(name)) {
                    offer(export, name).await;
                }
            }
            Err(error) => tracing::debug!(%error, "can't report the guests"),
        }
        let (busy, idle) = GUEST_REPORT_PAUSE;
        sleep(busy).await;
        if freezes.is_empty() {
            let _ = timeout(idle, roster.changed.notified()).await;
        }
    }
}

/// Looks at the host's processes. This needs no metadata server.
async fn look_around(export: &Arc<Shared>) {
    if export.config.libvirt.is_none() {
        return;
    }
    let mut search = qemu::Search::default();
    for round in (0..FULL_LOOK_EVERY).cycle() {
        let shared = export.clone();
        let look = tokio::task::spawn_blocking(move || {
            if round == 0 {
                shared.roster.find_dead();
            }
            shared.roster.save();
            (search.wanted_sockets(&shared.config, round == 0), search)
        });
        let Ok((names, rest)) = look.await else { return };
        search = rest;
        for name in names {
            offer(export, name).await;
        }
        sleep(PROCESS_LOOK_PAUSE).await;
    }
}

async fn offer(export: &Shared, name: String) {
    if let Some(sockets) = export.vhost_sockets.get() {
        // The sockets log what fails.
        let _ = ask_sockets(sockets, name, Verb::Offer).await;
    }
}

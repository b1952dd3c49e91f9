//! Decides whether a client of a vhost-user socket may use it. With libvirt integration that depends on the client's
//! domain, so the client waits here. It does not occupy the socket meanwhile, or it could keep the rightful VM out.

use std::sync::{Arc, Weak};
use std::time::Duration;

use cairn_client::driver::socket::Stream;
use cairn_proto::time::Time;

use crate::guests::{DomainCheck, DomainVerdict, LocalPeer};
use crate::limits::{PLUG_CONFIRM_TIMEOUT, SOCKETS_PER_PROCESS_MAX, START_REFUSED_AFTER, UNCONFIRMED_CLIENTS_MAX};
use crate::shared::{ExportState, split_name};

/// A connection to a vhost-user socket that may be served.
pub(super) struct Admitted {
    /// Name of the socket.
    pub(super) name: String,
    pub(super) stream: Stream,
    pub(super) peer: LocalPeer,
    /// Set while the client's domain does not list the disk.
    pub(super) unconfirmed: Option<Confirmation>,
}

/// The wait for libvirt to list a disk under the domain of a client.
///
/// libvirt lists a hot-plugged disk only after QEMU has read its size. So any domain gets the size of any disk, but
/// nothing is read or written before the confirmation.
pub(super) struct Confirmation {
    check: DomainCheck,
    since: Time,
    restart_at: Time,
    /// Counts the client against `UNCONFIRMED_CLIENTS_MAX` for as long as it exists.
    _token: Arc<()>,
}

impl Confirmation {
    /// Returns whether the client's domain lists the socket `name` by now. The error is the reason for a rejection.
    pub(super) fn poll(&mut self, name: &str, now: Time) -> Result<bool, String> {
        let waited = now.saturating_since(self.since);
        match self.check.verdict() {
            DomainVerdict::Pending | DomainVerdict::Unavailable => Ok(false),
            DomainVerdict::Domain(disks) if disks.sockets.contains(name) => Ok(true),
            DomainVerdict::Domain(_) if waited < PLUG_CONFIRM_TIMEOUT => {
                if now >= self.restart_at {
                    self.restart_at = now + Duration::min(waited / 4, PLUG_CONFIRM_TIMEOUT / 8);
                    self.check.restart();
                }
                Ok(false)
            }
            _ => Err(format!("the client's libvirt domain does not have the disk `{name}`")),
        }
    }
}

/// The clients whose domain is not known yet.
#[derive(Default)]
pub(super) struct Applicants {
    /// Each of these has a `Confirmation`.
    waiting: Vec<Admitted>,
    /// The peer of each `Confirmation`, including those that have moved on to their connections.
    unconfirmed: Vec<(LocalPeer, Weak<()>)>,
}

impl Applicants {
    /// Authorizes a new client of the socket `name`. Returns `None` if the client has to wait for
    /// [`take_decided`](Self::take_decided). The error is the reason for a rejection.
    pub(super) fn add(
        &mut self,
        export: &ExportState,
        name: &str,
        stream: Stream,
        now: Time,
    ) -> Result<Option<Admitted>, String> {
        let peer = LocalPeer {
            user: cairn_wire::local::peer_user(&stream).map_err(|error| error.to_string())?,
            process: cairn_wire::local::peer_process(&stream),
        };
        let mut client = Admitted {
            name: name.to_string(),
            stream,
            peer,
            unconfirmed: None,
        };
        let disk = split_name(name).0;
        let authorization = export.authorize_user(peer.user)?;
        if authorization.may_open(&disk, None) {
            return Ok(Some(client));
        }
        if !authorization.depends_on_domain() {
            return Err(authorization.denial_message(&disk));
        }
        client.unconfirmed = Some(Confirmation {
            _token: self.reserve(peer)?,
            check: DomainCheck::start(&export.domains, peer),
            since: now,
            restart_at: now,
        });
        self.waiting.push(client);
        Ok(None)
    }

    /// Counts one more unconfirmed client. A user gets at most half of the places that the others leave.
    fn reserve(&mut self, peer: LocalPeer) -> Result<Arc<()>, String> {
        self.unconfirmed.retain(|(_, token)| token.strong_count() > 0);
        let peers = || self.unconfirmed.iter().map(|(other, _)| *other);
        let of_user = peers().filter(|other| other.user == peer.user).count();
        let of_process = peers().filter(|other| *other == peer).count();
        if self.unconfirmed.len() + of_user >= UNCONFIRMED_CLIENTS_MAX || of_process >= SOCKETS_PER_PROCESS_MAX {
            return Err(format!(
                "user {} has too many connections that are not authorized yet",
                peer.user
            ));
        }
        let token = Arc::new(());
        self.unconfirmed.push((peer, Arc::downgrade(&token)));
        Ok(token)
    }

    /// Removes the clients that need not wait any longer. An error has the socket's name and the reason for the
    /// rejection.
    pub(super) fn take_decided(&mut self, now: Time) -> Vec<Result<Admitted, (String, String)>> {
        let mut decided = Vec::new();
        for mut client in std::mem::take(&mut self.waiting) {
            let Some(confirmation) = &client.unconfirmed else {
                continue;
            };
            let is_late = now.saturating_since(confirmation.since) >= START_REFUSED_AFTER;
            let user = client.peer.user;
            match confirmation.check.verdict() {
                DomainVerdict::Domain(disks) => {
                    client.unconfirmed.take_if(|_| disks.sockets.contains(&client.name));
                    decided.push(Ok(client));
                }
                DomainVerdict::NoDomain => decided.push(Err((client.name, crate::access::no_domain_message(user)))),
                _ if is_late => decided.push(Err((client.name, "can't list the libvirt domains".to_string()))),
                _ => self.waiting.push(client),
            }
        }
        decided
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_process_or_user_exhausts_all_slots() {
        let mut applicants = Applicants::default();
        let mut fill = |user, process| {
            let process = Some(process);
            Vec::from_iter(std::iter::from_fn(|| {
                applicants.reserve(LocalPeer { user, process }).ok()
            }))
        };
        let first = fill(1, 1);
        assert_eq!(first.len(), SOCKETS_PER_PROCESS_MAX);
        let others = Vec::from_iter((2..20).flat_map(|process| fill(1, process)));
        assert_eq!(first.len() + others.len(), UNCONFIRMED_CLIENTS_MAX / 2);
        assert_eq!(fill(2, 20).len(), SOCKETS_PER_PROCESS_MAX);
        drop(first);
        assert_eq!(fill(1, 1).len(), SOCKETS_PER_PROCESS_MAX);
    }
}

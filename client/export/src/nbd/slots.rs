//! Limits on an export's NBD connections: in total, and per client, process and volume. Each connection occupies one
//! slot (`ConnectionSlot`).

use std::collections::BTreeSet;
use std::net::IpAddr;

use cairn_client::frontend::DiskId;
use cairn_proto::keys::Fingerprint;
use slab::Slab;

use crate::limits::{
    CONNECTIONS_PER_KEY_MAX, CONNECTIONS_PER_VOLUME_MAX, HANDSHAKES_PER_PROCESS_MAX, SNAPSHOTS_PER_CLIENT_MAX,
};

/// The identity against which per-client connection limits are counted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Client {
    User(u32),
    Certificate(Fingerprint),
    /// A TCP client without a certificate, identified by its IP address. Such clients are allowed only with the
    /// `plain_tcp` setting.
    Address(IpAddr),
}

#[derive(Clone, Copy)]
struct ConnectionSlot {
    client: Client,
    process: Option<u32>,
    /// The disk that this connection requested most recently.
    disk: Option<DiskId>,
}

/// The table of an export's authorized NBD connections, one slot each, which enforces the connection limits. Errors
/// from its methods are messages for the client.
#[derive(Default)]
pub(super) struct ConnectionSlots(Slab<ConnectionSlot>);

impl ConnectionSlots {
    fn of(&self, client: Client) -> impl Iterator<Item = &ConnectionSlot> {
        self.0
            .iter()
            .map(|(_, place)| place)
            .filter(move |place| place.client == client)
    }

    /// Allocates one of `total` connection slots to `client` and returns its key. As in a [`cairn_trust::pool`], this
    /// fails unless the client holds fewer slots than are still free, so that one client cannot take them all.
    pub(super) fn acquire(&mut self, total: usize, client: Client, process: Option<u32>) -> Result<usize, String> {
        let all = self.0.len();
        let own = self.of(client).count();
        if all + own >= total {
            return Err(format!(
                "too many connections: this client already uses {own} of the export's {all}; close some, or raise \
                 `nbd_connections` under [export]"
            ));
        }
        if matches!(client, Client::Certificate(_)) && own >= CONNECTIONS_PER_KEY_MAX {
            return Err(format!(
                "too many connections: {own} are already open with this certificate; close some"
            ));
        }
        let handshakes = self
            .of(client)
            .filter(|it| it.process == process && it.disk.is_none())
            .count();
        if process.is_some() && handshakes >= HANDSHAKES_PER_PROCESS_MAX {
            return Err(format!(
                "too many connections: this process already has {HANDSHAKES_PER_PROCESS_MAX} that are still in the \
                 NBD handshake; close some"
            ));
        }
        let disk = None;
        Ok(self.0.insert(ConnectionSlot { client, process, disk }))
    }

    /// Records that the connection in slot `key` has selected `disk`. Fails if the client would exceed its limit on
    /// connections per volume, or on open snapshots. For a read-only disk the per-volume limit applies per process,
    /// because many VMs of one user may read the same image.
    pub(super) fn assign_disk(&mut self, key: usize, disk: DiskId, is_read_only: bool) -> Result<(), String> {
        // Clear the slot so that it does not count against itself. After a rejection the client cannot continue with
        // its previous disk anyway.
        self.0[key].disk = None;
        let ConnectionSlot { client, process, .. } = self.0[key];
        let is_rival = |it: &&ConnectionSlot| it.disk == Some(disk) && (!is_read_only || it.process == process);
        if self.of(client).filter(is_rival).count() >= CONNECTIONS_PER_VOLUME_MAX {
            return Err(format!(
                "too many connections: this client already has {CONNECTIONS_PER_VOLUME_MAX} to this volume; close some"
            ));
        }
        let disks = self.of(client).filter_map(|it| it.disk).chain([disk]);
        if BTreeSet::from_iter(disks.filter(|disk| disk.1.is_some())).len() > SNAPSHOTS_PER_CLIENT_MAX {
            return Err(format!(
                "too many open snapshots: this client already has {SNAPSHOTS_PER_CLIENT_MAX}; close some"
            ));
        }
        self.0[key].disk = Some(disk);
        Ok(())
    }

    pub(super) fn release(&mut self, key: usize) {
        self.0.remove(key);
    }
}

#[cfg(test)]
mod tests {
    use cairn_proto::ids::{Layer, VolumeId};

    use super::*;
    use crate::limits::NBD_CONNECTIONS_DEFAULT;

    #[test]
    fn one_user_can_connect_a_thousand_vms_without_exhausting_slots_of_others() {
        let mut places = ConnectionSlots::default();
        let mut open = |user, process, volume: u32, layer: Option<u32>| {
            let key = places.acquire(NBD_CONNECTIONS_DEFAULT, Client::User(user), Some(process))?;
            places.assign_disk(key, (VolumeId(volume.into()), layer.map(Layer)), layer.is_some())
        };
        for vm in 1..=1024 {
            open(1, vm, vm, None).unwrap();
            open(1, vm, 0, Some(1)).unwrap();
        }
        assert!(open(1, 0, 0, None).unwrap_err().contains("`nbd_connections`"));
        let snapshots = (0..).take_while(|layer| open(2, 0, 0, Some(*layer)).is_ok());
        assert_eq!(snapshots.count(), SNAPSHOTS_PER_CLIENT_MAX);
        open(2, 0, 1, None).unwrap();
    }
}

//! Access control for the export: decides which volumes a client may open, based on its user id or TLS certificate.

use std::collections::{BTreeMap, BTreeSet};

use cairn_proto::ids::VolumeId;
use cairn_trust::{Identity, Peer, Role, TrustError};

/// Policy that decides which clients may connect to this NBD and vhost-user server, and which volumes they may open. By
/// default it admits the server's own user, root, and clients with a certificate.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Access {
    /// File permissions that control which users can connect to the Unix sockets.
    pub socket: SocketAccess,
    /// Volume name patterns that each user id may open over a Unix socket; `*` matches any text. Root and the export's
    /// own user may always open all volumes. `None` lets every user who can connect open all volumes, except
    /// with libvirt integration. There a process gets the disks of its own domain, and what this table adds.
    pub users: Option<BTreeMap<u32, Vec<String>>>,
    /// Whether TCP clients may connect without TLS. If so, any client that can reach the port can open all volumes.
    pub plain_tcp: bool,
    /// Whether vhost-user clients of any user may pass an arbitrary file, rather than only a sealed memfd or hugetlbfs
    /// file, as guest memory. Risky, because a page fault on a file on slow storage stalls the export.
    pub vhost_unsealed: bool,
}

/// File permissions of a Unix socket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SocketAccess {
    /// Permission bits; 0o600 by default. A client needs write permission to connect.
    pub mode: u32,
    /// Group id of the socket file. `None` means the group of the export process.
    pub group: Option<u32>,
}

impl Default for SocketAccess {
    fn default() -> SocketAccess {
        SocketAccess {
            mode: 0o600,
            group: None,
        }
    }
}

/// Authorization of one connection: the set of volumes that it may open.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Authorization {
    /// No volumes: the client has not authenticated, or was rejected.
    NoVolumes,
    /// All volumes of the export.
    AllVolumes,
    /// The volumes whose names match one of the patterns configured for this user id.
    User(u32, Vec<String>),
    /// For a process on an export with libvirt integration: the disks of its domain, and the volumes that match the
    /// patterns of its user.
    Domain {
        user: u32,
        patterns: Vec<String>,
        /// Exact names. A volume does not imply its snapshots here, nor a snapshot its volume.
        disks: BTreeSet<String>,
    },
    /// The volumes whose ids are listed in the client's certificate. Listing names instead would be unsafe:
    /// 1. Volume `vm1` is deleted.
    /// 2. Another tenant creates a volume `vm1`.
    /// 3. The old certificate opens the new volume.
    Certificate(Box<Peer>),
}

impl Authorization {
    /// Authorizes `user`, the peer of a Unix socket. On rejection, returns an error message for the client.
    pub(crate) fn for_user(access: &Access, own_user: u32, user: u32) -> Result<Authorization, String> {
        let Some(users) = access.users.as_ref().filter(|_| user != 0 && user != own_user) else {
            return Ok(Authorization::AllVolumes);
        };
        match users.get(&user) {
            Some(patterns) => Ok(Authorization::User(user, patterns.clone())),
            None => Err(format!(
                "user {user} is not permitted to open any volume on this export: add the user to [export.users]"
            )),
        }
    }

    /// Authorizes `user` on an export with libvirt integration, before the domain of its process is known.
    pub(crate) fn for_libvirt_user(access: &Access, own_user: u32, user: u32) -> Authorization {
        if user == 0 || user == own_user {
            return Authorization::AllVolumes;
        }
        let patterns = access.users.as_ref().and_then(|users| users.get(&user));
        Authorization::Domain {
            user,
            patterns: patterns.cloned().unwrap_or_default(),
            disks: BTreeSet::new(),
        }
    }

    /// Returns whether the libvirt domain of the client's process adds to this authorization.
    pub(crate) fn depends_on_domain(&self) -> bool {
        matches!(self, Authorization::Domain { .. })
    }

    /// Returns whether `[export.users]` lists volumes for a client whose authorization depends on its domain.
    pub(crate) fn has_patterns(&self) -> bool {
        matches!(self, Authorization::Domain { patterns, .. } if !patterns.is_empty())
    }

    /// Sets the disks of the client's domain, if the authorization depends on them.
    pub(crate) fn set_domain_disks(&mut self, names: BTreeSet<String>) {
        if let Authorization::Domain { disks, .. } = self {
            *disks = names;
        }
    }

    /// Authorizes a client by the certificate from its completed TLS handshake. On rejection, returns an error message
    /// for the client.
    pub(crate) fn for_certificate(identity: &Identity, certificate: Option<&[u8]>) -> Result<Authorization, String> {
        let knows_revoked = identity.is_revoked_known();
        match identity.check(certificate) {
            Ok(_) if !knows_revoked => Err(
                "this export has not yet received the list of revoked certificates: try again, or see `cairn status`"
                    .to_string(),
            ),
            Ok(peer) if peer.claims.roles.has(Role::Guest) => Ok(Authorization::Certificate(Box::new(peer))),
            Ok(peer) => Err(format!(
                "certificate `{}` does not have the guest role: {}",
                peer.claims.name,
                credential_hint("VOLUME")
            )),
            Err(TrustError::NoCertificate) => Err(format!(
                "this export requires a client certificate: {}",
                credential_hint("VOLUME")
            )),
            Err(distrust) => Err(distrust.to_string()),
        }
    }

    /// Returns the identity in the client's certificate, or `None` if the client did not present one.
    pub(crate) fn peer(&self) -> Option<&Peer> {
        match self {
            Authorization::Certificate(peer) => Some(peer),
            _ => None,
        }
    }

    /// Whether the client may open the volume. `id` is `None` if there is no such volume.
    pub(crate) fn may_open(&self, name: &str, id: Option<VolumeId>) -> bool {
        match self {
            Authorization::NoVolumes => false,
            Authorization::AllVolumes => true,
            Authorization::Domain { disks, .. } if disks.contains(name) => true,
            Authorization::User(_, patterns) | Authorization::Domain { patterns, .. } => patterns
                .iter()
                .any(|pattern| matches(pattern, volume_of(name)) || (pattern.contains('@') && matches(pattern, name))),
            Authorization::Certificate(peer) => id.is_some_and(|id| peer.claims.volumes.contains(&id)),
        }
    }

    /// Returns the error message for a volume that the client may not open. The message does not reveal whether the
    /// volume exists.
    pub(crate) fn denial_message(&self, name: &str) -> String {
        let name = name.escape_debug().to_string();
        match self {
            Authorization::User(user, _) => {
                format!("user {user} is not permitted to open `{name}`: add the volume to [export.users]")
            }
            Authorization::Domain { user, .. } => format!(
                "user {user} is not permitted to open `{name}`, which is not a disk of its libvirt domain: add the \
                 disk to the domain's definition first (`virsh attach-device --config`), or the volume to \
                 [export.users]"
            ),
            _ => format!(
                "the client has no certificate that grants access to `{name}`, and this export requires one: {}",
                credential_hint(volume_of(&name))
            ),
        }
    }
}

/// Returns the error message for a process of `user` that is not the QEMU of a libvirt domain.
pub(crate) fn no_domain_message(user: u32) -> String {
    format!(
        "user {user} is not permitted to open this volume from a process that is not a libvirt domain: add the user \
         and the volume to [export.users]"
    )
}

/// Returns the volume part of `VOLUME` or `VOLUME@SNAPSHOT`. Access to a volume implies access to its snapshots.
pub(crate) fn volume_of(name: &str) -> &str {
    name.split_once('@').map_or(name, |(volume, _)| volume)
}

fn credential_hint(volume: &str) -> String {
    format!(
        "an operator can create a guest certificate with `cairn access create NAME --role guest --volume {volume} \
         --pem DIR`"
    )
}

/// Returns whether `pattern` matches all of `name`. A `*` matches any text.
fn matches(pattern: &str, name: &str) -> bool {
    let mut parts = pattern.split('*');
    let first = parts.next().unwrap_or_default();
    let last = parts.next_back();
    let Some(last) = last else { return pattern == name };
    let middle = name.strip_prefix(first).and_then(|rest| rest.strip_suffix(last));
    middle.is_some_and(|middle| {
        parts
            .try_fold(middle, |rest, part| Some(rest.split_once(part)?.1))
            .is_some()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_matches_entire_names() {
        for (pattern, yes, no) in [
            ("vm-a", "vm-a", "vm-a1"),
            ("vm-a*", "vm-a", "xvm-a"),
            ("*-a", "vm-a", "vm-ab"),
            ("ab*ba", "abba", "aba"),
            ("a*b**c*d", "a1b2c3d", "acbd"),
        ] {
            assert!(matches(pattern, yes) && !matches(pattern, no), "{pattern}");
        }
    }

    #[test]
    fn volume_pattern_does_not_match_the_snapshot_part_of_a_name() {
        let pass = Authorization::User(6, vec!["*-a".to_string(), "db@*".to_string()]);
        let opens = ["vm-a@x", "db@x", "db", "vm-b@x-a"].map(|name| pass.may_open(name, None));
        assert_eq!(opens, [true, true, false, false]);
    }

    #[test]
    fn libvirt_domain_may_open_only_its_own_disks() {
        let access = Access::default();
        assert_eq!(
            Authorization::for_libvirt_user(&access, 5, 0),
            Authorization::AllVolumes
        );
        let mut pass = Authorization::for_libvirt_user(&access, 5, 6);
        assert!(!pass.may_open("db", None));
        pass.set_domain_disks(BTreeSet::from(["db".to_string(), "image@1".to_string()]));
        let opens = ["db", "image@1", "db@x", "image", "db2"].map(|name| pass.may_open(name, None));
        assert_eq!(opens, [true, true, false, false, false]);
    }

    #[test]
    fn user_table_restricts_everyone_except_root_and_the_export_process_user() {
        let mut access = Access::default();
        assert_eq!(Authorization::for_user(&access, 5, 6), Ok(Authorization::AllVolumes));
        access.users = Some(BTreeMap::new());
        assert!(Authorization::for_user(&access, 5, 6).is_err());
        assert_eq!(Authorization::for_user(&access, 5, 5), Ok(Authorization::AllVolumes));
        assert_eq!(Authorization::for_user(&access, 5, 0), Ok(Authorization::AllVolumes));
    }
}

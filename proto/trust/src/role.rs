//! The roles of principals. `meta/src/state/access/mod.rs` defines which calls each role may make.

use std::fmt;
use std::str::FromStr;

/// A role that a credential grants to its owner. Each value is a bit in the role sets stored in the metadata.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u16)]
pub enum Role {
    /// Administers the cluster.
    Operator = 1,
    /// May read the state of the cluster, but no volume data.
    Observer = 2,
    /// Reads and writes the volumes of its tenants.
    Hypervisor = 4,
    /// Creates, grows and deletes the volumes of its tenants.
    Provisioner = 8,
    /// Backs up the volumes of its tenants.
    Backup = 16,
    /// Runs a storage node, which serves devices.
    Node = 32,
    /// Holds the cluster key (the secret from which the cluster's signing key is derived), and may run a metadata
    /// server.
    Meta = 64,
    /// May open, over NBD, the volumes listed in its certificate.
    Guest = 128,
    /// Copies any volume to backup stores, and restores backups into new volumes.
    Mover = 256,
    /// Runs a shared console: opens sessions for people who enter their password, and has no other access.
    Console = 512,
}

impl Role {
    pub const ALL: [Role; 10] = {
        use Role::*;
        [
            Operator,
            Observer,
            Hypervisor,
            Provisioner,
            Backup,
            Node,
            Meta,
            Mover,
            Console,
            Guest,
        ]
    };

    /// Returns the role's name as used in CLI commands and certificates.
    pub fn as_str(self) -> &'static str {
        match self {
            Role::Operator => "operator",
            Role::Observer => "observer",
            Role::Hypervisor => "hypervisor",
            Role::Provisioner => "provisioner",
            Role::Backup => "backup",
            Role::Node => "node",
            Role::Meta => "meta",
            Role::Mover => "mover",
            Role::Console => "console",
            Role::Guest => "guest",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Role {
    type Err = String;

    fn from_str(text: &str) -> Result<Role, String> {
        let role = Role::ALL.into_iter().find(|role| role.as_str() == text);
        role.ok_or_else(|| format!("unknown role: choose from {}", Roles::of(&Role::ALL)))
    }
}

/// A set of roles, stored as a bit mask.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Roles(pub u16);

impl Roles {
    /// Creates a set that contains `roles`.
    pub fn of(roles: &[Role]) -> Roles {
        roles.iter().copied().fold(Roles(0), Roles::with)
    }

    /// Whether the role is in the set.
    pub fn has(self, role: Role) -> bool {
        self.0 & role as u16 != 0
    }

    /// Returns the set with `role` added.
    pub fn with(self, role: Role) -> Roles {
        Roles(self.0 | role as u16)
    }

    /// Returns the set with `role` removed.
    pub fn without(self, role: Role) -> Roles {
        Roles(self.0 & !(role as u16))
    }

    /// Iterates over the roles in the set, in the order of [`Role::ALL`].
    pub fn iter(self) -> impl Iterator<Item = Role> {
        Role::ALL.into_iter().filter(move |role| self.has(*role))
    }
}

impl fmt::Display for Roles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.iter().map(Role::as_str).collect::<Vec<_>>().join(","))
    }
}

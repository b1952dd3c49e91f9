//! Descriptions of a volume's NVMe hosts, shared by the command line and the console.

use crate::admin::{NvmeHost, NvmePath, NvmeTarget};

impl NvmeTarget {
    /// Returns the number of hosts as text, such as `2 NVMe hosts`. A host counts until it is fenced.
    pub fn hosts_summary(&self) -> String {
        match std::collections::BTreeSet::from_iter(self.hosts.iter().map(|host| &host.nqn)).len() {
            1 => "1 NVMe host".to_string(),
            count => format!("{count} NVMe hosts"),
        }
    }

    /// Returns the path whose export serves the volume now.
    pub fn serving_path(&self) -> Option<&NvmePath> {
        self.paths.iter().find(|path| path.serving)
    }
}

impl NvmeHost {
    /// Describes how the host proves its NQN, such as `secret, from 10.0.0.0/24`.
    pub fn access_summary(&self) -> String {
        let secret = if self.has_secret { "secret" } else { "no secret" };
        match self.from.is_empty() {
            true => format!("{secret}, from any address"),
            false => format!("{secret}, from {}", self.from.join(", ")),
        }
    }

    /// Describes whether the host may connect.
    pub fn state_summary(&self) -> &'static str {
        match (self.denied, self.unconfirmed) {
            (true, _) => "being fenced",
            (false, true) => "unconfirmed",
            (false, false) => "allowed",
        }
    }
}

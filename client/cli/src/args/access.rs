//! The arguments of `cairn access`.

use std::path::PathBuf;

use cairn_cli::config::Span;
use cairn_proto::ids::DeviceUuid;
use cairn_trust::Role;
use clap::{Args, Subcommand};

#[derive(Subcommand, Debug)]
pub(crate) enum AccessCommand {
    /// Create a credential for a host, a person, a tool or a guest
    Create(CreateAccess),
    /// List all credentials
    #[command(visible_alias = "ls", after_help = "Example:\n  cairn access list")]
    List,
    /// Give a credential a new key, without a pause for its owner
    Rotate(RotateAccess),
    /// Shut the owner of a credential out, at once
    Revoke(RevokeAccess),
    /// Print the certificate of the cluster's root, for Prometheus and curl
    #[command(after_help = "Example:\n  cairn access ca > cairn-ca.pem")]
    Ca,
    /// Let another host serve a device, after the disk was moved there
    AssignDevice(AssignDevice),
}

#[derive(Args, Debug)]
#[command(after_help = "\
Roles:
  operator     everything but running servers
  observer     sees the cluster, but no data
  provisioner  creates, grows and deletes volumes
  hypervisor   reads and writes volumes: runs `cairn export`
  backup       sees volumes and where their copies are
  node         runs `cairn node`
  meta         runs `cairn meta`; the file gets the cluster key, and with it all rights
  guest        opens the volumes of --volume over NBD with TLS

Examples:
  cairn access create host-4 --role node,hypervisor > host-4.cairn
  cairn access create csi --role provisioner --tenant shop --expires 90d --out csi.cairn
  cairn access create vm1-guest --role guest --volume vm1 --pem /etc/pki/vm1 --group kvm")]
pub(crate) struct CreateAccess {
    /// Its name: letters, digits, `-`, `_` and `.`, up to 64
    pub(crate) name: String,
    /// What its owner may do; separate several by commas
    #[arg(long = "role", value_name = "ROLE", value_delimiter = ',', required = true)]
    pub(crate) roles: Vec<Role>,
    /// Only the volumes of this tenant; may be repeated [default: all volumes]
    #[arg(long = "tenant", value_name = "NAME")]
    pub(crate) tenants: Vec<String>,
    /// A volume that the guest may open; may be repeated
    #[arg(long = "volume", value_name = "NAME")]
    pub(crate) volumes: Vec<String>,
    /// A DNS name or IP address under which NBD clients reach this host; may be repeated
    #[arg(long = "host", value_name = "HOST")]
    pub(crate) hosts: Vec<String>,
    /// When it ends, as 90d; not for the roles meta, node and hypervisor [default: never]
    #[arg(long, value_name = "TIME")]
    pub(crate) expires: Option<Span>,
    /// Revoke the credential that has this name already, at once
    #[arg(long)]
    pub(crate) replace: bool,
    /// Replace it even if a volume stops without its devices
    #[arg(long, requires = "replace")]
    pub(crate) force: bool,
    #[command(flatten)]
    pub(crate) to: Destination,
}

/// Where a new credential goes.
#[derive(Args, Debug)]
pub(crate) struct Destination {
    /// Write the credential to this file [default: standard output]
    #[arg(long, value_name = "FILE", conflicts_with = "pem")]
    pub(crate) out: Option<PathBuf>,
    /// Write ca-cert.pem, client-cert.pem and client-key.pem to this directory instead, for QEMU and libnbd
    #[arg(long, value_name = "DIR")]
    pub(crate) pem: Option<PathBuf>,
    /// Let this group read client-key.pem
    #[arg(long, value_name = "GROUP", requires = "pem")]
    pub(crate) group: Option<String>,
}

#[derive(Args, Debug)]
#[command(after_help = "\
Put the new file in the place of the old one. Running processes take it within 5 s, or at once on SIGHUP. The old key is
revoked an hour after they have changed. For guests, and for a key that may have leaked, say --finish.

Examples:
  cairn access rotate host-4 > host-4.cairn
  cairn access rotate vm1-guest --finish --yes")]
pub(crate) struct RotateAccess {
    /// Which credential
    pub(crate) name: String,
    /// When it ends, as 90d [default: after as long as the last time]
    #[arg(long, value_name = "TIME")]
    pub(crate) expires: Option<Span>,
    /// Make no new key: revoke the old key of the last rotation now
    #[arg(long, conflicts_with_all = ["expires", "out", "pem"])]
    pub(crate) finish: bool,
    /// Do not ask before --finish
    #[arg(long, short)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) to: Destination,
}

#[derive(Args, Debug)]
#[command(after_help = "\
Its connections are closed, its guests get I/O errors, and the copies on its devices are made anew elsewhere.

Example:
  cairn access revoke host-4")]
pub(crate) struct RevokeAccess {
    /// Which credential
    pub(crate) name: String,
    /// Do not ask. Needed where there is no terminal to ask on
    #[arg(long, short)]
    pub(crate) yes: bool,
    /// Even if a volume stops without its devices
    #[arg(long)]
    pub(crate) force: bool,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn access assign-device 3f2a61c0-8d1e-4b7a-9c55-0e6f1d2b7a44 host-5")]
pub(crate) struct AssignDevice {
    /// The device's UUID, as the log of its new node names it
    pub(crate) device: DeviceUuid,
    /// The credential of the new host
    pub(crate) name: String,
}

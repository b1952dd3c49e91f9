//! The arguments of the commands that pair clusters.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use cairn_api::limits::MIRROR_NAME_BYTES_MAX;
use cairn_cli::config::PEER_PORT;
use clap::{ArgGroup, Args};

use crate::args::host_port;

/// Pair this cluster with another one; run it on a mover's host in each
#[derive(Args, Debug)]
#[command(group = ArgGroup::new("side").required(true))]
#[command(after_help = "\
One cluster invites, and the other accepts. The invitation contains a private key: copy it securely, and delete it
afterwards. On a metadata host that has no mover yet, the command also starts one. Further movers of a cluster accept a
copy of the file that the command has installed for the first one.

Examples:
  cairn mirror pair b --peer-address mover1.b.example,mover2.b.example --invite invitation.cairn
  cairn mirror pair a --accept invitation.cairn")]
pub(crate) struct Pair {
    /// Name for the other cluster; use the same name on each mover of this cluster
    #[arg(value_parser = peer_name)]
    pub(super) name: String,
    /// Create a pairing, and write the other cluster's half to this new file
    #[arg(long, value_name = "FILE", group = "side", requires = "peer_address")]
    pub(super) invite: Option<PathBuf>,
    /// Addresses of the other cluster's movers, separated by commas; the default port is 7405
    #[arg(long, value_name = "HOST[:PORT]", value_delimiter = ',', value_parser = address, conflicts_with = "accept")]
    pub(super) peer_address: Vec<String>,
    /// Addresses at which the other cluster reaches this cluster's movers [default: that of this host's mover]
    #[arg(long, value_name = "HOST[:PORT]", value_delimiter = ',', value_parser = address, conflicts_with = "accept")]
    pub(super) address: Vec<String>,
    /// Install this invitation, and test the connection
    #[arg(long, value_name = "FILE", group = "side")]
    pub(super) accept: Option<PathBuf>,
    /// With --accept: do not test the connection
    #[arg(long, conflicts_with = "invite")]
    pub(super) no_check: bool,
    /// Replace an existing pairing of this name without a prompt
    #[arg(long, short)]
    pub(super) yes: bool,
    #[command(flatten)]
    pub(super) place: PeersDir,
}

/// Delete the pairing of this host's mover with another cluster; run it on each mover's host
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn mirror unpair b")]
pub(crate) struct Unpair {
    /// Name of the other cluster
    #[arg(value_parser = peer_name)]
    pub(super) name: String,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    pub(super) yes: bool,
    #[command(flatten)]
    pub(super) place: PeersDir,
}

/// The options that locate a mover's pairings.
#[derive(Args, Debug)]
pub(crate) struct PeersDir {
    /// Directory with the mover's pairings [default: `peers_dir`, or `peers` beside the configuration file]
    #[arg(long, value_name = "DIR")]
    pub(super) peers_dir: Option<PathBuf>,
    /// Use neither systemd nor root, on a host that was set up with the same option
    #[arg(long, value_name = "DIR", conflicts_with = "peers_dir")]
    pub(super) prefix: Option<PathBuf>,
}

/// Checks the name of a peer, which becomes part of a file name.
fn peer_name(text: &str) -> Result<String, String> {
    let is_valid = text.len() <= MIRROR_NAME_BYTES_MAX
        && text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    is_valid.then(|| text.to_string()).ok_or_else(|| {
        format!(
            "expected up to {MIRROR_NAME_BYTES_MAX} letters, digits, `-`, `_` or `.`, starting with a letter or digit"
        )
    })
}

/// Parses `HOST:PORT`, or `HOST` with the default port.
fn address(text: &str) -> Result<String, String> {
    let text = text.trim();
    if !text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:[]".contains(c)) {
        return Err("expected a host name or an IP address, with an optional port".to_string());
    }
    let full = match text.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(ip) => SocketAddr::new(ip, PEER_PORT).to_string(),
        Err(_) if text.contains(':') => host_port(text)?,
        Err(_) => host_port(&format!("{text}:{PEER_PORT}"))?,
    };
    match full.parse::<SocketAddr>() {
        Ok(parsed) if parsed.ip().is_unspecified() => Err("expected an address that other hosts can connect to".into()),
        _ => Ok(full),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_address_without_port_gets_the_default_port() {
        for (given, expected) in [
            ("b.example", "b.example:7405"),
            ("b.example:443", "b.example:443"),
            ("fd00::1", "[fd00::1]:7405"),
            ("[fd00::1]:443", "[fd00::1]:443"),
        ] {
            assert_eq!(address(given).unwrap(), expected);
        }
        for wrong in ["", "0.0.0.0", "b:port", "https://b:443"] {
            assert!(address(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn peer_name_rejects_path_traversal() {
        assert!(peer_name("site-b").is_ok());
        for wrong in ["", "../mover", "a/b", ".b"] {
            assert!(peer_name(wrong).is_err(), "{wrong}");
        }
    }
}

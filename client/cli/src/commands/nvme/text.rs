//! The text about a volume's NVMe target: its tables, and the commands with which a host connects.

use std::net::SocketAddr;
use std::path::Path;

use cairn_api::admin::NvmeTarget;
use cairn_proto::shell::{quote, quote_path};

use crate::commands::{health, or_dash};
use crate::output::Table;

/// Renders the identifiers, paths and hosts of `target`.
pub(crate) fn describe(target: &NvmeTarget) -> String {
    let mut hosts = Table::new(&["NVME HOST", "STATE", "ACCESS", "FAMILY", "CONNECTED TO"]);
    for host in &target.hosts {
        let connected = Some(host.connected.join(", ")).filter(|names| !names.is_empty());
        hosts.row([
            &host.nqn,
            host.state_summary(),
            &host.access_summary(),
            or_dash(&host.family),
            or_dash(&connected),
        ]);
    }
    format!("{}\n{}", identifiers_and_paths(target), hosts.render())
}

fn identifiers_and_paths(target: &NvmeTarget) -> String {
    let mut identifiers = Table::pairs();
    identifiers.row(["subsystem NQN", &target.subsystem_nqn]);
    identifiers.row(["UUID", &target.uuid]);
    let mut paths = Table::new(&["PATH", "ADDRESS", "STATE"]);
    for path in &target.paths {
        let state = health::state(path.state()) + if path.serving { ", serving" } else { "" };
        paths.row([&path.export, &path.address, &state]);
    }
    format!("{}\n{}", identifiers.render(), paths.render())
}

/// Explains how `host` connects to all paths. The commands read the secret from its file, so it is never printed.
pub(super) fn instructions(target: &NvmeTarget, host: &str, secret_file: Option<&Path>) -> String {
    let subsystem = quote(&target.subsystem_nqn);
    let host = quote(host);
    let file = secret_file.map(|path| match path.to_string_lossy().starts_with('-') {
        true => quote_path(Path::new(".").join(path)),
        false => quote_path(path),
    });
    let secret = file
        .as_ref()
        .map_or(String::new(), |file| format!(" --dhchap-secret \"$(cat {file})\""));
    let mut linux = String::new();
    let mut esxi = String::new();
    for address in target
        .paths
        .iter()
        .filter_map(|path| path.address.parse::<SocketAddr>().ok())
    {
        let ip = address.ip();
        let port = address.port();
        linux += &format!(
            "  nvme connect -t tcp -a {ip} -s {port} -n {subsystem} \\\n    \
             --hostnqn {host}{secret} --ctrl-loss-tmo=-1 --reconnect-delay=1\n"
        );
        esxi += &format!("  esxcli nvme fabrics connect -a ADAPTER -i {ip} -p {port} -s {subsystem}\n");
    }
    let (copy, esxi_secret) = match file {
        Some(file) => (format!("copy {file} to the host, and "), "configure the secret, and "),
        None => (String::new(), ""),
    };
    format!(
        "{}\nOn Linux, {copy}run as root:\n  modprobe nvme-tcp\n{linux}The disk is /dev/disk/by-id/nvme-uuid.{}\n\n\
         On ESXi (not tested), {esxi_secret}run with an ADAPTER from `esxcli nvme adapter list`:\n{esxi}",
        identifiers_and_paths(target),
        target.uuid
    )
}

#[cfg(test)]
pub(crate) mod tests {
    use cairn_api::admin::{NvmeHost, NvmePath, State};

    use super::*;

    /// Returns a target with two paths and one connected host.
    pub(crate) fn target() -> NvmeTarget {
        let path = |export: &str, address: &str, serving| NvmePath {
            export: export.to_string(),
            address: address.to_string(),
            state: State::Up.into(),
            serving,
        };
        NvmeTarget {
            subsystem_nqn: "nqn.s".to_string(),
            uuid: "0102".to_string(),
            paths: vec![
                path("host-1", "10.0.0.1:4420", false),
                path("host-2", "[fd00::2]:4421", true),
            ],
            hosts: vec![NvmeHost {
                nqn: "nqn.a".to_string(),
                has_secret: true,
                from: vec!["10.0.0.0/24".to_string()],
                connected: vec!["host-2".to_string()],
                ..Default::default()
            }],
            ..Default::default()
        }
    }

    #[test]
    fn hosts_and_paths_are_listed() {
        insta::assert_snapshot!(describe(&target()), @"
        subsystem NQN  nqn.s
        UUID           0102

        PATH    ADDRESS         STATE
        host-1  10.0.0.1:4420   up
        host-2  [fd00::2]:4421  up, serving

        NVME HOST  STATE    ACCESS                    FAMILY  CONNECTED TO
        nqn.a      allowed  secret, from 10.0.0.0/24  -       host-2
        ");
    }

    #[test]
    fn connect_commands_are_quoted_and_take_ipv6_without_brackets() {
        let text = instructions(&target(), "nqn.$(id)", Some(Path::new("-my secret")));
        for line in [
            r"  nvme connect -t tcp -a 10.0.0.1 -s 4420 -n nqn.s \",
            r"  nvme connect -t tcp -a fd00::2 -s 4421 -n nqn.s \",
            "    --hostnqn 'nqn.$(id)' --dhchap-secret \"$(cat './-my secret')\" --ctrl-loss-tmo=-1 \
             --reconnect-delay=1",
            "  esxcli nvme fabrics connect -a ADAPTER -i fd00::2 -p 4421 -s nqn.s",
        ] {
            assert!(text.lines().any(|it| it == line), "no `{line}` in\n{text}");
        }
        assert!(!instructions(&target(), "nqn.a", None).contains("secret"));
    }
}

//! NVMe over TCP in `cairn setup`: the options that enable it, and whether a running export has yet to open the port.

use std::net::{SocketAddr, TcpListener};

use cairn_cli::config::Config;
use cairn_ops::Failure;
use clap::Args;

use super::host::Service;
use super::plan::Plan;
use crate::serve::export::check_nvme;

#[derive(Args, Debug, Default)]
pub(super) struct NvmeOptions {
    /// Let this host's export serve NVMe over TCP on this address, such as 10.0.0.4:4420; requires --nvme-plain
    #[arg(long, value_name = "ADDR")]
    nvme_tcp: Option<SocketAddr>,
    /// Accept that NVMe over TCP is not encrypted
    #[arg(long, requires = "nvme_tcp")]
    nvme_plain: bool,
}

impl NvmeOptions {
    /// Adds the options to `config`. Fails if the export would refuse to start with the result.
    pub(super) fn apply(&self, config: &mut Config) -> Result<(), Failure> {
        let Some(address) = self.nvme_tcp else { return Ok(()) };
        let Some(export) = &mut config.export else {
            return Err(
                Failure::usage("--nvme-tcp requires this host to have the role `hypervisor`")
                    .hint("Omit --nvme-tcp, or give this host the role `hypervisor`, which runs an export."),
            );
        };
        if address.port() == 0 {
            return Err(Failure::usage("--nvme-tcp needs a fixed port").hint("The standard port is 4420."));
        }
        export.nvme_tcp = Some(address);
        export.nvme_plain |= self.nvme_plain;
        check_nvme(export.nvme_plain, export.read_only, &export.volumes)
    }
}

/// Returns the address on which the export of `config` serves NVMe.
pub(super) fn address(config: &Config) -> Option<SocketAddr> {
    config.export.as_ref()?.nvme_tcp
}

/// Whether the running export must be replaced to serve NVMe on the planned address. The port is tested too, because
/// an interrupted run may have written the configuration already.
pub(super) fn needs_reload(plan: &Plan) -> bool {
    let is_new = |planned| address(&plan.before) != Some(planned) || TcpListener::bind(planned).is_ok();
    !plan.relocation.is_pending
        && address(&plan.config).is_some_and(is_new)
        && plan.host.is_in_state("active", Service::Export)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::setup::plan::{Purpose, ports};

    fn applied(sections: &str, address: &str, nvme_plain: bool) -> Result<Config, Failure> {
        let mut config = Config::parse(Path::new("cairn.toml"), &format!("version = 1\n{sections}")).unwrap();
        let nvme_tcp = address.parse().ok();
        NvmeOptions { nvme_tcp, nvme_plain }.apply(&mut config).map(|()| config)
    }

    #[test]
    fn nvme_port_is_listed_and_kept_when_setup_is_rerun() {
        let config = applied("[export]", "10.1.0.4:4420", true).unwrap();
        let listed = Vec::from_iter(ports(&config).iter().map(|it| (it.purpose, it.address.port())));
        assert_eq!(listed, [(Purpose::Nvme, 4420)]);
        let written = "[export]\nnvme_tcp = '10.1.0.4:4420'\nnvme_plain = true";
        assert_eq!(applied(written, "", false).unwrap(), config);
    }

    #[test]
    fn a_configuration_that_the_export_cannot_serve_is_refused() {
        for (sections, address, is_plain, message) in [
            ("", "10.1.0.4:4420", true, "`hypervisor`"),
            ("[export]", "10.1.0.4:4420", false, "not encrypted"),
            ("[export]", "10.1.0.4:0", true, "fixed port"),
            ("[export]\nread_only = true", "10.1.0.4:4420", true, "read-only"),
        ] {
            let failure = applied(sections, address, is_plain).unwrap_err();
            assert!(failure.message.contains(message), "{failure}");
        }
    }
}

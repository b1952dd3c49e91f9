//! The shared console in `cairn setup`: whether a host gets one, and where people find it.

use std::io::Read as _;

use cairn_cli::config::ConsoleSection;
use cairn_console::OWN_CERTIFICATE_FILE;
use cairn_meta::limits::PRINCIPAL_NAME_BYTES_MAX;
use cairn_ops::Failure;
use cairn_trust::limits::SECRET_FILE_BYTES_MAX;
use cairn_trust::{atomic_file, browser_certificate};
use clap::Args;

use super::host::Service;
use super::plan::Plan;

/// The port of the shared console.
pub(super) const CONSOLE_PORT: u16 = 7480;

#[derive(Args, Debug, Default)]
pub(super) struct ConsoleOptions {
    /// Start the shared console on a metadata host that has none [default on a new metadata host with systemd]
    #[arg(long)]
    console: bool,
    /// Do not start the shared console on a new metadata host
    #[arg(long, conflicts_with = "console")]
    no_console: bool,
}

impl ConsoleOptions {
    /// Returns whether this run adds a console to the host. Only the run that adds the metadata server does so by
    /// default, so `--no-console` need not be repeated.
    pub(super) fn adds_console(&self, plan: &Plan) -> Result<bool, Failure> {
        let has_meta = plan.services().any(|service| service == Service::Meta);
        if self.console && !has_meta && plan.services().all(|service| service != Service::Console) {
            return Err(Failure::usage("--console needs a metadata host, which issues the credential").hint(
                "On a metadata host, run `cairn access create HOST-console --role console --out console.cairn`. Then \
                 run `cairn setup join console.cairn` here.",
            ));
        }
        let is_default = has_meta && plan.before.meta.is_none() && plan.host.has_systemd;
        let adds_console = self.console || (is_default && !self.no_console);
        let name = plan.principal(Service::Console);
        if adds_console && name.len() > PRINCIPAL_NAME_BYTES_MAX {
            return Err(
                Failure::usage(format!("`{name}` is too long for the credential of the console"))
                    .hint("Choose a shorter name, or pass --no-console."),
            );
        }
        Ok(adds_console)
    }
}

/// Returns the address at which browsers open this host's console.
pub(super) fn url(plan: &Plan) -> Option<String> {
    let ConsoleSection { listen, names, .. } = plan.config.console.as_ref()?;
    let listen = (*listen)?;
    Some(match names.first() {
        Some(name) if name.contains(':') => format!("https://[{name}]:{}/", listen.port()),
        Some(name) => format!("https://{name}:{}/", listen.port()),
        None if listen.ip().is_unspecified() => format!("https://{}:{}/", crate::serve::host_name(), listen.port()),
        None => format!("https://{listen}/"),
    })
}

/// Returns the SHA-256 of the certificate that the console has made for itself, if it has started and uses one.
pub(super) fn fingerprint(plan: &Plan) -> Option<String> {
    let section = plan.config.console.as_ref().filter(|it| it.tls_cert.is_none())?;
    let path = plan.host.etc().join(section.dir.as_ref()?).join(OWN_CERTIFICATE_FILE);
    // The service can write this directory, and a pipe would block.
    path.symlink_metadata().ok().filter(|found| found.is_file())?;
    let file = atomic_file::no_follow().read(true).open(path).ok()?;
    let mut pem = Vec::new();
    file.take(SECRET_FILE_BYTES_MAX as u64).read_to_end(&mut pem).ok()?;
    browser_certificate::fingerprint(&pem)
}

/// Returns the paragraph about the console for the end of `cairn setup`. Empty if the host has none.
pub(super) fn summary(plan: &Plan) -> String {
    let Some(url) = url(plan) else {
        return String::new();
    };
    let certificate = fingerprint(plan).map(|hash| format!("  SHA-256 of its certificate:  {hash}\n"));
    format!(
        "\nThe console is at {url}\n{}  to add a person, run:        cairn access create NAME --role operator \
         --password\n",
        certificate.unwrap_or_default()
    )
}

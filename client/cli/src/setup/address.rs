//! Gives a host a new IP address, or new addresses of the metadata servers.
//!
//! A marker file exists from before the configuration changes until the services use it. *Otherwise:* 1. The command
//! is killed after it has written the configuration. 2. The next run finds the new address there, and has nothing to
//! do. 3. The services still listen on the old address.

use std::net::{IpAddr, SocketAddr, UdpSocket};

use cairn_cli::config::Config;
use cairn_ops::Failure;
use cairn_trust::Credential;

use super::host::{Service, systemctl};
use super::plan::Plan;

/// The change of addresses that a run of `cairn setup` makes or completes.
#[derive(Default)]
pub(super) struct Relocation {
    /// Whether the services have yet to be restarted on this host's new address.
    pub(super) is_pending: bool,
    /// The address that this run replaces in the configuration.
    pub(super) old: Option<IpAddr>,
    /// The addresses of the metadata servers from `--meta`.
    pub(super) meta: Vec<String>,
    /// Whether the metadata servers can't elect a leader before other hosts have got their new addresses too.
    pub(super) precedes_quorum: bool,
}

impl Relocation {
    /// Whether the host may have lost the address at which its metadata server listens.
    pub(super) fn has_lost_address(&self) -> bool {
        self.is_pending && self.old.is_none_or(|old| UdpSocket::bind((old, 0)).is_err())
    }
}

/// Returns `config` with `new` in place of `old` in every `IP:PORT`.
pub(super) fn moved(config: &Config, old: IpAddr, new: IpAddr) -> Result<Config, Failure> {
    let failed = |error: String| Failure::failed(format!("can't change the address in the configuration: {error}"));
    let mut value = toml::Value::try_from(config).map_err(|error| failed(error.to_string()))?;
    replace_in(&mut value, old, new);
    let moved = value.try_into::<Config>().map_err(|error| failed(error.to_string()))?;
    // The arguments of a key's command are not Cairn's addresses.
    Ok(Config {
        keys: config.keys.clone(),
        ..moved
    })
}

fn replace_in(value: &mut toml::Value, old: IpAddr, new: IpAddr) {
    match value {
        toml::Value::String(text) => {
            if let Some(address) = text.parse::<SocketAddr>().ok().filter(|it| it.ip() == old) {
                *text = SocketAddr::new(new, address.port()).to_string();
            }
        }
        toml::Value::Array(items) => items.iter_mut().for_each(|item| replace_in(item, old, new)),
        toml::Value::Table(table) => table.iter_mut().for_each(|(_, item)| replace_in(item, old, new)),
        _ => {}
    }
}

/// Returns the addresses that the credential files must list, so that the services find the metadata servers.
fn required(plan: &Plan) -> Vec<String> {
    let own = plan.advertised(Service::Meta).filter(|_| plan.relocation.is_pending);
    plan.relocation.meta.iter().cloned().chain(own).collect()
}

/// Puts those of `addresses` that `credential` lacks at the front of its list. Returns whether there were any. The
/// services drop the outdated ones when they have reached the cluster.
pub(super) fn add_to(credential: &mut Credential, addresses: &[String]) -> bool {
    let before = credential.meta.len();
    for address in addresses.iter().rev() {
        if !credential.meta.contains(address) {
            credential.meta.insert(0, address.clone());
        }
    }
    credential.meta.len() > before
}

/// Whether an installed credential file lacks a required address.
pub(super) fn are_files_outdated(plan: &Plan) -> bool {
    let addresses = required(plan);
    let mut files = plan
        .services()
        .map(|service| Credential::load(plan.host.credential(service)));
    files.any(|file| file.is_ok_and(|mut file| add_to(&mut file, &addresses)))
}

pub(super) fn update_files(plan: &mut Plan) -> Result<(), Failure> {
    let addresses = required(plan);
    for service in plan.services() {
        let path = plan.host.credential(service);
        let mut file = Credential::load(&path)?;
        if add_to(&mut file, &addresses) {
            file.save(&path).map_err(|error| Failure::unwritable(&path, &error))?;
        }
        plan.credentials.insert(service, file);
    }
    Ok(())
}

/// Makes `service` listen on the addresses of the configuration. A running export hands its guests over to a new
/// process, so that they stay connected.
pub(super) fn restart(plan: &Plan, service: Service) -> Result<(), Failure> {
    if service != Service::Export || !plan.host.is_in_state("active", service) {
        return systemctl(&["restart"], service).map(drop);
    }
    // A reload keeps the process if this file says that it runs the installed program.
    super::steps::remove(&plan.host.root.join("run/cairn/program"))?;
    match plan.relocation.precedes_quorum {
        true => systemctl(&["reload", "--no-block"], service).map(drop),
        false => systemctl(&["reload"], service).map(drop),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn address_change_rewrites_only_this_hosts_addresses_in_the_config() {
        let config = |own: &str| {
            let text = format!(
                "version = 1\n[cluster]\nmeta = ['{own}:7401', '10.0.0.22:7401']\n[node]\nlisten = '{own}:7402'\n\
                 advertise = '{own}:8402'\nmetrics = '127.0.0.1:9402'\nmemory = '1GiB'\ndevices = ['/dev/sdb']\n\
                 [export]\nnbd_tcp = '{own}:10809'\n[keys.a]\ncommand = ['vault', '10.0.0.2:8200']\n"
            );
            Config::parse(Path::new("cairn.toml"), &text).unwrap()
        };
        let moved = moved(&config("10.0.0.2"), [10, 0, 0, 2].into(), "fd00::2".parse().unwrap());
        assert_eq!(moved.unwrap(), config("[fd00::2]"));
    }
}

//! `cairn volume allow`: lets a host use a volume over NVMe/TCP, and prints how it connects.

use std::path::PathBuf;

use cairn_api::admin::{AllowHostRequest, NvmeHost, NvmeTarget, State, VolumeSelector};
use cairn_api::{Json, MetaClient};
use cairn_ops::Failure;
use cairn_ops::volumes::{failed, look_up, retry_while_in_use};
use clap::Args;

use super::secret::SecretFile;
use super::{host_nqn, text};
use crate::args::Global;
use crate::output;

#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("secret").required(true))]
#[command(after_help = "\
Prints the commands with which the host connects. The data is not encrypted on the network. A volume with NVMe hosts
refuses all other guests. A second host needs a shared volume, or the same --family.

Repeating the command replaces the host's secret and networks for new connections, and adds paths through new exports.

Examples:
  cairn volume allow demo --host nqn.2014-08.com.example:db1 --secret-out db1.secret
  cairn volume allow datastore --host nqn.2014-08.com.example:esx1 --no-secret --from 10.0.0.31/32")]
pub(crate) struct AllowHost {
    /// Volume name
    name: String,
    /// NQN of the host, from /etc/nvme/hostnqn or `esxcli nvme info get`
    #[arg(long, value_name = "NQN", value_parser = host_nqn)]
    host: String,
    /// Generate a secret for the host, and write it to this file; if the file exists, use the secret in it
    #[arg(long, value_name = "FILE", group = "secret")]
    secret_out: Option<PathBuf>,
    /// Use the secret in this file, such as one from `nvme gen-dhchap-key`
    #[arg(long, value_name = "FILE", group = "secret")]
    secret_file: Option<PathBuf>,
    /// Identify the host only by its NQN and its address; requires --from
    #[arg(long, group = "secret", requires = "from")]
    no_secret: bool,
    /// Network or IP address from which the host may connect; may be repeated [default: any]
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    from: Vec<String>,
    /// Allow the host together with others that have this ID, as for the live migration of a VM
    #[arg(long, value_name = "ID")]
    family: Option<String>,
}

pub(crate) async fn run(global: &Global, meta: &MetaClient, args: &AllowHost) -> Result<(), Failure> {
    let before = look_up(meta, "allow a host on", &args.name).await?;
    // The secret is durable before the request, because the cluster never returns it.
    let file = match &args.secret_out {
        Some(path) => Some(SecretFile::read_or_create(path)?),
        None => args.secret_file.as_deref().map(SecretFile::read).transpose()?,
    };
    let request = AllowHostRequest {
        volume: VolumeSelector::id(before.id),
        host: args.host.clone(),
        secret: file.as_ref().map(|file| file.secret.to_text().to_string()),
        from: args.from.clone(),
        family: args.family.clone(),
    };
    let target = match retry_while_in_use(async || meta.allow_host(request.clone()).await).await {
        Ok(target) => target,
        Err(error) => {
            let failure = failed(meta, format!("allow the host on volume `{}`", args.name), &error);
            if error.outcome_unknown {
                return Err(failure.add_hint("It is safe to repeat this command.".to_string()));
            }
            if let Some(file) = file {
                file.discard_if_new();
            }
            return Err(failure);
        }
    };
    let is_new_secret = file.as_ref().is_some_and(SecretFile::is_new);
    let path = file.map(|file| file.path);
    let mut former = before.nvme.iter().flat_map(|it| &it.hosts);
    let former = former.find(|it| it.nqn == args.host && !it.denied);
    let changes = former.map(|former| change_warnings(former, &request, is_new_secret));
    for warning in changes.into_iter().flatten().chain(path_warning(&target)) {
        output::print_stderr(format!("warning: {warning}"));
    }
    output::show(global.json, &Json(&target), || {
        let instructions = text::instructions(&target, &args.host, path.as_deref());
        format!("allowed host {} on volume {}\n\n{instructions}", args.host, before.name)
    })
}

/// Returns warnings about the ways in which `request` locks out or exposes a host that was already allowed.
fn change_warnings(former: &NvmeHost, request: &AllowHostRequest, is_new_secret: bool) -> Vec<&'static str> {
    let mut warnings = Vec::new();
    if is_new_secret || (request.secret.is_some() && !former.has_secret) {
        warnings.push("the host has a new secret: install it there now, or its next reconnect fails");
    }
    if former.has_secret && request.secret.is_none() {
        warnings.push("the host no longer needs a secret");
    }
    if !former.from.is_empty() && request.from.is_empty() {
        warnings.push("the host may now connect from any address: repeat the command with --from to restrict it");
    }
    warnings
}

fn path_warning(target: &NvmeTarget) -> Option<&'static str> {
    if target.paths.len() == 1 {
        return Some(
            "the volume has only one path, so its I/O waits while that export is down: serve NVMe from a second \
             export, and repeat this command",
        );
    }
    let is_any_down = target.paths.iter().any(|path| path.state() == State::Down);
    is_any_down.then_some("a path is down: connect the host to it when its export is back")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allowing_a_host_again_warns_only_if_its_secret_or_addresses_change() {
        let former = &text::tests::target().hosts[0];
        let same = AllowHostRequest {
            secret: Some(String::new()),
            from: former.from.clone(),
            ..Default::default()
        };
        assert!(change_warnings(former, &same, false).is_empty());
        assert!(change_warnings(former, &same, true)[0].contains("new secret"));
        assert_eq!(change_warnings(former, &AllowHostRequest::default(), false).len(), 2);
    }

    #[test]
    fn missing_redundancy_gets_a_warning() {
        let mut target = text::tests::target();
        assert_eq!(path_warning(&target), None);
        target.paths[1].set_state(State::Down);
        assert!(path_warning(&target).unwrap().contains("a path is down"));
        target.paths.pop();
        assert!(path_warning(&target).unwrap().contains("only one path"));
    }
}

//! Determines which cluster a command addresses and with which credential. Command-line flags take precedence over
//! environment variables, which take precedence over files.

use std::path::{Path, PathBuf};

use cairn_api::MetaClient;
use cairn_cli::config::Config;
use cairn_ops::{Failure, FailureKind, Ops};
use cairn_trust::secret_file::SecretError;
use cairn_trust::{Credential, Role, TrustError};

use crate::args::Global;
use crate::limits::META_DEADLINE;

/// Environment variable that holds the path of the configuration file.
pub(crate) const CONFIG_VARIABLE: &str = "CAIRN_CONFIG";
/// Environment variable that holds the path of the credential file.
pub(crate) const CREDENTIAL_VARIABLE: &str = "CAIRN_CREDENTIAL";

/// Paths searched, in order, when no configuration file is specified: the file that `cairn dev` creates, then the
/// system-wide file.
const DEFAULT_FILES: [&str; 2] = ["cairn-data/cairn.toml", "/etc/cairn/cairn.toml"];
/// Paths searched, in order, when no credential file is specified and `~/.config/cairn/credential` is not readable.
const HOST_CREDENTIALS: [&str; 4] = [
    "/etc/cairn/meta.cairn",
    "/etc/cairn/credential",
    "/etc/cairn/export.cairn",
    "/etc/cairn/node.cairn",
];

fn variable(name: &str) -> Option<PathBuf> {
    std::env::var_os(name)
        .filter(|value| !value.is_empty())
        .map(PathBuf::from)
}

fn config_path(global: &Global) -> Option<PathBuf> {
    global.config.clone().or_else(|| variable(CONFIG_VARIABLE))
}

fn load_config(path: Option<PathBuf>) -> Result<Config, Failure> {
    Ok(path.map(|path| Config::load(&path)).transpose()?.unwrap_or_default())
}

/// Loads the configuration file given by `--config` or `CAIRN_CONFIG`, or returns defaults. For server processes, which
/// never search the default locations.
pub(crate) fn named_config(global: &Global) -> Result<Config, Failure> {
    load_config(config_path(global))
}

/// Loads the configuration for an administration command: the file given by `--config` or `CAIRN_CONFIG`, otherwise the
/// first of `DEFAULT_FILES` that exists.
pub(crate) fn command_config(global: &Global) -> Result<Config, Failure> {
    if let Some(path) = config_path(global) {
        return load_config(Some(path));
    }
    let mut found = load_config(DEFAULT_FILES.iter().map(PathBuf::from).find(|path| path.exists()))?;
    // A file found by searching may describe a different cluster than the explicitly given credential, so ignore its
    // server addresses.
    if credential_path(global, &Config::default()).is_some() {
        found.cluster.meta.clear();
    }
    Ok(found)
}

/// Returns the credential path given by `--credential`, `CAIRN_CREDENTIAL` or the configuration, in that order of
/// precedence.
pub(crate) fn credential_path(global: &Global, config: &Config) -> Option<PathBuf> {
    let named = global.credential.clone().or_else(|| variable(CREDENTIAL_VARIABLE));
    named.or_else(|| config.cluster.credential.clone())
}

/// A loaded credential together with the path of its file.
#[derive(Clone, Debug)]
pub(crate) struct LoadedCredential {
    pub(crate) path: PathBuf,
    /// The loaded credential. The metadata server addresses listed in its file are replaced by those from `--meta` or
    /// the configuration, if either lists any.
    pub(crate) credential: Credential,
    /// True if the metadata server addresses in `credential` come from the credential file itself, and not from
    /// `--meta`, the configuration or the address cache in the state directory.
    pub(crate) has_own_addresses: bool,
    /// True if the addresses are those of the credential file together with those of the cache in the state directory.
    pub(crate) has_cached_addresses: bool,
}

/// Locates and loads the credential file, and applies any override of the metadata server addresses. Fails if no
/// address is known.
pub(crate) fn credential(global: &Global, config: &Config) -> Result<LoadedCredential, Failure> {
    let (path, mut credential) = match credential_path(global, config) {
        Some(path) => (path.clone(), Credential::load(path)?),
        None => {
            let own = variable("HOME").map(|home| home.join(".config/cairn/credential"));
            first_readable(own.as_deref().into_iter().chain(HOST_CREDENTIALS.map(Path::new)))?
        }
    };
    let overrides = [&global.meta, &config.cluster.meta]
        .into_iter()
        .find(|overrides| !overrides.is_empty());
    if let Some(overrides) = overrides {
        credential.meta.clone_from(overrides);
    } else if let Some(dir) = &config.cluster.state_dir {
        crate::members::load_cached(dir, &mut credential);
    }
    if credential.meta.is_empty() {
        return Err(Failure::usage(format!(
            "no metadata server address is configured in {}",
            path.display()
        ))
        .hint("Set `meta = [\"HOST:PORT\"]` in that file, or pass --meta HOST:PORT,..."));
    }
    Ok(LoadedCredential {
        path,
        credential,
        has_own_addresses: overrides.is_none() && config.cluster.state_dir.is_none(),
        has_cached_addresses: overrides.is_none() && config.cluster.state_dir.is_some(),
    })
}

/// Formats `cluster` for the messages of a command that needs no credential. Includes the cluster's name if the usual
/// search finds a credential of that cluster.
pub(crate) fn describe_cluster(global: &Global, cluster: cairn_proto::ids::ClusterId) -> String {
    match command_config(global).and_then(|config| credential(global, &config)) {
        Ok(found) if found.credential.cluster == cluster => found.credential.describe_cluster(),
        _ => cluster.to_string(),
    }
}

fn first_readable<'a>(paths: impl Iterator<Item = &'a Path>) -> Result<(PathBuf, Credential), Failure> {
    for path in paths {
        match Credential::load(path) {
            Err(SecretError::Unreadable(_, error)) if !cairn_wire::file_system::is_transient(&error) => {}
            loaded => return Ok((path.to_path_buf(), loaded?)),
        }
    }
    Err(
        Failure::new(FailureKind::Denied, TrustError::NoCertificate.to_string()).hint(
            "Start a local cluster with `cairn dev` and select it with --config DIR/cairn.toml, or create a cluster \
             with `cairn meta init`.",
        ),
    )
}

/// Creates a metadata client for an administration command. If `credential` contains the cluster's root signing key, as
/// a metadata server's credential does, the client authenticates with an operator certificate that it signs itself with
/// that key.
pub(crate) fn client_of(credential: &Credential) -> MetaClient {
    MetaClient::of(credential.self_issued(Role::Operator).as_ref().unwrap_or(credential))
}

/// Creates a metadata client for the cluster selected by the global options, with `META_DEADLINE` as its request
/// deadline.
pub(crate) fn meta_client(global: &Global) -> Result<MetaClient, Failure> {
    let found = credential(global, &command_config(global)?)?;
    Ok(client_of(&found.credential).with_deadline(META_DEADLINE))
}

/// Builds the `Ops` context (metadata client, credential, keys and progress reporting) for volume operations such as
/// copy, import and snapshot.
pub(crate) fn ops(global: &Global) -> Result<Ops, Failure> {
    let config = command_config(global)?;
    let credential = credential(global, &config)?.credential;
    Ok(Ops {
        meta: client_of(&credential).with_deadline(META_DEADLINE),
        // A metadata host's own credential may lack a role that can attach volumes, so use a self-issued operator
        // certificate if possible.
        credential: credential.self_issued(Role::Operator).unwrap_or(credential),
        keys: config.keks(),
        host: crate::serve::host_name(),
        observer: std::sync::Arc::new(crate::commands::progress::TerminalProgress),
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// The credential of a host that does everything, in a cluster at `h:1`.
    pub(crate) fn host(name: &str) -> Credential {
        let mut bootstrap = cairn_meta_server::Bootstrap::new(1, "h:1").unwrap();
        bootstrap
            .principal(name, &[Role::Meta, Role::Node, Role::Hypervisor], &[])
            .unwrap()
    }

    #[test]
    fn command_line_overrides_config_which_overrides_credential() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str| {
            host(name).save(&dir.path().join(name)).unwrap();
            Some(dir.path().join(name))
        };
        let mut global = Global::default();
        let mut config = Config::default();
        let found = |global: &Global, config: &Config| {
            let found = credential(global, config).unwrap().credential;
            format!("{} {}", found.name, found.meta[0])
        };
        (global.credential, config.cluster.credential) = (file("flag"), file("configured"));
        assert_eq!(found(&global, &config), "flag h:1");
        config.cluster.meta = vec!["configured:1".into()];
        assert_eq!(found(&global, &config), "flag configured:1");
        global.meta = vec!["flag:1".into()];
        assert_eq!(found(&global, &config), "flag flag:1");

        let paths = ["missing", "configured", "flag"].map(|name| dir.path().join(name));
        let first = |count| first_readable(paths.iter().map(PathBuf::as_path).take(count));
        assert_eq!(first(3).unwrap().1.name, "configured");
        assert_eq!(first(1).unwrap_err().kind, FailureKind::Denied);
    }
}

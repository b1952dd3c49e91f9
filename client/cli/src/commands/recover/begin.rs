//! The file-writing steps of metadata recovery: saving a metadata backup, and creating the data directory of the first
//! new metadata server.

use std::path::PathBuf;

use cairn_meta::metadata_backup::Backup;
use cairn_meta_server::Bootstrap;
use cairn_ops::{Failure, FailureKind};
use cairn_proto::keys::ClusterKey;
use cairn_proto::shell::quote_path;
use cairn_trust::{Credential, Role, atomic_file, random};
use serde_json::json;

use crate::args::Global;
use crate::commands::meta::Server;
use crate::commands::recover::{BackupMeta, RecoverMeta};
use crate::commands::{block_on, utc};
use crate::context::{self, LoadedCredential, credential_path, meta_client, named_config};
use crate::limits::RECOVERY_QUERY_DEADLINE;
use crate::output::{self, count};
use crate::serve::meta::failure;

pub(crate) fn backup(global: &Global, args: &BackupMeta) -> Result<(), Failure> {
    let path = &args.file;
    let may_replace = |old: std::fs::Metadata| old.is_file() && (old.len() == 0 || Backup::is_at(path));
    if !path.symlink_metadata().map_or(true, may_replace) {
        let what = format!("{} already exists and is not a metadata backup", path.display());
        return Err(Failure::new(FailureKind::Exists, what).hint("Specify another file name."));
    }
    let meta = meta_client(global)?;
    let bytes =
        block_on(meta.backup()).map_err(|error| Failure::of_meta("back up the metadata", &meta.endpoints(), &error))?;
    let Backup { time_ms, state } = Backup::decode(&bytes).map_err(Failure::failed)?;
    atomic_file::write_bytes(path, 0o600, &bytes).map_err(|error| Failure::unwritable(path, &error))?;
    let file = path.display().to_string();
    let volumes = state.volumes().len() + state.discovered().len();
    let written = json!({
        "file": file,
        "cluster_id": meta.identity().cluster().to_string(),
        "cluster_name": state.cluster_name(),
        "incarnation": state.incarnation().0.to_string(),
        "unix_ms": time_ms,
        "volumes": volumes,
    });
    output::show(global.json, &written, || {
        let volumes = count(volumes as u64, "volume");
        let time = utc(time_ms);
        format!(
            "backed up the metadata of {volumes} to {file}, as of {time}\nthe backup does not contain the cluster \
             key: also keep a copy of a metadata server's credential file\n"
        )
    })
}

pub(super) fn run(global: &Global, args: &RecoverMeta) -> Result<(), Failure> {
    let config = named_config(global)?;
    let server = Server::from_args(&args.server, &config)?;
    let old = match (&args.backup, &args.from_dir) {
        (Some(file), _) => Backup::load(file).map_err(|error| failure(error.into()))?,
        (_, Some(dir)) => cairn_meta_server::read_committed_state(dir).map_err(failure)?,
        _ => Backup::default(),
    };
    let (path, hosts) = match args.new_key {
        true => (
            with_new_key(args, &server, old, credential_path(global, &config))?,
            "give each host a new credential under its old name (`cairn access create`), and restart its processes",
        ),
        false => (
            with_old_key(args, &server, old, context::credential(global, &config)?)?,
            "if the server's address has changed, add it to `meta` in the credential file of each host",
        ),
    };
    let path = path.display().to_string();
    let dir = server.dir.display().to_string();
    let address = &server.address;
    output::show(
        global.json,
        &json!({ "dir": dir, "id": server.id, "credential_file": path }),
        || {
            format!(
                "{dir} is ready for metadata recovery\n1. start the server: cairn serve meta --dir {dir_argument} \
                 --listen {address} --credential {path_argument}\n2. {hosts}\n3. check that the nodes report in: \
                 cairn meta recover status --credential {path_argument}\n",
                dir_argument = quote_path(&dir),
                path_argument = quote_path(&path)
            )
        },
    )
}

/// Fails if the cluster still has a metadata leader. Recovery creates a new metadata server that supersedes the old
/// ones, so starting it would permanently stop servers that still work.
fn check_no_leader(credential: &Credential) -> Result<(), Failure> {
    let status = block_on(
        context::client_of(credential)
            .with_deadline(RECOVERY_QUERY_DEADLINE)
            .status(),
    );
    match status.ok().filter(|status| status.is_from_leader()) {
        Some(status) => Err(Failure::new(
            FailureKind::Refused,
            format!(
                "refusing to recover: the cluster still has a metadata leader at {}",
                status.leader_address()
            ),
        )
        .hint(
            "Recovery permanently disables the existing metadata servers. If you intend that, stop them first. To \
             practise recovery, use a test cluster.",
        )),
        None => Ok(()),
    }
}

fn with_old_key(args: &RecoverMeta, server: &Server, old: Backup, found: LoadedCredential) -> Result<PathBuf, Failure> {
    let LoadedCredential {
        path,
        mut credential,
        has_own_addresses,
        ..
    } = found;
    if !args.force {
        check_no_leader(&credential)?;
    }
    let key = credential.cluster_key.clone().ok_or_else(|| {
        Failure::new(
            FailureKind::Denied,
            format!("{} does not contain the cluster key", path.display()),
        )
        .hint("Use the credential file of a metadata server. If all of them are lost, see --new-key.")
    })?;
    let bootstrap = Bootstrap::with_key(credential.cluster, key, server.id, &server.address);
    let mut bootstrap = bootstrap
        .and_then(|bootstrap| bootstrap.recover(old))
        .map_err(failure)?;
    bootstrap
        .readmit(&credential)
        .and_then(|()| bootstrap.store(&server.dir))
        .map_err(failure)?;
    if has_own_addresses && !credential.meta.contains(&server.address) {
        credential.meta.insert(0, server.address.clone());
        if let Err(error) = credential.save(&path) {
            output::print_stderr(format_args!(
                "can't add metadata server address {} to credential file {}: {error}",
                server.address,
                path.display()
            ));
        }
    }
    Ok(path)
}

fn with_new_key(args: &RecoverMeta, server: &Server, old: Backup, path: Option<PathBuf>) -> Result<PathBuf, Failure> {
    let cluster = args.cluster.or(old.state.cluster()).ok_or_else(|| {
        Failure::usage("--new-key requires --cluster ID")
            .hint("The cluster ID is recorded in every credential file and on every device.")
    })?;
    let bootstrap = Bootstrap::with_key(cluster, ClusterKey(*random()), server.id, &server.address);
    let mut bootstrap = bootstrap
        .and_then(|bootstrap| bootstrap.recover(old))
        .map_err(failure)?;
    bootstrap.forget_principals();
    let credential = bootstrap
        .principal(&format!("meta-{}", server.id), &[Role::Meta], &[])
        .map_err(failure)?;
    let path = path.unwrap_or_else(|| server.dir.join("meta.cairn"));
    server.store(bootstrap, &credential, &path).map(|()| path)
}

//! `cairn access`: creates, lists, rotates and revokes credentials. Key pairs are generated locally, so a private key
//! never reaches a metadata server.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use cairn_api::admin::Principal;
use cairn_api::{ClientError, Json, MetaClient, admin};
use cairn_cli::config::Span;
use cairn_client::accounts::group_id;
use cairn_ops::{Failure, FailureKind};
use cairn_proto::ids::DeviceUuid;
use cairn_proto::keys::{Roots, SecretKey};
use cairn_trust::{Certificate, Credential, Role, atomic_file, generate_key};
use clap::{Args, Subcommand};
use rustix::fs::{Access, FileType, Mode};
use serde_json::json;

use super::{block_on, since, utc};
use crate::args::Global;
use crate::context::{LoadedCredential, client_of, command_config, credential};
use crate::limits::META_DEADLINE;
use crate::output::{self, Table};

#[derive(Subcommand, Debug)]
pub(crate) enum AccessCommand {
    /// Create a credential for a host, user, tool or guest VM
    Create(CreateAccess),
    /// List all credentials
    #[command(visible_alias = "ls", after_help = "Example:\n  cairn access list")]
    List,
    /// Issue a new key for a credential, without interrupting its owner
    Rotate(RotateAccess),
    /// Revoke a credential, with immediate effect
    Revoke(RevokeAccess),
    /// Set or remove the password with which a person signs in to the shared console
    Password(super::password::SetPassword),
    /// Print a one-time code, with which you sign in to the shared console as the owner of your credential file
    #[command(after_help = "Example:\n  cairn access code")]
    Code,
    /// Rotate the cluster key and the root certificate without downtime
    RotateRoot(super::root::RotateRoot),
    /// Update your own credential file during a root certificate rotation
    #[command(after_help = "Example:\n  cairn access refresh")]
    Refresh,
    /// Restore a credential's permissions after a metadata recovery; requires the cluster key
    #[command(after_help = "Example:\n  cairn access confirm anna")]
    Confirm {
        /// Credential name
        name: String,
    },
    /// Allow the nodes of a credential to store locked snapshots; requires the cluster key
    Admit(AdmitAccess),
    /// Print the cluster's root CA certificate, for example for Prometheus or curl
    #[command(after_help = "Example:\n  cairn access ca > cairn-ca.pem")]
    Ca,
    /// Reassign a device to another host, after the disk has been moved there
    AssignDevice(AssignDevice),
}

#[derive(Args, Debug)]
#[command(after_help = "\
Roles:
  operator     full access, except running servers
  observer     read-only access to cluster state, but not to volume data
  provisioner  creates, resizes and deletes volumes
  hypervisor   reads and writes volumes: runs `cairn serve export`
  backup       takes and reads snapshots, and creates backups
  mover        backs up any volume to backup stores, and restores it
  node         runs `cairn serve node`
  meta         runs `cairn serve meta`; the file contains the cluster key, which grants full access
  console      runs `cairn serve console`, where people sign in with their own roles
  guest        opens the volumes given with --volume over NBD with TLS

Examples:
  cairn access create host-4 --role node,hypervisor > host-4.cairn
  cairn access create anna --role operator --password
  cairn access create csi --role provisioner --tenant shop --expires 90d --out csi.cairn
  cairn access create vm1-guest --role guest --volume vm1 --pem /etc/pki/vm1 --group kvm")]
pub(crate) struct CreateAccess {
    /// Credential name: up to 64 letters, digits, `-`, `_` and `.`
    pub(crate) name: String,
    /// Roles to grant, separated by commas
    #[arg(long = "role", value_name = "ROLE", value_delimiter = ',', required = true)]
    pub(crate) roles: Vec<Role>,
    /// Restrict access to the volumes of this tenant; may be repeated [default: all volumes]
    #[arg(long = "tenant", value_name = "NAME")]
    pub(crate) tenants: Vec<String>,
    /// Volume that a credential with role guest is permitted to open; may be repeated
    #[arg(long = "volume", value_name = "NAME")]
    pub(crate) volumes: Vec<String>,
    /// DNS name or IP address that NBD clients use to reach this host; may be repeated
    #[arg(long = "host", value_name = "HOST")]
    pub(crate) hosts: Vec<String>,
    /// Validity period, such as 90d; not allowed for the roles meta, node and hypervisor [default: no expiry]
    #[arg(long, value_name = "TIME")]
    pub(crate) expires: Option<Span>,
    /// If a credential with this name already exists, revoke it immediately and replace it
    #[arg(long)]
    pub(crate) replace: bool,
    /// Replace the credential even if losing its owner's devices makes a volume unavailable
    #[arg(long, requires = "replace")]
    pub(crate) force: bool,
    /// Create a person who signs in to the shared console with a password, and write no credential file. The password
    /// is read from the terminal, or from standard input
    #[arg(long, conflicts_with_all = ["out", "pem", "volumes", "hosts"])]
    pub(crate) password: bool,
    #[command(flatten)]
    pub(crate) to: Destination,
}

/// Where a new credential goes.
#[derive(Args, Debug)]
pub(crate) struct Destination {
    /// Write the credential to this file [default: standard output]
    #[arg(long, value_name = "FILE", conflicts_with = "pem")]
    pub(crate) out: Option<PathBuf>,
    /// Instead of a credential file, write ca-cert.pem, client-cert.pem and client-key.pem to this directory, for QEMU
    /// and libnbd
    #[arg(long, value_name = "DIR")]
    pub(crate) pem: Option<PathBuf>,
    /// Unix group that gets read access to client-key.pem
    #[arg(long, value_name = "GROUP", requires = "pem")]
    pub(crate) group: Option<String>,
}

#[derive(Args, Debug)]
#[command(after_help = "\
Replace the old credential file with the new one. Running processes reload it within 5 s, or immediately on SIGHUP.
The old key is revoked an hour after they have switched. For guest credentials, and for a key that may have leaked,
use --finish.

Examples:
  cairn access rotate host-4 > host-4.cairn
  cairn access rotate vm1-guest --finish --yes")]
pub(crate) struct RotateAccess {
    /// Credential name
    pub(crate) name: String,
    /// Validity period, such as 90d [default: same as the previous validity period]
    #[arg(long, value_name = "TIME")]
    pub(crate) expires: Option<Span>,
    /// Revoke the old key of the last rotation now, instead of issuing a new key
    #[arg(long, conflicts_with_all = ["expires", "out", "pem"])]
    pub(crate) finish: bool,
    /// Do not prompt for confirmation of --finish
    #[arg(long, short)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) to: Destination,
}

#[derive(Args, Debug)]
#[command(after_help = "\
Connections that use the credential are closed, guests served with it get I/O errors, and the replicas on its
devices are rebuilt on other devices.

Example:
  cairn access revoke host-4")]
pub(crate) struct RevokeAccess {
    /// Credential name
    pub(crate) name: String,
    /// Do not prompt for confirmation; required when not run from a terminal
    #[arg(long, short)]
    pub(crate) yes: bool,
    /// Revoke the credential even if losing its owner's devices makes a volume unavailable
    #[arg(long)]
    pub(crate) force: bool,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn access assign-device 3f2a61c0-8d1e-4b7a-9c55-0e6f1d2b7a44 host-5")]
pub(crate) struct AssignDevice {
    /// Device UUID, as shown in the log of the node that now has the disk
    pub(crate) device: DeviceUuid,
    /// Name of the new host's credential
    pub(crate) name: String,
}

#[derive(Args, Debug)]
#[command(after_help = "\
A credential that was created or rotated with the cluster key is admitted already. Admit another one only if you know
that its key is on a real host of yours, and nowhere else.

Example:
  cairn access admit host-4")]
pub(crate) struct AdmitAccess {
    /// Credential name
    pub(crate) name: String,
    /// Do not prompt for confirmation; required when not run from a terminal
    #[arg(long, short)]
    pub(crate) yes: bool,
}

pub(crate) fn run(global: &Global, command: &AccessCommand) -> Result<(), Failure> {
    let session = AccessSession::open(global)?;
    block_on(async {
        match command {
            AccessCommand::Create(args) => session.create(args).await,
            AccessCommand::List => session.list().await,
            AccessCommand::Rotate(args) if args.finish => session.finish(args).await,
            AccessCommand::Rotate(args) => session.rotate(args).await,
            AccessCommand::Revoke(args) => session.revoke(args).await,
            AccessCommand::RotateRoot(args) => session.rotate_root(args).await,
            AccessCommand::Password(args) => session.set_password(args).await,
            AccessCommand::Code => session.create_code().await,
            AccessCommand::Refresh => session.refresh().await,
            AccessCommand::Confirm { name } => session.confirm(name).await,
            AccessCommand::Admit(args) => session.admit(args).await,
            AccessCommand::Ca => session.ca().await,
            AccessCommand::AssignDevice(args) => session.assign_device(args).await,
        }
    })
}

pub(super) fn has(principal: &Principal, role: Role) -> bool {
    principal.roles.iter().any(|own| own == role.as_str())
}

fn row(principal: &Principal) -> [String; 6] {
    let volumes: Vec<String> = principal.volume_ids.iter().map(|id| format!("id {id}")).collect();
    let reach = match &principal.tenants[..] {
        [] if has(principal, Role::Guest) => volumes.join(", "),
        [] if principal.roles == [Role::Node.as_str()] => "-".to_string(),
        [] => "all".to_string(),
        tenants => format!("tenant {}", tenants.join(",")),
    };
    let state = match principal.keys.len() {
        _ if principal.expires_unix_ms.is_some_and(|end| since(end) > 0) => "expired",
        _ if principal.unconfirmed => "unconfirmed",
        1 if principal.admitted == Some(false) => "valid, not admitted",
        0 if principal.has_password => "valid",
        0 => "no password",
        1 => "valid",
        _ if principal.new_key_used => "rotating: new key in use",
        _ if has(principal, Role::Guest) => "rotating: waiting for `access rotate --finish`",
        _ => "rotating: new key not used yet",
    };
    let expires = principal.expires_unix_ms.map_or("never".to_string(), utc);
    let secrets = principal.keys.first().map(String::as_str).into_iter();
    let key = Vec::from_iter(secrets.chain(principal.has_password.then_some("password"))).join(", ");
    [
        principal.name.clone(),
        principal.roles.join(","),
        reach,
        key,
        expires,
        state.to_string(),
    ]
}

pub(super) struct AccessSession {
    pub(super) meta: MetaClient,
    pub(super) credential: Credential,
    pub(super) path: PathBuf,
    pub(super) json: bool,
}

impl AccessSession {
    pub(super) fn open(global: &Global) -> Result<AccessSession, Failure> {
        let LoadedCredential {
            path, credential: own, ..
        } = credential(global, &command_config(global)?)?;
        Ok(AccessSession {
            meta: client_of(&own).with_deadline(META_DEADLINE),
            path,
            credential: own,
            json: global.json,
        })
    }

    pub(super) fn map_error(&self, doing: String) -> impl FnOnce(ClientError) -> Failure {
        move |error| Failure::of_meta(&doing, &self.meta.endpoints(), &error)
    }

    async fn create(&self, args: &CreateAccess) -> Result<(), Failure> {
        if args.roles == [Role::Guest] && !args.volumes.is_empty() && args.to.pem.is_none() {
            output::print_stderr(
                "cairn: QEMU and libnbd can't read a Cairn credential file: use --pem DIR to write PEM files for them",
            );
        }
        let key = generate_key();
        let group = self.prepare(&args.name, &args.to)?;
        let request = admin::CreatePrincipalRequest {
            name: args.name.clone(),
            public_key: key.public().0.to_vec(),
            roles: args.roles.iter().map(Role::to_string).collect(),
            tenants: args.tenants.clone(),
            volumes: args.volumes.clone(),
            hosts: args.hosts.clone(),
            lifetime_ms: args.expires.map(millis),
            replace: args.replace,
            force: args.force,
            without_key: args.password,
        };
        if args.password {
            return self.create_person(request).await;
        }
        let issued = self.meta.create_principal(request).await;
        let issued = issued.map_err(self.map_error(format!("create credential `{}`", args.name)))?;
        if args.roles.contains(&Role::Meta) && issued.roots.len() > 1 {
            output::print_stderr(
                "cairn: the cluster key is being replaced, and this file may lack the new one: finish the rotation \
                 first, or run `cairn access rotate-root --out DIR` again once the host has joined",
            );
        }
        self.deliver(issued, key, &args.to, group)
    }

    async fn rotate(&self, args: &RotateAccess) -> Result<(), Failure> {
        let key = generate_key();
        let group = self.prepare(&args.name, &args.to)?;
        let request = admin::RotatePrincipalRequest {
            name: args.name.clone(),
            public_key: key.public().0.to_vec(),
            lifetime_ms: args.expires.map(millis),
        };
        let issued = self.meta.rotate_principal(request).await;
        let issued = issued.map_err(self.map_error(format!("rotate credential `{}`", args.name)))?;
        self.deliver(issued, key, &args.to, group)
    }

    /// Checks that the new credential can be written to `to`, before anything changes in the cluster. Returns the Unix
    /// group id for `--group`, if given.
    fn prepare(&self, name: &str, to: &Destination) -> Result<Option<u32>, Failure> {
        let group = to.group.as_deref().map(group_id).transpose().map_err(Failure::usage)?;
        let writable = |dir: &Path| {
            rustix::fs::access(dir, Access::WRITE_OK).map_err(|error| Failure::unwritable(dir, &error.into()))
        };
        if let Some(dir) = &to.pem {
            let made = DirBuilder::new().recursive(true).mode(0o755).create(dir);
            made.map_err(|error| Failure::unwritable(dir, &error))?;
            writable(dir)?;
        }
        if let Some(path) = &to.out {
            writable(&path.with_file_name("."))?;
            // Overwrite only an older file of the same credential: any other file could be the only copy of a key.
            let is_same = |old: Credential| old.name == name && old.cluster == self.credential.cluster;
            if path.exists() && !Credential::load(path).is_ok_and(is_same) {
                let what = format!(
                    "{} already exists and is not the credential file of `{name}`",
                    path.display()
                );
                return Err(Failure::new(FailureKind::Exists, what).hint("Choose another file with --out."));
            }
        }
        Ok(group)
    }

    fn deliver(
        &self,
        issued: admin::IssuedCredential,
        key: SecretKey,
        to: &Destination,
        group: Option<u32>,
    ) -> Result<(), Failure> {
        let principal = &issued.principal.unwrap_or_default();
        let name = &principal.name;
        let roots = Roots::from_bytes(&issued.roots);
        let own = self
            .credential
            .refreshed(&roots, None, None)
            .unwrap_or_else(|| self.credential.clone());
        let is_meta = has(principal, Role::Meta);
        let new = Credential {
            cluster: self.credential.cluster,
            cluster_name: issued.cluster_name,
            meta: issued.members,
            roots,
            name: name.clone(),
            key,
            certificate: Certificate(issued.certificate),
            cluster_key: own.cluster_key.filter(|_| is_meta),
            old_cluster_key: own.old_cluster_key.filter(|_| is_meta),
            former_roots: if is_meta { own.former_roots } else { Vec::new() },
        };
        let (path, written) = match (&to.out, &to.pem) {
            (Some(path), _) => (path, new.save(path)),
            (_, Some(dir)) => (dir, write_pem(dir, &new, &pem_of(issued.root_certificates), group)),
            (None, None) => {
                let text = new.text();
                make_output_private();
                if self.json {
                    return output::print_json(&output::MergedJson {
                        message: Json(principal),
                        more: json!({ "credential": *text }),
                    });
                }
                output::print(&text)?;
                output::print_stderr(format_args!("cairn: credential `{name}`: {}", advice(principal)));
                return Ok(());
            }
        };
        let again = format!(
            "The new key is registered, but could not be saved: run `cairn access rotate {name}` to issue another one."
        );
        written.map_err(|error| Failure::unwritable(path, &error).hint(again))?;
        output::show(self.json, &Json(principal), || {
            format!(
                "wrote credential `{name}` to {}: {}\n",
                path.display(),
                advice(principal)
            )
        })
    }

    async fn finish(&self, args: &RotateAccess) -> Result<(), Failure> {
        let name = &args.name;
        let prompt = format!("Revoke the old key of credential `{name}`? Clients that still use it will lose access");
        let doing = format!("finish the key rotation of credential `{name}`");
        let response = super::run_confirmed(&self.meta, &doing, (&prompt, args.yes), async |meta| {
            meta.finish_rotation(admin::FinishRotationRequest { name: name.clone() })
                .await
        });
        let principal = response.await?;
        output::show(self.json, &Json(&principal), || {
            format!("valid keys of credential `{name}`: {}\n", principal.keys.join(", "))
        })
    }

    async fn revoke(&self, args: &RevokeAccess) -> Result<(), Failure> {
        let name = &args.name;
        if !self.json {
            let previewed = super::explain::preview_principal(&self.meta, name).await;
            previewed.map_err(self.map_error(format!("revoke credential `{name}`")))?;
        }
        let prompt = format!(
            "Revoke credential `{name}`? Guests served with it will get I/O errors, and its devices will be treated \
             as failed"
        );
        let doing = format!("revoke credential `{name}`");
        let response = super::run_confirmed(&self.meta, &doing, (&prompt, args.yes), async |meta| {
            meta.revoke_principal(admin::RevokePrincipalRequest {
                name: name.clone(),
                force: args.force,
            })
            .await
        });
        let principal = response.await?;
        self.warn_of_services(name).await;
        if has(&principal, Role::Meta) {
            output::print_stderr(format_args!(
                "cairn: the credential file of `{name}` contains the cluster key, which is NOT revoked: run `cairn \
                 access rotate-root` to replace it"
            ));
        }
        output::show(self.json, &Json(&principal), || {
            format!(
                "revoked credential `{name}`: run `cairn events --by {name}` to see the actions performed with it\n"
            )
        })
    }

    /// Warns if the services of the host with the revoked credential `name` still have valid credentials.
    async fn warn_of_services(&self, name: &str) {
        let Ok(all) = self.meta.all_principals().await else {
            return;
        };
        let is_service = |other: &&str| {
            let suffix = other.strip_prefix(name);
            suffix.is_some_and(|suffix| ["-node", "-export", "-mover", "-console"].contains(&suffix))
        };
        let names = Vec::from_iter(all.principals.iter().map(|it| it.name.as_str()).filter(is_service));
        if !names.is_empty() {
            output::print_stderr(format_args!(
                "cairn: these credentials of the same host are NOT revoked: {}. `cairn host remove` revokes all",
                names.join(", ")
            ));
        }
    }

    async fn list(&self) -> Result<(), Failure> {
        let all = self
            .meta
            .all_principals()
            .await
            .map_err(self.map_error("list the credentials".to_string()))?;
        output::show(self.json, &Json(&all), || {
            let mut table = Table::new(&["NAME", "ROLES", "VOLUMES", "KEY", "EXPIRES", "STATE"]);
            all.principals.iter().for_each(|principal| table.row(row(principal)));
            let rotation = all
                .root_rotation
                .as_ref()
                .map(|it| format!("\n{}\n", super::root::progress(it)));
            table.render() + &rotation.unwrap_or_default()
        })
    }

    async fn confirm(&self, name: &str) -> Result<(), Failure> {
        let response = self
            .meta
            .confirm_principal(admin::ConfirmPrincipalRequest { name: name.to_string() })
            .await;
        let principal = response.map_err(self.map_error(format!("confirm credential `{name}`")))?;
        output::show(self.json, &Json(&principal), || {
            format!(
                "confirmed credential `{name}` ({}): its permissions are restored\n",
                principal.keys.join(", ")
            )
        })
    }

    async fn admit(&self, args: &AdmitAccess) -> Result<(), Failure> {
        let name = &args.name;
        let doing = format!("admit credential `{name}`");
        let all = self
            .meta
            .all_principals()
            .await
            .map_err(self.map_error(doing.clone()))?;
        // The metadata servers report a name that does not exist.
        let known = all
            .principals
            .into_iter()
            .find(|it| it.name == *name)
            .unwrap_or_default();
        let key = known.keys.first().cloned().unwrap_or_default();
        let prompt = format!(
            "Admit credential `{name}` with the key {key}, issued {}? Its owner can then receive the replicas of \
             locked snapshots",
            utc(known.created_unix_ms)
        );
        let request = admin::AdmitPrincipalRequest {
            name: name.clone(),
            key: key.clone(),
        };
        let response = super::run_confirmed(&self.meta, &doing, (&prompt, args.yes), async |meta| {
            meta.admit_principal(request.clone()).await
        });
        let principal = response.await?;
        output::show(self.json, &Json(&principal), || {
            format!("admitted credential `{name}` ({key})\n")
        })
    }

    async fn ca(&self) -> Result<(), Failure> {
        let response = self.meta.refresh_credential(Default::default()).await;
        let pem = pem_of(
            response
                .map_err(self.map_error("get the root CA certificate".to_string()))?
                .root_certificates,
        );
        output::show(self.json, &json!({ "pem": pem }), || pem.clone())
    }

    async fn assign_device(&self, args: &AssignDevice) -> Result<(), Failure> {
        let AssignDevice { device, name } = args;
        let response = self
            .meta
            .assign_device(admin::AssignDeviceRequest {
                device: device.to_string(),
                name: name.clone(),
            })
            .await;
        let assigned = response.map_err(self.map_error(format!("assign device {device}")))?;
        output::show(self.json, &Json(&assigned), || {
            format!(
                "assigned device {device} to credential `{name}`: restart the storage node that uses this credential\n"
            )
        })
    }
}

fn millis(span: Span) -> u64 {
    u64::try_from(span.0.as_millis()).unwrap_or(u64::MAX)
}

fn advice(principal: &Principal) -> String {
    let name = &principal.name;
    let advice = match principal.keys.len() {
        1 if has(principal, Role::Meta) => {
            "it contains the cluster key, so install it only on a metadata server host".to_string()
        }
        1 => "give the file to its owner and keep no other copy".to_string(),
        _ if has(principal, Role::Guest) => {
            format!("once the guest uses the new key, run `cairn access rotate {name} --finish`")
        }
        _ => "replace the old credential file with it; the old key is revoked an hour after the switch".to_string(),
    };
    match principal.admitted {
        Some(false) => {
            format!("{advice}. For locked snapshots it needs `cairn access admit {name}` with the cluster key")
        }
        _ => advice,
    }
}

/// Sets stdout to mode 0600 if it is a regular file with loose permissions, because shell redirection (`> FILE`)
/// usually creates a world-readable file.
fn make_output_private() {
    let out = std::io::stdout();
    let is_open_file = |mode| FileType::from_raw_mode(mode).is_file() && mode & 0o037 != 0;
    if rustix::fs::fstat(&out).is_ok_and(|found| is_open_file(found.st_mode))
        && let Err(error) = rustix::fs::fchmod(&out, Mode::RUSR | Mode::WUSR)
    {
        output::print_stderr(format_args!(
            "cairn: other users can read the output file ({error}): restrict it with `chmod 600`"
        ));
    }
}

fn pem_of(certificates: Vec<Vec<u8>>) -> String {
    certificates.into_iter().map(|der| Certificate(der).pem()).collect()
}

fn write_pem(dir: &Path, credential: &Credential, roots: &str, group: Option<u32>) -> std::io::Result<()> {
    let mode = if group.is_some() { 0o640 } else { 0o600 };
    atomic_file::write_with_owner(&dir.join("client-key.pem"), mode, (None, group), &credential.key_pem())?;
    atomic_file::write(&dir.join("client-cert.pem"), 0o644, &credential.certificate.pem())?;
    atomic_file::write(&dir.join("ca-cert.pem"), 0o644, roots)
}

//! `cairn access`. Key pairs are drawn here: a private key never reaches a metadata server.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use cairn_api::{ClientError, MetaClient, v1};
use cairn_cli::config::Span;
use cairn_client::accounts::group_id;
use cairn_ops::{Failure, Kind};
use cairn_proto::keys::{Fingerprint, SecretKey};
use cairn_trust::{Certificate, Credential, Role, draw_key, whole_file};
use rustix::fs::{Access, FileType, Mode};
use serde::Serialize;
use serde_json::json;

use super::{block_on, since, utc};
use crate::args::{AccessCommand, AssignDevice, CreateAccess, Destination, Global, RevokeAccess, RotateAccess};
use crate::context::{client_of, command_config, credential};
use crate::limits::{LIST_PAGE, META_DEADLINE};
use crate::output::{
    Table, {self},
};

pub(crate) fn run(global: &Global, command: &AccessCommand) -> Result<(), Failure> {
    let own = credential(global, &command_config(global)?)?.credential;
    let asker = Asker {
        meta: client_of(&own).with_deadline(META_DEADLINE),
        own,
        json: global.json,
    };
    block_on(async {
        match command {
            AccessCommand::Create(args) => asker.create(args).await,
            AccessCommand::List => asker.list().await,
            AccessCommand::Rotate(args) if args.finish => asker.finish(args).await,
            AccessCommand::Rotate(args) => asker.rotate(args).await,
            AccessCommand::Revoke(args) => asker.revoke(args).await,
            AccessCommand::Ca => asker.ca().await,
            AccessCommand::AssignDevice(args) => asker.assign_device(args).await,
        }
    })
}

/// A principal, for programs.
#[derive(Serialize)]
struct PrincipalRecord {
    name: String,
    roles: Vec<String>,
    tenants: Vec<String>,
    volume_ids: Vec<u64>,
    hosts: Vec<String>,
    keys: Vec<String>,
    new_key_used: bool,
    created_unix_ms: u64,
    expires_unix_ms: Option<u64>,
}

impl From<v1::Principal> for PrincipalRecord {
    fn from(principal: v1::Principal) -> PrincipalRecord {
        let keys = principal.keys.iter().filter_map(|key| Fingerprint::from_slice(key));
        PrincipalRecord {
            keys: keys.map(|key| key.to_string()).collect(),
            name: principal.name,
            roles: principal.roles,
            tenants: principal.tenants,
            volume_ids: principal.volume_ids,
            hosts: principal.hosts,
            new_key_used: principal.new_key_used,
            created_unix_ms: principal.created_unix_ms,
            expires_unix_ms: principal.expires_unix_ms,
        }
    }
}

impl PrincipalRecord {
    fn has(&self, role: Role) -> bool {
        self.roles.iter().any(|own| own == role.as_str())
    }

    fn row(&self) -> [String; 6] {
        let volumes: Vec<String> = self.volume_ids.iter().map(|id| format!("id {id}")).collect();
        let reach = match &self.tenants[..] {
            [] if self.has(Role::Guest) => volumes.join(", "),
            [] if self.roles == [Role::Node.as_str()] => "-".to_string(),
            [] => "all".to_string(),
            tenants => format!("of {}", tenants.join(",")),
        };
        let state = match self.keys.len() {
            _ if self.expires_unix_ms.is_some_and(|end| since(end) > 0) => "expired",
            1 => "valid",
            _ if self.new_key_used => "rotating: the new key is in use",
            _ if self.has(Role::Guest) => "rotating: until --finish",
            _ => "rotating: the new key is not used yet",
        };
        let expires = self.expires_unix_ms.map_or("never".to_string(), utc);
        let key = self.keys.first().cloned().unwrap_or_default();
        [
            self.name.clone(),
            self.roles.join(","),
            reach,
            key,
            expires,
            state.to_string(),
        ]
    }
}

struct Asker {
    meta: MetaClient,
    own: Credential,
    json: bool,
}

impl Asker {
    fn failed(&self, doing: String) -> impl FnOnce(ClientError) -> Failure {
        move |error| Failure::of_meta(&doing, &self.meta.endpoints(), &error)
    }

    async fn create(&self, args: &CreateAccess) -> Result<(), Failure> {
        if args.roles == [Role::Guest] && !args.volumes.is_empty() && args.to.pem.is_none() {
            output::say("cairn: QEMU and libnbd can't read a credential file: --pem DIR writes their files");
        }
        let (key, group) = (draw_key(), self.prepare(&args.name, &args.to)?);
        let request = v1::CreatePrincipalRequest {
            name: args.name.clone(),
            public_key: key.public().0.to_vec(),
            roles: args.roles.iter().map(Role::to_string).collect(),
            tenants: args.tenants.clone(),
            volumes: args.volumes.clone(),
            hosts: args.hosts.clone(),
            lifetime_ms: args.expires.map(millis),
            replace: args.replace,
            force: args.force,
        };
        let issued = self.meta.create_principal(request).await;
        let issued = issued.map_err(self.failed(format!("create credential `{}`", args.name)))?;
        self.deliver(issued, key, &args.to, group)
    }

    async fn rotate(&self, args: &RotateAccess) -> Result<(), Failure> {
        let (key, group) = (draw_key(), self.prepare(&args.name, &args.to)?);
        let request = v1::RotatePrincipalRequest {
            name: args.name.clone(),
            public_key: key.public().0.to_vec(),
            lifetime_ms: args.expires.map(millis),
        };
        let issued = self.meta.rotate_principal(request).await;
        let issued = issued.map_err(self.failed(format!("rotate credential `{}`", args.name)))?;
        self.deliver(issued, key, &args.to, group)
    }

    /// Checks the destination before the cluster changes. Returns the id of its group.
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
            // Any other file could be the only copy of a key.
            let is_same = |old: Credential| old.name == name && old.cluster == self.own.cluster;
            if path.exists() && !Credential::load(path).is_ok_and(is_same) {
                let what = format!("{} exists, and is not the credential `{name}`", path.display());
                return Err(Failure::new(Kind::Exists, what).hint("Choose another file with --out."));
            }
        }
        Ok(group)
    }

    fn deliver(
        &self,
        issued: v1::IssuedCredential,
        key: SecretKey,
        to: &Destination,
        group: Option<u32>,
    ) -> Result<(), Failure> {
        #[derive(Serialize)]
        struct Delivered<'a> {
            #[serde(flatten)]
            principal: &'a PrincipalRecord,
            credential: Option<&'a str>,
        }
        let principal = &PrincipalRecord::from(issued.principal.unwrap_or_default());
        let name = &principal.name;
        let new = Credential {
            cluster: self.own.cluster,
            meta: issued.members,
            roots: self.own.roots.clone(),
            name: name.clone(),
            key,
            certificate: Certificate(issued.certificate),
            cluster_key: self.own.cluster_key.clone().filter(|_| principal.has(Role::Meta)),
        };
        let (path, written) = match (&to.out, &to.pem) {
            (Some(path), _) => (path, new.save(path)),
            (_, Some(dir)) => (dir, write_pem(dir, &new, &Certificate(issued.root_certificate), group)),
            (None, None) => {
                let text = new.text();
                make_output_private();
                if self.json {
                    return output::print_json(&Delivered {
                        principal,
                        credential: Some(&text),
                    });
                }
                output::print(&text)?;
                output::say(format_args!("cairn: credential `{name}`: {}", advice(principal)));
                return Ok(());
            }
        };
        let again = format!("The key is registered, but lost: `cairn access rotate {name}` makes another one.");
        written.map_err(|error| Failure::unwritable(path, &error).hint(again))?;
        output::show(
            self.json,
            &Delivered {
                principal,
                credential: None,
            },
            || {
                format!(
                    "wrote credential `{name}` to {}: {}\n",
                    path.display(),
                    advice(principal)
                )
            },
        )
    }

    async fn finish(&self, args: &RotateAccess) -> Result<(), Failure> {
        let name = &args.name;
        let question = format!("Revoke the old key of `{name}`? Its remaining users are shut out");
        let doing = format!("finish the rotation of `{name}`");
        let answer = super::confirmed(&self.meta, &doing, (&question, args.yes), async |meta| {
            meta.finish_rotation(v1::FinishRotationRequest { name: name.clone() })
                .await
        });
        let principal = PrincipalRecord::from(answer.await?);
        output::show(self.json, &principal, || {
            format!("valid keys of `{name}`: {}\n", principal.keys.join(", "))
        })
    }

    async fn revoke(&self, args: &RevokeAccess) -> Result<(), Failure> {
        let name = &args.name;
        if !self.json {
            let told = super::explain::preview_principal(&self.meta, name).await;
            told.map_err(self.failed(format!("revoke credential `{name}`")))?;
        }
        let question = format!("Revoke `{name}`? Its guests get I/O errors, and its devices count as failed");
        let doing = format!("revoke credential `{name}`");
        let answer = super::confirmed(&self.meta, &doing, (&question, args.yes), async |meta| {
            meta.revoke_principal(v1::RevokePrincipalRequest {
                name: name.clone(),
                force: args.force,
            })
            .await
        });
        let principal = PrincipalRecord::from(answer.await?);
        if principal.has(Role::Meta) {
            output::say(format_args!(
                "cairn: the file of `{name}` also has the cluster key, which is NOT revoked: its owner keeps all rights"
            ));
        }
        output::show(self.json, &principal, || {
            format!("revoked credential `{name}`: `cairn events --by {name}` shows what it has done\n")
        })
    }

    async fn list(&self) -> Result<(), Failure> {
        let mut principals: Vec<PrincipalRecord> = Vec::new();
        let revoked_keys = loop {
            let after = principals.last().map(|last| last.name.clone()).unwrap_or_default();
            let page = self
                .meta
                .list_principals(v1::ListPrincipalsRequest {
                    after,
                    limit: LIST_PAGE,
                })
                .await;
            let page = page.map_err(self.failed("list the credentials".to_string()))?;
            let more = page.more && !page.principals.is_empty();
            principals.extend(page.principals.into_iter().map(PrincipalRecord::from));
            if !more {
                break page.revoked_keys;
            }
        };
        output::show(
            self.json,
            &json!({ "principals": principals, "revoked_keys": revoked_keys }),
            || {
                let mut table = Table::new(&["NAME", "ROLES", "VOLUMES", "KEY", "EXPIRES", "STATE"]);
                principals.iter().for_each(|principal| table.row(principal.row()));
                table.render()
            },
        )
    }

    async fn ca(&self) -> Result<(), Failure> {
        let answer = self.meta.refresh_credential(v1::RefreshCredentialRequest {}).await;
        let pem = Certificate(
            answer
                .map_err(self.failed("get the root's certificate".to_string()))?
                .root_certificate,
        )
        .pem();
        output::show(self.json, &json!({ "pem": pem }), || pem.clone())
    }

    async fn assign_device(&self, args: &AssignDevice) -> Result<(), Failure> {
        let AssignDevice { device, name } = args;
        let answer = self
            .meta
            .assign_device(v1::AssignDeviceRequest {
                uuid: device.0.to_vec(),
                name: name.clone(),
            })
            .await;
        answer.map_err(self.failed(format!("assign device {device}")))?;
        output::show(
            self.json,
            &json!({ "device": device.to_string(), "name": name }),
            || format!("`{name}` may serve device {device} now: start its node again\n"),
        )
    }
}

fn millis(span: Span) -> u64 {
    u64::try_from(span.0.as_millis()).unwrap_or(u64::MAX)
}

fn advice(principal: &PrincipalRecord) -> String {
    let name = &principal.name;
    match principal.keys.len() {
        1 if principal.has(Role::Meta) => "it has the cluster key, so give it only to a metadata host".to_string(),
        1 => "give it to its owner, and keep no other copy".to_string(),
        _ if principal.has(Role::Guest) => format!("when the guest uses it, run `cairn access rotate {name} --finish`"),
        _ => "put it in the place of the old file; the old key ends an hour after the change".to_string(),
    }
}

/// A shell makes the file of `> FILE` readable for everybody.
fn make_output_private() {
    let out = std::io::stdout();
    let is_open_file = |mode| FileType::from_raw_mode(mode).is_file() && mode & 0o037 != 0;
    if rustix::fs::fstat(&out).is_ok_and(|found| is_open_file(found.st_mode))
        && let Err(error) = rustix::fs::fchmod(&out, Mode::RUSR | Mode::WUSR)
    {
        output::say(format_args!(
            "cairn: others can read the output ({error}): chmod 600 it"
        ));
    }
}

fn write_pem(dir: &Path, credential: &Credential, root: &Certificate, group: Option<u32>) -> std::io::Result<()> {
    let mode = if group.is_some() { 0o640 } else { 0o600 };
    whole_file::write_for(&dir.join("client-key.pem"), mode, (None, group), &credential.key_pem())?;
    whole_file::write(&dir.join("client-cert.pem"), 0o644, &credential.certificate.pem())?;
    whole_file::write(&dir.join("ca-cert.pem"), 0o644, &root.pem())
}

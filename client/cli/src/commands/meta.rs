//! `cairn meta init`, `list` and `remove`. A metadata server is added by starting it with `--join`.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use cairn_api::{MetaClient, v1};
use cairn_cli::config::Config;
use cairn_meta::Founding;
use cairn_ops::{Failure, Kind};
use cairn_trust::{Credential, Role};
use serde::Serialize;

use super::block_on;
use super::status::{MemberRecord, members_table};
use crate::args::{FirstServer, Global, InitMeta, RemoveMeta};
use crate::context::{credential_path, meta_client, named_config};
use crate::output::{
    count, {self},
};
use crate::serve::meta::failure;
use crate::serve::required;

/// The first metadata server of a new or a recovered cluster.
pub(super) struct Server {
    pub(super) id: u64,
    pub(super) dir: PathBuf,
    pub(super) address: String,
}

impl Server {
    pub(super) fn of(args: &FirstServer, config: &Config) -> Result<Server, Failure> {
        let section = config.meta.clone().unwrap_or_default();
        let dir = required(
            args.dir.clone().or(section.dir),
            "the directory",
            "--dir DIR",
            "dir = \"DIR\"",
        )?;
        let listen = section.listen.filter(|listen| !listen.ip().is_unspecified());
        let address = args
            .advertise
            .clone()
            .or(section.advertise)
            .or(listen.map(|listen| listen.to_string()));
        let address = required(
            address,
            "the server's address",
            "--advertise HOST:PORT",
            "advertise = \"HOST:PORT\"",
        )?;
        Ok(Server {
            id: args.id.or(section.id).unwrap_or(1),
            dir,
            address,
        })
    }

    /// Writes the credential with a new cluster key, and then the server's directory.
    pub(super) fn store(&self, founding: Founding, credential: &Credential, path: &Path) -> Result<(), Failure> {
        if path.symlink_metadata().is_ok() {
            let what = format!("{} exists already, and may hold the key of a cluster", path.display());
            return Err(Failure::new(Kind::Exists, what)
                .hint("To add a server to that cluster, run `cairn meta --join`. Else name another file."));
        }
        if path.starts_with(&self.dir) {
            let made = DirBuilder::new().recursive(true).mode(0o700).create(&self.dir);
            made.map_err(|error| Failure::unwritable(&self.dir, &error))?;
        }
        credential
            .save(path)
            .map_err(|error| Failure::unwritable(path, &error))?;
        if let Err(error) = founding.store(&self.dir) {
            // The key opens nothing, and its file would make the next attempt fail.
            let _ = std::fs::remove_file(path);
            return Err(failure(error));
        }
        Ok(())
    }
}

pub(crate) fn init(global: &Global, args: &InitMeta) -> Result<(), Failure> {
    let config = named_config(global)?;
    let server = Server::of(&args.server, &config)?;
    let Server { id, dir, address } = &server;
    let path = credential_path(global, &config);
    let path = required(
        path,
        "where to write the credential",
        "--credential FILE",
        "credential = \"FILE\"",
    )?;
    let name = args.name.clone().unwrap_or_else(|| format!("meta-{id}"));
    let roles = [&args.roles[..], &[Role::Meta]].concat();
    let mut founding = Founding::new(*id, address).map_err(failure)?;
    let credential = founding.principal(&name, &roles, &args.hosts).map_err(failure)?;
    server.store(founding, &credential, &path)?;
    let (cluster, path, dir) = (
        credential.cluster.to_string(),
        path.display().to_string(),
        dir.display(),
    );
    let founded = serde_json::json!({ "cluster_id": cluster, "id": id, "name": name, "credential_file": path });
    output::show(global.json, &founded, || {
        format!(
            "founded cluster {cluster}\n\
             {path} has the cluster key: keep a copy of it outside the cluster\n\
             start the server: cairn meta --dir {dir} --listen {address} --credential {path}\n"
        )
    })
}

/// All metadata servers, for programs.
#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
struct Listing {
    leader_id: Option<u64>,
    members: Vec<MemberRecord>,
}

pub(crate) fn list(global: &Global) -> Result<(), Failure> {
    let listing = listing(&meta_client(global)?)?;
    output::show(global.json, &listing, || {
        members_table(&listing.members, listing.leader_id)
    })
}

fn listing(meta: &MetaClient) -> Result<Listing, Failure> {
    let answer = block_on(meta.status());
    let status = answer.map_err(|error| Failure::of_meta("list the metadata servers", &meta.endpoints(), &error))?;
    Ok(Listing {
        leader_id: Some(status.leader_id).filter(|id| *id != 0),
        members: status.members.into_iter().map(MemberRecord::from).collect(),
    })
}

/// What was done, for programs.
#[derive(Serialize)]
struct Removed {
    id: u64,
    address: String,
    members: Vec<MemberRecord>,
}

pub(crate) fn remove(global: &Global, args: &RemoveMeta) -> Result<(), Failure> {
    let listing = listing(&meta_client(global)?)?;
    let member = find(&listing, args.id)?.clone();
    let doing = format!("remove metadata server {} at {}", member.id, member.address);
    let answer = super::call_confirmed(global, &doing, (&question(&listing, &member), args.yes), async |meta| {
        meta.remove_member(v1::RemoveMemberRequest { id: member.id }).await
    })?;
    let removed = Removed {
        id: member.id,
        address: member.address,
        members: answer.members.into_iter().map(MemberRecord::from).collect(),
    };
    output::show(global.json, &removed, || words(&removed))
}

fn find(listing: &Listing, id: u64) -> Result<&MemberRecord, Failure> {
    let member = listing.members.iter().find(|member| member.id == id);
    member.ok_or_else(|| {
        Failure::new(Kind::NotFound, format!("there is no metadata server {id}"))
            .hint("`cairn meta list` shows those that exist.")
    })
}

fn question(listing: &Listing, member: &MemberRecord) -> String {
    let left = listing.members.len() as u64 - 1;
    let state = match (member.alive, listing.leader_id == Some(member.id)) {
        (true, true) => ", which leads",
        (true, false) => "",
        (false, _) => ", which is down",
    };
    format!(
        "Remove metadata server {} at {}{state}, for good? {} may be down of the {left} that are left",
        member.id,
        member.address,
        may_fail(left)
    )
}

/// How many of so many servers may be down while the others still decide.
fn may_fail(servers: u64) -> u64 {
    servers.saturating_sub(1) / 2
}

fn words(removed: &Removed) -> String {
    let left = removed.members.len() as u64;
    let addresses: Vec<&str> = removed.members.iter().map(|member| member.address.as_str()).collect();
    format!(
        "metadata server {} is removed, and its process ends: {} left, of which {} may be down\n\
         credential files should list: {}\n",
        removed.id,
        count(left, "metadata server"),
        may_fail(left),
        addresses.join(",")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, alive: bool) -> MemberRecord {
        MemberRecord {
            id,
            address: format!("10.0.0.{id}:7401"),
            alive,
            matched_index: None,
        }
    }

    #[test]
    fn who_removes_a_server_is_told_what_is_left() {
        let listing = Listing {
            leader_id: Some(1),
            members: vec![member(1, true), member(2, false), member(3, true), member(4, true)],
        };
        let asked = |id| question(&listing, find(&listing, id).unwrap());
        assert_eq!(
            asked(1),
            "Remove metadata server 1 at 10.0.0.1:7401, which leads, for good? 1 may be down of the 3 that are left"
        );
        assert!(asked(2).contains("which is down"), "{}", asked(2));
        let failure = find(&listing, 9).unwrap_err();
        assert_eq!(
            (failure.kind, failure.what.as_str()),
            (Kind::NotFound, "there is no metadata server 9")
        );
        let removed = Removed {
            id: 2,
            address: String::new(),
            members: vec![member(1, true), member(3, true)],
        };
        assert_eq!(
            words(&removed),
            "metadata server 2 is removed, and its process ends: 2 metadata servers left, of which 0 may be down\n\
             credential files should list: 10.0.0.1:7401,10.0.0.3:7401\n"
        );
    }

    #[test]
    fn the_list_has_stable_keys_for_programs() {
        let listing = Listing {
            leader_id: Some(1),
            members: vec![member(1, true)],
        };
        let json = serde_json::to_value(listing).unwrap();
        let keys = |value: &serde_json::Value| value.as_object().unwrap().keys().cloned().collect::<Vec<_>>().join(" ");
        assert_eq!(keys(&json), "leader_id members");
        assert_eq!(keys(&json["members"][0]), "address alive id matched_index");
    }
}

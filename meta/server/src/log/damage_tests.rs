//! Each file of a stopped server gets each fault in turn. The server must then have all that it had, or know that it
//! has not.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use cairn_meta::raft::envelope::{Body, Envelope};
use cairn_meta::raft::{MetaNode, Ticket};
use cairn_meta::state::command::{AddMember, AdvanceLockClock};
use cairn_trust::Role;
use raft::eraftpb::{Entry, Message, MessageType};

use crate::Bootstrap;
use crate::config::MetaConfig;
use crate::log::sled::SledLogStore;
use crate::process::open;

/// The files of the log store. `log/blobs` has an entry that is too large for `log/db`.
const ITEMS: [&str; 7] = ["log", "log/db", "log/conf", "log/blobs", "vote", "snapshot", "mark"];
/// Number of places in a file that are damaged in turn.
const PLACES: usize = 6;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Missing,
    Reverted,
    FlippedBit(usize),
    /// A write of one sector was lost.
    Zeroed(usize),
    Truncated(usize),
}

fn copy(from: &Path, to: &Path) {
    assert!(
        Command::new("cp")
            .arg("-a")
            .args([from, to])
            .status()
            .unwrap()
            .success()
    );
}

impl Fault {
    fn all() -> impl Iterator<Item = Fault> {
        let placed = (0..=PLACES).flat_map(|at| [Fault::FlippedBit(at), Fault::Zeroed(at), Fault::Truncated(at)]);
        placed.chain([Fault::Missing, Fault::Reverted])
    }

    /// Damages `path`, of which `old` is an earlier copy. Returns false if the fault does not apply to it.
    fn apply(self, path: &Path, old: &Path) -> bool {
        let (Fault::FlippedBit(place) | Fault::Zeroed(place) | Fault::Truncated(place)) = self else {
            fs::remove_file(path).or_else(|_| fs::remove_dir_all(path)).unwrap();
            if matches!(self, Fault::Reverted) {
                copy(old, path);
            }
            return true;
        };
        if path.ends_with("blobs") {
            return self.apply(&fs::read_dir(path).unwrap().next().unwrap().unwrap().path(), old);
        }
        let Ok(mut bytes) = fs::read(path) else { return false };
        // Most of the file of `sled` is padding.
        let used = Vec::from_iter((0..bytes.len()).filter(|at| bytes[*at] != 0));
        let at = used[(used.len() - 1) * place / PLACES];
        match self {
            Fault::FlippedBit(_) => bytes[at] ^= 0x10,
            Fault::Zeroed(_) => bytes.chunks_mut(512).nth(at / 512).unwrap().fill(0),
            _ => bytes.truncate(at),
        }
        fs::write(path, bytes).is_ok()
    }
}

/// Creates the directory of server 1 of `members`.
fn create(dir: &Path, members: u64) -> MetaConfig {
    let mut bootstrap = Bootstrap::new(1, "meta:1").unwrap();
    let credential = bootstrap.principal("meta", &[Role::Meta], &[]).unwrap();
    for id in 2..=members {
        let added = AddMember {
            id,
            address: format!("meta:{id}"),
            directory: id,
            level: cairn_api::program_level(),
        };
        bootstrap.apply(added.into()).unwrap();
    }
    bootstrap.store_member(1, dir).unwrap();
    MetaConfig {
        id: None,
        dir: dir.to_path_buf(),
        listen: ([127, 0, 0, 1], 1).into(),
        advertise: String::new(),
        join: None,
        credential,
        audit_log: None,
        backup_to: None,
        planted: Default::default(),
        metrics_listen: None,
    }
}

fn drive(node: &mut MetaNode<SledLogStore>) {
    while node.drive().unwrap() {
        while node.poll_action().is_some() {}
    }
}

/// Returns the append with which server 2, as the leader of `term`, sends one entry of `bytes` after `previous`.
fn append(term: u64, previous: (u64, u64), bytes: usize) -> Vec<u8> {
    let mut message = Box::<Message>::default();
    message.set_msg_type(MessageType::MsgAppend);
    (message.to, message.from, message.term) = (1, 2, term);
    (message.log_term, message.index) = previous;
    message.mut_entries().push(Entry {
        term,
        index: previous.1 + 1,
        data: vec![7; bytes].into(),
        ..Entry::default()
    });
    let mut envelope = Envelope {
        to: 1,
        from: 2,
        incarnation: Default::default(),
        is_lost: false,
        progress: Default::default(),
        body: Body::Raft {
            matched: Default::default(),
            message,
        },
    };
    envelope.progress.raise(2, Default::default());
    envelope.encode().unwrap()
}

/// Runs the server for the term `term`, and returns the number of entries in its log.
fn run_term(config: &MetaConfig, term: u64) -> u64 {
    let (mut node, _) = open(config).unwrap();
    drive(&mut node);
    for number in 0..10 {
        if node.is_ready_leader() {
            node.propose(Ticket(number), 0, AdvanceLockClock { clock_ms: number }.into());
        } else {
            let previous = (term - u64::from(number == 0), 1 + node.status().log.0);
            let bytes = if (term, number) == (3, 5) { 200 << 10 } else { 100 };
            node.step(&append(term, previous, bytes)).unwrap();
        }
        drive(&mut node);
    }
    node.status().log.0
}

/// Returns how often each outcome occurs.
fn outcomes(members: u64, items: &[&str]) -> BTreeMap<&'static str, u32> {
    let root = tempfile::tempdir().unwrap();
    let [dir, old, intact] = ["dir", "old", "intact"].map(|name| root.path().join(name));
    let config = create(&dir, members);
    run_term(&config, 2);
    copy(&dir, &old);
    let entries = run_term(&config, 3);
    assert!(entries >= 20);
    copy(&dir, &intact);
    let mut counts = BTreeMap::new();
    for (item, fault) in items
        .iter()
        .flat_map(|item| Fault::all().map(move |fault| (item, fault)))
    {
        fs::remove_dir_all(&dir).unwrap();
        copy(&intact, &dir);
        if !fault.apply(&dir.join(item), &old.join(item)) {
            continue;
        }
        let outcome = match open(&config) {
            Ok((node, _)) if node.is_lost() => {
                drop(node);
                assert!(open(&config).unwrap().0.is_lost(), "{item}, {fault:?}: forgotten");
                "lost"
            }
            Ok((node, _)) => {
                let status = node.status();
                assert!(
                    status.term >= 3 && status.log.0 == entries,
                    "{item}, {fault:?}: {status:?}"
                );
                "intact"
            }
            Err(error) => {
                let is_clear = error.to_string().contains("`cairn meta recover");
                assert!(members == 1 && is_clear, "{item}, {fault:?}: {error}");
                assert!(!dir.join(super::repair::DAMAGED).exists());
                "refused"
            }
        };
        println!("{item}, {fault:?}: {outcome}");
        *counts.entry(outcome).or_default() += 1;
    }
    counts
}

#[test]
fn member_with_damaged_files_starts_with_an_intact_log_or_is_marked_lost() {
    assert_eq!(Vec::from_iter(outcomes(3, &ITEMS).into_keys()), ["intact", "lost"]);
}

#[test]
fn single_server_with_damaged_files_starts_with_an_intact_log_or_refuses_to_start() {
    // Its own commands are too small for a blob.
    let items = Vec::from_iter(ITEMS.into_iter().filter(|item| *item != "log/blobs"));
    assert_eq!(Vec::from_iter(outcomes(1, &items).into_keys()), ["intact", "refused"]);
}

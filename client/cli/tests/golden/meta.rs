//! Commands, the state, Raft's messages, and the files of a metadata server.

use std::fs;
use std::path::Path;
use std::time::Duration;

use cairn_meta::log::LogStore as _;
use cairn_meta::metadata_backup::Backup;
use cairn_meta::raft::envelope;
use cairn_meta::raft::message::{decode_message, encode_message};
use cairn_meta::state::State;
use cairn_meta::state::command::Logged;
use cairn_meta::state::samples::{self, SchemaFacts, without_events};
use cairn_meta_server::AuditChain;
use cairn_meta_server::log::sled::SledLogStore;
use cairn_proto::level::{FEATURE_LEVEL, Level};
use cairn_testkit::cluster::{Cluster, ClusterOptions, Part, READY_BOUND};
use cairn_testkit::golden::{Samples, facts};
use cairn_testkit::nbd::Connection;
use cairn_testkit::stamped::Stamped;
use cairn_testkit::wait::wait_for;
use cairn_trust::atomic_file;
use raft::eraftpb::{Entry, Message, MessageType};

use crate::golden;

/// Returns the samples of each level up to this program's, together with the layouts of their records.
fn samples_of_all_levels(of_level: impl Fn(&mut SchemaFacts) -> Samples) -> Samples {
    let mut written = Samples::new();
    for level in (Level::FIRST.0..=FEATURE_LEVEL.0).map(Level) {
        let mut layouts = SchemaFacts::at(level);
        let samples = of_level(&mut layouts).into_iter();
        written.extend(samples.map(|(name, bytes)| (format!("{name} at level {level}"), bytes)));
        written.extend(facts(layouts.into_lines()));
    }
    written
}

#[test]
fn command_encoding_matches_golden_files_of_each_level() {
    let encode = |logged: Logged| {
        let bytes = logged.encode().unwrap();
        assert_eq!(Logged::decode(&bytes).as_ref(), Ok(&logged));
        (logged.command.tag().1.to_string(), bytes)
    };
    let written = samples_of_all_levels(|layouts| samples::commands(layouts).into_iter().map(encode).collect());
    golden().exact("commands", &written);
}

#[test]
fn state_encoding_matches_golden_files_of_each_level() {
    let written = samples_of_all_levels(|layouts| {
        Samples::from([
            ("state".into(), samples::state(layouts).encode()),
            ("descriptor".into(), samples::descriptor(layouts).body().to_vec()),
        ])
    });
    golden().exact("state", &written);
}

#[test]
fn raft_message_encoding_matches_golden_files() {
    let mut message = Message {
        to: 1,
        from: 2,
        term: 3,
        log_term: 4,
        index: 5,
        commit: 6,
        commit_term: 7,
        request_snapshot: 8,
        reject_hint: 9,
        priority: 10,
        reject: true,
        context: vec![11].into(),
        ..Message::default()
    };
    message.set_msg_type(MessageType::MsgAppend);
    message.entries.push(Entry {
        term: 12,
        index: 13,
        data: vec![14].into(),
        context: vec![15].into(),
        ..Entry::default()
    });
    let snapshot = message.mut_snapshot().mut_metadata();
    (snapshot.index, snapshot.term) = (16, 17);
    (snapshot.mut_conf_state().voters, snapshot.mut_conf_state().learners) = (vec![18], vec![19]);
    let bytes = encode_message(&message).unwrap();
    assert_eq!(decode_message(&bytes).unwrap(), message);
    let mut written = facts((0..=u8::MAX).filter_map(|kind| {
        let other = decode_message(&[&[bytes[0], kind][..], &bytes[2..]].concat()).ok()?;
        Some(format!("{:?} = {kind}", other.get_msg_type()))
    }));
    written.insert("message".into(), bytes);
    for (kind, envelope) in envelope::samples().iter().enumerate() {
        written.insert(format!("envelope-{kind}"), envelope.encode().unwrap());
    }
    golden().exact("raft", &written);
}

/// What an operator does in the cluster whose files are kept.
const STORY: &[&str] = &[
    "snapshot create vm1@first",
    "snapshot lock vm1@first --until 1d",
    "volume clone vm1@first clone",
    "volume resize vm1 128MiB",
    "volume set vm1 --label tier=gold --description golden",
    "volume limit vm1 --iops 1000 --burst 2000:10s",
    "tenant create acme --volumes 5",
    "profile create double --replicas 2",
    "volume create gone 64MiB --profile double",
    "volume delete gone --yes",
    "access revoke export-3 --yes",
    "node maintenance node-3 1h --force",
    "meta backup backup",
    "meta init --advertise 127.0.0.1:7401 --dir unstarted/meta-1 --credential unstarted/meta.cairn",
];

fn cluster(dir: &Path) -> Cluster {
    let config = dir.join("audit.toml");
    fs::write(&config, "version = 1\n[meta]\naudit_log = 'audit'\n").unwrap();
    let options = ClusterOptions {
        program: env!("CARGO_BIN_EXE_cairn").into(),
        dir: dir.into(),
        metas: 1,
        nodes: 3,
        device_bytes: 1 << 30,
        rebuild_after: Duration::from_secs(600),
        env: vec![("CAIRN_CONFIG".into(), config.display().to_string())],
    };
    Cluster::new(options).unwrap()
}

/// Adds the file `name` in `root`, or all files below it, to `files`.
pub(crate) fn collect(root: &Path, name: &str, files: &mut Samples) {
    match fs::read_dir(root.join(name)) {
        Ok(entries) => {
            entries.for_each(|it| collect(root, &format!("{name}/{}", it.unwrap().file_name().display()), files))
        }
        Err(_) => drop(files.insert(name.into(), fs::read(root.join(name)).unwrap())),
    }
}

/// The state after the last entry of the log.
fn replay(dir: &Path) -> State {
    let mut store = SledLogStore::open(&dir.join("meta-1")).unwrap();
    let stored = store.load().unwrap();
    let mut state = store.load_state().unwrap();
    let entries = stored
        .entries
        .iter()
        .filter(|entry| entry.index > stored.snapshot.get_metadata().index && !entry.data.is_empty());
    let applied = entries.filter(|entry| state.apply(&Logged::decode(&entry.data).unwrap()).is_ok());
    assert!(applied.count() > STORY.len());
    state
}

fn record() -> Samples {
    let dir = tempfile::tempdir().unwrap();
    let mut files = Samples::new();
    fs::create_dir(dir.path().join("unstarted")).unwrap();
    let mut cluster = cluster(dir.path());
    cluster.begin().unwrap();
    cluster.create_volume("vm1", "64MiB").unwrap();
    cluster.start(Part::Export(1)).unwrap();
    let mut guest = wait_for(READY_BOUND, || Connection::open(&cluster.socket(1), "vm1").ok()).unwrap();
    Stamped::new(0, 4, 1).write_all(&mut guest).unwrap();
    for line in STORY {
        let said = cluster.ask(&Vec::from_iter(line.split(' ')));
        assert!(said.is_success(), "{line}: {said:?}");
    }
    drop(cluster);
    for name in ["meta-1", "meta.cairn", "audit", "backup", "unstarted"] {
        collect(dir.path(), name, &mut files);
    }
    files.insert("replayed".into(), replay(dir.path()).encode());
    files
}

/// Starts a server on its directory, and asks for its volumes.
fn served_volumes(dir: &Path) -> usize {
    let mut cluster = cluster(dir);
    cluster.start(Part::Meta(1)).unwrap();
    let listed = wait_for(READY_BOUND, || {
        assert!(
            cluster.ended().is_empty(),
            "{:?}",
            fs::read_to_string(cluster.log(Part::Meta(1)))
        );
        cluster.ask(&["volume", "list"]).json["volumes"]
            .as_array()
            .map(Vec::len)
    });
    listed.unwrap()
}

#[test]
fn the_files_of_a_server_of_each_level_are_read() {
    for (level, files) in golden().recorded("meta-server", record) {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        for (name, bytes) in &files {
            fs::create_dir_all(dir.join(name).parent().unwrap()).unwrap();
            atomic_file::write_bytes(&dir.join(name), 0o600, bytes).unwrap();
        }
        assert!(AuditChain::verify(&dir.join("audit"), None).unwrap().is_from_start);
        // A program refuses the metadata of older levels.
        if level < FEATURE_LEVEL.previous() {
            continue;
        }
        let backup = Backup::decode(&files["backup"]).unwrap();
        assert!(files["backup"].ends_with(&backup.state.encode()));
        let states = [replay(dir), State::decode(&files["replayed"]).unwrap()];
        let [now, then] = states.map(|state| without_events(state).encode());
        assert!(
            now == then,
            "the log of level {level} gives another state: change `apply` only behind a new level"
        );
        assert_eq!((served_volumes(dir), served_volumes(&dir.join("unstarted"))), (2, 0));
    }
}

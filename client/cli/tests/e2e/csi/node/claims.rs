//! Rule C13: a claim is refused when it is created, or else it can be mounted.

use std::collections::BTreeMap;

use cairn_csi::capability::Mode;
use cairn_csi::v1::*;
use tonic::Code;

use super::SHARED;
use super::rig::{Disk, Rig, SIZE};
use crate::csi::requests::{MIB, Rpc, clone, create, range, restore, texts};

const READER: Mode = Mode::MultiNodeReaderOnly;
const TIB: i64 = 1 << 40;

/// The expected result of a claim.
#[derive(Clone, Copy, Debug)]
enum Expected {
    /// A pod gets the volume, with the data of its source.
    Mounts,
    /// `CreateVolume` fails for good, with a message that contains this text.
    Refused(&'static str),
}

/// A volume to clone, and its snapshot.
struct Source {
    volume: String,
    snapshot: String,
    has_file: bool,
}

/// One row of the table. `source` is empty, `NAME` for a volume, or `NAME@` for its snapshot. `kind` is a file system,
/// or `raw`. `extra` has mount options, or the parameter `kek`.
#[derive(Clone, Copy, Debug)]
struct Claim {
    mode: Mode,
    source: &'static str,
    kind: &'static str,
    size: i64,
    extra: &'static str,
}

fn table() -> Vec<(Claim, Expected)> {
    use Expected::{Mounts, Refused};
    let mut rows = Vec::new();
    let mut add = |mode, source, kind, size, extra, expected| {
        let claim = Claim {
            mode,
            source,
            kind,
            size,
            extra,
        };
        rows.push((claim, expected));
    };
    for mode in [SHARED, READER] {
        for kind in ["ext4", "xfs", "raw"] {
            add(mode, "", kind, 1, "", Mounts);
            add(mode, "", kind, SIZE, "kek=default", Mounts);
            add(mode, "empty@", kind, SIZE, "", Mounts);
        }
        // These sources are mounted, so the journals of their clones need a replay.
        for (source, own, other) in [
            ("ext4", "ext4", "xfs"),
            ("xfs@", "xfs", "ext4"),
            ("encrypted@", "ext4", "xfs"),
        ] {
            add(mode, source, own, 2 * SIZE, "", Mounts);
            add(mode, source, "", SIZE, "", Mounts);
            add(mode, source, "raw", SIZE, "", Mounts);
            add(mode, source, other, SIZE, "", Refused("the source contains"));
        }
    }
    for mode in [Mode::SingleNodeSingleWriter, Mode::SingleNodeReaderOnly] {
        add(mode, "", "", MIB, "", Mounts);
    }
    add(Mode::MultiNodeMultiWriter, "", "raw", 1, "", Mounts);
    add(
        Mode::MultiNodeMultiWriter,
        "",
        "ext4",
        SIZE,
        "",
        Refused("ReadWriteOnce"),
    );
    add(SHARED, "", "ext4", TIB, "", Mounts);
    add(SHARED, "", "xfs", TIB, "", Mounts);
    add(
        SHARED,
        "",
        "ext4",
        SIZE,
        "noatime,lazytime data=journal commit=9",
        Mounts,
    );
    add(SHARED, "", "xfs", SIZE, "discard logbufs=4", Mounts);
    add(SHARED, "", "ext4", SIZE, "ro", Mounts);
    add(READER, "xfs", "xfs", SIZE, "norecovery", Mounts);
    add(
        SHARED,
        "xfs",
        "xfs",
        SIZE,
        "norecovery",
        Refused("read-only access mode"),
    );
    add(SHARED, "", "ext4", SIZE, "noatme", Refused("`noatme`"));
    add(SHARED, "", "ext4", SIZE, "data=fast", Refused("`data`"));
    add(SHARED, "", "ext4", SIZE, "dax=always", Refused("`dax`"));
    add(SHARED, "", "", SIZE, "nouuid", Refused("not supported for ext4"));
    add(SHARED, "xfs@", "", SIZE, "commit=9", Refused("not supported for xfs"));
    add(SHARED, "", "ext4", SIZE, "errors=panic", Refused("stop the node"));
    add(SHARED, "", "xfs", SIZE, "logdev=/dev/null", Refused("another device"));
    rows
}

#[test]
fn c13_volume_claim_is_either_refused_at_creation_or_mountable() {
    let Some(rig) = &Rig::start() else { return };
    let mut sources = BTreeMap::new();
    let mut mounted = Vec::new();
    for (name, kind, extra) in [
        ("empty", "raw", ""),
        ("ext4", "ext4", ""),
        ("xfs", "xfs", ""),
        ("encrypted", "ext4", "kek=default"),
    ] {
        let claim = Claim {
            mode: SHARED,
            source: "",
            kind,
            size: SIZE,
            extra,
        };
        let disk = provision(rig, name, claim, &sources).unwrap();
        let has_file = kind != "raw";
        if has_file {
            rig.up(&disk);
            rig.sh(&format!("put {name}.a kept"));
            mounted.push(disk.clone());
        }
        let source = Source {
            snapshot: rig.controller.taken(name, &disk.id),
            volume: disk.id,
            has_file,
        };
        sources.insert(name, source);
    }
    let mut failures = Vec::new();
    for (number, (claim, expected)) in table().into_iter().enumerate() {
        let result = match (provision(rig, &format!("c{number}"), claim, &sources), expected) {
            (Ok(disk), Expected::Mounts) => use_in_pod(rig, &disk, claim, &sources),
            (Ok(_), Expected::Refused(_)) => Err("it was created".into()),
            (Err(status), Expected::Refused(text))
                if status.code() == Code::InvalidArgument && status.message().contains(text) =>
            {
                Ok(())
            }
            (Err(status), _) => Err(status.to_string()),
        };
        failures.extend(result.err().map(|why| format!("{claim:?}, {expected:?}: {why}")));
    }
    mounted.iter().for_each(|disk| rig.down(disk));
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

fn provision(rig: &Rig, name: &str, claim: Claim, sources: &BTreeMap<&str, Source>) -> Result<Disk, tonic::Status> {
    let (parameters, options) = match claim.extra.starts_with("kek=") {
        true => (claim.extra, ""),
        false => ("", claim.extra),
    };
    let disk = Disk {
        id: String::new(),
        name: name.into(),
        capability: VolumeCapability::default(),
    };
    let disk = disk.used_as(claim.kind, claim.mode).with_options(options);
    let request = match claim.source.strip_suffix('@') {
        Some(source) => restore(name, &sources[source].snapshot),
        None if claim.source.is_empty() => create(name),
        None => clone(name, &sources[claim.source].volume),
    };
    let request = request.but(|it| {
        it.capacity_range = range(claim.size, 0);
        it.volume_capabilities = vec![disk.capability.clone()];
        it.parameters = texts(parameters);
    });
    let id = rig.controller.send(&request)?.volume.unwrap().volume_id;
    Ok(Disk { id, ..disk })
}

fn use_in_pod(rig: &Rig, disk: &Disk, claim: Claim, sources: &BTreeMap<&str, Source>) -> Result<(), String> {
    let name = &disk.name;
    let mut checks = vec![format!("has_devices {name} 1")];
    let source = sources.get(claim.source.trim_end_matches('@'));
    // Without a replay, a file that only the journal has is missing.
    if source.is_some_and(|it| it.has_file) && claim.kind != "raw" && claim.extra != "norecovery" {
        checks.push(format!("has {name}.a kept"));
    }
    let is_writable = !matches!(claim.mode, READER | Mode::SingleNodeReaderOnly) && claim.extra != "ro";
    checks.push(format!("{} put {name}.a new", if is_writable { "" } else { "not" }));
    if claim.source.is_empty() && ["", "ext4"].contains(&claim.kind) {
        checks.push(format!(
            "dumpe2fs -h $(findmnt -no SOURCE /mnt/{name}) | grep has_journal"
        ));
    }
    let staged = rig.csi.send(&disk.stage());
    let published = staged.and_then(|_| rig.csi.send(&disk.publish("a")));
    let result = match published {
        Ok(_) => rig.try_sh(&checks.join("; ")).map(drop),
        Err(status) => Err(status.to_string()),
    };
    rig.down(disk);
    result
}

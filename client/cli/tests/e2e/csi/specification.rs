//! The specification as a table: each call without each field, each call twice, unknown ids, paging.

use cairn_csi::capability::Mode;
use cairn_csi::v1::*;
use tonic::Code::*;

use super::requests::*;
use super::{Client, Plugin, block, mount, small_cluster};

/// Each line changes the valid request in one way, and names the refusal.
macro_rules! table {
    ($csi:ident, $it:ident = $valid:expr; $($change:expr => $code:ident $words:literal;)*) => {
        $($csi.refuses(&$valid.but(|$it| $change), $code, $words);)*
    };
}

#[test]
fn the_controller_follows_the_specification() {
    let dev = small_cluster();
    let csi = Plugin::controller(&dev, "csi", &[], &[]);
    let info = csi.twice(&GetPluginInfoRequest {});
    assert!(info.name == "cairn.csi" && !info.vendor_version.is_empty());
    assert_eq!(csi.twice(&ProbeRequest {}).ready, Some(true));
    csi.refuses(&NodeStageVolumeRequest::default(), Unimplemented, "");
    let [a, b] = ["a", "b"].map(|name| csi.made(&create(name)));
    bad_creations(&csi, &a, &b);
    validation(&csi, &a);
    sizes(&csi, &a);
    snapshots(&csi, &a, &b);
    groups(&csi, &a, &b);
    unknown_ids(&csi, &a);
    pages(&csi);
}

fn bad_creations(csi: &Client, a: &str, b: &str) {
    let one = |file_system, mode| vec![mount(file_system, mode)];
    table! { csi, it = create("new");
        it.name.clear() => InvalidArgument "`name`";
        it.name = "n".repeat(129) => InvalidArgument "128 bytes";
        it.name = "a\x1b".into() => InvalidArgument "control characters";
        it.name = "demo".into() => AlreadyExists "not created by CSI";
        it.volume_capabilities.clear() => InvalidArgument "`volume_capabilities`";
        it.volume_capabilities[0].access_type = None => InvalidArgument "`access_type`";
        it.volume_capabilities[0].access_mode = None => InvalidArgument "`access_mode`";
        it.volume_capabilities.push(block(Mode::Unknown)) => InvalidArgument "UNKNOWN";
        it.volume_capabilities.push(block(Mode::MultiNodeSingleWriter)) => InvalidArgument "not supported";
        it.volume_capabilities = one("", Mode::MultiNodeMultiWriter) => InvalidArgument "raw block";
        it.volume_capabilities = one("ntfs", Mode::SingleNodeWriter) => InvalidArgument "ext4 or xfs";
        it.capacity_range = range(-1, 0) => InvalidArgument "negative";
        it.capacity_range = range(0, -1) => InvalidArgument "negative";
        it.capacity_range = range(2 * MIB, MIB) => OutOfRange "limit";
        it.capacity_range = range(5000, 6000) => OutOfRange "4 KiB";
        it.capacity_range = range(0, 1) => OutOfRange "4 KiB";
        it.capacity_range = range(i64::MAX, 0) => OutOfRange "256 TiB";
        it.parameters = texts("colour=red") => InvalidArgument "unknown parameter `colour`";
        it.parameters = texts("replicas=0") => InvalidArgument "1 to 5";
        it.parameters = texts("replicas=5") => ResourceExhausted "5 replicas";
        it.parameters = texts("failureDomain=town") => InvalidArgument "rack";
        it.parameters = texts("compression=false") => InvalidArgument "on, off or auto";
        it.parameters = texts("kek=") => InvalidArgument "`kek`";
        it.parameters = texts("kek=a/b") => InvalidArgument "a key name must";
        it.parameters = texts("profile=none") => InvalidArgument "profile `none` not found";
        it.parameters = texts("profile=none replicas=2") => InvalidArgument "omit them";
        it.parameters = texts("tenant=none") => InvalidArgument "tenant `none` not found";
        it.mutable_parameters = texts("iops=1") => InvalidArgument "mutable";
        it.volume_content_source = Some(Default::default()) => InvalidArgument "volume_content_source";
        *it = clone("new", "") => InvalidArgument "`volume_id`";
        *it = restore("new", "") => InvalidArgument "`snapshot_id`";
        *it = clone("new", a).but(|it| it.capacity_range = range(MIB, MIB)) => OutOfRange "the source needs";
    }
    table! { csi, it = create("a");
        it.capacity_range = range(8 * MIB, 0) => AlreadyExists "4194304 bytes";
        it.capacity_range = range(0, MIB) => AlreadyExists "4194304 bytes";
        it.parameters = texts("replicas=2") => AlreadyExists "`replicas`";
        it.parameters = texts("kek=default") => AlreadyExists "`kek`";
        *it = clone("a", b) => AlreadyExists "a different source";
    }
    assert_eq!(
        csi.made(&create("a").but(|it| it.capacity_range = range(MIB, 8 * MIB))),
        a
    );
    assert_eq!(csi.volumes(0, "").0.len(), 3);
}

fn validate(volume: &str) -> ValidateVolumeCapabilitiesRequest {
    ValidateVolumeCapabilitiesRequest {
        volume_id: volume.into(),
        volume_capabilities: vec![
            mount("ext4", Mode::MultiNodeReaderOnly),
            block(Mode::MultiNodeMultiWriter),
        ],
        parameters: texts("replicas=3"),
        ..Default::default()
    }
}

fn validation(csi: &Client, volume: &str) {
    let valid = validate(volume);
    table! { csi, it = valid;
        it.volume_id.clear() => InvalidArgument "`volume_id`";
        it.volume_capabilities.clear() => InvalidArgument "`volume_capabilities`";
    }
    for unfit in [
        valid.but(|it| it.volume_capabilities.push(mount("ext4", Mode::MultiNodeMultiWriter))),
        valid.but(|it| it.volume_capabilities.push(mount("xfs", Mode::SingleNodeWriter))),
        valid.but(|it| it.parameters = texts("replicas=2")),
        valid.but(|it| it.parameters = texts("colour=red")),
    ] {
        let answer = csi.twice(&unfit);
        assert!(answer.confirmed.is_none() && !answer.message.is_empty(), "{unfit:?}");
    }
    let confirmed = csi.twice(&valid).confirmed.unwrap();
    assert_eq!(
        (confirmed.volume_capabilities, confirmed.parameters),
        (valid.volume_capabilities, valid.parameters)
    );

    let any = GetCapacityRequest::default();
    let available = |mode| {
        csi.send(&any.but(|it| it.volume_capabilities.push(mount("", mode))))
            .unwrap()
            .available_capacity
    };
    assert!(available(Mode::Unknown) > 0 && available(Mode::MultiNodeMultiWriter) == 0);
    table! { csi, it = any;
        it.parameters = texts("colour=red") => InvalidArgument "`colour`";
        it.parameters = texts("profile=none") => InvalidArgument "profile `none` not found";
    }
}

fn sizes(csi: &Client, volume: &str) {
    let xfs = create("xfs").but(|it| it.volume_capabilities = vec![mount("xfs", Mode::SingleNodeWriter)]);
    csi.refuses(
        &xfs.but(|it| it.capacity_range = range(0, 8 * MIB)),
        OutOfRange,
        "XFS needs",
    );
    for (request, asked, expected) in [
        (create(&"n".repeat(128)), None, 1024 * MIB),
        (create("db[0]"), range(MIB + 1, 0), MIB + 4096),
        (create("db(0)"), range(0, MIB + 1), MIB),
        (xfs, range(MIB, 0), 300 * MIB),
        (clone("same\tsize", volume), None, 4 * MIB),
        (clone("größer", volume), range(8 * MIB, 0), 8 * MIB),
    ] {
        let made = csi.twice(&request.but(|it| it.capacity_range = asked)).volume.unwrap();
        assert_eq!(made.capacity_bytes, expected, "{request:?}");
        assert_eq!(csi.twice(&get(&made.volume_id)).volume, Some(made));
    }
    table! { csi, it = expand(volume, 8 * MIB);
        it.volume_id.clear() => InvalidArgument "`volume_id`";
        it.capacity_range = None => InvalidArgument "`capacity_range`";
        it.capacity_range = range(-1, 0) => InvalidArgument "negative";
        it.capacity_range = range(1 << 60, 0) => OutOfRange "256 TiB";
        it.volume_capability = Some(mount("ntfs", Mode::SingleNodeWriter)) => InvalidArgument "ntfs";
    }
    for bytes in [8 * MIB - 1, MIB] {
        let grown = csi.twice(&expand(volume, bytes));
        assert_eq!((grown.capacity_bytes, grown.node_expansion_required), (8 * MIB, true));
    }
}

fn snapshots(csi: &Client, a: &str, b: &str) {
    let longest = "s".repeat(128);
    let ids = [("s", a), ("s[1]", a), (longest.as_str(), a), ("t", b)].map(|(name, volume)| csi.taken(name, volume));
    table! { csi, it = snapshot("s", a);
        it.name.clear() => InvalidArgument "`name`";
        it.source_volume_id.clear() => InvalidArgument "`source_volume_id`";
        it.parameters = texts("colour=red") => InvalidArgument "`colour`";
        it.source_volume_id = b.into() => AlreadyExists "exists for `a`";
    }
    table! { csi, it = ListSnapshotsRequest::default();
        it.max_entries = -1 => InvalidArgument "negative";
        it.starting_token = "invalid-token".into() => Aborted "`starting_token`";
    }
    assert_eq!(csi.snapshots("", ""), ids);
    assert_eq!(csi.snapshots(a, ""), ids[..3]);
    assert_eq!(csi.snapshots("", &ids[3]), ids[3..]);
    assert!(csi.snapshots(a, &ids[3]).is_empty());
    csi.made(&restore("restored", &ids[0]));
    csi.refuses(&restore("restored", &ids[1]), AlreadyExists, "a different source");
    csi.refuses(&delete_snapshot(""), InvalidArgument, "`snapshot_id`");
    for id in &ids {
        csi.twice(&delete_snapshot(id));
        csi.refuses(&restore("late", id), NotFound, "not found: see `cairn snapshot list`");
    }
    // The name is free again, and a late deletion spares its new owner.
    let namesake = csi.taken("s", a);
    csi.twice(&delete_snapshot(&ids[0]));
    assert_eq!(csi.snapshots("", ""), [namesake]);
}

fn groups(csi: &Client, a: &str, b: &str) {
    let before = csi.snapshots("", "");
    let taken = csi.twice(&group("g", &[b, a])).group_snapshot.unwrap();
    assert!(
        taken.ready_to_use
            && taken
                .snapshots
                .iter()
                .all(|it| it.group_snapshot_id == taken.group_snapshot_id)
    );
    table! { csi, it = group("g", &[a, b]);
        it.name.clear() => InvalidArgument "`name`";
        it.source_volume_ids.clear() => InvalidArgument "`source_volume_ids`";
        it.source_volume_ids.truncate(1) => AlreadyExists "exists for `a`, `b`";
        it.source_volume_ids = vec![a.into(); 65] => FailedPrecondition "at most 64";
    }
    let deletion = delete_group(&taken);
    let question = GetVolumeGroupSnapshotRequest {
        group_snapshot_id: deletion.group_snapshot_id.clone(),
        snapshot_ids: deletion.snapshot_ids.clone(),
    };
    table! { csi, it = deletion;
        it.group_snapshot_id.clear() => InvalidArgument "`group_snapshot_id`";
        it.snapshot_ids.clear() => InvalidArgument "`snapshot_ids` is missing";
        it.snapshot_ids.truncate(1) => InvalidArgument "does not match the members";
        it.snapshot_ids.push(before[0].clone()) => InvalidArgument "does not match the members";
    }
    table! { csi, it = question;
        it.group_snapshot_id.clear() => InvalidArgument "`group_snapshot_id`";
        it.group_snapshot_id = "fake".into() => NotFound "group snapshot `fake` not found";
        it.snapshot_ids.truncate(1) => InvalidArgument "does not match the members";
    }
    csi.refuses(
        &delete_snapshot(&deletion.snapshot_ids[0]),
        InvalidArgument,
        "part of group snapshot",
    );
    csi.twice(&deletion.but(|it| it.group_snapshot_id = "fake".into()));
    assert_eq!(csi.twice(&question).group_snapshot, Some(taken));
    csi.made(&restore("member", &deletion.snapshot_ids[1]));
    csi.twice(&deletion);
    assert_eq!(csi.snapshots("", ""), before);

    let namesake = csi.twice(&group("g", &[b])).group_snapshot.unwrap();
    let gone = format!("group snapshot `{}` not found", question.group_snapshot_id);
    csi.refuses(&question, NotFound, &gone);
    csi.twice(&deletion);
    assert_eq!(csi.snapshots(b, ""), delete_group(&namesake).snapshot_ids);
}

fn unknown_ids(csi: &Client, known: &str) {
    let deleted = csi.made(&create("again"));
    csi.twice(&delete(&deleted));
    csi.made(&create("again"));
    let before = (csi.volumes(0, ""), csi.snapshots("", ""));
    let layer = csi.snapshots(known, "")[0].replace(known, "");
    let foreign = format!("00000000-0000{}", &known[13..]);
    for id in ["fake-vol-id", "a", &format!("{known}999"), &foreign, &deleted] {
        let of_snapshot = format!("{id}{layer}");
        csi.twice(&delete(id));
        csi.twice(&delete_snapshot(&of_snapshot));
        csi.refuses(&get(id), NotFound, " ");
        csi.refuses(&validate(id), NotFound, " ");
        csi.refuses(&expand(id, MIB), NotFound, " ");
        csi.refuses(&clone("new", id), NotFound, " ");
        csi.refuses(&restore("new", &of_snapshot), NotFound, " ");
        csi.refuses(&snapshot("new", id), NotFound, " ");
        csi.refuses(&group("new", &[known, id]), NotFound, " ");
        assert!(csi.snapshots(id, "").is_empty() && csi.snapshots("", &of_snapshot).is_empty());
    }
    csi.refuses(&delete(""), InvalidArgument, "`volume_id`");
    csi.refuses(&get(""), InvalidArgument, "`volume_id`");
    assert_eq!((csi.volumes(0, ""), csi.snapshots("", "")), before);
}

/// The last volume of each page is deleted before the next page.
fn pages(csi: &Client) {
    table! { csi, it = ListVolumesRequest::default();
        it.max_entries = -1 => InvalidArgument "negative";
        it.starting_token = "invalid-token".into() => Aborted "`starting_token`";
    }
    let (all, mut token) = csi.volumes(0, "");
    for expected in all.chunks(1) {
        let (page, next) = csi.volumes(1, &token);
        assert_eq!(page, expected);
        csi.twice(&delete(&page[0]));
        token = next;
    }
    assert_eq!(token, "");
}

/// What needs no device. The tests of `node` repeat the calls with one.
#[test]
fn the_node_follows_the_specification() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    let csi = Plugin::start(dir.path(), &["--node", "n1", "--dir", &path("")]);
    csi.refuses(&create("v"), Unimplemented, "");
    let id = "00000000-0000-0000-0000-000000000000:1";
    let paths = ["stage", "target"].map(path);
    bad_mounts(&csi, id, &paths);
    nothing_mounted(&csi, id, &paths);
}

fn bad_mounts(csi: &Client, id: &str, [staging, target]: &[String; 2]) {
    let ext4 = |mode| Some(mount("ext4", mode));
    let stage = NodeStageVolumeRequest {
        volume_id: id.into(),
        staging_target_path: staging.clone(),
        volume_capability: ext4(Mode::SingleNodeWriter),
        ..Default::default()
    };
    table! { csi, it = stage;
        it.volume_id.clear() => InvalidArgument "`volume_id`";
        it.volume_id = "fake".into() => NotFound "volume `fake` not found";
        it.staging_target_path.clear() => InvalidArgument "`staging_target_path`";
        it.staging_target_path = "relative".into() => InvalidArgument "absolute";
        it.volume_capability = None => InvalidArgument "`volume_capability`";
        it.volume_capability = ext4(Mode::MultiNodeMultiWriter) => FailedPrecondition "not supported";
    }
    let publish = NodePublishVolumeRequest {
        volume_id: id.into(),
        staging_target_path: staging.clone(),
        target_path: target.clone(),
        volume_capability: stage.volume_capability,
        ..Default::default()
    };
    table! { csi, it = publish;
        it.volume_id.clear() => InvalidArgument "`volume_id`";
        it.volume_id = "fake".into() => NotFound "volume `fake` not found";
        it.target_path.clear() => InvalidArgument "`target_path`";
        it.staging_target_path.clear() => FailedPrecondition "`staging_target_path`";
        it.volume_capability = None => InvalidArgument "`volume_capability`";
        it.volume_capability = ext4(Mode::MultiNodeMultiWriter) => FailedPrecondition "not supported";
    }
}

fn nothing_mounted(csi: &Client, id: &str, [staging, target]: &[String; 2]) {
    let unpublish = NodeUnpublishVolumeRequest {
        volume_id: id.into(),
        target_path: target.clone(),
    };
    csi.twice(&unpublish);
    table! { csi, it = unpublish;
        it.volume_id.clear() => InvalidArgument "`volume_id`";
        it.target_path.clear() => InvalidArgument "`target_path`";
    }
    let unstage = NodeUnstageVolumeRequest {
        volume_id: id.into(),
        staging_target_path: staging.clone(),
    };
    csi.twice(&unstage);
    table! { csi, it = unstage;
        it.volume_id.clear() => InvalidArgument "`volume_id`";
        it.staging_target_path.clear() => InvalidArgument "`staging_target_path`";
    }
    let statistics = NodeGetVolumeStatsRequest {
        volume_id: id.into(),
        volume_path: target.clone(),
        ..Default::default()
    };
    table! { csi, it = statistics;
        it.volume_id.clear() => InvalidArgument "`volume_id`";
        it.volume_id = "fake".into() => NotFound "volume `fake` not found";
        it.volume_path.clear() => InvalidArgument "`volume_path`";
        it.volume_path = "some/path".into() => NotFound "some/path";
    }
    let expansion = NodeExpandVolumeRequest {
        volume_id: id.into(),
        volume_path: target.clone(),
        ..Default::default()
    };
    table! { csi, it = expansion;
        it.volume_id.clear() => InvalidArgument "`volume_id`";
        it.volume_id = "fake".into() => NotFound "volume `fake` not found";
        it.volume_path.clear() => InvalidArgument "`volume_path`";
        it.volume_path = "some/path".into() => NotFound "some/path";
        it.capacity_range = range(-1, 0) => InvalidArgument "negative";
    }
}

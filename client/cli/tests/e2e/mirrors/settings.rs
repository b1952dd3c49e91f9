//! Follows every setting of a volume through each operation that passes settings on, of which a mirror is one.

use cairn_meta::metadata_backup::Backup;
use cairn_meta::state::command::VolumeSettings;
use cairn_meta::state::model::Spread;
use cairn_meta::state::schedules::Schedule;
use cairn_meta::state::volumes::compression::Compression;
use cairn_proto::qos::Qos;
use cairn_proto::replication::OnFull;
use cairn_testkit::dev::Dev;

use super::recovery::lose_metadata;
use super::sites;
use crate::recover::ask;
use crate::support::cluster::says;
use crate::support::model::{MIB, Model};

/// Returns the settings of `volume` from the replicated state, which has them all, unlike any one response.
#[track_caller]
fn settings(dev: &Dev, volume: &str) -> VolumeSettings {
    ask(dev, "meta backup state");
    let path = dev.path().join("state");
    let state = Backup::decode(&std::fs::read(&path).unwrap()).unwrap().state;
    std::fs::remove_file(path).unwrap();
    state.volumes()[&state.names()[volume]].settings()
}

/// Creates the volume `v`, none of whose settings is the default, and returns them.
fn create_unusual_volume(dev: &Dev) -> VolumeSettings {
    for line in [
        "profile create single --replicas 1 --failure-domain device",
        "volume create v 1M --profile single --allow-single-replica --encrypt",
        "volume set v --on-full wait --compression off --shared --label tier=gold --description db",
        "volume set v --tcp-takeover --tcp-without-id",
        "volume limit v --iops 3000",
        "schedule set daily --volume v --every 1d --keep 7",
    ] {
        ask(dev, line);
    }
    Model::new(&dev.socket(), "v", MIB).write(0, 4096);
    let mut limits = Qos::default();
    limits.rates.iops.per_second = 3000;
    let daily = Schedule {
        every_ms: 86_400_000,
        keep: 7,
        ..Schedule::default()
    };
    // All fields are named, so that a new setting must be added here.
    VolumeSettings {
        replicas: 1,
        write_quorum: 1,
        allow_single_replica: true,
        spread: Spread::Device,
        profile: "single".into(),
        on_full: OnFull::Wait,
        compression: Compression::Off,
        kek: Some("default".into()),
        shared: true,
        tcp_takeover: true,
        tcp_without_id: true,
        limits,
        labels: [("tier".into(), "gold".into())].into(),
        description: "db".into(),
        schedules: [("daily".into(), daily)].into(),
    }
}

#[test]
fn every_setting_is_inherited_unless_the_operation_excludes_it() {
    let (mut a, b, _link) = sites(1);
    let all = create_unusual_volume(&a);
    says(
        &a,
        6,
        "volume set v --replicas 4 --compression on --label tier=tin",
        "but the cluster has 3",
    );
    assert_eq!(settings(&a, "v"), all);
    let default = VolumeSettings::default();

    for line in [
        "snapshot create v@s",
        "volume copy v@s copy",
        "backup create v",
        "backup restore v@latest restored --settings",
        "volume clone v@s clone",
        "mirror create shop v --peer b --every 1d",
    ] {
        ask(&a, line);
    }
    assert_eq!(settings(&a, "copy"), all);
    assert_eq!(settings(&a, "restored"), all);

    // Without a profile the placement is the volume's own, and without encryption a copy starts as a clone.
    for line in [
        "volume create own 1M --replicas 2 --failure-domain device --on-full error",
        "snapshot create own@s",
        "volume copy own@s own-copy",
        "volume clone own@s own-clone",
        "backup create own",
        "backup restore own@latest own-restored",
    ] {
        ask(&a, line);
    }
    for name in ["own-copy", "own-clone", "own-restored"] {
        assert_eq!(settings(&a, name), settings(&a, "own"), "{name}");
    }

    // These are too large for the descriptors on the devices.
    let recovered = VolumeSettings {
        labels: default.labels,
        description: default.description,
        schedules: default.schedules,
        ..all
    };
    // A clone has another use, and its owner must choose what weakens its protection.
    let clone = VolumeSettings {
        limits: default.limits,
        allow_single_replica: false,
        shared: false,
        tcp_takeover: false,
        tcp_without_id: false,
        ..recovered.clone()
    };
    assert_eq!(settings(&a, "clone"), clone);

    // The follower's operator chooses how that cluster stores the volume.
    let follower = VolumeSettings {
        replicas: default.replicas,
        write_quorum: default.write_quorum,
        spread: default.spread,
        profile: default.profile,
        on_full: default.on_full,
        compression: default.compression,
        shared: true,
        labels: [("tier".into(), "gold".into())].into(),
        ..clone
    };
    ask(&b, "mirror follow shop --peer a --kek default");
    assert_eq!(settings(&b, "v"), follower);

    lose_metadata(&mut a);
    assert_eq!(settings(&a, "v"), recovered);

    ask(&a, "volume set v --replicas 3 --compression on --label tier=tin");
    let changed = VolumeSettings {
        replicas: 3,
        write_quorum: 2,
        compression: Compression::On,
        labels: [("tier".into(), "tin".into())].into(),
        ..recovered
    };
    assert_eq!(settings(&a, "v"), changed);
}

//! What the driver makes of the answers of meta.

use cairn_proto::capability::{self, ClusterKey, Rights};
use cairn_proto::descriptor::Descriptor;
use cairn_proto::ids::Epoch;
use cairn_proto::quorum::Quorums;

use super::*;
use crate::driver::testing::{BOUND, HOST, MetaCaller};

fn volume() -> admin::Volume {
    admin::Volume {
        id: 7,
        name: "disk".to_string(),
        serial: "root".to_string(),
        size_bytes: 1 << 30,
        first_groups: 2,
        group_bytes: 1 << 30,
        replicas: 3,
        write_quorum: 2,
        checksum_algorithm: 2,
        layer: 4,
        ..admin::Volume::default()
    }
}

#[test]
fn volume_description_is_converted_and_invalid_one_is_rejected() {
    let described = description(&volume()).unwrap();
    assert_eq!(
        (described.id, described.size.0, described.layout.stripes()),
        (VolumeId(7), 1 << 30, 2)
    );
    let mut quorums = Quorums {
        write_quorum: 2,
        allow_single_replica: false,
        change: None,
    };
    assert_eq!((described.quorums, described.layer), (quorums, Layer(4)));
    let one = admin::Volume {
        allow_single_replica: true,
        ..volume()
    };
    quorums.allow_single_replica = true;
    assert_eq!(description(&one).unwrap().quorums, quorums);
    let bad: [fn(&mut admin::Volume); 5] = [
        |volume| volume.first_groups = 129,
        |volume| volume.group_bytes = 0,
        |volume| volume.replicas = 300,
        |volume| volume.write_quorum = 0,
        |volume| volume.checksum_algorithm = 1,
    ];
    for change in bad {
        let mut volume = volume();
        change(&mut volume);
        assert!(matches!(description(&volume), Err(MetaError::Refused(_))), "{volume:?}");
    }
}

#[test]
fn attach_if_free_is_blocked_only_by_other_guests() {
    let [us, them] = [1, 2].map(|byte| ClientId([byte; 16]));
    let held = |client: ClientId, repair_worker| admin::Volume {
        attachment: Some(admin::Attachment {
            client_id: client.to_string(),
            repair_worker,
            ..admin::Attachment::default()
        }),
        ..volume()
    };
    let may = |question: MetaCall| {
        let volumes = [held(us, false), held(them, false), held(them, true), volume()];
        volumes.map(|volume| question.may_attach(us, guest_of(&volume)))
    };
    assert_eq!(may(MetaCall::Attach), [true; 4]);
    assert_eq!(may(MetaCall::AttachFree), [true, false, true, true]);
    assert_eq!(may(MetaCall::Renew), [true, false, false, false]);
}

#[test]
fn grant_is_converted_in_group_order() {
    let identity = Identity {
        process_name: String::new(),
        is_command: false,
        cluster: ClusterId([9; 16]),
        client: ClientId([1; 16]),
        description: String::new(),
        node_id: 0,
        keys: Keks::default(),
        is_wrong_cluster: Arc::default(),
    };
    let generation = Generation::new(5).unwrap();
    let key = ClusterKey([3; 32]);
    let mut capability = Vec::new();
    capability::Grant::of_any_size(VolumeId(7), generation, Rights::Write, Fingerprint([0; 32]))
        .sign(&key.root(), identity.cluster)
        .encode(&mut capability);
    let device = internal::DeviceId {
        uuid: vec![8; 16],
        incarnation: 2,
    };
    let group = |index| internal::GroupConfig {
        index,
        epoch: u64::from(index) + 1,
        in_sync: vec![device.clone()],
        ..Default::default()
    };
    let response = internal::AttachResponse {
        volume: Some(volume()),
        generation: 5,
        capability,
        groups: vec![group(1), group(0)],
        devices: vec![internal::DeviceRoute {
            id: Some(device.clone()),
            addresses: vec!["h:1".to_string()],
            ..Default::default()
        }],
        cluster_id: vec![9; 16],
        feature_level: cairn_proto::level::FEATURE_LEVEL.0,
        views: Some(Default::default()),
        incarnation: Vec::new(),
        descriptor: Descriptor::sign(
            &key.root(),
            identity.cluster,
            VolumeId(7),
            (Default::default(), Revision(1)),
            &[],
        )
        .to_bytes(),
    };
    let reply = attached(&identity, response.clone()).unwrap();
    let MetaReply::Attached {
        grant, groups, devices, ..
    } = reply
    else {
        panic!("{reply:?}")
    };
    assert!(grant.generation == generation && grant.capability.is_valid(&key.root().public().into(), identity.cluster));
    assert_eq!(
        groups.iter().map(|group| group.epoch).collect::<Vec<_>>(),
        [Epoch(1), Epoch(2)]
    );
    assert_eq!(devices[0].addresses, ["h:1"]);
    assert_eq!(groups[0].in_sync, [devices[0].device]);

    let mut foreign = response.clone();
    foreign.cluster_id = vec![0; 16];
    assert!(
        attached(&identity, foreign)
            .unwrap_err()
            .to_string()
            .contains("a different cluster")
    );
    let mut hole = response.clone();
    hole.groups = vec![group(1)];
    assert!(attached(&identity, hole).is_err());
    let mut cut = response;
    cut.capability.pop();
    assert!(attached(&identity, cut).is_err());
}

#[test]
fn name_lookups_proceed_while_metadata_calls_are_blocked() {
    // It takes connections and never says a word.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let client = MetaClient::new(vec![silent.local_addr().unwrap().to_string()], HOST.clone())
        .with_deadline(Duration::from_secs(3600));
    let identity = MetaCaller::new(&client, ClientId([1; 16]), Keks::default()).identity;
    let poll = mio::Poll::new().unwrap();
    let waker = mio::Waker::new(poll.registry(), mio::Token(0)).unwrap();
    let mailbox = Arc::new(Mailbox::new(waker));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.unwrap().block_on(async {
        let (asked, jobs) = lanes();
        spawn_job_runners(&client, identity, jobs, permits(), &mailbox);
        for ticket in 0..2 * META_CONCURRENCY_MAX {
            asked.put(Job::Catalogue { ticket }).unwrap();
        }
        let addresses = vec!["localhost:1".to_string()];
        let conn = ConnId(1);
        asked.put(Job::Resolve { conn, addresses }).unwrap();
        let found = async {
            while !mailbox
                .take()
                .iter()
                .any(|command| matches!(command, Command::Resolved { .. }))
            {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(BOUND, found).await.expect("it waits for them too");
    });
}

#[test]
fn transient_errors_map_to_unreachable_and_permanent_to_refused() {
    let error = |code| ClientError {
        code,
        message: "so".to_string(),
        outcome_unknown: false,
    };
    for code in [
        Code::Unreachable,
        Code::Timeout,
        Code::NotLeader,
        Code::Busy,
        Code::NotReady,
        Code::Internal,
        Code::Superseded,
        Code::ForeignCluster,
    ] {
        assert_eq!(failed(error(code)), MetaError::Unreachable("so".to_string()));
    }
    for code in [Code::GenerationsExhausted, Code::FeatureLevel] {
        assert_eq!(failed(error(code)), MetaError::Refused("so".to_string()));
    }
    assert_eq!(
        failed(error(Code::VolumeNotFound)),
        MetaError::NotFound("so".to_string())
    );
}

#[test]
fn key_check_fails_if_recovery_lost_the_wrapped_volume_key() {
    let mut volume = volume();
    assert_eq!(recovery::check_key(&volume), Ok(()));
    volume.key = Some(Default::default());
    assert!(matches!(
        recovery::check_key(&volume),
        Err(MetaError::KeyUnavailable(_))
    ));
    volume.key.as_mut().unwrap().wrapped = vec![1];
    assert_eq!(recovery::check_key(&volume), Ok(()));
}

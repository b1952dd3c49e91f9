//! Who may connect to a volume (rules NV2 and NV6).

use std::path::Path;

use cairn_proto::ids::DiskUuid;
use cairn_testkit::cluster::{Part, export_dir};
use cairn_testkit::nbd::Connection;
use cairn_testkit::nvme::limits::COMMAND_TIMEOUT;
use cairn_testkit::nvme::{Command, ConnectOptions, DiscoveredPath, Error, NEW_CONTROLLER, Status};
use cairn_testkit::vhost::{Client, Request};

use super::{AT, BLOCK, Rig, UNKNOWN_SUBSYSTEM, eventually, nqn};

const OTHER_ADDRESS: [u8; 4] = [127, 0, 0, 2];

pub(super) fn wrong_hosts_secrets_and_addresses_are_refused(rig: &Rig) {
    let respond = |options: &ConnectOptions| {
        let connect = options.connect_command(NEW_CONTROLLER, 0);
        options
            .open(rig.address(1))
            .unwrap()
            .execute_all(&[connect])
            .unwrap()
            .remove(0)
    };
    let unknown = respond(&ConnectOptions::new(&nqn("a"), UNKNOWN_SUBSYSTEM));
    assert_eq!(unknown.status, Status::HOST_REFUSED);

    rig.create("guarded", "--shared");
    let uuid = rig.json("volume show guarded")["uuid"]
        .as_str()
        .unwrap()
        .parse()
        .unwrap();
    let [subsystem, absent] = [uuid, DiskUuid([1; 16])].map(DiskUuid::subsystem_nqn);
    assert_eq!(
        respond(&ConnectOptions::new(&nqn("a"), &subsystem)),
        unknown,
        "nobody is allowed by default"
    );
    assert_eq!(respond(&ConnectOptions::new(&nqn("a"), &absent)), unknown);

    let mut host = rig.allow("guarded", "a", "--from 127.0.0.2/32");
    assert_eq!(host.subsystem, subsystem);
    assert_eq!(respond(&host), unknown, "a secret does not replace the address");
    host.source = OTHER_ADDRESS.into();
    rig.host(&host, &[1]).write(AT, &[1; BLOCK]).unwrap();
    host.secret = rig.allow("guarded", "b", "").secret;
    // Authentication Required, without the bit "do not retry".
    assert_eq!(rig.connect(&host, 1).err(), Some(Error::Failed(Status(0x191))));
    host.host = nqn("c");
    assert_eq!(respond(&host), unknown);

    let mut host = ConnectOptions::new(&nqn("c"), &subsystem);
    rig.cairn(&format!(
        "volume allow guarded --host {} --no-secret --from 127.0.0.2/31",
        host.host
    ));
    assert_eq!(respond(&host), unknown);
    host.source = OTHER_ADDRESS.into();
    assert_eq!(rig.host(&host, &[1]).read(AT, BLOCK).unwrap(), [1; BLOCK]);
}

/// The attacker knows everything but the secret, and tries to join the controller of the real host too.
pub(super) fn no_queue_is_served_before_its_authentication(rig: &Rig) {
    let host = rig.create_for_host("secret", "");
    let mut victim = rig.connect(&host, 1).unwrap();
    victim.io.execute(Command::write(AT, &[1; BLOCK])).unwrap();
    for (controller, queue_id, command) in [
        (NEW_CONTROLLER, 0, Command::identify(0, 1)),
        (victim.id, 2, Command::read(AT, BLOCK)),
        (victim.id, 2, Command::write(AT, &[2; BLOCK])),
    ] {
        let mut queue = host.open(rig.address(1)).unwrap();
        queue.execute(host.connect_command(controller, queue_id)).unwrap();
        assert_eq!(
            queue.execute(command),
            Err(Error::Failed(Status::AUTHENTICATION_REQUIRED))
        );
    }

    // Neither another allowed host nor another address can add a queue.
    rig.create("joined", "--shared");
    let mut owner = rig.allow("joined", "a", "");
    let joined = rig.connect(&owner, 1).unwrap();
    let join = |options: &ConnectOptions| {
        let (mut queue, _) = options.connect_queue(rig.address(1), joined.id, 2)?;
        queue.execute(Command::read(AT, BLOCK)).map(drop)
    };
    assert!(join(&rig.allow("joined", "b", "")).is_err());
    let source = std::mem::replace(&mut owner.source, OTHER_ADDRESS.into());
    assert!(join(&owner).is_err());
    assert_eq!(join(&ConnectOptions { source, ..owner }), Ok(()));
    assert_eq!(victim.io.execute(Command::read(AT, BLOCK)).unwrap().data, [1; BLOCK]);
}

pub(super) fn discovery_lists_only_the_volumes_of_the_host(rig: &Rig) {
    let mut host = ConnectOptions::new(&nqn("seeker"), "");
    assert_eq!(host.discover(rig.address(1)).unwrap(), []);
    let mut expected = Vec::new();
    for volume in ["listed-1", "listed-2"] {
        rig.create(volume, "");
        host = rig.allow(volume, "seeker", "--from 127.0.0.1/32");
        expected.extend([1, 2].map(|export| DiscoveredPath {
            subsystem: host.subsystem.clone(),
            address: rig.address(export),
        }));
    }
    expected.sort();
    for export in [1, 2] {
        assert_eq!(host.discover(rig.address(export)).unwrap(), expected);
    }
    host.source = OTHER_ADDRESS.into();
    assert_eq!(host.discover(rig.address(1)).unwrap(), []);
}

pub(super) fn a_second_host_needs_a_shared_volume_or_the_same_family(rig: &Rig) {
    rig.create_for_host("single", "");
    let second = format!(
        "volume allow single --host {} --no-secret --from 127.0.0.1/32",
        nqn("b")
    );
    rig.fails(6, &second, &nqn("a"));
    let source = rig.allow("single", "a", "--family vm-1");
    rig.fails(6, &second, "--family");
    rig.fails(6, &format!("{second} --family vm-2"), "shared volume");
    let target = rig.allow("single", "b", "--family vm-1");
    let [mut source, mut target] = [source, target].map(|it| rig.host(&it, &[1, 2]));
    source.write(AT, &[1; BLOCK]).unwrap();
    assert_eq!(target.compare_and_write(AT, &[1; BLOCK], &[2; BLOCK]), Ok(true));
    assert_eq!(source.read(AT, BLOCK).unwrap(), [2; BLOCK]);
}

pub(super) fn other_guests_and_a_deletion_are_refused_but_snapshots_work(rig: &Rig) {
    let options = rig.create_for_host("datastore", "--shared");
    let nbd = |export, name| Connection::open(&rig.cluster.socket(export), name).unwrap();
    assert!(nbd(1, "datastore").try_write(AT, &[9; BLOCK]).unwrap().is_err());
    rig.fails(6, "volume delete datastore --yes", "deny");

    let mut host = rig.host(&options, &[1]);
    host.write(AT, &[1; BLOCK]).unwrap();
    for export in [1, 2] {
        assert!(nbd(export, "datastore").try_write(AT, &[9; BLOCK]).unwrap().is_err());
        let dir = export_dir(&rig.cluster.socket(export));
        let socket = rig.cairn(&format!("attach datastore --dir {}", dir.display()));
        let mut vm = Client::connect(Path::new(socket.trim()), 1, 1, BLOCK).unwrap();
        vm.submit(0, Request::Write, AT, BLOCK);
        assert_eq!(vm.wait(0, 1, COMMAND_TIMEOUT).unwrap(), [(0, false)]);
    }
    rig.cairn("snapshot create datastore@one");
    assert_eq!(host.compare_and_write(AT, &[1; BLOCK], &[2; BLOCK]), Ok(true));
    assert_eq!(nbd(2, "datastore@one").read(AT, BLOCK as u32), [1; BLOCK]);
    assert_eq!(host.retries(), 0, "the host was not disturbed");

    rig.cairn("volume deny datastore --all --yes");
    assert_eq!(nbd(2, "datastore:later").read(AT, BLOCK as u32), [2; BLOCK]);
}

pub(super) fn a_connect_may_be_retried_while_meta_is_away(rig: &mut Rig) {
    let options = rig.create_for_host("patient", "");
    let mut host = rig.host(&options, &[1]);
    host.write(AT, &[1; BLOCK]).unwrap();
    rig.cluster.kill(&[Part::Meta(1)]);
    assert_eq!(
        rig.connect(&options, 2).err(),
        Some(Error::Failed(Status::CONNECT_BUSY))
    );
    host.write(AT, &[2; BLOCK]).unwrap();
    drop(host);
    rig.cluster.start(Part::Meta(1)).unwrap();
    assert_eq!(rig.host(&options, &[2]).read(AT, BLOCK).unwrap(), [2; BLOCK]);
}

/// The backup may be older than a denial, so its list of hosts admits no new connection.
pub(super) fn a_host_must_be_confirmed_after_a_recovery(rig: &mut Rig) {
    let options = rig.create_for_host("recovered", "");
    let mut host = rig.host(&options, &[1]);
    host.write(AT, &[1; BLOCK]).unwrap();
    for volume in rig.json("volume list")["volumes"].as_array().unwrap() {
        if volume["name"] != "recovered" {
            rig.cairn(&format!("volume deny {} --all --yes", volume["name"].as_str().unwrap()));
        }
    }
    rig.cairn("meta backup meta.backup");
    rig.begin_recovery_from("meta.backup");
    rig.wait_for("meta recover status", |status| !status["nodes_heard"][0].is_null());
    let busy = Some(Error::Failed(Status::CONNECT_BUSY));
    assert_eq!(rig.connect(&options, 2).err(), busy);
    rig.cairn("meta recover finish");

    let seen = rig.runbook().sees("nvme-hosts-unconfirmed");
    assert_eq!(seen.subject(), "recovered");
    assert_eq!(rig.connect(&options, 2).err(), busy);
    host.write(AT, &[2; BLOCK]).unwrap();
    seen.with("NQN", &options.host)
        .with("SECRET_FILE", "a.secret")
        .follow(|| ());
    eventually(|| rig.connect(&options, 2).is_ok());
    assert_eq!(host.read(AT, BLOCK).unwrap(), [2; BLOCK]);
}

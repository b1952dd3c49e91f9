//! NBD over TLS, with clients that do what QEMU and libnbd don't.

use cairn_proto::ids::ClusterId;
use cairn_proto::keys::ClusterKey;
use cairn_trust::limits::{UNAUTHENTICATED_BYTES_MAX, UNAUTHENTICATED_PER_ADDRESS_MAX};
use cairn_trust::rustls::pki_types::UnixTime;
use cairn_trust::rustls::{ClientConnection, StreamOwned};
use cairn_trust::tls::{ServerIdentity, client_config, server_name};
use cairn_trust::{Authority, Claims, Identity, Role};

use super::*;
use crate::limits::CONNECTIONS_PER_KEY_MAX;

const LIST: &[u8] = b"IHAVEOPT\0\0\0\x03\0\0\0\0";

fn authority() -> Authority {
    Authority::new(ClusterId([1; 16]), &ClusterKey([1; 32]))
}

/// The owner of a certificate for `disk`.
fn owner(role: Role, expires_unix_s: Option<u64>) -> Identity {
    let claims = Claims {
        volumes: vec![VolumeId(1)],
        expires_unix_s,
        ..Claims::new("vm", &[role])
    };
    Identity::new(&authority().issue(&claims, &[]))
}

fn tls_world() -> World {
    let world = World::of(owner(Role::Hypervisor, None), ExportConfig::default());
    world.identity.set_revoked_known();
    world
}

fn greeted(world: &World) -> TcpStream {
    let mut socket = TcpStream::connect(("127.0.0.1", world.port)).unwrap();
    socket.set_read_timeout(Some(BOUND)).unwrap();
    socket.set_nodelay(true).unwrap();
    socket.read_exact(&mut [0; 18]).unwrap();
    socket.write_all(&[0, 0, 0, 3]).unwrap();
    socket
}

/// Opens a volume. The export must show its newest key.
fn open(world: &World, guest: &Identity, volume: &str) -> Result<Client, String> {
    let mut socket = greeted(world);
    socket.write_all(b"IHAVEOPT\0\0\0\x05\0\0\0\0").unwrap();
    socket.read_exact(&mut [0; 20]).unwrap();
    let config = client_config(
        guest,
        &guest.key(),
        ServerIdentity::Keys(vec![world.identity.key().fingerprint]),
    );
    let session = ClientConnection::new(Arc::new(config), server_name()).unwrap();
    let stream = Box::new(StreamOwned::new(session, socket));
    Client { stream }.choose(volume)
}

#[track_caller]
fn assert_refused(opened: Result<Client, String>, words: &str) {
    let said = opened.err().expect("it is refused");
    assert!(said.contains(words), "{said}");
}

#[test]
fn all_replies_arrive_when_client_reads_late_after_disconnect_request() {
    let world = tls_world();
    let mut client = open(&world, &owner(Role::Guest, None), "disk").unwrap();
    let data = (0..=250).collect::<Vec<u8>>().repeat(8192);
    client.write_at(0, &data);
    for cookie in 0..8 {
        client.send(READ, cookie, 0, data.len() as u32, &[]);
    }
    client.send(DISC, 9, 0, 0, &[]);
    wait("the reads", || world.count(&format!("read 0+{}", data.len())) == 8);
    for cookie in 0..8 {
        assert_eq!(client.reply(), (0, cookie));
        assert!(client.read(data.len()) == data);
    }
    assert!(client.is_closed());
}

#[test]
fn requests_buffered_in_tls_are_served_without_socket_readiness() {
    let world = tls_world();
    let mut client = open(&world, &owner(Role::Guest, None), "disk").unwrap();
    let flush = [&b"\x25\x60\x95\x13\0\0\0\x03"[..], &[0; 20]].concat();
    client.stream.write_all(&flush.repeat(1000)).unwrap();
    assert!((0..1000).all(|_| client.reply() == (0, 0)));
}

#[test]
fn connection_ends_when_certificate_is_revoked_or_expires_and_survives_export_rekey() {
    let world = tls_world();
    let kept = owner(Role::Guest, None);
    let revoked = owner(Role::Guest, None);
    let expiring = owner(Role::Guest, Some(UnixTime::now().as_secs() + 4));
    let [mut third, mut second, mut first] =
        [&expiring, &revoked, &kept].map(|guest| open(&world, guest, "disk").unwrap());
    let renewed = authority().issue(&world.identity.key().claims, &[]);
    assert_eq!(world.identity.rotate(&renewed), Ok(true));
    world.identity.revoke([revoked.key().fingerprint]);
    assert!(second.is_closed() && third.is_closed());
    for words in ["credential `vm` (key ", "is unknown to this cluster"] {
        assert_refused(open(&world, &revoked, "disk"), words);
    }
    assert_refused(open(&world, &expiring, "disk"), "credential `vm` expired on");
    first.write_at(0, &[1; 512]);
    world.change(|shared| shared.meta_down = true);
    assert_eq!(open(&world, &kept, "disk").unwrap().read_at(0, 512), [1; 512]);
}

#[test]
fn certificate_is_accepted_only_after_revocation_list_arrives_and_for_its_volumes() {
    // This export would serve all volumes to a client without TLS.
    let mut config = ExportConfig::default();
    config.access.plain_tcp = true;
    let world = World::of(owner(Role::Hypervisor, None), config);
    let guest = owner(Role::Guest, None);
    assert_refused(
        open(&world, &guest, "disk"),
        "not yet received the list of revoked certificates",
    );
    world.identity.set_revoked_known();
    assert!(open(&world, &guest, "disk").is_ok());
    assert_refused(
        open(&world, &guest, "other"),
        "no certificate that grants access to `other`",
    );
    assert_refused(
        open(&world, &guest, "none"),
        "no certificate that grants access to `none`",
    );
    assert_refused(
        open(&world, &owner(Role::Observer, None), "disk"),
        "`vm` does not have the guest role",
    );
}

#[test]
fn neither_unauthenticated_peers_nor_one_guest_exhaust_connection_slots() {
    let world = tls_world();
    let greedy = owner(Role::Guest, None);
    let _held: Vec<Client> = (0..CONNECTIONS_PER_KEY_MAX)
        .map(|_| open(&world, &greedy, "disk").unwrap())
        .collect();
    assert_refused(
        open(&world, &greedy, "disk"),
        "64 are already open with this certificate",
    );
    let idle: Vec<TcpStream> = (0..2 * UNAUTHENTICATED_PER_ADDRESS_MAX)
        .map(|_| greeted(&world))
        .collect();
    let answers = |mut socket: &TcpStream| socket.write_all(LIST).is_ok() && socket.read_exact(&mut [0; 20]).is_ok();
    assert!(idle.iter().filter(|socket| answers(socket)).count() <= UNAUTHENTICATED_PER_ADDRESS_MAX);
    open(&world, &owner(Role::Guest, None), "disk")
        .unwrap()
        .write_at(0, &[1; 512]);
    world.client().write_at(0, &[2; 512]);
}

#[test]
fn unauthenticated_peer_has_byte_and_time_limits() {
    let world = tls_world();
    let mut silent = greeted(&world);
    let mut talker = greeted(&world);
    let mut long = b"IHAVEOPT\0\0\0\x63".to_vec();
    long.put_u32(UNAUTHENTICATED_BYTES_MAX as u32);
    long.put_bytes(0, UNAUTHENTICATED_BYTES_MAX);
    talker.write_all(&long).unwrap();
    assert!(talker.read_exact(&mut [0; 1]).is_err(), "the option was answered");
    // A client with a pass could be silent for longer than this read waits.
    assert_eq!(silent.read(&mut [0; 1]).unwrap(), 0);
}

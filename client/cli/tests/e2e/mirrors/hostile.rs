//! Strangers and compromised peers (MR13). `client/backup/mover/src/mirror/framing.rs` describes the bytes.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cairn_api::internal::peer_request::Operation;
use cairn_api::internal::{
    ListBlocksRequest, MakeOfferRequest, PeerMirror, PeerRequest, PeerResponse, ReadBlocksRequest, ReleasePointsRequest,
};
use cairn_testkit::dev::Dev;
use cairn_testkit::peer_link::peer_address;
use cairn_testkit::tls::TlsStream;
use cairn_testkit::wait::{wait_for, wait_until};
use cairn_trust::rustls::{ClientConnection, ServerConnection, StreamOwned};
use cairn_trust::{Credential, Identity, tls};
use prost::Message as _;

use super::{BLOCK, BOUND, assert_point, filled, sites, start_mirror, sync_and_compare};
use crate::recover::{ask, attempt};
use crate::support::model::MIB;
use crate::support::noise;

const MAGIC: &[u8] = b"CAIRNMR1";
const ACCEPTED: u8 = 1;

fn credential(dev: &Dev, file: &str) -> Credential {
    Credential::load(dev.path().join(file)).unwrap()
}

/// Connects to the mover of `dev` for `pairing`, and presents the key and certificate of `presented`.
fn connect(dev: &Dev, pairing: &Credential, presented: &Credential) -> io::Result<TlsStream> {
    let mut socket = TcpStream::connect(peer_address(dev))?;
    socket.set_read_timeout(Some(BOUND))?;
    socket.write_all(&[MAGIC, &pairing.cluster.0].concat())?;
    let server = tls::ServerIdentity::Named(if pairing.name == "peer-invitee" {
        "peer-inviter"
    } else {
        "peer-invitee"
    });
    let config = tls::client_config(&Identity::new(pairing), &Identity::new(presented).key(), server);
    let mut stream = StreamOwned::new(
        ClientConnection::new(Arc::new(config), tls::server_name()).unwrap(),
        socket,
    );
    stream.read_exact(&mut [0])?;
    Ok(stream)
}

fn send(stream: &mut impl Write, message: &[u8]) -> io::Result<()> {
    stream.write_all(&[&(message.len() as u32).to_be_bytes(), message].concat())
}

fn receive(stream: &mut impl Read) -> io::Result<Vec<u8>> {
    const KEEPALIVE: [u8; 4] = [0xff; 4];
    let mut length = KEEPALIVE;
    while length == KEEPALIVE {
        stream.read_exact(&mut length)?;
    }
    let mut message = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut message).map(|()| message)
}

fn exchange(stream: &mut TlsStream, request: &[u8]) -> io::Result<PeerResponse> {
    send(stream, request)?;
    Ok(PeerResponse::decode(&receive(stream)?[..]).unwrap())
}

fn request(mirror: &str, id: u64, operation: Operation) -> Vec<u8> {
    PeerRequest {
        mirror: mirror.into(),
        id,
        operation: Some(operation),
    }
    .encode_to_vec()
}

fn describe(mirror: &str) -> Vec<u8> {
    request(mirror, 0, Operation::Describe(Default::default()))
}

/// Returns valid operations on the first point of `mirror`: a read, a list, and those that change something.
fn operations(mirror: &PeerMirror) -> [Operation; 5] {
    let point = mirror.points[0].id;
    let member = mirror.volumes[0].key;
    [
        Operation::ReadBlocks(ReadBlocksRequest {
            point,
            member,
            blocks: vec![0, 1],
            hashes: Vec::new(),
        }),
        Operation::ListBlocks(ListBlocksRequest {
            point,
            member,
            ..Default::default()
        }),
        Operation::ReleasePoints(ReleasePointsRequest {
            points: vec![point],
            ..Default::default()
        }),
        Operation::TakePoint(Default::default()),
        Operation::MakeOffer(MakeOfferRequest {
            ticket: 1,
            epoch: mirror.epoch,
        }),
    ]
}

#[test]
fn malicious_peer_accesses_only_its_own_mirrors_and_cannot_destroy_last_recovery_point() {
    let (mut a, b, _link) = sites(1);
    let mut db = filled(&a, "db", MIB);
    start_mirror(&a, &b, "db");
    let of_b = credential(&b, "peers/a.cairn");
    let mut stream = connect(&a, &of_b, &of_b).unwrap();
    let shop = exchange(&mut stream, &describe("shop")).unwrap().mirror.unwrap();
    let [read, ..] = operations(&shop);
    assert!(
        exchange(&mut stream, &request("shop", shop.id, read))
            .unwrap()
            .blocks
            .len()
            > BLOCK
    );
    for seed in 0..50 {
        assert!(
            exchange(&mut stream, &noise(seed, 7 * seed as usize))
                .unwrap()
                .failure
                .is_some()
        );
    }
    assert!(exchange(&mut stream, &noise(0, MIB)).is_err());

    a_third_cluster_gets_nothing(&a, &of_b, &shop);
    let of_a = credential(&a, "peers/b.cairn");
    let mut stream = connect(&b, &of_a, &of_a).unwrap();
    let follower = exchange(&mut stream, &describe("shop")).unwrap().mirror.unwrap();
    for operation in operations(&follower) {
        exchange(&mut stream, &request("shop", shop.id, operation)).unwrap();
    }
    assert_point(&b, &db);

    let line = a.kill("mover");
    invalid_points_are_refused(&a, &b, &shop);
    assert_point(&b, &db);
    a.restart("mover", &line);
    db.write(0, BLOCK);
    sync_and_compare(&b, &db);
}

fn a_third_cluster_gets_nothing(a: &Dev, of_b: &Credential, shop: &PeerMirror) {
    ask(a, "mirror pair c --peer-address 127.0.0.1:1 --invite c.cairn");
    let of_c = credential(a, "c.cairn");
    wait_for(BOUND, || connect(a, &of_c, &of_c).ok()).unwrap();
    for file in ["c.cairn", "peers/b.cairn", "operator.cairn"] {
        assert!(connect(a, of_b, &credential(a, file)).is_err(), "{file}");
    }
    let mut stranger = TcpStream::connect(peer_address(a)).unwrap();
    stranger.write_all(&noise(1, BLOCK)).unwrap();
    assert_eq!(stranger.read(&mut [0]).unwrap_or(0), 0);

    ask(a, "mirror create own local --peer c --every 1d");
    let mut stream = connect(a, &of_c, &of_c).unwrap();
    let own = exchange(&mut stream, &describe("own")).unwrap().mirror.unwrap();
    let mut refusal = |request: Vec<u8>| exchange(&mut stream, &request).unwrap().failure.unwrap().code;
    assert_eq!(refusal(describe("shop")), "mirror-not-found");
    for operation in operations(shop) {
        assert_eq!(refusal(request("shop", shop.id, operation)), "mirror-not-found");
    }
    for operation in &operations(shop)[..2] {
        for id in [own.id, shop.id] {
            assert_eq!(refusal(request("own", id, operation.clone())), "snapshot-not-found");
        }
    }

    ask(a, "mirror unpair c --yes");
    assert!(wait_until(BOUND, || connect(a, &of_c, &of_c).is_err()));
    assert!(exchange(&mut stream, &describe("own")).is_err());
}

/// Replaces the mover of `a` with one that offers forged points.
fn invalid_points_are_refused(a: &Dev, b: &Dev, shop: &PeerMirror) {
    let forged = |name: &str, size_bytes: u64| {
        let mut mirror = shop.clone();
        mirror.points[0].id = 1;
        let volume = &mut mirror.points[0].volumes[0];
        volume.key ^= u64::from(name != volume.name);
        volume.name = name.into();
        volume.size_bytes = size_bytes;
        PeerResponse {
            mirror: Some(mirror),
            point: 1,
            ..Default::default()
        }
        .encode_to_vec()
    };
    let listener = TcpListener::bind(peer_address(a)).unwrap();
    listener.set_nonblocking(true).unwrap();
    let identity = Identity::new(&credential(a, "peers/b.cairn"));
    for (response, code, text) in [
        (vec![0xff; BLOCK], 6, "invalid response"),
        (forged("local", 1 << 20), 4, "never overwrites"),
        (forged("other/db", 1 << 20), 6, "invalid list of volumes"),
        (forged("db", 1 << 40), 6, "--max-size"),
        // The round begins this point, which would shrink the volume, and then gets no list.
        (forged("db", 512), 6, "invalid end of a list"),
    ] {
        let is_done = AtomicBool::new(false);
        let ran = std::thread::scope(|scope| {
            scope.spawn(|| {
                wait_until(BOUND, || {
                    let _ = listener
                        .accept()
                        .and_then(|(socket, _)| repeat_response(socket, &identity, &response));
                    is_done.load(Ordering::Relaxed)
                })
            });
            let ran = attempt(b, "mirror sync shop");
            is_done.store(true, Ordering::Relaxed);
            ran
        });
        assert!(
            ran.status.code() == Some(code) && ran.err.contains(text),
            "{text}: {ran:?}"
        );
    }
}

/// Sends `response` for each request, until the client closes the connection.
fn repeat_response(mut socket: TcpStream, identity: &Identity, response: &[u8]) -> io::Result<()> {
    socket.set_read_timeout(Some(BOUND))?;
    socket.read_exact(&mut [0; MAGIC.len() + 16])?;
    let session = ServerConnection::new(Arc::new(tls::server_config(&identity.key()))).unwrap();
    let mut stream = StreamOwned::new(session, socket);
    stream.write_all(&[ACCEPTED])?;
    loop {
        receive(&mut stream)?;
        send(&mut stream, response)?;
    }
}

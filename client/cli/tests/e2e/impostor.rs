//! Another member of the cluster answers at the address of a device.

use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use cairn_testkit::nbd::Connection;
use cairn_testkit::scrape::sum;
use cairn_testkit::wait::{wait_for, wait_until};
use cairn_testkit::{process, tls};
use cairn_trust::rustls::ServerConnection;
use cairn_trust::tls::server_config;
use cairn_trust::{Credential, Identity};

use crate::support::start;

const BOUND: Duration = Duration::from_secs(60);

#[test]
fn unauthenticated_peer_posing_as_device_gets_nothing_and_is_reported() {
    let mut dev = start(&["demo:64M"]);
    let unauthenticated_peer = Identity::new(&Credential::load(dev.path().join("operator.cairn")).unwrap());
    let mut guest = Connection::open(&dev.socket(), "demo").unwrap();
    guest.write(0, &[1; 4096]);
    let ports = process::listening(dev.pid("node-1"));
    let is_device = |at: &_| tls::key_at(&unauthenticated_peer, *at, Duration::from_secs(1)).is_some();
    let address = wait_for(BOUND, || ports.iter().copied().find(is_device)).unwrap();
    dev.kill("node-1");
    let listener = wait_for(BOUND, || TcpListener::bind(address).ok()).unwrap();
    listener.set_nonblocking(true).unwrap();
    let is_counted = wait_until(BOUND, || {
        if let Ok((mut socket, _)) = listener.accept() {
            socket.set_read_timeout(Some(BOUND)).unwrap();
            let mut session = ServerConnection::new(Arc::new(server_config(&unauthenticated_peer.key()))).unwrap();
            assert!(session.complete_io(&mut socket).is_err() && session.peer_certificates().is_none());
        }
        sum(
            &dev.metrics("export").unwrap(),
            "cairn_client_device_wrong_key_total",
            "",
        ) >= 2.0
    });
    assert!(is_counted);
    guest.write(0, &[2; 4096]);
    assert_eq!(guest.read(0, 4096), [2; 4096]);
    let lines = || {
        let log = std::fs::read_to_string(dev.path().join("log/export.log")).unwrap();
        log.matches(&format!("the peer at {address} failed to authenticate as device"))
            .count()
    };
    assert!(wait_until(BOUND, || lines() > 0));
    assert_eq!(lines(), 1);
}

//! The memory, the time and the events of the metadata servers.

use std::io::Read as _;
use std::process::{Command, Stdio};
use std::sync::Arc;

use cairn_api::MetaClient;
use cairn_api::admin::{ListEventsRequest, UpdateVolumeRequest};
use cairn_api::client::Connector;
use cairn_meta::limits::{EVENTS_STORED_MAX, REQUEST_TIMEOUT_MS};
use cairn_testkit::process::{Guarded, resident};
use cairn_testkit::{scrape, tools};
use cairn_trust::Identity;
use tokio::task::JoinSet;
use tonic::transport::Endpoint;

use super::*;
use crate::attacks::flood;
use crate::support::cluster::says;

#[test]
fn concurrent_requests_per_credential_are_limited_and_time_out() {
    let dev = start();
    let runtime = runtime();
    let credential = mallory(&dev, "observer");
    let _inside = runtime.enter();
    let identity = Identity::new(&credential);
    let pid = dev.pid("meta-1");
    let before = resident(pid).unwrap().now;
    for _ in 0..16 {
        let endpoint = Endpoint::from_shared(format!("http://{}", credential.meta[0])).unwrap();
        let channel = endpoint.connect_with_connector_lazy(Connector::new(&identity, &identity.key()));
        runtime.spawn(flood(
            channel,
            "admin.v1.Volumes/ListVolumes",
            48,
            256 << 10,
            Arc::default(),
        ));
    }
    let has_ended = wait_until(BOUND, || {
        let taken = resident(pid).unwrap().peak.saturating_sub(before) / MIB;
        assert!(taken < 100, "one key has taken {taken} MiB");
        has_logged(&dev, "meta-1", ["mallory", "timed out while receiving the request"])
    });
    assert!(has_ended && has_logged(&dev, "meta-1", ["mallory", "too many concurrent requests"]));
    runtime
        .block_on(MetaClient::of(&credential).list_volumes(Default::default()))
        .expect("it has its share again");
}

/// Causes so many events, two with each call.
async fn make_events(client: &MetaClient, count: usize) {
    let mut writers = JoinSet::new();
    for writer in 0..32 {
        let client = client.clone();
        writers.spawn(async move {
            for round in 0..count.div_ceil(2 * 32) {
                let update = UpdateVolumeRequest {
                    volume: VolumeSelector::name("evil"),
                    description: Some(format!("{writer}-{round}")),
                    set_labels: [("a".to_string(), format!("{writer}-{round}"))].into(),
                    ..Default::default()
                };
                client.update_volume(update).await.unwrap();
            }
        });
    }
    writers.join_all().await;
}

#[test]
fn event_flood_does_not_evict_deletion_events_or_events_of_other_users() {
    let dev = start();
    let runtime = runtime();
    let client = MetaClient::of(&mallory(&dev, "provisioner"));
    let file = dev.path().join("mallory.cairn");
    ends(
        &dev,
        0,
        &format!("--credential {} volume delete good --yes --force", file.display()),
    );
    runtime.block_on(make_events(&client, EVENTS_STORED_MAX));
    says(&dev, 0, "events --by operator", "`mallory`");
    says(&dev, 0, "events --by operator --volume evil", "created");
    says(&dev, 0, "events --by mallory --volume good", "trash");
    let oldest = runtime.block_on(client.list_events(Default::default())).unwrap().events;
    assert!(
        oldest.windows(2).any(|pair| pair[1].id > pair[0].id + 1000),
        "no event was dropped"
    );
}

/// Takes a lease on a file, so that whoever opens it for writing waits. It prints a line then, and one when somebody
/// waits.
const LEASE: &str = "
import fcntl, signal, sys, time
signal.signal(signal.SIGIO, lambda *_: print(flush=True))
file = open(sys.argv[1])
while True:
    try:
        fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        break
    except BlockingIOError:
        time.sleep(0.01)
print(flush=True)
time.sleep(60)
";

#[test]
fn request_does_not_queue_behind_a_flood_from_another_key() {
    if !tools::available(&[("python3", "python3")]) {
        return;
    }
    let mut dev = start();
    let runtime = runtime();
    let flooder = MetaClient::of(&mallory(&dev, "provisioner"));
    let operator = MetaClient::of(&Credential::load(dev.path().join("operator.cairn")).unwrap());
    let mut line = dev.kill("meta-1");
    let audit_log = dev.path().join("leased.log");
    line.args.extend(["--audit-log".into(), audit_log.clone().into()]);
    dev.restart("meta-1", &line);
    crate::support::cluster::wait_healthy(&dev);
    let after = runtime
        .block_on(operator.list_events(Default::default()))
        .unwrap()
        .last_id();

    // The server's thread stops at its audit log, so all later calls queue up.
    let mut lease = Command::new("python3");
    lease.args(["-c", LEASE]).arg(audit_log);
    let mut lease = Guarded::new(lease.stdout(Stdio::piped()).spawn().unwrap());
    let mut lines = lease.child().stdout.take().unwrap();
    let update = |number: u32| {
        let flooder = flooder.clone();
        let request = UpdateVolumeRequest {
            volume: VolumeSelector::name("evil"),
            description: Some(number.to_string()),
            ..Default::default()
        };
        runtime.spawn(async move { flooder.update_volume(request).await })
    };
    lines.read_exact(&mut [0]).unwrap();
    update(0);
    lines.read_exact(&mut [0]).unwrap();
    // A call that has timed out is certainly in the queue, and stays there.
    let timeouts = || {
        scrape::sum(
            &dev.metrics("meta-1").unwrap(),
            "cairn_meta_request_errors_total",
            "timeout",
        )
    };
    let _flood = Vec::from_iter((1..=40).map(update));
    assert!(wait_until(BOUND, || timeouts() > 40.0));
    // An attach request would not do: after such a pause the leader defers it until the devices have reported again.
    let request = UpdateVolumeRequest {
        volume: VolumeSelector::name("good"),
        description: Some("changed".to_string()),
        ..Default::default()
    };
    let hasty = operator
        .clone()
        .with_deadline(Duration::from_millis(REQUEST_TIMEOUT_MS));
    runtime.block_on(hasty.update_volume(request)).unwrap_err();
    drop(lease);

    let mut events = Vec::new();
    assert!(wait_until(BOUND, || {
        let request = ListEventsRequest {
            after,
            ..Default::default()
        };
        events = runtime.block_on(operator.list_events(request)).unwrap().events;
        events.retain(|event| event.message.starts_with("description of volume"));
        events.len() > 41
    }));
    let place = events.iter().position(|event| event.volume.as_deref() == Some("good"));
    assert!(
        place.is_some_and(|place| place < 20),
        "the operator's request has place {place:?}"
    );
}

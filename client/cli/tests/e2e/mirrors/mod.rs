//! Mirrors between two real clusters, `a` and `b`. The mirror is called `shop`, and starts with `a` as its primary.
//! `client/backup/mirror/DESIGN.md` has the rules that the tests name.

mod disaster;
mod failback;
mod hostile;
mod members;
mod recovery;
mod refusals;
mod rounds;
mod settings;
mod skipped;
mod space;
mod switchover;

use std::time::Duration;

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::inject::proxy::Fault;
use cairn_testkit::peer_link::PeerLink;
use cairn_testkit::wait::wait_until;
use serde_json::Value;

use crate::recover::ask;
use crate::support::cluster::{json, metric};
use crate::support::model::{MIB, Model};
use crate::support::{cairn, cluster_dir};

const BOUND: Duration = Duration::from_secs(150);
const BLOCK: usize = 4096;

/// Starts two paired clusters with `metas` metadata servers each.
fn sites(metas: u8) -> (Dev, Dev, PeerLink) {
    let [a, b] = [(); 2].map(|()| {
        let options = DevOptions::new(cairn())
            .volumes(&["local:1M"])
            .args(&["--metas", &metas.to_string()]);
        Dev::start(options, cluster_dir()).unwrap_or_else(|error| panic!("{error}"))
    });
    let link = PeerLink::pair(&a, &b);
    (a, b, link)
}

/// Creates a volume that is full of data which does not compress.
fn filled(dev: &Dev, name: &str, size: usize) -> Model {
    ask(dev, &format!("volume create {name} {size}"));
    let mut model = Model::new(&dev.socket(), name, size);
    model.write(0, size);
    model
}

/// Creates the mirror, and waits for its first point. Further rounds run only on request.
fn start_mirror(a: &Dev, b: &Dev, members: &str) {
    ask(a, &format!("mirror create shop {members} --peer b --every 1d"));
    ask(b, "mirror follow shop --peer a");
}

/// Returns the model of the same contents in the cluster `dev`.
fn at(dev: &Dev, model: &Model) -> Model {
    Model {
        socket: dev.socket(),
        ..model.clone()
    }
}

#[track_caller]
fn show(dev: &Dev) -> Value {
    ask(dev, "mirror show shop")
}

#[track_caller]
fn member(dev: &Dev, name: &str) -> Value {
    let mirror = show(dev);
    let found = mirror["volumes"]
        .as_array()
        .unwrap()
        .iter()
        .find(|it| it["name"] == name);
    found
        .unwrap_or_else(|| panic!("{name} is no member: {mirror:#}"))
        .clone()
}

/// Returns `VOLUME@SNAPSHOT` for the last complete point of a follower's volume.
#[track_caller]
fn last_point(follower: &Dev, name: &str) -> String {
    format!("{name}@{}", member(follower, name)["snapshot"].as_str().unwrap())
}

#[track_caller]
fn snapshot_names(dev: &Dev, volume: &str) -> Vec<String> {
    let listed = ask(dev, &format!("snapshot list {volume}"));
    let snapshots = listed["snapshots"].as_array().unwrap().iter();
    snapshots.map(|it| it["name"].as_str().unwrap().to_string()).collect()
}

#[track_caller]
fn assert_point(follower: &Dev, model: &Model) {
    at(follower, model).assert_is(&last_point(follower, &model.name));
}

#[track_caller]
fn sync_and_compare(follower: &Dev, model: &Model) {
    ask(follower, "mirror sync shop");
    assert_point(follower, model);
}

#[track_caller]
fn await_mirror(dev: &Dev, condition: impl Fn(&Value) -> bool) -> Value {
    let mut mirror = Value::Null;
    let holds = wait_until(BOUND, || {
        mirror = json(dev, &["mirror", "show", "shop"]);
        condition(&mirror)
    });
    assert!(holds, "{mirror:#}");
    mirror
}

/// Starts a round with `command`, and stalls it until the link is healed. By then the follower has received data of
/// one member, and lacks that of another. At least two members must have 1 MiB of changes.
#[track_caller]
fn stall_round(follower: &Dev, link: &PeerLink, command: &str) {
    let received = || metric(follower, "mover", "cairn_mirror_received_bytes_total") as usize;
    let wanted = received() + MIB / 2;
    let point = show(follower)["last_point"]["id"].take();
    link.set(Fault::Bandwidth { bytes_per_s: 256 << 10 });
    ask(follower, &format!("mirror {command} shop --no-wait"));
    let has_data = wait_until(BOUND, || received() >= wanted);
    assert!(has_data, "{:#}", show(follower));
    // A silent link would end the round with a timeout.
    link.set(Fault::Bandwidth { bytes_per_s: 4 << 10 });
    let mirror = await_mirror(follower, |it| it["round"]["phase"] == "copying");
    assert_eq!(mirror["last_point"]["id"], point);
}

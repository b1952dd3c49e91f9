//! A follower that has less space than its primary (MR23).

use cairn_testkit::dev::DevOptions;
use cairn_testkit::peer_link::PeerLink;
use cairn_testkit::wait::wait_until;

use super::{BOUND, assert_point, await_mirror, filled, show, start_mirror};
use crate::recover::ask;
use crate::support::model::{MIB, Model};
use crate::support::{cairn, start_with};

#[test]
fn round_that_does_not_fit_yields_to_guests_and_ends_after_the_primary_has_discarded() {
    let [a, b] = ["256M", "64M"].map(|size| {
        let options = DevOptions::new(cairn()).volumes(&["local:1M"]).device_size(size);
        start_with(options.args(&["--metas", "1"]))
    });
    let _link = PeerLink::pair(&a, &b);
    let mut small = filled(&a, "small", 2 * MIB);
    ask(&a, "volume create large 64M");
    let mut large = Model::new(&a.socket(), "large", 64 * MIB);
    start_mirror(&a, &b, "small large");
    // The follower has room for 16 MiB of the mirror, and for 3 MiB more of its own guest.
    ask(&b, "volume create own 64M --compression off --on-full error");
    let mut own = Model::new(&b.socket(), "own", 64 * MIB);
    own.write(0, 36 * MIB);
    let first = show(&b)["last_point"]["id"].take();

    large.write(0, 24 * MIB);
    ask(&b, "mirror sync shop --no-wait");
    await_mirror(&b, |it| it["failure"]["code"] == "no-space");
    let status = ask(&b, "status");
    let percent = status["used_bytes"].as_u64().unwrap() * 100 / status["capacity_bytes"].as_u64().unwrap();
    assert!(percent < 90, "{status:#}");
    // This fits only if the mirror gives up what it has copied.
    own.write(36 * MIB, 8 * MIB);
    assert_point(&b, &small);

    // The earlier member needs space that only the discards of the later one can free.
    let is_refilled = wait_until(BOUND, || {
        let status = ask(&b, "status");
        (85..90).contains(&(status["used_bytes"].as_u64().unwrap() * 100 / status["capacity_bytes"].as_u64().unwrap()))
    });
    assert!(is_refilled, "{:#}", ask(&b, "status"));
    small.write(0, 2 * MIB);
    large.discard(MIB, 23 * MIB);
    await_mirror(&b, |it| it["last_point"]["id"] != first);
    assert_point(&b, &small);
    assert_point(&b, &large);
    own.assert_is("own");
}

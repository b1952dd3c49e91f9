//! Who gets the key of a volume, and when.

use cairn_client::Client;
use cairn_client::driver::OpenError;
use cairn_client::driver::limits::META_CONCURRENCY_MAX;
use cairn_client::keys::{Kek, KekSource, Keks};
use cairn_client::volume::api::VolumeError;
use cairn_testkit::tools;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::*;

const EIO: u32 = 5;

pub(super) fn a_host_without_the_kek_is_told_so_and_takes_nothing(dev: &Dev, other: &Host) {
    run(&mut other.command("volume create vm1 1M --encrypt")).expect_success();
    assert!(cairn_testkit::nbd::Connection::open(&other.dir.join("sock"), "vm1").is_err());
    let mut guest = connect(dev, "vm1");
    guest.write(0, &block("guest"));
    let words = "volume `vm1` needs the key-encryption key `default`: the key is not configured on this host: add \
                 [keys.default] ";
    if tools::available(&[("qemu-io", "qemu-utils")]) {
        let uri = format!("nbd+unix:///vm1?socket={}/sock", other.dir.display());
        let qemu = run(Command::new("qemu-io").args(["-f", "raw", "-c", "write 0 4k", &uri]));
        assert_failed(&qemu, 1, words);
    }
    let rekey = run(&mut other.command("volume rekey vm1 --kek default"));
    assert_failed(&rekey, 6, words);
    assert_failed(&rekey, 6, "key-unavailable");
    assert_eq!(shown(dev, "vm1")["generation"], 1);
    other.add_key("default", "file = '../keys/default.kek'");
    assert_eq!(other.connect("vm1").read(0, BLOCK), block("guest"));
    guest.write(0, &block("still"));
}

pub(super) fn hosts_that_opened_a_volume_without_a_key_agree_on_one(dev: &Dev, other: &Host) {
    must(dev, "volume create raced 1M --encrypt");
    let mut first = connect(dev, "raced");
    let mut second = other.connect("raced");
    first.write(0, &block("first").repeat(2));
    second.write(4608, &[7; 512]);
    second.trim(5120, 512);
    let mut expected = block("first").repeat(2);
    expected[4608..5120].fill(7);
    expected[5120..5632].fill(0);
    assert_eq!(second.read(0, 2 * BLOCK), expected);
    assert_eq!(first.try_write(0, &block("late")).unwrap(), Err(EIO));
    assert_eq!(connect(dev, "raced").read(0, 2 * BLOCK), expected);

    must(dev, "volume create probed 1M --encrypt");
    let mut reader = other.connect("probed");
    let mut guest = connect(dev, "probed");
    guest.write(0, &block("guest"));
    assert_eq!(reader.read(0, BLOCK), block("guest"));
    assert_eq!(shown(dev, "probed")["generation"], 1);
}

pub(super) fn a_probe_that_cannot_get_the_key_leaves_the_holder_alone(dev: &Dev, other: &Host) {
    must(dev, "volume create rotated 1M --encrypt");
    let mut reader = other.connect("rotated");
    let mut guest = connect(dev, "rotated");
    // Both have drafted a key under `default`. Only the guest's host has the new KEK.
    create_kek(dev, "old").expect_success();
    must(dev, "volume rekey rotated --kek old");
    guest.write(0, &block("guest"));
    assert_eq!(reader.try_read(0, BLOCK).unwrap(), Err(EIO));
    assert_eq!(shown(dev, "rotated")["generation"], 1);
}

pub(super) fn a_new_kek_comes_and_the_old_one_goes_beside_a_guest(dev: &Dev, other: &Host) {
    let mut guest = connect(dev, "rotated");
    guest.write(4096, &block("before"));
    assert_failed(
        &ask(dev, "volume rekey rotated --kek new"),
        6,
        "needs the key-encryption key `new`",
    );
    assert_failed(&ask(dev, "volume rekey plain --kek old"), 2, "is not encrypted");
    assert_failed(&create_kek(dev, "old"), 4, "already exists");
    create_kek(dev, "new").expect_success();
    assert!(must(dev, "volume rekey rotated --kek new").contains("Keep the old key `old` until"));
    fs::remove_file(kek_file(dev, "old")).unwrap();

    // The guest's host needs no KEK at all while the volume is open.
    fs::rename(kek_file(dev, "new"), other.dir.join("new.kek")).unwrap();
    guest.write(8192, &block("after"));
    let expected = ["guest", "before", "after"].map(block).concat();
    assert_eq!(connect(dev, "rotated").read(0, 3 * BLOCK), expected);
    other.add_key("new", "file = 'new.kek'");
    assert_eq!(other.connect("rotated").read(0, 3 * BLOCK), expected);

    // It forgets the volume's key with the last connection, and a different KEK of the same name is of no use.
    drop(guest);
    create_kek(dev, "new").expect_success();
    assert!(wait_until(WHOLE_BOUND, || cairn_testkit::nbd::Connection::open(
        &dev.socket(),
        "rotated"
    )
    .is_err()));
}

#[tokio::main(flavor = "current_thread")]
pub(super) async fn the_library_takes_keys(dev: &Dev) {
    let kek = Kek::from_hex(&fs::read(kek_file(dev, "default")).unwrap()).unwrap();
    let keys = Keks::from_iter([("default", KekSource::Given(kek))]);
    let client = Client::start_with_keys(&operator(dev), "test", keys).await.unwrap();
    assert!(matches!(
        client.open("rotated").await,
        Err(OpenError::KeyUnavailable(_))
    ));
    let volume = client.open_read_only("raced").await.unwrap();
    assert_eq!(volume.read(0, BLOCK).await.unwrap(), block("first"));
    assert!(matches!(volume.discard(0, 512).await, Err(VolumeError::Invalid(_))));
    client.shut_down().await.unwrap();
}

#[tokio::main(flavor = "current_thread")]
pub(super) async fn a_silent_key_service_delays_no_plain_volume(dev: &Dev) {
    let (ask, mut asked) = mpsc::unbounded_channel();
    let keys = Keks::new(move |_| {
        let (reply, answer) = oneshot::channel();
        ask.send(reply).unwrap();
        Ok(answer.blocking_recv().ok())
    });
    let client = Client::start_with_keys(&operator(dev), "test", keys).await.unwrap();
    let mut unanswered = Vec::new();
    for _ in 0..META_CONCURRENCY_MAX {
        let client = client.clone();
        tokio::spawn(async move { client.open("raced").await });
        unanswered.push(timeout(WHOLE_BOUND, asked.recv()).await.unwrap());
    }
    let read = async { client.open("plain").await.unwrap().read(0, BLOCK).await };
    timeout(WHOLE_BOUND, read).await.unwrap().unwrap();
    client.shut_down().await.unwrap();
}

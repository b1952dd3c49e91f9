//! Tenants have their own names and quotas. Snapshots can be public, and locked.

use std::time::Duration;

use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::nbd::Connection;
use cairn_testkit::tools::available;
use cairn_testkit::vhost::Client;
use cairn_testkit::wait::wait_until;

use crate::clocks::wrong_by;
use crate::recover::{recover, wait_heard};
use crate::support::cluster::{WHOLE_BOUND, ends, json, says};
use crate::support::export::Export;
use crate::support::{cairn, noise, start_with};

const MIB: u32 = 1 << 20;
const ENOSPC: u32 = 28;

/// A cluster with the tenants `alpha` and `beta`. Each has the credential `TENANT-user`.
pub(crate) fn start() -> Dev {
    let options = DevOptions::new(cairn()).volumes(&["demo:96M"]).device_size("64M");
    let dev = start_with(options.args(&["--metas", "1"]));
    for tenant in ["alpha", "beta"] {
        let roles = "provisioner,hypervisor,observer";
        let file = dev.path().join(tenant);
        ends(&dev, 0, &format!("tenant create {tenant}"));
        ends(
            &dev,
            0,
            &format!(
                "access create {tenant}-user --role {roles} --tenant {tenant} --out {}",
                file.display()
            ),
        );
    }
    dev
}

/// The line as a tenant runs it.
pub(crate) fn by(dev: &Dev, tenant: &str, line: &str) -> String {
    format!("--credential {} {line}", dev.path().join(tenant).display())
}

#[track_caller]
pub(crate) fn run_all(dev: &Dev, lines: &[&str]) {
    for line in lines {
        ends(dev, 0, line);
    }
}

fn disk(dev: &Dev, name: &str) -> Connection {
    Connection::open(&dev.socket(), name).unwrap()
}

fn data(byte: u8) -> Vec<u8> {
    noise(byte.into(), MIB as usize)
}

#[test]
fn tenants_have_separate_namespaces_and_see_only_public_snapshots_of_others() {
    let dev = start();
    let beta = |code, line: &str, words: &str| says(&dev, code, &by(&dev, "beta", line), words);
    says(
        &dev,
        0,
        &by(&dev, "alpha", "volume create vm1 4M"),
        "created volume alpha/vm1",
    );
    disk(&dev, "alpha/vm1").write(0, &data(1));
    ends(&dev, 0, "volume delete alpha/vm1 --yes --force");
    beta(0, "volume create vm1 2M", "created volume beta/vm1");
    beta(0, "volume create vm1 2M --if-missing", "found existing volume beta/vm1");
    ends(&dev, 0, "trash restore alpha/vm1");
    beta(10, "volume create alpha/vm1 2M", "other tenants");
    beta(2, "volume rename beta/vm1 alpha/vm1", "a name of the form `beta/NAME`");
    beta(3, "volume show vm1", "as in `beta/vm1`");
    beta(0, "volume copy beta/vm1 small --size 1M", "beta/small");
    says(&dev, 3, "volume create gamma/vm1 2M", "cairn tenant create gamma");
    ends(&dev, 0, "attach beta/vm1");
    let guest = Client::connect(&dev.vhost_socket("beta+vm1"), 1, 1, 4096).unwrap();
    assert_eq!(guest.size(), Ok(2 << 20));

    run_all(
        &dev,
        &[
            "schedule set all --label owner=alpha --every 1h --keep 1",
            "schedule set own --volume alpha/vm1 --every 1h --keep 1",
            "schedule set own --volume beta/small --every 1h --keep 1",
        ],
    );
    for list in [
        "tenant list",
        "volume list",
        "access list",
        "schedule list",
        "events --all",
    ] {
        says(&dev, 0, list, "alpha");
        let seen = ends(&dev, 0, &by(&dev, "beta", list));
        assert!(seen.contains("beta") && !seen.contains("alpha"), "{list}: {seen}");
    }
    beta(3, "tenant show alpha", "tenant `alpha` not found");
    share_one_snapshot(&dev);

    run_all(&dev, &["tenant set beta --iops 5000", "volume create beta/new 1M"]);
    let iops = |name| json(&dev, &["volume", "show", name])["limits"]["iops"].as_u64();
    assert_eq!(
        ["beta/vm1", "beta/new", "alpha/vm1"].map(iops),
        [Some(5000), Some(5000), None]
    );
}

fn share_one_snapshot(dev: &Dev) {
    let beta = |code, line: &str| ends(dev, code, &by(dev, "beta", line));
    run_all(
        dev,
        &[
            "snapshot create alpha/vm1@base",
            "volume clone alpha/vm1@base image",
            "snapshot create alpha/image@v1",
            "snapshot create alpha/image@secret",
        ],
    );
    says(
        dev,
        6,
        "snapshot set alpha/image@v1 --public",
        "cairn volume flatten alpha/image",
    );
    run_all(
        dev,
        &["volume flatten alpha/image", "snapshot set alpha/image@v1 --public"],
    );
    let listed = beta(0, "snapshot list");
    assert!(
        listed.contains("alpha/image@v1") && !listed.contains("secret"),
        "{listed}"
    );
    beta(3, "volume clone alpha/image@secret stolen");
    beta(3, "snapshot lock alpha/image@v1 --until 1d");
    beta(0, "volume clone alpha/image@v1 vm2");

    let socket = dev.path().join("b.sock");
    let line = by(dev, "beta", &format!("serve export --nbd-unix {}", socket.display()));
    let _export = Export::start(&mut dev.cairn(&Vec::from_iter(line.split(' '))));
    assert!(Connection::open(&socket, "alpha/image@secret").is_err());
    let [mut clone, mut reader] = ["beta/vm2", "alpha/image@v1"].map(|name| Connection::open(&socket, name).unwrap());
    assert!(reader.read(0, MIB) == data(1));

    ends(dev, 0, "snapshot set alpha/image@v1 --public=false");
    assert!(wait_until(WHOLE_BOUND, || !matches!(
        reader.try_read(0, MIB),
        Ok(Ok(_))
    )));
    assert!(clone.read(0, MIB) == data(1));
    beta(3, "volume clone alpha/image@v1 vm3");
}

#[test]
fn a_tenant_gets_no_more_than_its_quotas() {
    let mut dev = start();
    let alpha = |code, line: &str, words: &str| says(&dev, code, &by(&dev, "alpha", line), words);
    run_all(
        &dev,
        &[
            "tenant set alpha --volumes 2 --snapshots 1 --provisioned 20M --used 4M",
            "volume create alpha/a 16M",
            "volume create alpha/b 2M",
            "snapshot create alpha/b@s",
            "volume create beta/a 8M",
        ],
    );
    alpha(
        6,
        "volume create c 1M",
        "quota of 2 volumes (current: 2, requested: 1 more)",
    );
    alpha(
        6,
        "volume clone alpha/b@s c",
        "ask an operator to run `cairn tenant set alpha --volumes QUOTA`",
    );
    alpha(6, "snapshot create alpha/a@s", "quota of 1 snapshots (current: 1,");
    alpha(6, "snapshot rollback alpha/b@s --yes", "--no-undo");
    alpha(
        6,
        "volume resize alpha/a +3M --force",
        "quota of 20 MiB provisioned (current: 18 MiB, requested: 3 MiB more)",
    );
    alpha(10, "tenant set alpha --volumes none", "role operator");
    alpha(0, "volume delete alpha/b --yes", "trash");
    alpha(0, "tenant show alpha", "2 of 2");
    alpha(0, "trash purge alpha/b --yes", "deleted");

    run_all(
        &dev,
        &["profile create gold --floor-iops 300", "tenant set alpha --floors 500"],
    );
    alpha(0, "volume set alpha/a --profile gold", "");
    alpha(
        6,
        "volume create c 1M --profile gold",
        "quota of 500 IOPS floors (current: 300 IOPS, requested: 300 IOPS more)",
    );
    says(&dev, 6, "volume limit alpha/a --floor-iops 501", "--floors");
    says(&dev, 0, "tenant set alpha --iops 200", "200 of 500");

    let mut guest = disk(&dev, "alpha/a");
    (0..5).for_each(|mib| guest.write(mib << 20, &data(1)));
    let write_new = |guest: &mut Connection| {
        guest.trim(8 << 20, 4096);
        guest.try_write(8 << 20, &[2; 4096]).unwrap()
    };
    assert!(wait_until(WHOLE_BOUND, || write_new(&mut guest) == Err(ENOSPC)));
    assert_eq!(guest.read(8 << 20, 4096), [0; 4096]);
    guest.write(0, &data(3));
    disk(&dev, "beta/a").write(0, &data(4));
    alpha(0, "tenant show alpha", "of 4 MiB (full)");
    alpha(0, "status", "tenant `alpha` has reached its space quota");
    alpha(6, "volume create c 1M", "cairn tenant set alpha --used");

    run_all(
        &dev,
        &[
            "snapshot create beta/a@s",
            "volume clone beta/a@s beta/clone",
            "tenant set beta --used 4K",
        ],
    );
    assert!(wait_until(WHOLE_BOUND, || ends(&dev, 0, "tenant show beta").contains("(full)")));
    says(&dev, 6, "volume flatten beta/clone", "cairn tenant set beta --used");

    // A new leader knows no usage at first.
    let line = dev.kill("meta-1");
    dev.restart("meta-1", &line);
    let used = || json(&dev, &["tenant", "show", "alpha"])["used_bytes"].as_u64();
    assert!(wait_until(WHOLE_BOUND, || used() == Some(5 << 20)));
    assert_eq!(write_new(&mut guest), Err(ENOSPC));
    guest.trim(1 << 20, 4 * MIB);
    assert!(wait_until(WHOLE_BOUND, || write_new(&mut guest).is_ok()));
    assert!(guest.read(0, MIB) == data(3));
    assert_eq!(
        ends(&dev, 0, "events --limit 1000")
            .matches("writes are accepted again")
            .count(),
        1
    );

    assert!(json(&dev, &["tenant", "set", "alpha", "--used", "none"])["quotas"]["used_bytes"].is_null());
    says(&dev, 6, "tenant delete alpha", "has volumes");
    ends(&dev, 0, "volume delete alpha/a --now --force --yes");
    assert!(wait_until(WHOLE_BOUND, || used() == Some(0)));
    says(&dev, 6, "tenant delete alpha", "alpha-user");
    run_all(&dev, &["access revoke alpha-user --yes", "tenant delete alpha"]);
}

#[test]
fn locked_snapshot_survives_operator_deletion_full_devices_recovery_and_clock_jump() {
    if !available(&[("faketime", "faketime")]) {
        return;
    }
    let mut dev = start();
    for name in ["alpha/v", "plain"] {
        ends(&dev, 0, &format!("volume create {name} 2M --encrypt"));
        disk(&dev, name).write(0, &data(1));
    }
    run_all(
        &dev,
        &[
            "snapshot create alpha/v@a --expire 1d",
            "setting set max-lock 90d",
            "snapshot lock alpha/v@a --until 90d",
        ],
    );
    disk(&dev, "alpha/v").write(0, &data(2));
    ends(
        &dev,
        0,
        "schedule set daily --volume alpha/v --every 1d --keep 1 --lock 30d",
    );
    let snapshots = |dev: &Dev| json(dev, &["snapshot", "list", "alpha/v"])["snapshots"].clone();
    let locks = |dev: &Dev| [0, 1].map(|at| snapshots(dev)[at]["locked_until_unix_ms"].as_u64());
    assert!(wait_until(WHOLE_BOUND, || locks(&dev)[1].is_some()));
    let promised = locks(&dev);
    try_to_destroy(&dev, "alpha/v@a");
    says(&dev, 6, "snapshot lock alpha/v@a --until 1d", "can only be extended");
    ends(&dev, 0, "snapshot rollback alpha/v@a --yes --force --no-undo");

    // The older volume in the trash would go first.
    run_all(
        &dev,
        &["setting set purge-when-full on", "volume delete alpha/v --yes --force"],
    );
    says(&dev, 6, "trash purge --all --yes", "is locked until");
    ends(&dev, 0, "volume delete plain --yes --force");
    let mut guest = disk(&dev, "demo");
    assert!((0..96).any(|mib| guest.try_write(mib << 20, &data(3)).unwrap() == Err(ENOSPC)));
    assert!(wait_until(Duration::from_secs(200), || !ends(&dev, 0, "trash list")
        .contains("plain")));
    guest.trim(0, 96 * MIB);
    ends(&dev, 0, "trash restore alpha/v");
    let mut holder = disk(&dev, "alpha/v");
    holder.write(0, &data(4));

    // Without a backup a snapshot loses its name, but not its lock.
    recover(&mut dev, "");
    wait_heard(&dev, 3);
    ends(&dev, 0, "meta recover finish");
    assert_eq!(locks(&dev), promised);
    says(&dev, 0, "tenant list", "alpha");
    let name = format!("alpha/v@{}", snapshots(&dev)[0]["name"].as_str().unwrap());

    // The only metadata server is its own majority.
    let line = dev.kill("meta-1").with_env(&wrong_by("+1y"));
    dev.restart("meta-1", &line);
    run_all(
        &dev,
        &["snapshot create demo@short", "snapshot lock demo@short --until 1s"],
    );
    assert!(wait_until(WHOLE_BOUND, || !ends(&dev, 0, "snapshot list demo").contains("locked")));
    ends(&dev, 0, "snapshot delete demo@short --yes");
    try_to_destroy(&dev, &name);
    assert!(disk(&dev, &name).read(0, MIB) == data(1));
}

fn try_to_destroy(dev: &Dev, snapshot: &str) {
    for line in [
        &format!("snapshot delete {snapshot} --yes --force"),
        &format!("snapshot delete {snapshot} --yes --force --keep-bookmark"),
        &format!("snapshot delete {snapshot} --yes --force --when-unused"),
        "snapshot delete --all alpha/v --yes --force",
        "volume delete alpha/v --now --yes --force",
        "volume rekey alpha/v --kek default",
    ] {
        says(dev, 6, line, "is locked until");
    }
    ends(dev, 6, "tenant delete alpha");
    ends(dev, 6, "node remove node-1 --yes");
}

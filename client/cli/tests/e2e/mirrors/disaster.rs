//! A database on two disks outlives faults on both sides, and then the loss of its cluster.

use std::path::Path;
use std::time::Duration;

use cairn_testkit::dev::Dev;
use cairn_testkit::machine::{self, Guest, Machine};
use cairn_testkit::peer_link::PeerLink;
use cairn_testkit::tools;
use cairn_testkit::wait::wait_until;

use super::{assert_point, at, await_mirror, last_point, show, sites, stall_round, start_mirror};
use crate::recover::{ask, disk};
use crate::support::cluster::{leader, says};
use crate::support::model::{MIB, Model};

const GUEST_BOUND: Duration = Duration::from_secs(240);
const DISKS: [&str; 2] = ["db", "log"];
/// So many transactions rewrite the tables `ring`, which gives a round more than 1 MiB to copy on each disk.
const RING_ROWS: u64 = 16;

/// Installs a system on the first disk. Each transaction then adds a row on both disks, and is reported after its
/// commit.
const WORK: &str = r#"
must /sbin/mke2fs -q -t ext4 -b 4096 /dev/vda; must mount /dev/vda /mnt; mkdir /mnt/log
must /sbin/mke2fs -q -t ext4 -b 4096 /dev/vdb; must mount /dev/vdb /mnt/log
must cp -a /bin /sbin /lib* /mnt; sync
{
  echo "attach '/log/ledger.db' as log; pragma main.synchronous = extra; pragma log.synchronous = extra;
    create table orders (id integer primary key, data); create table log.ledger (id integer primary key, sum);
    create table main.ring (id integer primary key, data); create table log.ring (id integer primary key, data);"
  n=0; while n=$((n+1)); do
    echo "begin; insert into orders values ($n, randomblob(1000));
      insert into ledger select id, sha3(data) from orders where id = $n;
      replace into main.ring values ($n % 16, randomblob(80000));
      replace into log.ring values ($n % 16, randomblob(80000)); commit; select 'GUEST committed $n';"
    sleep 0.4
  done
} | chroot /mnt /sbin/sqlite3 -bail /shop.db
"#;

/// SQLite itself comes from the first disk.
const CHECK: &str = r#"
must mount /dev/vda /mnt; must mount /dev/vdb /mnt/log
query() { say "$(chroot /mnt /sbin/sqlite3 /shop.db "attach '/log/ledger.db' as log; $1" 2>&1)"; }
query 'pragma integrity_check'
query 'select count(*) from orders join ledger using (id) where sum = sha3(data)'
query 'select max(id) from orders'
query 'select max(id) from ledger'
query 'insert into orders values (0, 0); select changes()'
must umount /mnt/log /mnt; must /sbin/e2fsck -fn /dev/vda; must /sbin/e2fsck -fn /dev/vdb
"#;

fn boot(guest: &Guest, dev: &Dev, script: &str, dir: &Path) -> Machine {
    let [first, second] = DISKS.map(|name| format!("file={},format=raw", dev.uri(name)));
    let second = format!("{second},if=none,id=log,cache=none,discard=unmap");
    guest.boot_with(
        &first,
        script,
        &[],
        dir,
        &["-drive", &second, "-device", "virtio-blk-pci,drive=log"],
    )
}

fn committed(vm: &Machine) -> u64 {
    let lines = machine::said(&vm.console());
    lines
        .iter()
        .rev()
        .find_map(|line| line.strip_prefix("committed ")?.parse().ok())
        .unwrap_or(0)
}

/// Waits until the guest has rewritten its rings. Returns the number of committed rows.
#[track_caller]
fn await_changes(vm: &Machine) -> u64 {
    let wanted = committed(vm) + RING_ROWS + 1;
    assert!(wait_until(GUEST_BOUND, || committed(vm) >= wanted), "{}", vm.console());
    committed(vm)
}

/// Waits for the requested round, and compares its point in the two clusters. Returns the contents of that point.
#[track_caller]
fn finish_round(a: &Dev, b: &Dev, link: &PeerLink) -> [Model; 2] {
    link.heal();
    await_mirror(b, |it| it["sync_pending"] == false);
    DISKS.map(|name| {
        let mut source = disk(a, &last_point(b, name));
        let pieces = (0..source.size)
            .step_by(MIB)
            .map(|offset| source.read(offset, MIB as u32));
        let model = Model {
            bytes: Vec::from_iter(pieces).concat(),
            ..Model::new(&a.socket(), name, 0)
        };
        assert_point(b, &model);
        model
    })
}

/// Kills a process of `both[side]` during a round. The round must finish without it, unless it is the only mover.
fn kill_during_round(both: &mut [Dev; 2], link: &PeerLink, side: usize, victim: &str) {
    let point = show(&both[1])["last_point"]["id"].take();
    stall_round(&both[1], link, "sync");
    let part = if victim == "leader" {
        leader(&both[side])
    } else {
        victim.to_string()
    };
    let line = both[side].kill(&part);
    println!("killed the {victim} of {}", ["a", "b"][side]);
    let mirror = await_mirror(&both[1], |it| it["role"] == "follower");
    assert_eq!(mirror["last_point"]["id"], point, "the round ended before the kill");
    if victim != "mover" {
        finish_round(&both[0], &both[1], link);
    }
    both[side].restart(&part, &line);
    if victim == "mover" {
        finish_round(&both[0], &both[1], link);
    }
}

#[test]
fn a_database_on_two_disks_survives_faults_during_rounds_and_the_loss_of_its_cluster() {
    let Some(mut guest) = Guest::new().filter(|_| tools::available(&[("sqlite3", "sqlite3")])) else {
        return;
    };
    guest.add_program(tools::find("sqlite3").unwrap());
    let dir = tempfile::tempdir().unwrap();
    let (a, b, link) = sites(3);
    ask(&a, "volume create db 48M");
    ask(&a, "volume create log 16M");
    let vm = boot(&guest, &a, WORK, dir.path());
    await_changes(&vm);
    start_mirror(&a, &b, "db log");

    let mut both = [a, b];
    for victim in ["mover", "leader", "node-2"] {
        for side in [0, 1] {
            await_changes(&vm);
            kill_during_round(&mut both, &link, side, victim);
        }
    }
    let [a, b] = both;
    let rows_before_point = await_changes(&vm);
    stall_round(&b, &link, "sync");
    link.cut();
    await_mirror(&b, |it| it["failure"]["code"] == "peer-unreachable");
    let point = finish_round(&a, &b, &link);

    let rows_of_lost_round = await_changes(&vm);
    stall_round(&b, &link, "sync");
    let destroyed = a.kill_all().path().to_path_buf();
    drop(vm);
    assert!(!destroyed.exists());
    says(&b, 5, "mirror promote shop", "--force");
    says(&b, 0, "mirror promote shop --force --yes", "The last point is from");
    point.iter().for_each(|model| at(&b, model).assert_is(&model.name));

    let checked = boot(&Guest::new().unwrap(), &b, CHECK, dir.path())
        .outcome(GUEST_BOUND)
        .expect_success();
    let rows = checked.said[1].as_str();
    assert_eq!(checked.said, ["ok", rows, rows, rows, "1"]);
    println!("{rows} rows; {rows_before_point} before the last point, {rows_of_lost_round} before the lost round");
    assert!((rows_before_point..rows_of_lost_round).contains(&rows.parse().unwrap()));
}

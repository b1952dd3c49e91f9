//! Fire and ransomware, with real S3 servers.

use std::fs;
use std::path::Path;
use std::time::Duration;

use cairn_testkit::machine::{self, Guest};
use cairn_testkit::s3::Server;
use cairn_testkit::tools;
use cairn_testkit::wait::wait_for;

use super::{cluster, host, key_of};

const GUEST_BOUND: Duration = Duration::from_secs(240);

/// Installs a system on the disk. Then it commits rows for ever, and says each after its commit.
const WORK: &str = r#"
must /sbin/mke2fs -q -t ext4 /dev/vda; must mount /dev/vda /mnt
must cp -a /bin /sbin /lib* /mnt; sync
must sqlite3 /mnt/shop.db 'create table orders (id integer primary key, note, data, sum)'
n=0; while n=$((n+1)); do
  echo "pragma synchronous = extra; begin; insert into orders values ($n, 'confidential order', randomblob(3000), 0);
    update orders set sum = sha3(data) where id = $n; commit; select 'GUEST committed $n';"
  sleep 0.1
done | sqlite3 -bail /mnt/shop.db
"#;

/// SQLite itself comes from the disk.
const CHECK: &str = r#"
must mount /dev/vda /mnt
say "$(chroot /mnt /sbin/sqlite3 shop.db 'pragma integrity_check')"
say "$(chroot /mnt /sbin/sqlite3 shop.db "select count(*) from orders where sum = sha3(data) and id <= $(cat /rows)")"
must umount /mnt; must /sbin/e2fsck -fn /dev/vda
"#;

fn has(path: &Path, needle: &[u8]) -> bool {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().any(|entry| has(&entry.path(), needle)),
        Err(_) => fs::read(path).unwrap().windows(needle.len()).any(|it| it == needle),
    }
}

#[test]
fn database_is_restored_from_s3_after_loss_of_its_cluster() {
    let Some(mut guest) = Guest::new().filter(|_| tools::available(&[("sqlite3", "sqlite3")])) else {
        return;
    };
    let Some(server) = Server::minio(true) else { return };
    guest.add_program(tools::find("sqlite3").unwrap());
    server.create_bucket("backups", false);
    let section = server.section("s3", "backups/site-a");
    let (dir, safe) = host(&section);
    safe.ok("cairn store init s3 --yes");
    let section = section + &key_of(&safe);

    let (mut dev, sh) = cluster("db:64M");
    dev.add_store("s3", &section);
    let vm = guest.boot(&format!("file={},format=raw", dev.uri("db")), WORK, &[], dir.path());
    let committed = || {
        machine::said(&vm.console())
            .last()?
            .strip_prefix("committed ")?
            .parse::<u64>()
            .ok()
    };
    let mut rows = 0;
    for _ in 0..3 {
        let wanted = committed().unwrap_or(0) + 10;
        let reached = wait_for(GUEST_BOUND, || committed().filter(|rows| *rows >= wanted));
        rows = reached.unwrap_or_else(|| panic!("{}", vm.console()));
        print!("{rows} rows: {}", sh.ok("cairn backup create db --to s3"));
    }
    drop((vm, dev));
    assert!(!sh.dir.exists());
    assert!(!has(&server.dir().join("data/backups"), b"confidential"));

    let (mut dev, sh) = cluster("other:1M");
    dev.add_store("s3", &section);
    assert_eq!(
        sh.json("backup list --store s3")["backups"].as_array().unwrap().len(),
        3
    );
    sh.ok("cairn backup restore db@latest db --store s3 --take-over --yes");
    let rows = rows.to_string();
    let checked = Guest::new()
        .unwrap()
        .run(&dev.uri("db"), CHECK, &[("/rows", &rows)], GUEST_BOUND);
    assert_eq!(checked.expect_success().said, ["ok", &rows]);
}

/// BK15
#[test]
fn a_locked_bucket_has_no_plaintext_and_survives_the_theft_of_its_secret() {
    let needed = [("qemu-img", "qemu-utils"), ("zstd", "zstd")];
    let Some(server) = Server::minio(false).filter(|_| tools::available(&needed)) else {
        return;
    };
    server.create_bucket("backups", true);
    let (mut dev, sh) = cluster("payroll:8M");
    dev.add_store("s3", &(server.section("s3", "backups/site-a") + "lock = '1d'\n"));
    sh.ok(
        "cairn store init s3 --yes; truncate -s 8M payroll.raw; head -c 1M /dev/urandom >noise; zstd noise
        io payroll 'write -s noise 1M 1M'; cairn backup create payroll --to s3
        io payroll 'write -P 7 1500k 1M'; cairn backup create payroll --to s3; cp payroll.raw good.raw
        sleep 1; date -u +%FT%TZ >before; sleep 1
        io payroll 'write -P 66 0 8M'; cairn backup create payroll --to s3",
    );

    // Compression alone would not hide the noise.
    server.create_bucket("control", false);
    server
        .request("PUT", "control/x", &["-T", sh.dir.join("noise.zst").to_str().unwrap()])
        .unwrap();
    let noise = &fs::read(sh.dir.join("noise")).unwrap()[5000..5016];
    assert!(has(&server.dir().join("data/control"), noise));
    for plaintext in [noise, b"payroll"] {
        assert!(!has(&server.dir().join("data/backups"), plaintext));
    }

    // A longer `lock` stands in for the weeks that pass.
    let names = server.texts("backups", "Key");
    let locks = || {
        let needed = names.iter().filter(|name| !name.contains("/log/"));
        needed.map(|name| {
            server
                .texts(&format!("backups/{name}?retention="), "RetainUntilDate")
                .remove(0)
        })
    };
    let longest = locks().max();
    sh.ok("sed -i \"s/lock = '1d'/lock = '30d'/\" conf/mover.toml");
    dev.add_store("s3", "");
    sh.ok("cairn backup sweep --store s3");
    assert!(locks().min() > longest);

    for (name, version) in std::iter::zip(
        server.texts("backups?versions=", "Key"),
        server.texts("backups?versions=", "VersionId"),
    ) {
        let bypass = ["-H", "x-amz-bypass-governance-retention: true"];
        let destroyed = server.request("DELETE", &format!("backups/{name}?versionId={version}"), &bypass);
        assert!(destroyed.is_err() || !names.contains(&name), "{name}");
    }
    let names = server.texts("backups", "Key").join(",");
    server
        .request("PUT", &format!("backups/{{{names}}}"), &["-d", "pay us"])
        .unwrap();
    sh.ok("cairn backup restore payroll@latest early --store s3 --as-of $(cat before); same good.raw early");
    server.request("DELETE", &format!("backups/{{{names}}}"), &[]).unwrap();
    assert_eq!(server.texts("backups", "Key").len(), 0);

    sh.fails(
        "cairn backup restore payroll@latest back --store s3",
        6,
        "store-missing",
    );
    sh.fails("cairn store init s3 --yes", 4, "a deleted backup store");
    assert_eq!(
        sh.json("backup list --store s3 --as-of $(cat before)")["backups"]
            .as_array()
            .unwrap()
            .len(),
        2
    );
    sh.ok(
        "cairn backup restore payroll@latest back --store s3 --as-of $(cat before); same good.raw back
        cairn backup export payroll@latest --store s3 --as-of $(cat before) -o back.qcow2
        qemu-img compare back.qcow2 good.raw",
    );
}

#[test]
fn volume_round_trips_through_garage_store() {
    let Some(server) = Server::garage().filter(|_| tools::available(&[("qemu-img", "qemu-utils")])) else {
        return;
    };
    server.create_bucket("backups", false);
    let (mut dev, sh) = cluster("db:8M");
    let locked = server.section("locked", "backups/b") + "lock = '1d'\n";
    dev.add_store(
        "s3",
        &(locked + &server.section("s3", "backups/a") + "rate = '4MiB'\ngrace = '0s'\n"),
    );
    // Garage takes the headers of a lock, and ignores them.
    sh.fails("cairn store init locked --yes", 6, "remove `lock`");
    sh.ok(
        "cairn store init s3 --yes; truncate -s 8M db.raw; head -c 2M /dev/urandom >noise
        io db 'write -s noise 1M 2M'; cairn backup create db --to s3
        io db 'write -P 7 2M 4M'; cairn backup create db --to s3
        cairn backup sweep --store s3; cairn backup verify --store s3
        cairn backup restore db@latest back --store s3; same db.raw back",
    );
}

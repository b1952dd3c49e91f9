//! An attacker with the mover's secret and key, in a bucket with object lock (BK15, BI1).

use std::collections::BTreeSet;
use std::fs;

use cairn_testkit::s3::Server;
use cairn_testkit::tools;

use super::integrity::forge;
use super::{cluster, host, key_of};
use crate::backups::Shell;

const LOCK: [&str; 4] = [
    "-H",
    "x-amz-object-lock-mode: COMPLIANCE",
    "-H",
    "x-amz-object-lock-retain-until-date: 2099-01-01T00:00:00Z",
];

/// Writes each of `names` with the content of the file `body`, and locks it.
fn put_locked(server: &Server, sh: &Shell, names: &BTreeSet<String>, body: &str) {
    let digest = sh.ok(&format!("openssl md5 -binary {body} | base64"));
    let digest = format!("content-md5: {}", digest.trim());
    let body = format!("@{}", sh.dir.join(body).display());
    let arguments = [&LOCK[..], &["-H", &digest, "--data-binary", &body]].concat();
    for name in names {
        server
            .request("PUT", &format!("backups/{name}"), &arguments)
            .expect(name);
    }
}

/// Returns new names in each folder of `names`: valid ones that sort first and last, and invalid ones.
fn names_beside(names: &BTreeSet<String>) -> BTreeSet<String> {
    let first = "0".repeat(32);
    let last = "f".repeat(32);
    let runs = [
        format!("0000000001-{first}"),
        format!("0000000002-{last}"),
        format!("9999999999-{last}"),
    ];
    let mut files = ["0", "README%20pay%26%3C", "1.map", "99.pack"]
        .map(String::from)
        .to_vec();
    files.extend([
        format!("backup-{first}"),
        format!("backup-{last}"),
        format!("other-{first}"),
    ]);
    let mut added = BTreeSet::new();
    for name in names {
        for (end, _) in name.match_indices('/') {
            let folder = &name[..end];
            added.extend(files.iter().map(|file| format!("{folder}/{file}")));
            for run in &runs {
                if folder.ends_with("/log") {
                    added.extend(["begin", "catalog"].map(|kind| format!("{folder}/{run}.{kind}")));
                } else if folder.ends_with("/data") {
                    added.extend(["manifest", "0.map", "0.pack"].map(|file| format!("{folder}/{run}/{file}")));
                }
            }
        }
    }
    added.insert(format!("site/probes/{first}"));
    added.insert(format!(
        "site/00000000-0000-0000-0000-000000000000-1/log/{}.catalog",
        runs[0]
    ));
    added
}

#[test]
fn restore_as_of_earlier_time_works_after_attacker_adds_overwrites_and_deletes_objects() {
    let Some(server) = Server::minio(false).filter(|_| tools::available(&[("qemu-img", "qemu-utils")])) else {
        return;
    };
    server.create_bucket("backups", true);
    let section = server.section("s3", "backups/site") + "lock = '1d'\n";
    let (_dir, safe) = host(&section);
    let store = safe.json("store init s3 --yes");
    let section = section + &key_of(&safe);
    let (mut dev, sh) = cluster("db:1M");
    dev.add_store("s3", &section);
    sh.ok("truncate -s 1M db.raw");
    let backups = [1, 2, 3].map(|number| {
        sh.ok(&format!(
            "io db 'write -P {number} {number}00k 200k'; cp db.raw {}/{number}.raw",
            safe.dir.display()
        ));
        let created = sh.json("backup create db --to s3");
        (number, created["jobs"][0]["backup"].as_str().unwrap().to_string())
    });
    // A time has whole seconds, and must lie between the backups and the attack.
    safe.ok("sleep 1; date -u +%FT%TZ >before; sleep 1");

    // With the key, the attacker can write objects that are authentic.
    sh.ok(&format!(
        "io db 'write -P 66 0 1M'; cairn backup create db --to s3; cairn backup delete db@{} --store s3 --yes",
        backups[0].1
    ));
    drop(dev);
    let forged = forge(store["id"].as_str().unwrap(), &safe.dir.join("backup.kek"));
    fs::write(safe.dir.join("forged"), forged).unwrap();
    let names = BTreeSet::from_iter(server.texts("backups", "Key"));
    put_locked(&server, &safe, &names_beside(&names), "forged");

    let (mut dev, _) = cluster("other:1M");
    dev.add_store("s3", &section);
    let config = dev.path().join("cairn.toml");
    let restore_all = |stage: &str| {
        let cairn = format!("cairn --config {}", config.display());
        let options = "--store s3 --as-of $(cat before)";
        let list = safe.ok(&format!("{cairn} backup list {options}"));
        assert_eq!(list.matches("db@").count(), backups.len(), "{stage}: {list}");
        for (number, name) in &backups {
            let copy = format!("{stage}{number}");
            safe.ok(&format!(
                "{cairn} backup restore db@{name} {copy} {options}; {cairn} volume export {copy} -o {copy}.raw
                cmp {copy}.raw {number}.raw"
            ));
        }
    };
    restore_all("added");
    put_locked(&server, &safe, &names, "forged");
    restore_all("overwritten");
    for name in &names {
        server.request("DELETE", &format!("backups/{name}"), &[]).expect(name);
    }
    restore_all("deleted");
}

//! Snapshots as people use them.

use cairn_testkit::nbd::Connection;
use cairn_testkit::process::PROGRAM_BOUND;
use cairn_testkit::wait::{wait_for, wait_until};

use super::{Shell, share_a_cluster};

#[test]
fn snapshot_help_and_guide_examples_work() {
    share_a_cluster(&[
        a_newcomer_follows_the_help,
        nightly_backups_restore,
        copies_outlive_their_source,
        the_leader_keeps_time,
        two_volumes_have_one_instant,
        a_snapshot_goes_with_its_last_clone,
    ]);
}

fn a_newcomer_follows_the_help(sh: &Shell) {
    let help = sh.ok("cairn snapshot --help");
    let lines = Vec::from_iter(help.lines().filter(|line| line.starts_with("  cairn ")));
    let [create, list, roll_back, clone, export, delete_clone, delete] = lines[..] else {
        panic!("{help}")
    };
    sh.ok("truncate -s 8M demo.raw; io demo 'write -P1 0 64k'");
    let mut guest = Connection::open(&sh.socket, "demo").unwrap();
    guest.write(0, &[1; 4096]);
    sh.ok(create);
    sh.fails(create, 4, "monday");
    guest.write(0, &[9; 8192]);
    assert!(sh.ok(list).contains("demo@monday"));
    sh.fails("cairn volume rename demo other", 6, "--force");
    // The check comes before the question.
    sh.fails(roll_back, 6, "in use");
    sh.fails("cairn volume delete demo", 6, "in use");
    sh.fails(&format!("{roll_back} --force"), 6, "--yes");
    sh.fails(&format!("{roll_back} -y"), 6, "in use");
    let names_the_guest = format!("(process {}) at cairn serve export", std::process::id());
    sh.fails(&format!("{roll_back} -y"), 6, &names_the_guest);
    sh.fails("cairn snapshot rollback demo@monday -y", 6, "--force");
    sh.fails("cairn volume delete demo -y", 6, &names_the_guest);
    sh.fails("cairn volume delete demo@monday -y", 3, "cairn snapshot --help");
    sh.fails("cairn volume export demo -o head.raw", 6, "cairn snapshot create");
    let said = sh.ok(&format!("{roll_back} -y --force"));
    assert!(!matches!(guest.try_write(0, &[8; 4096]), Ok(Ok(()))));
    drop(guest);
    sh.ok("same demo.raw demo");
    let undo = said.trim().rsplit_once(": ").unwrap().1;
    sh.ok(&format!(
        "{undo} -y; qemu-io -f raw $(uri demo) -c 'read -P9 0 8k'; {roll_back} -y"
    ));
    sh.ok(&format!(
        "{clone}; {export}; same demo.raw test; same monday.qcow2 test; qemu-img check monday.qcow2"
    ));
    assert!(sh.ok("cairn volume show test").contains("demo@monday"));
    sh.ok("cairn volume clone demo@monday test2; same demo.raw test2; cairn volume delete test2 --now -y");
    sh.fails(delete, 6, "test");
    sh.fails(&format!("{delete} -y"), 6, "test");
    sh.fails("cairn volume delete demo -y", 6, "test");
    sh.ok(&format!(
        "{delete_clone} -y; {delete} -y; cairn snapshot delete --all demo -y; same demo.raw demo"
    ));
    sh.fails(&format!("{delete} -y"), 3, "cairn snapshot list demo");
    assert!(sh.ok(list).contains("no snapshots"));
}

fn nightly_backups_restore(sh: &Shell) {
    sh.ok("cairn volume create n 8M; truncate -s 8M n.raw; io n 'write -P1 0 1M'; cairn snapshot create n@old");
    let nights = [
        ("cp n.raw old.raw", true),
        ("io n 'write -P2 4k 4k' 'discard 128k 132k'", false),
        ("io n 'write -P3 7M 4k' 'write -z 0 64k'", false),
        ("cairn snapshot rollback n@old --no-undo -y; cp old.raw n.raw", true),
    ];
    for (night, (change, is_full)) in nights.into_iter().enumerate() {
        sh.ok(&format!(
            "{change}; file=$(nightly.sh backup $SOCKET n nights); qemu-img check $file
             nightly.sh restore $SOCKET n{night} nights/latest; same n.raw n{night}"
        ));
        let bytes = sh.dir.join("nights/latest").metadata().unwrap().len();
        assert_eq!(bytes > 1 << 20, is_full, "night {night}: {bytes} bytes");
    }
    let left = &sh.json("snapshot list n")["snapshots"];
    assert!(left[1]["bookmark"] == true && left[2].is_null(), "{left}");
}

fn copies_outlive_their_source(sh: &Shell) {
    sh.ok(
        "cairn volume create g 8M; truncate -s 8M g.raw; io g 'write -P1 1M 64k'; cairn snapshot create g@1
           cairn volume delete g -y; cairn trash restore g; same g.raw g@1
           cairn volume copy g copy; cairn volume clone g@1 locked --encrypt; cairn volume flatten locked
           cairn volume delete g --now -y; same g.raw copy; same g.raw locked",
    );
}

fn two_volumes_have_one_instant(sh: &Shell) {
    sh.ok("cairn volume create a 8M; cairn volume create b 8M");
    let connect = |name| Connection::open(&sh.socket, name).unwrap();
    let mut guests = ["a", "b"].map(connect);
    let mut count = 0_u64;
    let mut count_on = || {
        count += 1;
        for guest in &mut guests {
            guest.write(0, &count.to_le_bytes().repeat(512));
        }
    };
    count_on();
    std::thread::scope(|scope| {
        let taking = scope.spawn(|| {
            // On a busy machine the holders may answer too slowly. The command then takes nothing, and says so.
            wait_for(PROGRAM_BOUND, || {
                Some(sh.run("cairn snapshot create a@x b@x")).filter(|ran| !ran.err.contains("respond too slowly"))
            })
        });
        while !taking.is_finished() {
            count_on();
        }
        taking
            .join()
            .unwrap()
            .expect("the holders answer in time")
            .expect_success();
    });
    count_on();
    let [a, b] = ["a@x", "b@x"].map(|name| u64::from_le_bytes(connect(name).read(0, 8).try_into().unwrap()));
    assert!(b > 0 && (a == b || a == b + 1), "a has {a}, b has {b}");
    let [a, b] = ["a", "b"]
        .map(|name| sh.json(&format!("snapshot list {name}"))["snapshots"][0]["consistency_group_id"].clone());
    assert!(a.is_string() && a == b, "{a}, {b}");
    sh.fails("cairn snapshot create a@y b@x", 4, "x");
    assert!(!sh.ok("cairn snapshot list a").contains("a@y"), "all or none");
}

fn a_snapshot_goes_with_its_last_clone(sh: &Shell) {
    sh.ok(
        "cairn volume create u 8M; truncate -s 8M u.raw; io u 'write -P1 1M 64k'; cairn snapshot create u@1
           cairn volume clone u@1 u1; cairn volume clone u@1 u2",
    );
    let said = sh.ok("cairn snapshot delete u@1 --when-unused -y");
    assert!(said.contains("once no clone depends on it"), "{said}");
    sh.fails("cairn volume clone u@1 u3", 3, "1");
    sh.ok("cairn volume delete u1 --now -y");
    let left = &sh.json("snapshot list u")["snapshots"][0];
    assert!(left["hidden"] == true && left["clones"] == 1, "{left}");
    sh.ok("same u.raw u2; cairn volume flatten u2; same u.raw u2");
    assert!(sh.ok("cairn snapshot list u").contains("no snapshots"));
}

fn the_leader_keeps_time(sh: &Shell) {
    sh.ok(
        "cairn volume create s 8M; truncate -s 8M s.raw; io s 'write 0 64k'; cairn snapshot create s@brief --expire 5s
           cairn schedule set yearly --label tier=gold --every 366d --keep 2; cairn volume set s --label tier=gold",
    );
    let becomes = |key: &str, value: serde_json::Value| {
        let has_come = wait_until(PROGRAM_BOUND, || {
            sh.json("snapshot list s")["snapshots"][0][key] == value
        });
        assert!(has_come, "{key}: {}", sh.ok("cairn snapshot list s"));
    };
    becomes("schedule", "yearly".into());
    sh.ok("cairn schedule remove yearly; io s 'write 0 8k'");
    becomes("exclusive_bytes", 8192.into());
    assert_eq!(sh.json("volume show s")["used_bytes"], 72 << 10);
    sh.ok("cairn schedule set own --volume s --every 1h --keep 1");
    assert_eq!(sh.json("schedule list")["schedules"][0]["volume"], "s");
    sh.fails("cairn schedule remove own", 3, "--volume");
}

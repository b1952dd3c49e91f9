//! The commands that read a store by themselves. `qemu-img` judges all images.

use cairn_testkit::tools;

use super::{cluster, host, key_of};
use crate::backups::Shell;

/// `backup` with the store's URL and key, and nothing else.
fn direct(script: &str) -> String {
    let function = r#"backup() { env -u CAIRN_CONFIG cairn backup "$@" --url "file://$PWD/nas" --key backup.kek; }"#;
    format!("{function}\n{script}")
}

#[test]
fn backups_are_listed_exported_verified_and_swept_without_a_cluster() {
    if !tools::available(&[("qemu-img", "qemu-utils"), ("jq", "jq")]) {
        return;
    }
    let (dir, sh) = host("");
    let dir = dir.path().display();
    // The volume ends within a block, and a write crosses the border of two chunks.
    let (mut dev, inside) = cluster("db:209715712");
    dev.add_store(
        "nas",
        &format!("[stores.nas]\nurl = 'file://{dir}/nas'\n{}", key_of(&sh)),
    );
    inside.ok(&format!(
        "cairn store init nas --yes; cd {dir}; truncate -s 209715712 db.raw; head -c 1M /dev/urandom >noise
        io db 'write -s noise 65000k 1M' 'write -P 1 4k 4k' 'write -P 2 9M 512' 'write -P 3 200M 512'
        cairn backup create db --to nas; cp db.raw first.raw; cp -a nas early
        io db 'write -P 4 65100k 8k' 'write -z -u 4k 4k'
        cairn backup create db --to nas; cairn --json backup list --store nas >listed"
    ));
    another_store_in_its_place_is_refused(&inside, &sh);
    inside.ok(&format!(
        "cd {dir}; cp -a nas one; cairn volume delete db --now --yes; cairn volume create db 1M
        cairn backup create db --to nas; mv nas two; mv one nas"
    ));
    drop(dev);

    sh.ok(&direct(
        r#"backup list --json >own; diff <(jq 'del(.backups[].store)' listed) <(jq 'del(.backups[].store)' own)
        backup export db@latest -o out.qcow2; qemu-img check out.qcow2; qemu-img compare out.qcow2 db.raw
        qemu-img info out.qcow2 | grep '(209715712 bytes)'; test $(stat -c %s out.qcow2) -lt 2000000
        backup export db@latest -o - | cmp - out.qcow2
        backup export db@latest -o - --format raw | cmp - db.raw
        backup export "db@$(jq -r .backups[0].name own)" -o out.raw; qemu-img compare out.raw first.raw
        backup verify; backup verify db@latest
        series=$(echo nas/*/data); run=$(ls $series | head -1); touch -d 2020-01-01 $series/$run/99.pack
        backup sweep --grace 0s; test ! -e $series/$run/99.pack; backup verify"#,
    ));
    sh.fails(&direct("backup export db@latest -o out.qcow2"), 4, "--force");
    sh.fails(&direct("backup export db@never -o x.qcow2"), 3, "never");
    sh.fails(&direct("backup export db@latest -o x.vmdk"), 2, "qcow2 or raw");
    a_reader_without_our_code_gets_the_same(&sh);
    damage_is_named_and_gives_no_file(&sh);

    sh.fails(
        &direct("rm -r nas; mv two nas; backup export db@latest -o x.raw"),
        2,
        "--series",
    );
    sh.ok(&direct(
        "backup export db@latest --series $(jq -r .backups[0].series own) -o - | cmp - out.qcow2",
    ));
}

fn a_reader_without_our_code_gets_the_same(sh: &Shell) {
    let imported = tools::run("/usr/bin/python3", &["-c", "import cryptography, zstandard"]);
    if imported.is_ok() || tools::skip("needs the packages python3-cryptography and python3-zstandard") {
        let reader = concat!(env!("CARGO_MANIFEST_DIR"), "/../backup/read_backup.py");
        sh.ok(&format!("{reader} nas backup.kek db@latest py.raw; cmp py.raw db.raw"));
    }
}

/// BK9
fn another_store_in_its_place_is_refused(inside: &Shell, sh: &Shell) {
    let backup = "cairn backup create db --to nas";
    sh.ok("mv nas real; mkdir nas");
    inside.fails(backup, 6, "that the directory is mounted");
    inside.ok("cairn store init nas --yes");
    inside.fails(backup, 6, "store-missing");
    sh.ok("rm -r nas; mv early nas");
    inside.fails(backup, 6, "store-behind");
    inside.ok(&format!("{backup} --full"));
    sh.ok("rm -r nas; mv real nas");
}

fn damage_is_named_and_gives_no_file(sh: &Shell) {
    let packs = sh.ok("cp -a nas sound; ls -S nas/*/data/*/*.pack");
    let (large, small) = packs.trim().split_once('\n').unwrap();
    let changed = format!("printf changed | dd of={large} bs=1 seek=500000 conv=notrunc");
    for harm in [
        changed,
        format!("truncate -s 9999 {large}"),
        format!("cp {small} {large}"),
        format!("rm {large}"),
    ] {
        sh.ok(&format!("rm -r nas; cp -a sound nas; {harm}"));
        sh.fails(&direct("backup verify"), 9, &large[4..]);
        sh.fails(&direct("backup export db@latest -o bad.qcow2"), 9, &large[4..]);
        sh.ok(&direct(
            "backup export db@latest -o bad.qcow2 --skip-damaged 2>&1 | grep zeroes; rm bad.qcow2",
        ));
    }
}

//! Files that are cut off, changed or in use, and commands that are killed. The result is all, or no change.

use cairn_testkit::process::PROGRAM_BOUND;
use cairn_testkit::tools;
use cairn_testkit::wait::wait_until;

use super::{Shell, share_a_cluster};

/// `base NAME` makes a volume with two snapshots, their files `NAME0.qcow2` and `NAME1.qcow2`, and `NAME-r`, which
/// equals the first. `has VOLUME` says whether a name begins so.
const FUNCTIONS: &str = r#"
base() {
  cairn volume create $1 8M; truncate -s 8M $1.raw; io $1 'write -P1 0 3M'; cairn snapshot create $1@0
  io $1 'write -P2 2M 3M' 'discard 64k 64k'; cairn snapshot create $1@1
  cairn volume export $1@0 -o ${1}0.qcow2; cairn volume export $1@1 --since 0 --base ${1}0.qcow2 -o ${1}1.qcow2
  cairn volume import ${1}0.qcow2 $1-r
}
has() { cairn volume list | grep "^$1" >/dev/null; }
"#;

/// Each is a file's name, and the options of `qemu-img convert` that make it.
const FORMATS: [(&str, &str); 11] = [
    ("plain.qcow2", "-O qcow2"),
    ("sub.qcow2", "-O qcow2 -o extended_l2=on"),
    ("zlib.qcow2", "-O qcow2 -c"),
    ("zstd.qcow2", "-O qcow2 -c -o compression_type=zstd"),
    ("sparse.vmdk", "-O vmdk"),
    ("stream.vmdk", "-O vmdk -o subformat=streamOptimized"),
    ("a.vdi", "-O vdi"),
    ("static.vdi", "-O vdi -o static=on"),
    ("a.vhdx", "-O vhdx -o block_size=1M"),
    ("a.vhd", "-O vpc -o force_size=on"),
    ("fixed.vhd", "-O vpc -o force_size=on,subformat=fixed"),
];

#[test]
fn truncated_file_imports_completely_or_creates_no_volume() {
    share_a_cluster(&[
        |sh| images_are_cut(sh, "x", &FORMATS[..6]),
        |sh| images_are_cut(sh, "y", &FORMATS[6..]),
        archives_are_cut,
        increments_are_cut,
    ]);
}

#[test]
fn import_and_export_handle_busy_files_format_detection_and_backing_chains() {
    share_a_cluster(&[
        files_in_use_are_refused,
        loop_devices_in_use_are_refused,
        guesses_are_told,
        exports_are_as_qemu_reads_them,
        merged_chains_restore_and_changed_bases_do_not,
        a_script_creates_a_volume_twice,
    ]);
}

#[test]
fn killed_import_export_or_copy_is_atomic_and_blocks_no_later_command() {
    share_a_cluster(&[
        imports_are_killed,
        increments_are_killed,
        nobody_sees_the_size_of_a_killed_increment,
        exports_and_copies_are_killed,
    ]);
}

/// Writes a raw disk with data at its begin and at its end.
fn disk(sh: &Shell, name: &str) {
    sh.ok(&format!(
        "seq 100000 >{name}; truncate -s 3M {name}; seq 300000 | tail -c 1M >>{name}"
    ));
}

/// Imports the first bytes of a file, for many lengths. The whole file must succeed, and most cuts must fail.
fn cut(sh: &Shell, file: &str, raw: &str) {
    let length = sh.dir.join(file).metadata().unwrap().len();
    let lengths = (1..6).map(|sixth| (length * sixth / 6).next_multiple_of(512));
    let lengths = Vec::from_iter(
        lengths
            .chain([100, length - 513, length - 1, length])
            .map(|it| it.to_string()),
    );
    let outcomes = sh.ok(&format!(
        "{FUNCTIONS} for length in {}; do head -c $length {file} >cut-{file}
           if cairn volume import cut-{file} {file}-$length >&2; then same {raw} {file}-$length >&2; echo whole
           elif (($? <= 2)) && ! has \"{file}-$length\\b\"; then echo refused; else exit 1; fi
         done",
        lengths.join(" ")
    ));
    assert!(
        outcomes.matches("refused").count() > 3 && outcomes.ends_with("whole\n"),
        "{file}: {outcomes}"
    );
}

fn images_are_cut(sh: &Shell, raw: &str, formats: &[(&str, &str)]) {
    disk(sh, raw);
    for (file, options) in formats {
        sh.ok(&format!("qemu-img convert -f raw {options} {raw} {file}"));
        cut(sh, file, raw);
    }
}

fn archives_are_cut(sh: &Shell) {
    if !tools::available(&[("xz", "xz-utils"), ("zstd", "zstd"), ("bzip2", "bzip2")]) {
        return;
    }
    disk(sh, "z.raw");
    sh.ok("gzip -k z.raw; xz -k -0 z.raw; zstd z.raw; bzip2 -k z.raw
           qemu-img convert -O qcow2 z.raw z.qcow2; gzip z.qcow2
           qemu-img convert -O vmdk -o subformat=streamOptimized z.raw z.vmdk
           echo '<Envelope/>' >z.ovf; echo \"SHA256(z.vmdk)= $(sha256sum <z.vmdk | cut -c-64)\" >z.mf
           tar cf z.ova z.ovf z.mf z.vmdk");
    for file in ["z.raw.gz", "z.raw.xz", "z.raw.zst", "z.raw.bz2", "z.qcow2.gz", "z.ova"] {
        cut(sh, file, "z.raw");
    }
    sh.fails(
        "head -c 2M z.raw | cairn volume import - bad --format raw --size 4M",
        1,
        "may be truncated",
    );
    for file in ["z.raw.gz", "z.raw.xz", "z.ova"] {
        let flip = format!("printf flip | dd of={file} bs=1 seek=$(($(stat -c %s {file}) / 2)) conv=notrunc");
        sh.fails(&format!("{flip}; cairn volume import {file} bad"), 1, "image");
    }
    sh.ok(&format!("{FUNCTIONS} if has bad; then exit 1; fi"));
}

fn increments_are_cut(sh: &Shell) {
    sh.ok(&format!(
        "{FUNCTIONS} base c; cairn volume resize c 9M; cairn snapshot create c@2
                    cairn volume export c@2 --since 0 --base c0.qcow2 -o c2.qcow2"
    ));
    for length in ["4k", "1M", "2M", "-1"] {
        let file = format!("head -c {length} c2.qcow2 >part.qcow2; cairn volume import part.qcow2 --onto c-r");
        sh.fails(&file, 1, "truncated");
        sh.fails("cat part.qcow2 | cairn volume import - --onto c-r", 1, "is unchanged");
        sh.ok("same c0.qcow2 c-r");
        assert_eq!(sh.json("volume show c-r")["size_bytes"], 8 << 20);
    }
    let flip = "cp c2.qcow2 part.qcow2; printf flip | dd of=part.qcow2 bs=1 seek=2M conv=notrunc";
    sh.fails(
        &format!("{flip}; cairn volume import part.qcow2 --onto c-r"),
        1,
        "checksum",
    );
    sh.fails(
        "cp c0.qcow2 rot.qcow2; printf flip | dd of=rot.qcow2 bs=1 seek=2M conv=notrunc; touch -r c0.qcow2 rot.qcow2
         cairn volume import rot.qcow2 rot",
        1,
        "damaged",
    );
    sh.ok("same c0.qcow2 c-r; cairn volume import c2.qcow2 --onto c-r; same c.raw c-r");
    assert!(sh.ok("cairn snapshot list c-r").contains("no snapshots"));
}

fn files_in_use_are_refused(sh: &Shell) {
    sh.ok(&format!(
        "{FUNCTIONS} base u; qemu-img create -f qcow2 l.qcow2 8M; truncate -s 8M l.raw"
    ));
    for (open, line) in [
        ("l.qcow2", "volume import l.qcow2 l"),
        ("-f raw l.raw", "volume import - l <l.raw"),
        ("-r l.qcow2", "volume export u@0 -o l.qcow2 --force"),
        ("u0.qcow2", "volume export u@1 --since 0 --base u0.qcow2 -o again.qcow2"),
        ("-f raw l.raw", "device format l.raw"),
    ] {
        let script = format!("coproc qemu-io {open}; read -n1 <&${{COPROC[0]}}; cairn {line} || exit");
        let ran = sh.run(&script);
        assert!(!ran.status.success() && ran.err.contains("a VM"), "{ran:?}");
    }
}

fn loop_devices_in_use_are_refused(sh: &Shell) {
    if !tools::available(&[("losetup", "mount"), ("mkfs.ext4", "e2fsprogs")]) {
        return;
    }
    if !sh
        .run("truncate -s 4M fs.raw; losetup -d $(losetup -f --show fs.raw)")
        .status
        .success()
    {
        tools::skip("needs the right to make loop devices");
        return;
    }
    let said = sh.ok(
        "trap 'umount mnt || true; losetup -d $first ${second-}' EXIT; mkdir mnt; mkfs.ext4 -q fs.raw
         first=$(losetup -f --show fs.raw); cairn volume import $first fs; cairn volume export demo -o $first --force \\
           --format raw 2>&1 || true
         mount $first mnt; cairn volume import - o <$first 2>&1 || true; second=$(losetup -f --show fs.raw)
         for file in fs.raw $first $second; do
           cairn volume import $file o 2>&1 || true; cairn volume export fs -o $file --force --format raw 2>&1 || true
         done",
    );
    assert!(
        said.matches("is in use").count() == 7 && said.contains("image needs 8 MiB"),
        "{said}"
    );
}

fn guesses_are_told(sh: &Shell) {
    disk(sh, "g");
    assert!(
        sh.ok("cairn volume import g g 2>&1")
            .contains("is treated as a raw disk")
    );
    sh.ok(
        "qemu-img convert -f raw -O vpc -o force_size=on,subformat=fixed g fixed; cairn volume import fixed g1
           qemu-img convert -f raw -O vmdk g one.vmdk; qemu-img create -f vmdk two.vmdk 1M
           tar cf one.ova one.vmdk; tar cf two.ova two.vmdk one.vmdk; echo words >note; tar cf none note
           cairn volume import one.ova g2; cairn volume import two.ova g3 --disk one.vmdk
           for n in 1 2 3; do qemu-img compare -f raw -F raw g $(uri g$n); done
           cp one.vmdk lie.raw; printf '<!DOCTYPE%503s' >page",
    );
    assert_eq!(sh.json("volume show g1")["size_bytes"], 4 << 20);
    assert!(
        sh.ok("cairn volume import lie.raw g4 2>&1")
            .contains("appears to be a vmdk file")
    );
    for (file, words) in [
        ("two.ova", "--disk"),
        ("none", "disk"),
        ("note", "not a supported disk image"),
        ("page", "web page"),
    ] {
        sh.fails(&format!("cairn volume import {file} bad"), 2, words);
    }
}

fn exports_are_as_qemu_reads_them(sh: &Shell) {
    sh.ok(&format!(
        "{FUNCTIONS} base e; cp e0.qcow2 12:00.qcow2; cairn volume export e@0 -o e0.vhd
         for base in 12:00.qcow2 e0.vhd; do
           cairn volume export e@1 --since 0 --base $base -o next.qcow2 --force; qemu-img compare next.qcow2 e.raw
         done"
    ));
    for (rest, words) in [
        ("-o x.vmdk --format raw", "does not match the format"),
        ("-o x.raw.gz --format raw", "compressed file is not supported"),
        ("-o x.ova", "whole VM"),
        ("--since 0 --base e0.qcow2.gz -o x.qcow2", "unpacked"),
    ] {
        sh.fails(&format!("cairn volume export e@1 {rest}"), 2, words);
    }
    sh.fails(
        "cairn volume export e@1 --since 1 --base e1.qcow2 -o e0.qcow2 --force",
        2,
        "overwrite its base",
    );
    assert!(
        sh.ok("cairn volume export e@1 --since 0 --base far.qcow2 -o x.qcow2 2>&1")
            .contains("not verified")
    );
}

fn merged_chains_restore_and_changed_bases_do_not(sh: &Shell) {
    sh.ok(&format!(
        "{FUNCTIONS} base m; io m 'write -P3 1M 8k'; cairn snapshot create m@2
         cairn volume export m@2 --since 1 --base m1.qcow2 -o m2.qcow2
         cp m0.qcow2 changed.qcow2; qemu-io changed.qcow2 -c 'write -P9 7M 512'
         cairn volume export m@0 -o changed.raw; qemu-io -f raw changed.raw -c 'write -P9 0 512'
         cp -p m0.qcow2 merged.qcow2; qemu-img create -f qcow2 -F qcow2 -b merged.qcow2 top.qcow2
         qemu-io top.qcow2 -c 'write -P9 0 512'; qemu-img commit top.qcow2
         cairn volume import changed.qcow2 m-c"
    ));
    sh.fails("cairn volume import m1.qcow2 --onto m-c", 6, "does not match the base");
    sh.fails("cairn volume import m1.qcow2 --onto m-c --force", 1, "is unchanged");
    for base in ["changed.qcow2", "changed.raw", "merged.qcow2"] {
        sh.fails(
            &format!("cairn volume export m@1 --since 0 --base {base} -o no.qcow2"),
            6,
            "differs",
        );
    }
    sh.ok("same changed.qcow2 m-c; qemu-img commit m1.qcow2; mv m0.qcow2 m1.qcow2");
    sh.fails("cairn volume import m1.qcow2 m-m", 1, "pass --force");
    sh.ok(
        "cairn volume import m1.qcow2 m-m --force; cairn volume import m2.qcow2 --onto m-m; same m.raw m-m
           qemu-img commit m2.qcow2; mv m1.qcow2 m2.qcow2; io m 'write -P4 0 4k'; cairn snapshot create m@3
           cairn volume export m@3 --since 2 --base m2.qcow2 -o m3.qcow2
           cairn volume import m3.qcow2 --onto m-m; same m.raw m-m; same m3.qcow2 m-m",
    );
}

fn a_script_creates_a_volume_twice(sh: &Shell) {
    for created in [true, false] {
        assert_eq!(sh.json("volume create twice 8M --if-missing")["created"], created);
    }
    sh.fails("cairn volume create twice 8M", 4, "already");
    let words = "size is 8 MiB (8388608 bytes), not 9 MiB (9437184 bytes); --failure-domain is host, not device";
    sh.fails(
        "cairn volume create twice 9M --failure-domain device --if-missing",
        4,
        words,
    );
}

/// The moments of a kill, in seconds after the start. The input stands still at its middle for the last one.
const MOMENTS: [&str; 8] = ["0.02", "0.05", "0.1", "0.15", "0.2", "0.3", "0.5", "middle"];

/// Runs `cairn LINE` with a file as its input, and kills it.
fn kill(sh: &Shell, moment: &str, line: &str, input: &str) {
    sh.ok(&match moment {
        "middle" => format!(
            "mkfifo {input}.pipe; cairn {line} <{input}.pipe & exec 3>{input}.pipe; rm {input}.pipe
             head -c -500k {input} >&3; kill -9 $!; wait $! || true"
        ),
        _ => format!("timeout -s KILL {moment} cairn {line} <{input} || (($? == 137))"),
    });
}

fn imports_are_killed(sh: &Shell) {
    disk(sh, "k.raw");
    // As a kill before the first write leaves it.
    sh.ok("cairn volume create k.importing-1 4M");
    for moment in MOMENTS {
        kill(
            sh,
            moment,
            &format!("volume import - k{moment} --format raw --size 4M"),
            "k.raw",
        );
        sh.ok(&format!(
            "{FUNCTIONS} if has 'k{moment} '; then [ {moment} != middle ]; same k.raw k{moment}; fi"
        ));
    }
    // The leader deletes all that has begun. What was killed before its first write is a problem with a cure.
    let is_tidy = || {
        std::thread::sleep(std::time::Duration::from_secs(1));
        let status = sh.ok("cairn status");
        assert!(!status.contains("run `cairn volume delete kmiddle"), "{status}");
        for hint in status.split('`').filter(|it| it.starts_with("cairn volume delete k")) {
            sh.run(&format!("{hint} --yes"));
        }
        !sh.ok("cairn volume list").contains(".importing-")
    };
    assert!(
        wait_until(PROGRAM_BOUND, is_tidy),
        "{}",
        sh.ok("cairn volume list; cairn status")
    );
}

fn increments_are_killed(sh: &Shell) {
    sh.ok(&format!("{FUNCTIONS} base i"));
    for moment in MOMENTS {
        sh.ok(&format!("cairn volume import i0.qcow2 i{moment}"));
        kill(sh, moment, &format!("volume import - --onto i{moment}"), "i1.qcow2");
        let look = format!("cairn volume export i{moment} -o i{moment}.raw; qemu-img compare i{moment}.raw");
        if sh.run(&format!("{look} i0.qcow2")).status.success() {
            sh.ok(&format!("cairn volume import i1.qcow2 --onto i{moment}"));
        } else {
            assert_ne!(moment, "middle");
            sh.ok(&format!("qemu-img compare i{moment}.raw i1.qcow2"));
        }
        sh.ok(&format!("same i.raw i{moment}"));
    }
}

fn nobody_sees_the_size_of_a_killed_increment(sh: &Shell) {
    sh.ok(&format!(
        "{FUNCTIONS} base s; cairn volume resize s 9M; cairn snapshot create s@2
         cairn volume export s@2 --since 0 --base s0.qcow2 -o s2.qcow2"
    ));
    for next in [
        "[ $(nbdinfo --size $(uri s-r)) = $((8 << 20)) ]; cairn volume export s-r -o s-r.raw; same s0.qcow2 s-r",
        "cairn volume resize s-r 10M; same s0.qcow2 s-r",
    ] {
        kill(sh, "middle", "volume import - --onto s-r", "s2.qcow2");
        sh.ok(next);
    }
    assert_eq!(sh.json("volume show s-r")["size_bytes"], 10 << 20);
}

fn exports_and_copies_are_killed(sh: &Shell) {
    sh.ok(&format!("{FUNCTIONS} base x; mkdir out"));
    for moment in &MOMENTS[..7] {
        kill(sh, moment, "volume export x -o out/x.raw", "/dev/null");
        kill(sh, moment, &format!("volume copy x x{moment} --encrypt"), "/dev/null");
        sh.ok("[ ! -e out/x.raw ] || { cmp out/x.raw x.raw; rm out/x.raw; }; rmdir out; mkdir out");
    }
    for (source, next) in [
        ("x", "snapshot create x@later"),
        ("x", "volume rename x y"),
        ("y", "volume delete y -y"),
    ] {
        let process = sh.ok(&format!(
            "mkfifo held; cairn volume export {source} -o held --format raw & exec 3<held; rm held
             head -c 1 <&3 >/dev/null; kill -9 $!; wait $! || echo -n $!"
        ));
        sh.ok(&format!("cairn {next}"));
        // The command has ended the grant. The leader would have given it to a repair worker instead.
        let events = sh.ok("cairn events --all --limit 1000");
        let holder = format!("(process {process})");
        assert!(
            events
                .lines()
                .any(|it| it.contains(&holder) && it.contains(" detached volume")),
            "{events}"
        );
    }
}

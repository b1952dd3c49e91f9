//! Sound files of other programs are imported, or refused with the true reason. None is called damaged.

use super::{Shell, share_a_cluster};

#[test]
fn valid_image_is_never_reported_damaged() {
    share_a_cluster(&[flat_extents_are_imported, refusals_give_the_reason]);
}

fn flat_extents_are_imported(sh: &Shell) {
    let output = sh.ok("seq 100000 >esx.raw; truncate -s 2M esx.raw
         qemu-img convert -f raw -O vmdk -o subformat=monolithicFlat esx.raw esx.vmdk
         cairn volume import esx-flat.vmdk flat 2>&1; same esx.raw flat
         gzip -k esx-flat.vmdk; cairn volume import esx-flat.vmdk.gz packed; same esx.raw packed
         tar cf esx.ova esx-flat.vmdk; cairn volume import esx.ova archived; same esx.raw archived");
    assert!(output.contains("snapshots of the VM"), "{output}");
    sh.fails("cairn volume import esx.vmdk bad", 6, "Import \"esx-flat.vmdk\"");
    sh.fails(
        "head -c 100000 esx.raw >cut-flat.vmdk; cairn volume import cut-flat.vmdk bad",
        1,
        "truncated",
    );
    // The header that a guest has written to its disk does not choose the format.
    sh.ok(
        "qemu-img convert -f raw -O qcow2 esx.raw guest-flat.vmdk; truncate -s 2M guest-flat.vmdk
           cairn volume import guest-flat.vmdk guest; qemu-img compare -f raw -F raw guest-flat.vmdk $(uri guest)
           qemu-img convert -f raw -O vmdk esx.raw sparse-flat.vmdk",
    );
    sh.fails("cairn volume import sparse-flat.vmdk bad", 2, "--format vmdk");
    sh.ok("cairn volume import sparse-flat.vmdk sparse --format vmdk; same esx.raw sparse");
}

fn refusals_give_the_reason(sh: &Shell) {
    sh.ok("seq 100000 >r.raw; truncate -s 2M r.raw
           qemu-img convert -f raw -O qcow r.raw old.qcow; qemu-img create -f qcow blank.qcow2 1M
           qemu-img create -f qcow2 nothing.qcow2 0
           qemu-img convert -f raw -O vmdk -o subformat=twoGbMaxExtentFlat r.raw split.vmdk
           qemu-img convert -f raw -O vmdk r.raw vmdk.qcow2
           qemu-img convert -f raw -O vhdx -o block_size=1M r.raw vhdx.vhd
           qemu-img convert -f raw -O qed r.raw qed.qcow2
           printf 'COWD%2044s' >snap-delta.vmdk; printf '\\xbe\\xba\\xfe\\xca\\0\\0\\0\\0%504s' >snap-sesparse.vmdk
           for name in raw.{qcow2,vmdk,vdi,vhdx,vhd} unpacked.raw.gz; do cp r.raw $name; done
           echo '<Disk ovf:fileRef=\"a\"/>' >r.ovf; cp r.raw r.vmdk.000000000; tar cf parts.ova r.ovf r.vmdk.0*");
    for (file, code, reason) in [
        ("old.qcow", 6, "qcow version 1"),
        ("blank.qcow2", 6, "qcow version 1"),
        ("nothing.qcow2", 1, "size of 0 bytes"),
        ("split-f001.vmdk", 6, "one part of a disk"),
        ("snap-delta.vmdk", 2, "VMware snapshot"),
        ("snap-sesparse.vmdk", 2, "VMware snapshot"),
        ("vmdk.qcow2", 2, "--format vmdk"),
        ("vhdx.vhd", 2, "--format vhdx"),
        ("qed.qcow2", 2, "QED"),
        ("raw.qcow2", 1, "--format raw"),
        ("raw.vmdk", 1, "--format raw"),
        ("raw.vdi", 1, "--format raw"),
        ("raw.vhdx", 1, "--format raw"),
        ("raw.vhd", 1, "--format raw"),
        ("unpacked.raw.gz", 1, "remove that extension"),
        ("parts.ova", 6, "split into parts"),
    ] {
        let ran = sh.run(&format!("cairn volume import {file} bad"));
        let is_true = ran.err.contains(reason) && !ran.err.contains("damaged");
        assert!(ran.status.code() == Some(code) && is_true, "{file}: {ran:?}");
    }
    // The hints work.
    sh.ok(
        "qemu-img convert -O qcow2 old.qcow new.qcow2; cairn volume import new.qcow2 new; same r.raw new
           cairn volume import vmdk.qcow2 named --format vmdk; same r.raw named
           cairn volume import raw.vmdk plain --format raw; same r.raw plain",
    );
}

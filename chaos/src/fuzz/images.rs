//! Fuzz targets for the readers of disk image files, which `cairn volume import` uses.

use cairn_ops::image::{Format, fuzz};

use super::Target;

macro_rules! reader {
    ($name:literal, $format:ident, cost: $cost:literal) => {
        Target {
            name: $name,
            what: concat!("a disk image of the format ", $name, ", as a file and as a pipe"),
            cost: $cost,
            corpus: || fuzz::corpus(Format::$format),
            fix_checksums: |_| (),
            run: |input| fuzz::read(Format::$format, input),
        }
    };
}

pub(super) const TARGETS: [Target; 6] = [
    reader!("qcow2", Qcow2, cost: 4),
    reader!("vmdk", Vmdk, cost: 4),
    reader!("vhdx", Vhdx, cost: 20),
    reader!("vhd", Vhd, cost: 4),
    reader!("vdi", Vdi, cost: 4),
    reader!("ova", Ova, cost: 10),
];

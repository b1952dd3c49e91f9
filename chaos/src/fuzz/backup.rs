//! Fuzz targets for the objects of a backup store, and for the protocol of mirrors.

use cairn_backup::testing::fuzz;

use super::Target;
use crate::model::mirrors;

pub(super) const TARGETS: [Target; 3] = [
    Target {
        name: "backup-parts",
        what: "names, keys, objects and parts of a backup store",
        cost: 2,
        corpus: fuzz::corpus,
        fix_checksums: |_| (),
        run: fuzz::decode,
    },
    Target {
        name: "backup-jobs",
        what: "a backup with one broken part that is sealed with the right key",
        cost: 100,
        corpus: fuzz::parts,
        fix_checksums: |_| (),
        run: |input| _ = fuzz::jobs(input),
    },
    Target {
        name: "mirror-messages",
        what: "a round and a switchover of a mirror, with one broken request or response",
        cost: 40,
        corpus: mirrors::fuzz::corpus,
        fix_checksums: |_| (),
        run: mirrors::fuzz::run,
    },
];

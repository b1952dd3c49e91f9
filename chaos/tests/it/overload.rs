//! Tests of the script that overloads a cluster: a typical case passes, and fails with a planted bug.

use cairn_chaos::sim::overload::{self, Bottleneck, Case, Workload};
use cairn_chaos::sim::trace::Keep;
use cairn_proto::planted::{BUILT_IN, Planted};

#[test]
fn saturated_link_keeps_its_throughput_unless_hedges_are_unlimited() {
    let case = Case {
        bottleneck: Bottleneck::ClientLink,
        workload: Workload::Reads,
        blocks: 8,
        guests: 8,
        depth: 16,
    };
    let sound = overload::run(case, Planted::Nothing, Keep::Hash);
    assert!(sound.report.broken.is_none(), "{sound:?}");
    let planted = overload::run(case, Planted::HedgesUnlimited, Keep::Hash);
    assert_eq!(planted.report.broken.is_some(), BUILT_IN);
    assert_eq!(planted.figures.traffic > 2.0, BUILT_IN, "{:?}", planted.figures);
}

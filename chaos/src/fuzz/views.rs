//! Fuzz target for view tables, which list a volume's snapshots and their layers.

use cairn_proto::ids::Layer;
use cairn_proto::views::ViewTable;
use cairn_testkit::samples::table;

use super::Target;

pub(super) const TARGET: Target = Target {
    name: "views",
    what: "tables of views, and each change of those that are accepted",
    cost: 2,
    corpus: || vec![table().to_bytes(), table().abort_attempt().to_bytes()],
    fix_checksums: |_| (),
    run,
};

fn run(input: &[u8]) {
    let Ok(table) = ViewTable::from_bytes(input) else {
        return;
    };
    let mut changed = vec![Ok(table.abort_attempt()), table.close_spans()];
    for view in table.views() {
        assert!(
            table
                .path(view.layer)
                .all(|above| table.descends_from(view.layer, above)),
            "{table:?}"
        );
        changed.push(table.delete(view.layer));
        changed.push(table.roll_back(view.layer, Layer(table.head().0 + 1), table.last_cut()));
    }
    for table in changed.into_iter().flatten() {
        assert_eq!(ViewTable::from_bytes(&table.to_bytes()), Ok(table));
    }
}

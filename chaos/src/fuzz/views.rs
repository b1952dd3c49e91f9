//! Tables of views, and the messages about them.

use cairn_proto::block::Cursor;
use cairn_proto::ids::{CommitSeq, GroupIndex, Layer, TableNumber, Version};
use cairn_proto::message::{CollectSnapshot, Holder, Message, ReadSnapshot, Viewed, Views};
use cairn_proto::units::BlockRange;
use cairn_proto::views::ViewTable;

use super::Target;

pub(super) const TARGET: Target = Target {
    name: "views",
    what: "tables of views, and each change of those that are accepted",
    cost: 2,
    corpus: || vec![table().to_bytes(), table().give_up().to_bytes()],
    mend: |_| (),
    run,
};

/// A table with two lines, a hidden view, a dead span and an uncommitted view.
fn table() -> ViewTable {
    let cut = Version::from_bits;
    ViewTable::first()
        .snapshot(Layer(1), cut(2))
        .and_then(|table| table.snapshot(Layer(3), cut(4)))
        .and_then(|table| table.roll_back(Layer(0), Layer(4), cut(4)))
        .and_then(|table| table.delete(Layer(3))?.delete(Layer(0)))
        .and_then(|table| table.close_head(Layer(6), cut(8)))
        .expect("each change fits")
}

fn run(input: &[u8]) {
    let Ok(table) = ViewTable::from_bytes(input) else {
        return;
    };
    let mut changed = vec![Ok(table.give_up()), table.close_spans()];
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

pub(super) fn messages(holder: Holder, range: BlockRange) -> [Message; 4] {
    let (group, cut) = (GroupIndex(1), table().last_cut());
    let capability = super::trust::capability();
    [
        Message::Views(Views {
            proof: Box::default(),
            holder,
            number: TableNumber(2),
            table: table(),
            whole: vec![(group, cut)],
            wants_checkpoint: true,
        }),
        Message::Viewed(Viewed {
            holder,
            pages_left: true,
            commit: CommitSeq(2),
            checkpointed: CommitSeq(1),
        }),
        Message::ReadSnapshot(ReadSnapshot {
            capability: capability.into(),
            cut,
            group,
            layer: Layer(1),
            range,
        }),
        Message::CollectSnapshot(CollectSnapshot {
            capability: capability.into(),
            cut,
            group,
            above: Version::ZERO,
            from: Cursor::default(),
            to: Cursor::END,
        }),
    ]
}

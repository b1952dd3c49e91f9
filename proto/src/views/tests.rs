use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::limits::{DEAD_SPANS_MAX, SNAPSHOTS_PER_VOLUME_MAX, VIEWS_MAX};

fn v(bits: u32) -> Version {
    Version::from_bits(bits.into())
}

/// The table of the module's example, after the rollback.
fn rolled_back() -> ViewTable {
    let table = ViewTable::first().snapshot(Layer(1), v(10)).unwrap();
    let table = table.snapshot(Layer(3), v(20)).unwrap();
    table.roll_back(Layer(0), Layer(4), v(30)).unwrap()
}

#[test]
fn deleted_snapshot_with_two_children_stays_until_one_branch_is_gone() {
    let table = rolled_back().delete(Layer(0)).unwrap();
    assert_eq!(
        format!("{table:?}"),
        "r4 0? 1(0) 3(1) 4(0) | 0/v0.10:0 2/v0.20:1 3/v0.30:3"
    );
    assert_eq!(table.common_ancestor(Layer(3), Layer(4)), Some(Layer(0)));
    assert_eq!(table.abort_attempt(), table);
    let table = table.delete(Layer(1)).unwrap();
    assert_eq!(format!("{table:?}"), "r5 0? 3(0) 4(0) | 0/v0.10:0 3/v0.30:3");
    let table = table.delete(Layer(3)).unwrap();
    assert_eq!(format!("{table:?}"), "r6 4 | 0/v0.10:4 3/v0.30:-");
    assert_eq!(format!("{:?}", table.close_spans().unwrap()), "r7 4 |");
}

#[test]
fn open_dead_spans_refuse_rollbacks_but_no_snapshots() {
    let grown = |table: &ViewTable| table.snapshot(Layer(table.head().0 + 1), v(30)).unwrap();
    let roll_back = |table: &ViewTable| grown(table).roll_back(table.head(), Layer(table.head().0 + 2), v(30));
    let mut table = ViewTable::first().clone();
    while let Ok(next) = roll_back(&table) {
        let kept = table.head();
        table = next.delete(Layer(kept.0 + 1)).unwrap().delete(kept).unwrap();
    }
    assert_eq!(table.dead_spans(), DEAD_SPANS_MAX);
    assert!(roll_back(&table).unwrap_err().to_string().contains("lost blocks"));
    for _ in 0..SNAPSHOTS_PER_VOLUME_MAX {
        table = grown(&table);
    }
}

#[test]
fn invalid_view_changes_are_rejected() {
    let table = rolled_back();
    for number in [Layer(4), Layer::HEAD] {
        assert_eq!(table.snapshot(number, v(40)), Err(TableError::StaleNumber(number)));
    }
    for cut in [v(29), Version::MAX] {
        assert_eq!(table.snapshot(Layer(5), cut), Err(TableError::BadCut(cut)));
    }
    for layer in [Layer(2), Layer(4)] {
        assert_eq!(table.delete(layer), Err(TableError::NoSnapshot(layer)));
    }
    let grown = |table: &ViewTable| table.snapshot(Layer(table.head().0 + 1), v(30)).ok();
    assert_eq!(
        std::iter::successors(Some(table.clone()), grown)
            .last()
            .unwrap()
            .views()
            .len(),
        VIEWS_MAX
    );
    let undone = |table: &ViewTable| {
        let head = table.head().0;
        grown(table)?
            .roll_back(Layer(head), Layer(head + 2), v(30))
            .ok()?
            .delete(Layer(head + 1))
            .ok()
    };
    assert_eq!(
        std::iter::successors(Some(table), undone).last().unwrap().dead_spans(),
        DEAD_SPANS_MAX
    );
}

#[test]
fn corrupted_view_table_is_rejected_or_stays_usable() {
    let table = rolled_back()
        .delete(Layer(3))
        .unwrap()
        .close_head(Layer(6), v(40))
        .unwrap();
    for (at, value) in (0..table.encoded_bytes()).flat_map(|at| [0, 1, 2, 3, 4, 5, 6, 255].map(|value| (at, value))) {
        let mut bytes = table.to_bytes();
        bytes[at] = value;
        let Ok(read) = ViewTable::from_bytes(&bytes) else {
            continue;
        };
        assert_eq!(read.to_bytes(), bytes);
        assert!(read.abort_attempt().views().len() <= read.views().len());
        assert_eq!(read.close_spans().unwrap(), read, "it has snapshots");
        for view in read
            .views()
            .iter()
            .filter(|view| view.visibility != Visibility::Hidden && view.layer != read.head())
        {
            read.delete(view.layer).unwrap();
        }
    }
}

proptest! {
    /// Step `n` writes version `n` into the head. A plain map says which versions each kept view must show.
    #[test]
    fn view_changes_preserve_retained_contents(steps in prop::collection::vec((0..6u8, any::<usize>()), 0..30)) {
        let mut table = ViewTable::default();
        let mut shown = BTreeMap::from([(Layer(0), Vec::new())]);
        let mut stored = Vec::new();
        for (n, (step, pick)) in (1..).zip(steps) {
            let head = table.head();
            shown.get_mut(&head).unwrap().push(v(n));
            stored.push((head, v(n)));
            prop_assert_eq!(&table.close_head(Layer(n), v(n)).unwrap().abort_attempt(), &table);
            let picked = *shown.keys().nth(pick % shown.len()).unwrap();
            table = match step {
                0 => table.close_spans(),
                1 | 2 if picked != head => {
                    shown.remove(&picked);
                    table.delete(picked)
                }
                3 if picked != head => {
                    shown.insert(Layer(n), shown[&picked].clone());
                    table.roll_back(picked, Layer(n), v(n))
                }
                _ => {
                    shown.insert(Layer(n), shown[&head].clone());
                    table.snapshot(Layer(n), v(n))
                }
            }
            .unwrap();
            prop_assert!(stored.iter().all(|(layer, v)| table.view_of_layer(*layer) == table.view_of_version(*v)));
            stored.retain(|(layer, _)| table.view_of_layer(*layer).is_some());
            for (view, versions) in &shown {
                let read = stored.iter().filter(|(layer, _)| table.reads_layer(*view, *layer));
                prop_assert_eq!(&read.map(|(_, version)| *version).collect::<Vec<_>>(), versions);
            }
            prop_assert!(table.views().len() < 2 * shown.len());
            prop_assert_eq!(&ViewTable::from_bytes(&table.to_bytes()).unwrap(), &table);
        }
    }
}

//! The table of operations and protections (rule PC2), and the cases that it can't express.
//!
//! Each cell builds two clusters in which a volume has one protection, runs one operation and then its undoing, and
//! asks each time what has become of the protection. `table.txt` has the answers. None may be a silent loss.

mod cases;
mod operations;
mod sites;

use std::collections::BTreeSet;
use std::fmt::Write as _;

use cairn_api::admin::SafeguardKind;
use cairn_proto::level::FEATURE_LEVEL;

use self::operations::{OPERATIONS, Operation, exemption};
use self::sites::{Protection, Sites};
use crate::state::Refusal;
use crate::state::command::Command;
use crate::state::samples::SchemaFacts;

/// Returns the letter that says what a step with this `result` has done to the protection.
fn verdict(sites: &Sites, operation: &Operation, result: &Result<(), Refusal>) -> char {
    match (sites.is_protected(), result) {
        (true, Ok(())) => 'K',
        (true, Err(_)) => 'R',
        _ if sites.was_announced() => 'A',
        _ if sites.is_reported() => 'P',
        _ if operation.ends.contains(&sites.protection) => 'I',
        _ => '!',
    }
}

/// Returns the verdicts of `operation` and of its undoing, and adds the names of the successful commands to `applied`.
fn cell(operation: &Operation, protection: Protection, applied: &mut BTreeSet<&'static str>) -> String {
    let mut sites = Sites::new(protection);
    assert!(sites.is_protected() && !sites.is_reported(), "{protection:?}");
    let mut result = Ok(());
    let mut verdicts = String::new();
    for step in [Some(operation.run), operation.undo] {
        let Some(step) = step.filter(|_| result.is_ok()) else {
            verdicts.push('-');
            continue;
        };
        result = step(&mut sites);
        if let Err(refusal) = &result {
            println!("{}, {protection:?}: {refusal}", operation.name);
        }
        verdicts.push(verdict(&sites, operation, &result));
    }
    applied.extend(sites.applied);
    verdicts
}

#[test]
fn no_operation_ends_a_protection_silently() {
    let mut table = String::from(
        "K: kept. R: refused. A: announced before. P: a problem afterwards. I: the purpose of the operation.\n\
         The second letter is that of the undoing.\n\n",
    );
    for (number, protection) in (1..).zip(Protection::ALL) {
        writeln!(table, "{number:2} {protection:?}").unwrap();
    }
    let numbers = (1..=Protection::ALL.len()).map(|number| format!(" {number:2}"));
    writeln!(table, "\n{:56}{}", "", String::from_iter(numbers)).unwrap();
    let mut applied = BTreeSet::new();
    for operation in OPERATIONS {
        let cells = Protection::ALL.map(|protection| cell(operation, protection, &mut applied));
        writeln!(table, "{:56} {}", operation.name, cells.join(" ")).unwrap();
    }
    assert!(!table.contains('!'), "a protection ends silently at each `!`:\n{table}");
    let commands = Command::samples(&mut SchemaFacts::at(FEATURE_LEVEL));
    let names = commands
        .iter()
        .filter(|it| exemption(it).is_none())
        .map(|it| it.tag().1);
    let missing = Vec::from_iter(names.filter(|name| !applied.contains(name)));
    assert!(
        missing.is_empty(),
        "these commands need a row, or an exemption: {missing:?}\n{table}"
    );
    assert!(
        table == include_str!("table.txt"),
        "check this, and put it into table.txt:\n{table}"
    );
}

/// Returns the kinds of the shortfalls of the volume that guests use.
fn lacking(sites: &Sites) -> Vec<SafeguardKind> {
    let shortfalls = sites.state().shortfalls(sites.id());
    shortfalls.into_iter().map(|(kind, _)| kind).collect()
}

//! Finds ejections of group members in the event log of the metadata servers.

use serde_json::Value;

use crate::live::report::{Failure, FailureKind};

/// The arguments of `cairn` that list as many of the newest events as it can.
pub(super) const LIST: [&str; 4] = ["events", "--all", "--limit", "1000"];

/// Cursor into the metadata event log, so that each listing returns only new events.
#[derive(Debug, Default)]
pub(super) struct Events {
    last_id: u64,
}

impl Events {
    /// The ejections that are new in this listing.
    pub(super) fn ejections(&mut self, listing: &Value) -> Result<Vec<Value>, Failure> {
        let events = listing["events"].as_array().map_or(&[][..], Vec::as_slice);
        let id = |event: &Value| event["id"].as_u64().unwrap_or(0);
        let is_ejection = |event: &&Value| event["kind"] == "ejected";
        let new = events.iter().filter(|event| id(event) > self.last_id);
        let ejections: Vec<Value> = new.filter(is_ejection).cloned().collect();
        let is_complete = events.first().is_some_and(|first| id(first) <= self.last_id + 1);
        if !is_complete && ejections.is_empty() {
            let message = format!("the events after {} can't all be listed", self.last_id);
            return Err(Failure::new(FailureKind::Setup, message));
        }
        self.last_id = events.last().map_or(self.last_id, id);
        Ok(ejections)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_ejection_counts_once_and_event_gap_does_not_prove_absence() {
        let listing = json!({"events": [{"id": 1, "kind": "attached"}, {"id": 2, "kind": "ejected"}]});
        let mut events = Events::default();
        assert_eq!(events.ejections(&listing).unwrap().len(), 1);
        assert_eq!(events.ejections(&listing).unwrap().len(), 0);
        for listing in [json!({"events": [{"id": 4, "kind": "attached"}]}), Value::Null] {
            assert!(events.ejections(&listing).is_err());
        }
    }
}

//! How members find each other after all of them got new addresses.
//!
//! The state has the old addresses, and only a leader can correct them. So while nobody leads, a member asks each
//! address that the operator has listed who is there. A wrong address costs only time: each Raft message names its
//! receiver.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_api::MetaClient;
use cairn_trust::Identity;
use tokio::task::JoinSet;

use super::driver::{Event, Handle};
use crate::limits::{MEMBER_ANSWER_MS, PLACES_MAX, SEARCH_INTERVAL_MS};

/// Tells the driver who answers at the addresses that `listed` was given. It never ends: abort it.
pub(crate) async fn run(listed: MetaClient, identity: Identity, handle: Handle) {
    loop {
        if matches!(handle.look(|world| Ok(world.status.leader)).await, Ok(0)) {
            let mut questions = JoinSet::new();
            for address in listed.listed().into_iter().take(PLACES_MAX) {
                questions.spawn(ask(address, identity.clone(), handle.clone()));
            }
            questions.join_all().await;
        }
        tokio::time::sleep(Duration::from_millis(SEARCH_INTERVAL_MS)).await;
    }
}

async fn ask(address: String, identity: Identity, handle: Handle) {
    let cluster = identity.cluster();
    let client = MetaClient::new(Vec::new(), identity).with_deadline(Duration::from_millis(MEMBER_ANSWER_MS));
    // A server from before a recovery may have the id of a member. It refuses whoever shows this card.
    if let Some(card) = handle.succession.card() {
        client.hear_of(card);
    }
    // A server with an empty directory names no cluster, and may claim the id of a member.
    if let Ok(status) = client.status_of(&address).await
        && status.cluster_id == Some(cluster.to_string())
    {
        // If the queue is full, the next round says it again.
        let _ = handle.offer(Event::Found(status.answered_by, address));
    }
}

/// Where the other members are. The latest news counts: a message, an answer to the search, or a change of the state.
#[derive(Default)]
pub(crate) struct Places(BTreeMap<u64, Place>);

#[derive(Default)]
struct Place {
    /// What the state said at the last look.
    recorded: Option<String>,
    /// Where the member was heard since that changed.
    heard: Option<String>,
}

impl Places {
    /// A member has named this address, or has answered there.
    pub(crate) fn heard(&mut self, id: u64, address: &str) {
        self.place(id).heard = Some(address.to_string());
    }

    /// Where to send to a member. `recorded` is its address in the state.
    pub(crate) fn address(&mut self, id: u64, recorded: Option<&str>) -> Option<String> {
        let place = self.place(id);
        if let Some(recorded) = recorded
            && place.recorded.as_deref() != Some(recorded)
            && place.recorded.replace(recorded.to_string()).is_some()
        {
            place.heard = None;
        }
        place.heard.as_deref().or(recorded).map(str::to_string)
    }

    fn place(&mut self, id: u64) -> &mut Place {
        if self.0.len() >= PLACES_MAX && !self.0.contains_key(&id) {
            self.0.clear();
        }
        self.0.entry(id).or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_news_of_a_member_counts() {
        let mut places = Places::default();
        assert_eq!(places.address(2, None), None);
        places.heard(2, "new:1");
        for recorded in [None, Some("old:1"), Some("old:1")] {
            assert_eq!(places.address(2, recorded).unwrap(), "new:1");
        }
        // It has moved again, and only the leader has heard it.
        assert_eq!(places.address(2, Some("third:1")).unwrap(), "third:1");
        (3..1000).for_each(|id| places.heard(id, "x:1"));
        assert!(places.0.len() <= PLACES_MAX);
    }
}

//! Lets the metadata servers find each other after all their addresses have changed.
//!
//! The replicated state has the old addresses, and only a leader can correct them. So while there is no leader, a
//! member probes each address that the operator has listed. A wrong address only costs time, because each Raft message
//! names its recipient.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_api::MetaClient;
use cairn_trust::Identity;
use tokio::task::JoinSet;

use super::driver::{Event, Handle};
use cairn_meta::limits::{MEMBER_RESPONSE_MS, PLACES_MAX, SEARCH_INTERVAL_MS};

/// While there is no Raft leader, probes the metadata server addresses configured in `listed`, and tells the driver
/// thread which member responds at each. Never returns; abort the task to stop it.
pub(crate) async fn run(listed: MetaClient, identity: Identity, handle: Handle) {
    loop {
        if matches!(handle.read_local(|_, cx| Ok(cx.status.leader)).await, Ok(0)) {
            let mut probes = JoinSet::new();
            for address in listed.configured_endpoints().into_iter().take(PLACES_MAX) {
                probes.spawn(probe(address, identity.clone(), handle.clone()));
            }
            probes.join_all().await;
        }
        tokio::time::sleep(Duration::from_millis(SEARCH_INTERVAL_MS)).await;
    }
}

async fn probe(address: String, identity: Identity, handle: Handle) {
    let cluster = identity.cluster();
    let client = MetaClient::new(Vec::new(), identity).with_deadline(Duration::from_millis(MEMBER_RESPONSE_MS));
    // A server from before a recovery may have a current member's id. It rejects any caller that presents this newer
    // card.
    if let Some(card) = handle.succession.card() {
        client.observe_incarnation(card);
    }
    // A server with an empty directory reports no cluster id, and may claim a current member's id.
    if let Ok(status) = client.status_of(&address).await
        && status.cluster_id == Some(cluster.to_string())
    {
        // If the queue is full, the next round reports the address again.
        let _ = handle.try_send(Event::MemberLocated(status.answered_by, address));
    }
}

/// Address book of the other Raft members. The most recent source wins: a Raft message, a response to a probe, or a
/// change in the replicated state.
#[derive(Default)]
pub(crate) struct AddressBook(BTreeMap<u64, MemberAddress>);

#[derive(Default)]
struct MemberAddress {
    /// The member's address in the replicated state, as of the last lookup.
    recorded: Option<String>,
    /// Address at which the member has been seen since `recorded` last changed.
    observed: Option<String>,
}

impl AddressBook {
    /// Records that member `id` has advertised `address` or has responded there.
    pub(crate) fn record(&mut self, id: u64, address: &str) {
        self.entry(id).observed = Some(address.to_string());
    }

    /// Returns the address at which to reach member `id`. `recorded` is its address in the replicated state.
    pub(crate) fn address(&mut self, id: u64, recorded: Option<&str>) -> Option<String> {
        let place = self.entry(id);
        if let Some(recorded) = recorded
            && place.recorded.as_deref() != Some(recorded)
            && place.recorded.replace(recorded.to_string()).is_some()
        {
            place.observed = None;
        }
        place.observed.as_deref().or(recorded).map(str::to_string)
    }

    fn entry(&mut self, id: u64) -> &mut MemberAddress {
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
    fn address_book_keeps_latest_address_of_a_member() {
        let mut places = AddressBook::default();
        assert_eq!(places.address(2, None), None);
        places.record(2, "new:1");
        for recorded in [None, Some("old:1"), Some("old:1")] {
            assert_eq!(places.address(2, recorded).unwrap(), "new:1");
        }
        // It has moved again, and only the leader has heard it.
        assert_eq!(places.address(2, Some("third:1")).unwrap(), "third:1");
        (3..1000).for_each(|id| places.record(id, "x:1"));
        assert!(places.0.len() <= PLACES_MAX);
    }
}

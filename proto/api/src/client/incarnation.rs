//! Tracks the cluster incarnation, a number that increases with each disaster recovery of the metadata. The client
//! follows the highest one it has seen, and attaches the incarnation card (a signed record of that number and the
//! server addresses) to every request (rule M1).

use bytes::Bytes;
use cairn_proto::incarnation::IncarnationCard;
use tokio::task::JoinSet;
use tonic::Request;
use tonic::metadata::{MetadataMap, MetadataValue};

use super::{Attempt, MetaClient, PAUSES, encoded, lock};
use crate::INCARNATION_KEY;
use crate::internal::GetIncarnationResponse;

/// Extracts the incarnation card (the signed record of the cluster's latest metadata recovery) from the gRPC metadata
/// of a request or error response. Does not verify its signature.
pub fn card_from_metadata(metadata: &MetadataMap) -> Option<IncarnationCard> {
    IncarnationCard::from_bytes(&metadata.get_bin(INCARNATION_KEY)?.to_bytes().ok()?)
}

/// Adds the incarnation card (the signed record of the cluster's latest metadata recovery), if any, to the gRPC
/// metadata of a request or error response.
pub fn attach_card(metadata: &mut MetadataMap, card: Option<&IncarnationCard>) {
    if let Some(card) = card {
        metadata.insert_bin(INCARNATION_KEY, MetadataValue::from_bytes(&card.to_bytes()));
    }
}

impl MetaClient {
    /// Returns the signed record of the highest cluster incarnation that this client has seen. The incarnation
    /// increases with each disaster recovery of the metadata.
    pub fn incarnation(&self) -> Option<IncarnationCard> {
        lock(&self.shared.state).incarnation.clone()
    }

    /// Processes `card`, a signed record of a metadata recovery, from any source. Adopts it if it is validly signed and
    /// newer than the known one; the server addresses in it are then tried too.
    pub fn observe_incarnation(&self, card: IncarnationCard) {
        let mut state = lock(&self.shared.state);
        if card.replaces(
            state.incarnation.as_ref(),
            &self.identity().roots(),
            self.identity().cluster(),
        ) {
            state.incarnation = Some(card);
        }
    }

    /// Queries every known server for its cluster incarnation (a number that increases with each disaster recovery of
    /// the metadata), and adopts the highest. Takes at most one second.
    pub async fn discover_incarnation(&self) {
        let mut queries = JoinSet::new();
        for address in self.order() {
            let client = self.clone();
            queries.spawn(async move {
                let send = |channel, request| encoded::send(channel, encoded::GET_INCARNATION, request);
                if let Attempt::Done(response) = client.attempt(&address, PAUSES.1, &Bytes::new(), &send).await
                    && let Ok(GetIncarnationResponse { incarnation }) = encoded::decode(response)
                    && let Some(card) = IncarnationCard::from_bytes(&incarnation)
                {
                    client.observe_incarnation(card);
                }
            });
        }
        while queries.join_next().await.is_some() {}
    }

    pub(super) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        attach_card(request.metadata_mut(), lock(&self.shared.state).incarnation.as_ref());
        super::attach_level(request.metadata_mut(), crate::program_level());
        if self.is_dry_run {
            let yes = tonic::metadata::MetadataValue::from_static("1");
            request.metadata_mut().insert(crate::CHECK_KEY, yes);
        }
        request
    }
}

//! Client side of the `Backup` RPC, which streams the leader's metadata state in pieces.

use super::{Boxed, ClientError, MetaClient, error_of, lock, no_response};
use crate::admin::BackupRequest;
use crate::admin::cluster_client::ClusterClient;

impl MetaClient {
    /// Downloads a metadata backup and returns the content of the backup file. The backup includes every change
    /// committed before this call.
    #[inline(never)]
    pub fn backup(&self) -> Boxed<'_, Result<Vec<u8>, ClientError>> {
        Box::pin(async {
            let open = |channel, request| async move { ClusterClient::new(channel).backup(request).await };
            let mut pieces = self.call(true, BackupRequest {}, open).await?;
            let leader = lock(&self.shared.state).leader.clone().unwrap_or_default();
            let mut bytes = Vec::new();
            loop {
                let piece = tokio::time::timeout(self.deadline, pieces.message()).await;
                match piece
                    .map_err(|_| no_response(&leader))?
                    .map_err(|status| error_of(&status, &leader, self.identity()))?
                {
                    Some(piece) => bytes.extend(piece.data),
                    None => return Ok(bytes),
                }
            }
        })
    }
}

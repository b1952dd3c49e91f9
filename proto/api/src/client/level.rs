//! Exchange of feature levels: each request carries the calling program's level, and each response carries the
//! cluster's level.

use bytes::Bytes;
use cairn_proto::level::{Level, LevelError};
use tokio::task::JoinSet;
use tonic::metadata::MetadataMap;

use super::{MetaClient, PAUSES, encoded, lock};
use crate::program_level;

const LEVEL_KEY: &str = "cairn-level";

/// Extracts the feature level from the gRPC metadata of a request or response. `None` if it is missing or invalid.
pub fn level_from_metadata(metadata: &MetadataMap) -> Option<Level> {
    let level = Level(metadata.get(LEVEL_KEY)?.to_str().ok()?.parse().ok()?);
    (level != Level::default()).then_some(level)
}

/// Adds a feature level to the gRPC metadata of a request or response.
pub fn attach_level(metadata: &mut MetadataMap, level: Level) {
    metadata.insert(LEVEL_KEY, level.0.into());
}

impl MetaClient {
    /// Returns the feature level whose formats this program may write: the last level reported by the cluster or,
    /// before any response, the oldest level the program supports. The level can decrease if the metadata is recovered
    /// from an older backup.
    pub fn cluster_level(&self) -> Level {
        lock(&self.shared.state)
            .level
            .clamp(program_level().previous(), program_level())
    }

    /// Checks with the metadata servers that this program supports the cluster's feature level. Takes at most one
    /// second.
    ///
    /// # Errors
    /// The program is incompatible with every server that responds. Getting no response is not an error, because a
    /// process must be able to start while the servers are down.
    pub async fn check_level(&self) -> Result<(), LevelError> {
        let mut queries = JoinSet::new();
        let key = self.identity().key();
        for channel in self.order().iter().filter_map(|it| self.channel(it, &key).ok()) {
            let response = encoded::send(channel, encoded::GET_INCARNATION, self.request(Bytes::new()));
            queries.spawn(tokio::time::timeout(PAUSES.1, response));
        }
        let mut verdict = Ok(());
        while let Some(ended) = queries.join_next().await {
            if let Ok(Ok(Ok(response))) = ended
                && let Some(level) = level_from_metadata(response.metadata())
            {
                lock(&self.shared.state).level = level;
                verdict = program_level().check(level, "the cluster");
                if verdict.is_ok() {
                    break;
                }
            }
        }
        verdict
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A caller without a level is admitted, so an earlier build must not look like one.
    #[test]
    fn feature_level_below_the_baseline_is_not_mistaken_for_a_missing_level() {
        for (sent, read) in [(Level(0), None), (Level(2), Some(Level(2)))] {
            let mut metadata = MetadataMap::new();
            attach_level(&mut metadata, sent);
            assert_eq!(level_from_metadata(&metadata), read);
        }
    }
}

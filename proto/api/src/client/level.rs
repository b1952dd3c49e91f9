//! Each call tells the feature level of its program, and each answer that of the cluster.

use bytes::Bytes;
use cairn_proto::level::{FEATURE_LEVEL, Level, LevelError};
use tokio::task::JoinSet;
use tonic::metadata::MetadataMap;

use super::{MetaClient, PAUSES, encoded, lock};

const LEVEL_KEY: &str = "cairn-level";

/// The level in the metadata of a request or an answer.
pub fn level_in(metadata: &MetadataMap) -> Option<Level> {
    let level = Level(metadata.get(LEVEL_KEY)?.to_str().ok()?.parse().ok()?);
    (level >= Level::FIRST).then_some(level)
}

/// Adds the level to the metadata of a request or an answer.
pub fn show_level(metadata: &mut MetadataMap, level: Level) {
    metadata.insert(LEVEL_KEY, level.0.into());
}

impl MetaClient {
    /// The level that this program may write: the cluster's as last told, and until then the oldest that it can.
    /// It falls if the metadata is recovered from an older backup.
    pub fn cluster_level(&self) -> Level {
        lock(&self.shared.state)
            .level
            .clamp(FEATURE_LEVEL.previous(), FEATURE_LEVEL)
    }

    /// Asks the metadata servers whether this program fits the cluster. It takes a second at the most.
    ///
    /// # Errors
    /// It fits none of those that answer. Silence is no error: a process must be able to start without them.
    pub async fn check_level(&self) -> Result<(), LevelError> {
        let (mut asked, key) = (JoinSet::new(), self.identity().key());
        for channel in self.order().iter().filter_map(|it| self.channel(it, &key).ok()) {
            let answer = encoded::send(channel, encoded::GET_INCARNATION, self.request(Bytes::new()));
            asked.spawn(tokio::time::timeout(PAUSES.1, answer));
        }
        let mut verdict = Ok(());
        while let Some(ended) = asked.join_next().await {
            if let Ok(Ok(Ok(answer))) = ended
                && let Some(level) = level_in(answer.metadata())
            {
                lock(&self.shared.state).level = level;
                verdict = FEATURE_LEVEL.check(level, "the cluster");
                if verdict.is_ok() {
                    break;
                }
            }
        }
        verdict
    }
}

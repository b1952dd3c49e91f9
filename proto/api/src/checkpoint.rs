//! The stored form of a job's checkpoint.

use prost::Message as _;

use crate::internal::JobCheckpoint;

impl JobCheckpoint {
    /// Encodes the checkpoint for the replicated state, which does not interpret it.
    pub fn to_bytes(&self) -> Vec<u8> {
        self.encode_to_vec()
    }

    /// Decodes the result of [`to_bytes`](Self::to_bytes). Returns `None` for malformed bytes.
    pub fn from_bytes(bytes: &[u8]) -> Option<JobCheckpoint> {
        JobCheckpoint::decode(bytes).ok()
    }
}

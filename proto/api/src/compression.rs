//! Describes compression for the command line and the console.

use cairn_proto::units::ByteSize;

use crate::admin::{Compression, DeviceCompression, Pool, Volume};

impl Volume {
    /// Says whether the volume is compressed, and why not. `None` if the response does not tell.
    pub fn compression_summary(&self) -> Option<&'static str> {
        Some(match self.effective_compression() {
            Compression::Unspecified | Compression::Auto => return None,
            Compression::On => "on",
            Compression::Off if self.key.is_some() => "off, because the volume is encrypted",
            Compression::Off if self.compression() == Compression::Off || self.profile.is_some() => "off",
            Compression::Off => "off until the upgrade is finished",
        })
    }

    /// Describes a compaction that is running or has failed.
    pub fn compaction_summary(&self) -> Option<String> {
        let compaction = self.compaction.as_ref()?;
        let failure = compaction.error.as_ref().map(|error| format!("ended early: {error}"));
        failure.or_else(|| {
            compaction
                .running
                .then(|| format!("running, {} % done", compaction.percent))
        })
    }
}

impl Pool {
    /// Says how much of the data is compressed, and what that saves.
    pub fn compression_summary(&self) -> String {
        savings(self.data_bytes, self.compressed_bytes, self.saved_bytes)
    }
}

impl DeviceCompression {
    /// Says how much of the data is compressed, what that saves, and whether the device keeps up.
    pub fn summary(&self) -> String {
        let remark = match self.lag_ms / 60_000 {
            _ if self.disabled => "; `compression_rate` is 0".to_string(),
            0 => String::new(),
            minutes => format!("; compression is {minutes} min behind"),
        };
        format!(
            "{}, {}{remark}",
            ByteSize(self.data_bytes),
            savings(self.data_bytes, self.compressed_bytes, self.saved_bytes)
        )
    }
}

fn savings(data_bytes: u64, compressed_bytes: u64, saved_bytes: u64) -> String {
    if compressed_bytes == 0 {
        return "nothing compressed".to_string();
    }
    let percent = u128::from(compressed_bytes) * 100 / u128::from(data_bytes.max(compressed_bytes));
    format!("{percent} % compressed, which saves {}", ByteSize(saved_bytes))
}

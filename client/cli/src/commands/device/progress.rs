//! How far a long look at a device is.

use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::units::ByteSize;
use cairn_storage_node::store::inspect::InspectProgress;

use crate::commands::percent;
pub(crate) use crate::commands::progress::Progress;

impl Progress {
    pub(crate) fn tell(&mut self, progress: InspectProgress) {
        self.show(|| words(progress));
    }
}

fn words(progress: InspectProgress) -> String {
    match progress {
        InspectProgress::Opening => "reading the log".to_string(),
        InspectProgress::Index(done, all) => {
            format!("reading the index: {done} of {all} pages ({})", percent(done, all))
        }
        InspectProgress::Data(done, all, damage) => {
            let bytes = |blocks: u64| ByteSize(blocks * BLOCK_BYTES as u64);
            let share = percent(done, all);
            format!(
                "verifying: {} of {} ({share}), {damage} damaged",
                bytes(done),
                bytes(all)
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_says_what_is_done_and_what_was_found() {
        let words = words(InspectProgress::Data(1 << 18, 1 << 19, 3));
        assert_eq!(words, "verifying: 1 GiB of 2 GiB (50 %), 3 damaged");
    }
}

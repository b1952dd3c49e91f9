//! The encoding of schedules. A schedule that uses nothing of feature level 2 has the bytes of level 1.

use cairn_proto::codec::{DecodeError, Reader};
use cairn_proto::level::Level;

use super::{ClusterSchedule, SCHEDULE_OPTIONS_LEVEL, Schedule, ScheduleOptions, Selector};
use crate::state::backups::JobKind;
use crate::state::codec::Codec;
use crate::state::command::Command;
use crate::state::samples::{Sample, SchemaFacts};

/// Bit in the byte of `Schedule::freeze` which says that `ScheduleOptions` follow the other fields.
const HAS_OPTIONS: u8 = 2;
/// The label value that stands for `Selector::All` under the empty key. Level 1 wrote only the empty value there.
const ALL: &str = "*";

impl Schedule {
    fn has_options(&self) -> bool {
        self.options != ScheduleOptions::default()
    }
}

impl Codec for Schedule {
    fn encode(&self, out: &mut Vec<u8>) {
        self.every_ms.encode(out);
        self.keep.encode(out);
        self.lock_ms.encode(out);
        out.push(u8::from(self.freeze) | if self.has_options() { HAS_OPTIONS } else { 0 });
        self.store.encode(out);
        if self.has_options() {
            self.options.encode(out);
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let every_ms = Codec::decode(reader)?;
        let keep = Codec::decode(reader)?;
        let lock_ms = Codec::decode(reader)?;
        let flags = reader.u8()?;
        let schedule = Schedule {
            every_ms,
            keep,
            lock_ms,
            freeze: flags & 1 != 0,
            store: Codec::decode(reader)?,
            options: match flags & HAS_OPTIONS {
                0 => ScheduleOptions::default(),
                _ => Codec::decode(reader)?,
            },
        };
        match flags & !1 == if schedule.has_options() { HAS_OPTIONS } else { 0 } {
            true => Ok(schedule),
            false => Err(DecodeError::Invalid("flags of a schedule")),
        }
    }
}

impl Codec for ClusterSchedule {
    fn encode(&self, out: &mut Vec<u8>) {
        let label = match self.selector.clone() {
            Selector::Metadata => (String::new(), String::new()),
            Selector::Label { key, value } => (key, value),
            Selector::All => (String::new(), ALL.to_string()),
        };
        label.encode(out);
        self.schedule.encode(out);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let (key, value) = <(String, String)>::decode(reader)?;
        let selector = match (key.as_str(), value.as_str()) {
            ("", "") => Selector::Metadata,
            ("", ALL) => Selector::All,
            _ => Selector::Label { key, value },
        };
        let schedule = Codec::decode(reader)?;
        Ok(ClusterSchedule { selector, schedule })
    }
}

/// Returns the seed that `record!` gives to the field at `position`, counted from 1.
fn field_seed(seed: u8, position: usize) -> u8 {
    (0..position).fold(seed, |seed, _| seed % 100 + 1)
}

/// The sample has no options, because it is part of the samples of level 1.
impl Sample for Schedule {
    fn sample(seed: u8, facts: &mut SchemaFacts) -> Self {
        facts.insert("Schedule: every_ms keep lock_ms freeze store".to_string());
        ScheduleOptions::sample(seed, facts);
        Schedule {
            every_ms: Sample::sample(field_seed(seed, 1), facts),
            keep: Sample::sample(field_seed(seed, 2), facts),
            lock_ms: Sample::sample(field_seed(seed, 3), facts),
            freeze: Sample::sample(field_seed(seed, 4), facts),
            store: Sample::sample(field_seed(seed, 5), facts),
            options: ScheduleOptions::default(),
        }
    }
}

impl Sample for ClusterSchedule {
    fn sample(seed: u8, facts: &mut SchemaFacts) -> Self {
        facts.insert("LabelSchedule: key value schedule".to_string());
        ClusterSchedule {
            selector: Selector::Label {
                key: Sample::sample(field_seed(seed, 1), facts),
                value: Sample::sample(field_seed(seed, 2), facts),
            },
            schedule: Sample::sample(field_seed(seed, 3), facts),
        }
    }
}

impl Command {
    /// Returns the feature level that the command's schedules, or the job that a schedule queues, need.
    pub(in crate::state) fn schedule_level(&self) -> Level {
        let is_new = match self {
            Command::UpdateVolume(command) => command.schedules.values().flatten().any(Schedule::has_options),
            Command::ChangeSchedules(command) => {
                let mut set = command.schedules.values().flatten();
                set.any(|it| it.selector == Selector::All || it.schedule.has_options())
            }
            Command::QueueJob(command) => command.spec.kind == JobKind::Expire,
            _ => false,
        };
        if is_new { SCHEDULE_OPTIONS_LEVEL } else { Level::FIRST }
    }
}

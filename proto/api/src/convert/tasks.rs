//! Protobuf conversions for the snapshot tasks that meta sends to holders, the responses to them, view tables (a
//! volume's list of snapshots) and clone origins.

use std::time::Duration;

use cairn_proto::codec::{DecodeError, Reader};
use cairn_proto::ids::{Generation, GroupIndex, Layer, Revision, Version, VolumeId};
use cairn_proto::signed::TableProof;
use cairn_proto::tasks::{CloneOrigin, Reply, Step, Task, TaskResponse, VolumeViews};
use cairn_proto::views::ViewTable;

use crate::{admin, internal};

impl From<&VolumeViews> for internal::VolumeViews {
    fn from(views: &VolumeViews) -> internal::VolumeViews {
        internal::VolumeViews {
            table: views.table.to_bytes(),
            last_number: views.last_number.0,
            extent_bytes: views.extent_bytes,
            needs_distribution: views.needs_distribution,
            proof: views.proof.to_bytes(),
            rewritten: views.rewritten.get(),
        }
    }
}

impl TryFrom<&internal::VolumeViews> for VolumeViews {
    type Error = DecodeError;

    fn try_from(views: &internal::VolumeViews) -> Result<VolumeViews, DecodeError> {
        Ok(VolumeViews {
            table: ViewTable::from_bytes(&views.table)?,
            last_number: Layer(views.last_number),
            extent_bytes: views.extent_bytes,
            needs_distribution: views.needs_distribution,
            proof: match &views.proof[..] {
                [] => Box::default(),
                bytes => TableProof::decode(&mut Reader::new(bytes))?,
            },
            rewritten: Generation::new(views.rewritten).ok_or(DecodeError::Invalid("generation"))?,
        })
    }
}

impl From<CloneOrigin> for admin::CloneOrigin {
    fn from(origin: CloneOrigin) -> admin::CloneOrigin {
        admin::CloneOrigin {
            volume_id: origin.volume.0,
            layer: origin.layer.0,
            name: None,
            cut: origin.cut.to_bits(),
            size_bytes: origin.size_bytes,
            ..Default::default()
        }
    }
}

impl From<admin::CloneOrigin> for CloneOrigin {
    fn from(origin: admin::CloneOrigin) -> CloneOrigin {
        CloneOrigin {
            volume: VolumeId(origin.volume_id),
            layer: Layer(origin.layer),
            cut: Version::from_bits(origin.cut),
            size_bytes: origin.size_bytes,
        }
    }
}

impl From<&Task> for internal::Task {
    fn from(task: &Task) -> internal::Task {
        let (step, hold) = match task.step {
            Step::Refresh => ("refresh", None),
            Step::Prepare => ("prepare", None),
            Step::Close { hold } => ("close", hold),
            Step::Resume => ("go-on", None),
            Step::Settle => ("settle", None),
        };
        internal::Task {
            volume_id: task.volume.0,
            generation: task.generation.get(),
            revision: task.revision.0,
            views: Some((&task.views).into()),
            step: step.to_string(),
            hold_ms: hold.map(|hold| u32::try_from(hold.as_millis()).unwrap_or(u32::MAX)),
        }
    }
}

impl TryFrom<&internal::Task> for Task {
    type Error = DecodeError;

    fn try_from(task: &internal::Task) -> Result<Task, DecodeError> {
        Ok(Task {
            volume: VolumeId(task.volume_id),
            generation: Generation::new(task.generation).ok_or(DecodeError::Invalid("generation"))?,
            revision: Revision(task.revision),
            views: task.views.as_ref().ok_or(DecodeError::Invalid("views"))?.try_into()?,
            step: match task.step.as_str() {
                "refresh" => Step::Refresh,
                "prepare" => Step::Prepare,
                "close" => Step::Close {
                    hold: task.hold_ms.map(|ms| Duration::from_millis(ms.into())),
                },
                "go-on" => Step::Resume,
                "settle" => Step::Settle,
                _ => return Err(DecodeError::Invalid("step")),
            },
        })
    }
}

impl From<&TaskResponse> for internal::TaskAnswer {
    fn from(response: &TaskResponse) -> internal::TaskAnswer {
        let saying = |reply: &str| internal::TaskAnswer {
            volume_id: response.volume.0,
            generation: response.generation.get(),
            number: response.number.0,
            reply: reply.to_string(),
            ..internal::TaskAnswer::default()
        };
        match response.reply {
            Reply::Prepared => saying("prepared"),
            Reply::Closed => saying("closed"),
            Reply::Ready { cut, size_bytes } => internal::TaskAnswer {
                cut: cut.to_bits(),
                size_bytes,
                ..saying("ready")
            },
            Reply::HoldExpired => saying("let-go"),
            Reply::Aborted { group } => internal::TaskAnswer {
                group: group.map(|index| index.0.into()),
                ..saying("given-up")
            },
        }
    }
}

impl TryFrom<&internal::TaskAnswer> for TaskResponse {
    type Error = DecodeError;

    fn try_from(response: &internal::TaskAnswer) -> Result<TaskResponse, DecodeError> {
        let group = |index: u32| {
            u8::try_from(index)
                .map(GroupIndex)
                .map_err(|_| DecodeError::Invalid("group"))
        };
        Ok(TaskResponse {
            volume: VolumeId(response.volume_id),
            generation: Generation::new(response.generation).ok_or(DecodeError::Invalid("generation"))?,
            number: Layer(response.number),
            reply: match response.reply.as_str() {
                "prepared" => Reply::Prepared,
                "closed" => Reply::Closed,
                "ready" => Reply::Ready {
                    cut: Version::from_bits(response.cut),
                    size_bytes: response.size_bytes,
                },
                "let-go" => Reply::HoldExpired,
                "given-up" => Reply::Aborted {
                    group: response.group.map(group).transpose()?,
                },
                _ => return Err(DecodeError::Invalid("reply")),
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_and_responses_round_trip() {
        let volume = VolumeId(1);
        let generation = Generation::MAX;
        let number = Layer(3);
        let cut = Version::from_bits(9);
        let views = VolumeViews {
            proof: Box::default(),
            table: ViewTable::first().snapshot(Layer(2), cut).unwrap(),
            last_number: number,
            extent_bytes: 512,
            needs_distribution: true,
            rewritten: generation,
        };
        let hold = Some(Duration::from_millis(20));
        for step in [
            Step::Refresh,
            Step::Prepare,
            Step::Close { hold },
            Step::Close { hold: None },
            Step::Resume,
            Step::Settle,
        ] {
            let task = Task {
                volume,
                generation,
                revision: Revision(4),
                views: views.clone(),
                step,
            };
            assert_eq!(Task::try_from(&internal::Task::from(&task)), Ok(task));
        }
        let group = Some(GroupIndex(0));
        for reply in [
            Reply::Prepared,
            Reply::Closed,
            Reply::Ready { cut, size_bytes: 512 },
            Reply::HoldExpired,
            Reply::Aborted { group },
        ] {
            let response = TaskResponse {
                volume,
                generation,
                number,
                reply,
            };
            assert_eq!(
                TaskResponse::try_from(&internal::TaskAnswer::from(&response)),
                Ok(response)
            );
        }
    }
}

//! Schedules a repair worker's tasks: decides which volumes to attach, and when. Performs no I/O.

use std::collections::BTreeMap;

use cairn_proto::ids::{Generation, VolumeId};
use cairn_proto::time::Time;

use super::Task;
use super::limits::{HELD_MAX, RETRY_PAUSE, TASKS_MAX};

/// The state of a repair task.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum TaskState {
    /// The task may start at this time.
    Due(Time),
    /// The volume is being attached or repaired.
    Working,
    /// The repair has finished, using the write access granted under this generation number. An assignment of the
    /// volume with a lower `generation_seen` predates that grant, so it is a duplicate and is ignored.
    Done(Generation),
}

/// The repair tasks assigned by the metadata servers, and the state of each. The client core decides when a volume is
/// released.
#[derive(Debug, Default)]
pub struct Plan {
    tasks: BTreeMap<VolumeId, (Generation, TaskState)>,
}

impl Plan {
    /// Updates the plan from the current list of assigned `tasks`. A running task continues even if it is missing from
    /// the list: a new metadata leader learns of it from its reports, and then decides whether it is still wanted.
    pub fn update(&mut self, now: Time, tasks: &[Task]) {
        let tasks = &tasks[..tasks.len().min(TASKS_MAX)];
        self.tasks
            .retain(|volume, (_, step)| *step == TaskState::Working || tasks.iter().any(|task| task.volume == *volume));
        for task in tasks {
            let seen = task.generation_seen;
            let (known, step) = self.tasks.entry(task.volume).or_insert((seen, TaskState::Due(now)));
            *known = seen.max(*known);
            if let TaskState::Done(granted) = step
                && seen >= *granted
            {
                *step = TaskState::Due(now);
            }
        }
    }

    /// Starts the next task that is due, and returns its volume. `None` if none is due, or `HELD_MAX` tasks are
    /// running.
    pub fn begin(&mut self, now: Time) -> Option<VolumeId> {
        let working = self.tasks.values().filter(|(_, step)| *step == TaskState::Working);
        if working.count() >= HELD_MAX {
            return None;
        }
        let mut due = self.tasks.iter_mut();
        let (volume, (_, step)) = due.find(|(_, (_, step))| matches!(step, TaskState::Due(at) if *at <= now))?;
        *step = TaskState::Working;
        Some(*volume)
    }

    /// Records that the repair task for `volume` has ended. `granted` is the generation number under which the repair
    /// got write access, if it did.
    ///
    /// If the volume has meanwhile been assigned again with a later generation number, that is a new task, which is due
    /// immediately. This happens when a VM attaches and releases the volume before the old task has ended here. The
    /// metadata servers will not assign the volume again.
    pub fn ended(&mut self, now: Time, volume: VolumeId, granted: Option<Generation>) {
        if let Some((seen, step)) = self.tasks.get_mut(&volume) {
            *step = match granted {
                Some(generation) if *seen >= generation => TaskState::Due(now),
                Some(generation) => TaskState::Done(generation),
                None => TaskState::Due(now + RETRY_PAUSE),
            };
        }
    }

    /// Returns the earliest start time of a waiting task, if any.
    pub fn next_start(&self) -> Option<Time> {
        let due = self.tasks.values().filter_map(|(_, step)| match step {
            TaskState::Due(at) => Some(*at),
            TaskState::Working | TaskState::Done(_) => None,
        });
        due.min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Time {
        Time::from_nanos(seconds * 1_000_000_000)
    }

    fn generation(number: u32) -> Generation {
        Generation::new(number).unwrap()
    }

    fn task(volume: u64, seen: u32) -> Task {
        Task {
            volume: VolumeId(volume),
            generation_seen: generation(seen),
        }
    }

    #[test]
    fn a_task_starts_once_however_often_it_is_listed_and_again_when_reassigned() {
        let mut plan = Plan::default();
        for second in 0..3 {
            plan.update(at(second), &[task(7, 4)]);
            assert_eq!(plan.begin(at(second)), (second == 0).then_some(VolumeId(7)));
        }
        plan.ended(at(3), VolumeId(7), Some(generation(5)));
        plan.update(at(4), &[task(7, 4)]);
        assert_eq!(plan.begin(at(4)), None, "meta has not heard yet that it is done");
        plan.update(at(5), &[]);
        plan.update(at(6), &[task(7, 5)]);
        assert_eq!(plan.begin(at(6)), Some(VolumeId(7)));
        plan.ended(at(7), VolumeId(7), Some(generation(6)));
        plan.update(at(8), &[task(7, 9)]);
        assert_eq!(plan.begin(at(8)), Some(VolumeId(7)), "a guest had it in between");
    }

    #[test]
    fn a_task_reassigned_while_running_starts_when_the_earlier_run_ends() {
        let mut plan = Plan::default();
        plan.update(at(0), &[task(7, 3)]);
        plan.begin(at(0)).unwrap();
        // It was granted generation 4; a guest took the volume with 5, and has given it back.
        plan.update(at(1), &[task(7, 5)]);
        plan.update(at(1), &[task(7, 5)]);
        assert_eq!(plan.begin(at(1)), None, "it is under way");
        plan.ended(at(2), VolumeId(7), Some(generation(4)));
        assert_eq!(plan.begin(at(2)), Some(VolumeId(7)));
        plan.ended(at(3), VolumeId(7), Some(generation(6)));
        assert_eq!((plan.begin(at(3)), plan.next_start()), (None, None));
    }

    #[test]
    fn failed_attach_is_retried_after_delay_while_task_is_assigned() {
        let mut plan = Plan::default();
        plan.update(at(0), &[task(7, 4)]);
        plan.begin(at(0)).unwrap();
        plan.ended(at(1), VolumeId(7), None);
        plan.update(at(2), &[task(7, 4)]);
        assert_eq!(plan.begin(at(2)), None);
        assert_eq!(plan.next_start(), Some(at(1) + RETRY_PAUSE));
        assert_eq!(plan.begin(at(1) + RETRY_PAUSE), Some(VolumeId(7)));
        plan.ended(at(20), VolumeId(7), None);
        plan.update(at(21), &[]);
        assert_eq!((plan.begin(at(100)), plan.next_start()), (None, None));
    }

    #[test]
    fn running_repairs_are_bounded_and_survive_omission_from_the_task_list() {
        let mut plan = Plan::default();
        let tasks: Vec<Task> = (1..=HELD_MAX as u64 + 1).map(|volume| task(volume, 1)).collect();
        plan.update(at(0), &tasks[..HELD_MAX]);
        let begun: Vec<_> = std::iter::from_fn(|| plan.begin(at(0))).collect();
        assert_eq!(begun.len(), HELD_MAX);
        plan.update(at(1), &[]);
        plan.update(at(2), &tasks[..1]);
        assert_eq!(plan.begin(at(2)), None, "it is under way");
        plan.update(at(2), &tasks[1..]);
        assert_eq!(plan.begin(at(2)), None, "all slots are taken");
        plan.ended(at(3), begun[0], Some(generation(2)));
        assert!(plan.begin(at(4)).is_some_and(|next| !begun.contains(&next)));
    }
}

//! A step of a user: what is done, and what that means for the model.

use std::fmt;
use std::ops::Range;

use super::protection::Guard;
use super::view::{Site, mentions};

/// The file that `volume import` reads, and that the exports write.
pub(super) const IMAGE_FILE: &str = "image.raw";
/// In a command line, this stands for the job that the previous command has queued.
pub(super) const LAST_JOB: &str = "JOB";

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Step {
    pub site: Site,
    pub action: Action,
    pub effects: Vec<Effect>,
    /// Whether the step is taken even if an earlier one of its sequence has failed, because it undoes that one.
    pub is_undo: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Action {
    /// The arguments of `cairn`, separated by spaces. `--yes` is added only when the command has asked.
    Run(String),
    /// A guest writes to the volume of this name. Stamp 0 is a discard.
    Write(String, Range<usize>, u32),
    /// A guest reads all of `VOLUME` or `VOLUME@SNAPSHOT`.
    Read(String),
    /// The user lists everything.
    Look,
}

/// Something that has contents. Volumes are given by their ids.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Source {
    /// This many blocks with one stamp.
    Filled(usize, u32),
    Volume(u64),
    /// The snapshot of a volume, by its layer.
    Snapshot(u64, u32),
    /// A backup, by its series and its name.
    Backup(String, String),
    /// The backup that `NAME@latest` stands for.
    Latest(String),
}

/// What a command must have done if it succeeds, and may have done if it fails.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Effect {
    Creates(NewVolume),
    /// Each volume of the mirror gets a clone, whose name has this suffix.
    Drills(String),
    /// The volume gets other contents. The snapshot `undone-…` has the old ones.
    Overwrites(u64, Source),
    /// The volume grows to this many blocks.
    Grows(u64, usize),
    /// The volume gets a snapshot of this name.
    Snapshots(u64, String),
    BacksUp(u64),
    /// [`IMAGE_FILE`] has these contents.
    Exports(Source),
    /// The volume has this protection from now on.
    Asks(u64, Guard),
    /// It is the purpose of the command to end this protection of the volume.
    Ends(u64, Guard),
    /// The volume moves to the trash, or is purged if the flag is set. Its locks must stay.
    Deletes(u64, bool),
    /// A backup of this series is deleted, or all of them.
    DeletesBackups(String, Option<String>),
    /// The last point at the given site has the present contents of the other site's members.
    Syncs(Site),
    /// The volumes at this site take over the contents and the schedules of the other site's members.
    SwitchesOver,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct NewVolume {
    pub name: String,
    pub source: Source,
    /// Its size, if that differs from the source's.
    pub blocks: Option<usize>,
    pub guards: Vec<Guard>,
    /// The volume whose place it takes in the mirror and in the schedules.
    pub replaces: Option<u64>,
    /// Whether the command returns before the volume exists.
    pub is_deferred: bool,
}

impl NewVolume {
    pub(super) fn new(name: &str, source: Source, guards: Vec<Guard>) -> NewVolume {
        NewVolume {
            name: name.to_string(),
            source,
            blocks: None,
            guards,
            replaces: None,
            is_deferred: false,
        }
    }
}

impl Step {
    pub(super) fn new(site: Site, action: Action) -> Step {
        Step {
            site,
            action,
            effects: Vec::new(),
            is_undo: false,
        }
    }

    pub(super) fn run(site: Site, line: impl Into<String>) -> Step {
        Step::new(site, Action::Run(line.into()))
    }

    pub(super) fn with(mut self, effects: impl IntoIterator<Item = Effect>) -> Step {
        self.effects.extend(effects);
        self
    }

    pub(super) fn undo(self) -> Step {
        Step { is_undo: true, ..self }
    }

    /// Returns the name under which the step is counted, such as `volume copy`.
    pub(super) fn command(&self) -> String {
        match &self.action {
            Action::Run(line) => {
                let is_one_word = line.starts_with("attach ") || line.starts_with("detach ");
                Vec::from_iter(line.split(' ').take(if is_one_word { 1 } else { 2 })).join(" ")
            }
            Action::Write(_, _, 0) => "guest discard".to_string(),
            Action::Write(..) => "guest write".to_string(),
            Action::Read(_) => "guest read".to_string(),
            Action::Look => "look".to_string(),
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.site)?;
        match &self.action {
            Action::Run(line) => write!(f, "cairn {line}"),
            Action::Write(name, range, 0) => write!(f, "discard blocks {range:?} of {name}"),
            Action::Write(name, range, stamp) => write!(f, "write {stamp} to blocks {range:?} of {name}"),
            Action::Read(name) => write!(f, "read {name}"),
            Action::Look => write!(f, "look"),
        }
    }
}

/// How a step has ended.
#[derive(Clone, Default, Debug)]
pub(super) struct Outcome {
    pub is_ok: bool,
    /// The question that the command asked, which the user has confirmed.
    pub question: String,
    /// The warnings of a successful command, or the error of a failed step.
    pub message: String,
    /// The names of the volumes that were backed up, each with the name of its backup.
    pub backups: Vec<(String, String)>,
}

impl Outcome {
    pub(super) fn of(result: Result<(), String>) -> Outcome {
        Outcome {
            is_ok: result.is_ok(),
            message: result.err().unwrap_or_default(),
            ..Outcome::default()
        }
    }

    /// Returns whether the command has told the user that it affects this kind of protection.
    pub(super) fn announces(&self, guard: &Guard) -> bool {
        guard.is_topic_of(&self.said())
    }

    /// Returns the list of skipped volumes, if the command has failed only because its round has copied just the rest.
    pub(super) fn skipped(&self) -> Option<&str> {
        Some(self.message.split_once(", but skipped:")?.1)
    }

    pub(super) fn names(&self, volume: &str) -> bool {
        mentions(&self.said(), volume)
    }

    /// Returns the question and the warnings. An error is left out, because it says that nothing has changed.
    pub(super) fn said(&self) -> String {
        let warnings = if self.is_ok { self.message.as_str() } else { "" };
        format!("{} {warnings}", self.question)
    }
}

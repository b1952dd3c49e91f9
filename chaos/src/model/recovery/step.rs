//! Transitions of the recovery model, and the text syntax of its scenarios (*stories*).
//!
//! A step is a verb followed by arguments in any order: `H2` is a client, `V2` a volume, `G2` a group, `M2` a metadata
//! cluster, and `abc` a set of devices. The defaults are `H1`, `V1`, `G1`, the newest cluster, and all devices. A step
//! that is not possible in the current state does nothing.

use std::fmt;

use super::recover::{Consent, Source};
use super::world::{Devices, World};

macro_rules! verbs {
    ($($(#[$doc:meta])* $verb:ident = $word:literal,)*) => {
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub(super) enum Verb { $($(#[$doc])* $verb,)* }

        pub(super) const VERBS: &[(Verb, &str)] = &[$((Verb::$verb, $word),)*];
    };
}

verbs! {
    /// Makes a volume with one group for each set of devices.
    Create = "create",
    /// Like `create`, for a volume that may continue with a single copy.
    CreateSingle = "create-single",
    Grow = "grow",
    Delete = "delete",
    /// Reads a volume from these devices without a holder, as a snapshot would. The volume must be settled: released,
    /// with equal replicas.
    Snapshot = "snapshot",
    /// From now on the client reaches only these devices.
    Reach = "reach",
    Grant = "grant",
    /// The holder seals these members, without sending them a descriptor or a configuration.
    Seal = "seal",
    /// The holder sends the descriptor and the group's configuration to these members (a `Join` request).
    Join = "join",
    /// Compares the members of each group, and ejects those that the client does not reach.
    Serve = "serve",
    /// `grant`, then `serve`.
    Open = "open",
    /// Sends a write to these devices. The first write to a volume also generates its encryption key.
    Write = "write",
    Read = "read",
    /// Brings these members up to date.
    Copy = "copy",
    /// Makes a device a joining member, and fills it.
    Fill = "fill",
    /// Asks meta to eject the first set of devices, and to admit the second set.
    Propose = "propose",
    /// Meta decides on the proposal. The holder is not told.
    Commit = "commit",
    /// The holder fetches its volume's record from meta. If meta has lost the attachment, the holder reports the
    /// volume.
    Refresh = "refresh",
    /// `propose`, `commit` and `refresh`.
    Eject = "eject",
    /// Fills the second device, and puts it in the place of the first one.
    Move = "move",
    Release = "release",
    /// The client dies.
    Exit = "exit",
    Off = "off",
    On = "on",
    /// Nodes send a heartbeat. If a recovery still needs their report, they prepare a listing of their volumes.
    List = "list",
    /// Nodes send one page of their listings.
    Page = "page",
    /// `list`, then all pages.
    Report = "report",
    /// Nodes ask meta which of their replicas are no longer needed.
    Ask = "ask",
    /// Nodes receive the responses to `ask`, and drop the unneeded replicas.
    Drop = "drop",
    Backup = "backup",
    /// One metadata server is cut off. It appends the deletion of a volume, which is never committed.
    Lag = "lag",
    /// All metadata servers stop, and new ones start a recovery with empty metadata.
    Recover = "recover",
    RecoverBackup = "recover-backup",
    RecoverSurvivor = "recover-survivor",
    /// The servers of an old cluster run again.
    Revive = "revive",
    /// The leader of an old cluster sends its state through Raft to a server of the newest cluster, which reuses the
    /// address of an old server.
    Raft = "raft",
    /// The operator runs `cairn meta recover finish` or, if the recovery has already finished, `cairn volume adopt`.
    Finish = "finish",
    /// Like `finish`, with `--lost` for all missing devices.
    GiveUp = "give-up",
    /// Like `give-up`, with `--accept-loss` too.
    AcceptLoss = "accept-loss",
    /// Nodes get new credentials.
    Enrol = "enrol",
    /// Somebody calls meta with a key that the first cluster has revoked.
    Intrude = "intrude",
}

/// One step of a recovery scenario: a verb and its arguments.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Step {
    pub(super) verb: Verb,
    pub(super) client: usize,
    pub(super) volume: usize,
    pub(super) group: usize,
    pub(super) cluster: Option<usize>,
    pub(super) devices: Devices,
    pub(super) second: Devices,
}

impl Step {
    /// Reads steps that are separated by semicolons. Panics at an unknown verb: stories are part of the program.
    pub(super) fn parse_all(story: &str) -> Vec<Step> {
        story.split(';').map(Step::parse).collect()
    }

    pub(super) fn new(verb: Verb) -> Step {
        Step {
            verb,
            client: 0,
            volume: 0,
            group: 0,
            cluster: None,
            devices: Devices::ALL,
            second: Devices::NONE,
        }
    }

    fn parse(text: &str) -> Step {
        let mut words = text.split_whitespace();
        let first = words.next();
        let verb = VERBS.iter().find(|(_, word)| Some(*word) == first);
        let mut step = Step::new(verb.unwrap_or_else(|| panic!("`{text}` has no verb")).0);
        let mut sets = Vec::new();
        for word in words {
            match word.as_bytes() {
                [b'H', digit] => step.client = usize::from(digit - b'1'),
                [b'V', digit] => step.volume = usize::from(digit - b'1'),
                [b'G', digit] => step.group = usize::from(digit - b'1'),
                [b'M', digit] => step.cluster = Some(usize::from(digit - b'1')),
                names => sets.push(Devices::ALL.filter(|device| names.contains(&(b'a' + device as u8)))),
            }
        }
        step.devices = sets.first().copied().unwrap_or(Devices::ALL);
        step.second = sets.get(1).copied().unwrap_or(Devices::NONE);
        step
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(VERBS[self.verb as usize].1)?;
        let numbers = [('H', self.client), ('V', self.volume), ('G', self.group)];
        let numbers = numbers.into_iter().filter(|(_, index)| *index > 0);
        for (letter, index) in numbers.chain(self.cluster.map(|index| ('M', index))) {
            write!(f, " {letter}{}", index + 1)?;
        }
        match (self.devices, self.second) {
            (Devices::ALL, Devices::NONE) => Ok(()),
            (devices, Devices::NONE) => write!(f, " {devices}"),
            (devices, second) => write!(f, " {devices} {second}"),
        }
    }
}

impl World {
    pub(super) fn play(&mut self, story: &[Step]) -> Result<(), String> {
        for step in story {
            if let Some(lines) = &mut self.lines {
                lines.push(step.to_string());
            }
            self.take(*step);
            self.verdict()?;
        }
        if let Some(lines) = &mut self.lines {
            lines.push("everything heals".to_string());
        }
        self.heal();
        self.verdict()
    }

    /// Executes `step`. Returns `None` if it could not be completed.
    pub(super) fn take(&mut self, step: Step) -> Option<()> {
        let Step {
            client,
            volume,
            devices,
            ..
        } = step;
        let cluster = step.cluster.unwrap_or(usize::MAX).min(self.clusters.len() - 1);
        match step.verb {
            Verb::Create => self.create(cluster, [devices, step.second], false)?,
            Verb::CreateSingle => self.create(cluster, [devices, step.second], true)?,
            Verb::Grow => self.grow(cluster, volume)?,
            Verb::Delete => self.delete(cluster, volume)?,
            Verb::Snapshot => self.snapshot(cluster, volume, devices)?,
            Verb::Reach => self.clients[client].cut_off_from = Devices::ALL - devices,
            Verb::Grant => self.grant(cluster, client, volume)?,
            Verb::Open => {
                self.grant(cluster, client, volume)?;
                self.take(Step {
                    verb: Verb::Serve,
                    ..step
                })?;
            }
            Verb::Exit => self.clients[client].attachment = None,
            Verb::Off | Verb::On | Verb::List | Verb::Page | Verb::Report | Verb::Ask | Verb::Drop => {
                for device in devices.iter() {
                    self.node_takes(step.verb, device, cluster);
                }
            }
            Verb::Backup => self.backup = Some(self.call(cluster, 0)?.clone()),
            Verb::Lag => self.lag(cluster, volume)?,
            Verb::Recover => self.recover(Source::Nothing)?,
            Verb::RecoverBackup => self.recover(Source::Backup)?,
            Verb::RecoverSurvivor => self.recover(Source::Survivor(cluster))?,
            Verb::Revive => self.clusters[cluster].is_off = false,
            Verb::Raft => self.raft(cluster)?,
            Verb::Finish => self.finish(cluster, Consent::Nothing)?,
            Verb::GiveUp => self.finish(cluster, Consent::LostDevices)?,
            Verb::AcceptLoss => self.finish(cluster, Consent::LostData)?,
            Verb::Enrol => {
                let state = self.call(cluster, 0)?;
                state.principals = state.principals | devices;
            }
            Verb::Intrude => self.intrude(cluster)?,
            _ => self.holder_takes(step, cluster)?,
        }
        Some(())
    }
}

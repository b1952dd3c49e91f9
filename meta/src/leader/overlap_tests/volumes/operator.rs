//! An operator who repeats each command until it succeeds, and does what its hints say. A hint with words that this
//! file lacks fails its test.

use std::cell::{Cell, RefMut};

use cairn_proto::ids::VolumeId;
use futures_util::future::LocalBoxFuture;

use super::super::Hint;
use super::site::Site;
use super::world::World;
use crate::leader::ClusterView;
use crate::state::command::{Command, RestoreVolume, VolumeRef};
use crate::state::tests::by_name;
use crate::state::{Refusal, State};

/// Seconds after which an operator who is away returns.
const AWAY_SECONDS: u64 = 3;

/// The reason why an operation has not finished.
#[derive(Debug)]
pub(super) enum Unfinished {
    /// What it acts on no longer exists, as this hint has said.
    Moot(String),
    /// It has given this hint, which can't be followed.
    FalseHint(String),
}

pub(super) type Ending<T = ()> = Result<T, Unfinished>;

/// The cluster in which an operator runs commands.
#[derive(Clone, Copy)]
pub(super) enum Place {
    Site(usize),
    /// The one that is the primary of the mirror when the command runs.
    Primary,
    Follower,
}

#[derive(Clone, Copy)]
pub(super) struct Operator<'a> {
    pub(super) world: &'a World,
    pub(super) place: Place,
    /// Whether the operator misses the next hint, so that another operation meets its cause too.
    pub(super) is_away: &'a Cell<bool>,
}

impl<'a> Operator<'a> {
    pub(super) fn at(self, place: Place) -> Operator<'a> {
        Operator { place, ..self }
    }

    pub(super) fn index(self) -> usize {
        match self.place {
            Place::Site(site) => site,
            Place::Primary => 1 - self.follower_index(),
            Place::Follower => self.follower_index(),
        }
    }

    pub(super) fn at_peer(self) -> Operator<'a> {
        self.at(Place::Site(1 - self.index()))
    }

    pub(super) fn site(self) -> RefMut<'a, Site> {
        self.world.site(self.index())
    }

    pub(super) fn state(self) -> State {
        self.world.state(self.index())
    }

    pub(super) fn query<T>(self, query: impl FnOnce(&ClusterView<'_>) -> T) -> T {
        self.site().rig.call(|leader, cx| query(&leader.view(cx)))
    }

    pub(super) fn apply(self, command: impl Into<Command>) -> Result<(), Refusal> {
        let site = &mut *self.site();
        site.rig.try_apply_as(&site.operator, command).map(drop)
    }

    /// Returns a name that begins with `prefix`, and that nothing has in either site.
    pub(super) fn new_name(self, prefix: &str) -> String {
        let serial = self.world.site(0).serial();
        format!("{prefix}-{serial}")
    }

    pub(super) fn find(self, name: &str) -> Result<VolumeId, Refusal> {
        Ok(self.state().find(&by_name(name))?.0)
    }

    /// Runs `command` until it succeeds.
    pub(super) async fn insist<T>(self, command: impl AsyncFn() -> Result<T, Hint>) -> Ending<T> {
        loop {
            match command().await {
                Ok(result) => return Ok(result),
                Err(_) if self.is_away.replace(false) => self.world.sleep(AWAY_SECONDS).await,
                Err(Hint(hint)) => self.follow(hint).await?,
            }
        }
    }

    /// Repeats `command` until it is accepted.
    pub(super) async fn insist_on(self, command: impl Into<Command>) -> Ending {
        let command = command.into();
        self.insist(async || Ok(self.apply(command.clone())?)).await
    }

    /// The future is boxed because the commands that a hint names may give hints too.
    fn follow(self, hint: String) -> LocalBoxFuture<'a, Ending> {
        Box::pin(async move {
            self.world.hints.borrow_mut().push(hint.clone());
            let site = match hint.starts_with("peer `b` reports") {
                true => self.at_peer(),
                false => self.at(Place::Site(self.index())),
            };
            // Only an operator who is told of the other operation, or of something to do, waits for hours.
            if !is_retry(&hint) {
                self.world.pace.resume();
            }
            // The pause comes first, so that hints which refer to each other end in a timeout.
            self.world.sleep(1).await;
            site.act_on(&hint).await?;
            if hint.contains("`cairn mirror sync") || hint.contains("wait for a round") {
                self.sync().await?;
            }
            Ok(())
        })
    }

    async fn act_on(self, hint: &str) -> Ending {
        let says = |phrases: &[&str]| phrases.iter().any(|it| hint.contains(it));
        if says(&["`cairn volume list`", "`cairn snapshot list"]) || is_mirror_missing(hint) {
            Err(Unfinished::Moot(hint.into()))
        } else if says(&["`cairn trash restore", "in the trash: restore it"]) {
            self.restore_trash().await
        } else if says(&["free up space", "free space"]) {
            self.world.set_full(self.index(), false).await;
            Ok(())
        } else if says(&["Add a host", "add or start storage nodes"]) {
            self.site().add_host();
            Ok(())
        } else if says(&["flatten them", "wait with `cairn volume flatten`"]) {
            self.flatten_clones().await
        } else if says(&["follows mirror"]) {
            self.switch_over().await
        } else if says(&["promote it first"]) {
            self.at_peer().switch_over().await
        } else if says(&["promote it with --force"]) {
            self.at(Place::Site(self.follower_index())).fail_over().await
        } else if says(&["`cairn mirror add` at the primary"]) {
            self.at(Place::Primary).add_new_member().await
        } else if says(&["remove it there, and wait for a round"]) {
            let (before, _) = hint.split_once("`: remove it there").unwrap();
            let (_, name) = before.rsplit_once('`').unwrap();
            self.at(Place::Primary).remove_member(self.member_key(name)).await
        } else if says(&["already exists at the follower"]) {
            let (before, _) = hint.split_once("` already exists").unwrap();
            let (_, name) = before.rsplit_once('`').unwrap();
            self.at(Place::Follower).rename_away(name).await
        } else if says(&["stop the guest", "detach it there"]) {
            // These tests have no guests. A command that holds the volume ends by itself.
            says(&["in use by `cairn volume "]).ok_or_else(|| Unfinished::FalseHint(hint.into()))
        } else {
            // The roles of a mirror are changing, or another operation is in progress.
            let waits = says(&[
                "`cairn mirror show",
                "run this there",
                "run this at",
                "wait",
                "try again",
            ]);
            waits.ok_or_else(|| Unfinished::FalseHint(hint.into()))
        }
    }

    async fn restore_trash(self) -> Ending {
        let state = self.state();
        for (id, volume) in state.volumes().iter().filter(|(_, it)| it.trash.is_some()) {
            let is_taken = state.names().contains_key(&volume.name);
            let name = is_taken.then(|| self.new_name("restored"));
            let volume = VolumeRef::Id(*id);
            self.insist_on(RestoreVolume { volume, name }).await?;
        }
        Ok(())
    }

    async fn flatten_clones(self) -> Ending {
        let state = self.state();
        for (id, _) in state.volumes().iter().filter(|(_, it)| it.history.origin.is_some()) {
            match self.flatten(*id).await {
                Ok(()) | Err(Unfinished::Moot(_)) => {}
                Err(other) => return Err(other),
            }
        }
        Ok(())
    }
}

fn is_mirror_missing(hint: &str) -> bool {
    hint.contains("not found: see `cairn mirror list`")
}

/// Returns whether `hint` only says to repeat the command, which is what clients do by themselves for a few seconds.
pub(super) fn is_retry(hint: &str) -> bool {
    hint.ends_with("try again")
}

//! Scripted step sequences that bring the model into a starting state, for violations that are too deep to find from
//! the initial state.

use super::message::{End, Message};
use super::state::{Set, State};
use super::step::{Action, Fate, Model};

/// Builder for a scripted sequence of model steps, from whose end a search starts.
pub struct Script {
    model: Model,
    state: State,
    way: Vec<Action>,
}

impl Script {
    /// Creates an empty script at the initial state of the model's scope.
    pub fn new(model: Model) -> Script {
        Script {
            model,
            state: model.scope.start(),
            way: Vec::new(),
        }
    }

    /// Returns the final state, and the actions that have led to it.
    pub fn end(self) -> (State, Vec<Action>) {
        (self.state, self.way)
    }

    /// Performs `action`.
    ///
    /// # Panics
    ///
    /// Panics if `action` is impossible in the current state, changes nothing, or violates an invariant. Each of these
    /// means that the script is wrong.
    pub fn act(&mut self, action: Action) -> &mut Script {
        let mut actions = Vec::new();
        self.model.actions(&self.state, &mut actions);
        assert!(
            actions.contains(&action),
            "{action:?} can't happen in\n{:#?}",
            self.state
        );
        let step = self.model.step(&self.state, action);
        let step = step.unwrap_or_else(|| panic!("{action:?} changes nothing in\n{:#?}", self.state));
        assert_eq!(step.broken, None, "{action:?} is too early for a script");
        self.state = step.state;
        self.way.push(action);
        self
    }

    /// Delivers all requests of a holder to these devices, and their answers, until nothing changes.
    pub fn exchange(&mut self, holder: u8, devices: &[u8]) -> &mut Script {
        loop {
            let effective = self.state.net.iter().find_map(|message| {
                let End::To(device) = message.end() else { return None };
                let action = Action::Arrive(message, Fate::Heard);
                let wanted = message.holder() == holder && devices.contains(&device);
                let changes = wanted && self.model.step(&self.state, action).is_some();
                changes.then_some(action)
            });
            match effective {
                Some(action) => self.act(action),
                None => return self,
            };
        }
    }

    /// Lets `holder` acquire its generation, read the group map, and seal `devices`.
    pub fn attach(&mut self, holder: u8, devices: &[u8]) -> &mut Script {
        self.act(Action::Grant(holder)).act(Action::ReadMap(holder));
        self.exchange(holder, devices)
    }

    /// Lets meta commit the pending proposal of `holder`. If `heard` is true, the holder learns of the commit at once.
    pub fn commit(&mut self, holder: u8, heard: bool) -> &mut Script {
        let proposals = |message: &Message| message.end() == End::Meta && message.holder() == holder;
        let proposal = self.state.net.iter().find(proposals).expect("something is proposed");
        self.act(Action::Commit { proposal, heard })
    }

    /// Lets `holder` eject `device`, and commits that change.
    pub fn eject(&mut self, holder: u8, device: u8) -> &mut Script {
        self.act(Action::Eject { holder, device }).commit(holder, true)
    }

    /// Lets `holder` make `device` a joining member, and commits that change.
    pub fn invite(&mut self, holder: u8, device: u8) -> &mut Script {
        self.act(Action::Invite { holder, device }).commit(holder, true)
    }

    /// Lets `holder` admit the joining `device` as an in-sync member, and commits that change.
    pub fn admit(&mut self, holder: u8, device: u8) -> &mut Script {
        self.act(Action::Admit { holder, device }).commit(holder, true)
    }

    /// Lets `holder` write `block`, and delivers the write to `devices` only.
    pub fn write(&mut self, holder: u8, block: u8, devices: &[u8]) -> &mut Script {
        let discard = false;
        self.act(Action::Write { holder, block, discard });
        self.exchange(holder, devices)
    }

    /// Returns the members of the committed configuration.
    pub fn members(&self) -> Set {
        self.state.meta.config.insync
    }
}

//! Screens the registration of a storage node, which claims the node's name and each of its devices.

use cairn_proto::ids::{DeviceId, NodeId};
use cairn_proto::time::Time;

use super::{Claim, Incumbent, Sender, Verdict, identity_of};
use crate::convert::single_line;
use crate::leader::{Context, Leader};
use crate::limits::{NAME_BYTES_MAX, TEXT_BYTES_MAX};
use crate::state::access::Access;
use crate::state::cluster::twins::{Claimant, IdentityKind};
use crate::state::command::{DeviceRegistration, RegisterNode};
use crate::state::model::{Device, Node};
use crate::state::{Refusal, State};

/// The leader's decision on a node's registration.
#[derive(Debug)]
pub struct Screening {
    /// The command to propose, without the withheld devices. `None` if nothing is to be registered.
    pub admitted: Option<RegisterNode>,
    /// The devices that are not registered. With the code `busy` the node must try again; otherwise it must not serve
    /// the device.
    pub withheld: Vec<(DeviceId, Refusal)>,
}

/// A registration, with the caller that sent it.
struct Registration<'a> {
    command: &'a RegisterNode,
    access: &'a Access,
    sender: &'a Sender,
}

/// The verdicts on all claims of a registration.
struct Verdicts {
    name: Verdict,
    /// In the order of the command.
    devices: Vec<Verdict>,
    /// The claims that make the node an incumbent if the registration is proposed.
    claims: Vec<Claim>,
}

/// Returns the location of a device that node `name` serves at `address`.
pub(super) fn device_location(name: &str, address: &str) -> String {
    format!("node `{name}` at {address}")
}

fn first_address(addresses: &[String]) -> String {
    single_line(addresses.first().map_or("", String::as_str), TEXT_BYTES_MAX)
}

/// Returns the address at which the current run of a node serves its devices, or else an earlier run did.
fn address_of(state: &State, id: NodeId, node: &Node) -> Option<String> {
    let devices = state.devices_of(id).filter(|(_, device)| device.is_in_use());
    let (_, device) = devices.max_by_key(|(_, device)| device.run == node.run)?;
    Some(first_address(&device.addresses))
}

/// Returns the record of the disk behind `id`, which has another incarnation if the disk was reformatted.
fn record_of<'a>(state: &'a State, id: &DeviceId) -> Option<(&'a DeviceId, &'a Device, &'a Node)> {
    let (id, device) = state.devices_with(id.uuid).find(|(_, device)| device.is_in_use())?;
    Some((id, device, state.nodes().get(&device.node)?))
}

impl Registration<'_> {
    fn claim(&self, kind: IdentityKind, subject: String, title: String, address: String) -> Claim {
        let description = device_location(&single_line(&self.command.name, NAME_BYTES_MAX), &address);
        Claim {
            claimant: Claimant {
                kind,
                subject,
                principal: self.access.name.clone(),
                location: match kind {
                    IdentityKind::Device => description.clone(),
                    _ => address,
                },
                instance_id: self.sender.instance_id,
            },
            run: u128::from_le_bytes(self.command.run),
            title,
            description: self.sender.describe(description),
            commit: Default::default(),
            is_behind: false,
            is_stale: false,
            may_record: true,
        }
    }
}

impl Leader {
    /// Decides which claims of the registration `command` are admitted (rules W1 to W3). Call it before the command
    /// is proposed.
    ///
    /// # Errors
    /// This server is not the leader, does not know yet whether the node is a twin (`Busy`), or the replicated state
    /// would refuse the node.
    pub fn screen_registration(
        &mut self,
        cx: &Context<'_>,
        access: &Access,
        sender: &Sender,
        command: &RegisterNode,
    ) -> Result<Screening, Refusal> {
        cx.check_leader()?;
        let registration = Registration {
            command,
            access,
            sender,
        };
        let verdicts = self.judge_registration(cx, &registration);
        let mut admitted = RegisterNode {
            devices: Vec::new(),
            ..command.clone()
        };
        let mut withheld = Vec::new();
        let mut pending = None;
        for (device, verdict) in command.devices.iter().zip(verdicts.devices) {
            match (verdict, &verdicts.name) {
                (Verdict::Reject(refusal), _) => withheld.push((device.id, refusal)),
                (_, Verdict::Reject(refusal)) => withheld.push((device.id, refusal.clone())),
                (_, Verdict::Wait(refusal)) => return Err(refusal.clone()),
                (Verdict::Wait(refusal), Verdict::Admit) => {
                    pending = Some(refusal.clone());
                    withheld.push((device.id, refusal));
                }
                (Verdict::Admit, Verdict::Admit) => admitted.devices.push(device.clone()),
            }
        }
        if command.devices.is_empty() {
            verdicts.name.into_result()?;
        }
        // A new run without any admitted device is not registered: it would take the name from the original.
        let is_registered = node_named(cx.state, &command.name).is_some_and(|(_, node)| node.run == command.run);
        if admitted.devices.is_empty() && !withheld.is_empty() && !is_registered {
            let admitted = None;
            return pending.map_or(Ok(Screening { admitted, withheld }), Err);
        }
        // A process whose command will be refused must not become the incumbent. Its retries would count as reports,
        // and prove that the real node is a twin.
        cx.state.check_registration(&access.name, &admitted)?;
        for claim in verdicts.claims {
            self.term.twins.admit(claim, cx.now);
        }
        let admitted = Some(admitted);
        Ok(Screening { admitted, withheld })
    }

    /// Records that a node still has the devices that were rejected in `command`, so that their problem stays. Admits
    /// nothing.
    ///
    /// # Errors
    /// This server is not the leader.
    pub fn handle_rejected_registration(
        &mut self,
        cx: &Context<'_>,
        access: &Access,
        sender: &Sender,
        command: &RegisterNode,
    ) -> Result<(), Refusal> {
        cx.check_leader()?;
        self.judge_registration(
            cx,
            &Registration {
                command,
                access,
                sender,
            },
        );
        Ok(())
    }

    /// Records a heartbeat of the registered run of node `id`.
    pub(in crate::leader) fn record_node_instance(&mut self, state: &State, id: NodeId, instance_id: u64, now: Time) {
        let node = &state.nodes()[&id];
        let run = u128::from_le_bytes(node.run);
        let identity = (IdentityKind::Node, node.name.clone(), node.principal.clone());
        if let Some(incumbent) = self.term.twins.incumbents.get_mut(&identity).filter(|it| it.run == run) {
            incumbent.last_seen = now;
        } else if let Some(location) = address_of(state, id, node) {
            let incumbent = Incumbent {
                description: device_location(&node.name, &location),
                location,
                instance_id,
                run,
                last_seen: now,
            };
            self.term.twins.incumbents.insert(identity, incumbent);
        }
    }

    fn judge_registration(&mut self, cx: &Context<'_>, registration: &Registration<'_>) -> Verdicts {
        let mut claims = Vec::new();
        let mut devices = Vec::new();
        for device in &registration.command.devices {
            devices.push(self.judge_device(cx, registration, device, &mut claims));
        }
        let name = self.judge_name(cx, registration, &devices, &mut claims);
        Verdicts { name, devices, claims }
    }

    /// Decides on the claim for one device, and adds it to `claims` if it is admitted.
    fn judge_device(
        &mut self,
        cx: &Context<'_>,
        registration: &Registration<'_>,
        device: &DeviceRegistration,
        claims: &mut Vec<Claim>,
    ) -> Verdict {
        let command = registration.command;
        let Some((id, known, node)) = record_of(cx.state, &device.id) else {
            return Verdict::Admit;
        };
        if known.run == command.run && node.name == command.name {
            return Verdict::Admit;
        }
        let title = format!("device {:.8}", id.uuid.to_string());
        let address = first_address(&device.addresses);
        let mut claim = registration.claim(IdentityKind::Device, id.uuid.to_string(), title, address);
        let registered = self.registered_device(id, known, node);
        let report = self.report(id);
        let commit_seq = self.known_commit(cx.state, id);
        let has_failed = report.is_some_and(|it| it.failed) && self.is_served(id, cx.now);
        let is_superseded = cx.state.devices().get(&device.id).is_some_and(|it| !it.is_in_use());
        let is_elsewhere = claim.claimant.location != registered.location;
        claim.commit = device.commit_seq;
        claim.is_behind = *id == device.id && device.commit_seq < commit_seq;
        claim.is_stale = is_elsewhere && (is_superseded || (claim.is_behind && !cx.state.may_move_behind(id.uuid)));
        claim.may_record = known.principal == registration.access.name;
        // A node still lists a disk that was pulled from it, as failed. That does not prove that there are two.
        // `State::apply` rejects the claim, and explains how to finish the move.
        if has_failed && !claim.is_stale && !self.term.twins.is_known(cx.state, &claim.claimant, is_elsewhere) {
            return Verdict::Admit;
        }
        let incumbent = self.latest_incumbent(&claim, registered);
        let verdict = self.judge(cx, &claim, &incumbent);
        match verdict {
            // `State::apply` rejects the disk of another principal, and explains how to reassign it.
            _ if known.principal != registration.access.name => Verdict::Admit,
            Verdict::Admit => {
                claims.push(claim);
                Verdict::Admit
            }
            _ => verdict,
        }
    }

    /// Describes the process that serves device `id` according to the replicated state and the heartbeats.
    fn registered_device(&self, id: &DeviceId, device: &Device, node: &Node) -> Incumbent {
        let run = u128::from_le_bytes(device.run);
        let identity = (IdentityKind::Node, node.name.clone(), node.principal.clone());
        let address = first_address(&device.addresses);
        let process = self
            .term
            .twins
            .incumbents
            .get(&identity)
            .filter(|it| it.location == address);
        let location = device_location(&node.name, &address);
        Incumbent {
            description: location.clone(),
            location,
            instance_id: process.map_or(0, |it| it.instance_id),
            run,
            last_seen: self.term.observations.device_seen_at(id),
        }
    }

    /// Returns the process that was admitted for the identity of `claim`, unless `registered` has reported since.
    fn latest_incumbent(&self, claim: &Claim, registered: Incumbent) -> Incumbent {
        let admitted = self.term.twins.incumbents.get(&identity_of(&claim.claimant));
        let latest = admitted.filter(|it| it.run == registered.run || it.last_seen >= registered.last_seen);
        match latest {
            Some(it) => Incumbent {
                last_seen: it.last_seen.max(registered.last_seen),
                ..it.clone()
            },
            None => registered,
        }
    }

    /// Decides on the claim for the node's name, given the verdicts on its `devices`, and adds it to `claims` if it is
    /// admitted.
    fn judge_name(
        &mut self,
        cx: &Context<'_>,
        registration: &Registration<'_>,
        devices: &[Verdict],
        claims: &mut Vec<Claim>,
    ) -> Verdict {
        let state = cx.state;
        let command = registration.command;
        // `State::apply` rejects the name of another principal's node.
        let own = node_named(state, &command.name).filter(|(_, node)| node.principal == registration.access.name);
        let Some((id, node)) = own.filter(|(_, node)| node.run != command.run) else {
            return Verdict::Admit;
        };
        let claimed = command.devices.first().map(|device| first_address(&device.addresses));
        let location = address_of(state, id, node).or(claimed.clone()).unwrap_or_default();
        let title = format!("the node name `{}`", node.name);
        let address = claimed.unwrap_or_else(|| location.clone());
        let claim = registration.claim(IdentityKind::Node, node.name.clone(), title, address);
        let is_elsewhere = claim.claimant.location != location;
        let registered = Incumbent {
            description: device_location(&node.name, &location),
            location,
            instance_id: 0,
            run: u128::from_le_bytes(node.run),
            last_seen: self.term.observations.node_seen_at(id),
        };

        let is_of_node = |device: &DeviceId| record_of(state, device).is_some_and(|(_, it, _)| it.node == id);
        let all = command.devices.iter().map(|device| device.id).zip(devices);
        let of_node = Vec::from_iter(all.filter(|(device, _)| is_of_node(device)));
        let has_replicas = |device: &DeviceId| !state.groups_on(device).is_empty();
        let mut admitted = of_node.iter().filter(|(_, verdict)| matches!(verdict, Verdict::Admit));
        let mut served = state.devices_of(id).filter(|(_, device)| device.run == node.run);
        // The name follows the data. 1. A node is down. 2. Another host with blank disks takes its name. 3. The node
        // returns, and would be rejected with all its replicas.
        let has_the_data = admitted.any(|(it, _)| has_replicas(it)) && !served.any(|(it, _)| has_replicas(it));
        let incumbent = self.latest_incumbent(&claim, registered);
        let verdict = match has_the_data {
            true => Verdict::Admit,
            false => self.judge(cx, &claim, &incumbent),
        };
        if !matches!(verdict, Verdict::Admit) {
            return verdict;
        }
        // A process at another address that has a copy of one of the node's devices is not that node.
        let objection = of_node.iter().find(|(_, verdict)| !matches!(verdict, Verdict::Admit));
        if let Some((_, verdict)) = objection.filter(|_| is_elsewhere) {
            return (*verdict).clone();
        }
        claims.push(claim);
        Verdict::Admit
    }
}

fn node_named<'a>(state: &'a State, name: &str) -> Option<(NodeId, &'a Node)> {
    let id = *state.lookup().nodes_by_name.of(name).next()?;
    Some((id, state.nodes().get(&id)?))
}

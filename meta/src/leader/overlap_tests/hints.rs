//! An operator who does what a hint says. A hint with words that this file lacks fails its test.

use cairn_proto::ids::{DeviceId, NodeId};
use cairn_proto::level::Level;

use super::hosts::{self, HostOperation};
use super::world::{HOST, MEMBER, World};
use super::{Hint, begin, finish};
use crate::health;
use crate::leader::testing::member;
use crate::queries::space::explain_heal;
use crate::state::cluster::restarts::Server;
use crate::state::command::{AddMember, CancelRestart};

/// Seconds that the operator waits after following a hint.
const PAUSE_SECONDS: u64 = 2;
/// Seconds that the operator waits if told to.
const WAIT_SECONDS: u64 = 5;

/// Follows `hint`. Adding a host always helps, so that comes last: the more specific advice is what may be false.
pub(super) fn follow(world: &mut World, hint: &str) -> Result<(), String> {
    world.hints.push(hint.to_string());
    let says = |words: &str| hint.to_lowercase().contains(words);
    let quoted = hint.split('`').skip(1).step_by(2);
    let mut commands = quoted.filter_map(|it| it.strip_prefix("cairn "));
    if says("with the role meta") {
        add_member(world);
    } else if let Some(line) = commands.find(|it| *it != "status") {
        run(world, &Vec::from_iter(line.split(' ')))?;
    } else if says("delete unneeded volumes") {
        world.free_space();
    } else if says("back online") {
        let is_named = |id: &&DeviceId| hint.contains(&world.state().describe_device(id));
        if world
            .state()
            .devices()
            .keys()
            .filter(is_named)
            .any(|id| world.works(id))
        {
            return Err("that device is up".into());
        }
        // The disk is lost for good.
        world.add_host();
    } else if says("add a host") {
        world.add_host();
    } else if says("wait") || says("try again") || says("only just started") {
        return world.pass(WAIT_SECONDS);
    } else {
        return Err("that says nothing to do".into());
    }
    world.pass(PAUSE_SECONDS)
}

fn add_member(world: &mut World) {
    let state = world.state();
    let id = state.members().keys().chain(state.former_members()).max().unwrap() + 1;
    world.rig.apply(AddMember {
        id,
        address: member(id).address,
        directory: member(id).directory,
        level: Level::FIRST,
    });
    world.rig.replicate_to(id);
}

fn node_named(world: &World, name: &str) -> NodeId {
    *world.state().lookup().nodes_by_name.of(name).next().unwrap()
}

fn device_named(world: &World, uuid: &str) -> DeviceId {
    crate::convert::device_named(world.state(), uuid).unwrap()
}

fn complete(world: &mut World, operation: HostOperation) -> Result<(), String> {
    begin(world, operation)?;
    finish(world, operation)
}

/// Runs the command of the CLI that has these `words`.
fn run(world: &mut World, words: &[&str]) -> Result<(), String> {
    let result = match *words {
        ["explain", "heal"] => return follow_explanation(world),
        ["node", "drain", HOST] => return complete(world, HostOperation::DrainNode),
        ["device", "drain", _] => return complete(world, HostOperation::DrainDevice),
        ["host", "remove", HOST] => return begin(world, HostOperation::RemoveHost),
        ["host", "maintenance", host, "--end"] => hosts::maintain_host(world, host, 0),
        ["node", "maintenance", name, "--end"] => hosts::maintain_node(world, node_named(world, name), 0),
        ["node", "undrain", name] => hosts::drain_node(world, node_named(world, name), false),
        ["device", "undrain", uuid] => hosts::drain_device(world, device_named(world, uuid), false),
        ["device", "set", uuid, "--weight", weight] => {
            hosts::set_weight(world, device_named(world, uuid), weight.parse().unwrap())
        }
        ["upgrade", "wait", process, flag] => {
            let server = match process.strip_prefix("node/") {
                Some(name) => Server::Node(node_named(world, name)),
                None => Server::Meta(MEMBER),
            };
            let end = CancelRestart {
                servers: [server].into(),
                is_done: flag == "--done",
            };
            hosts::request(world, |_| Ok(end.into()))
        }
        _ => return Err(format!("the operator does not know {words:?}")),
    };
    result.map_err(|Hint(why)| format!("that is refused: {why}"))
}

/// Follows the first advice of `cairn explain heal`. Without any, Cairn is at work, and the operator waits.
fn follow_explanation(world: &mut World) -> Result<(), String> {
    let explained = world
        .rig
        .call(|leader, cx| explain_heal(&leader.view(cx), &health::operator(), None));
    let mut replicas = explained.map_err(|refusal| refusal.message)?.replicas.into_iter();
    match replicas.find_map(|it| it.advice) {
        Some(advice) => follow(world, &advice).map_err(|why| format!("that says \"{advice}\", and {why}")),
        None => world.pass(WAIT_SECONDS),
    }
}

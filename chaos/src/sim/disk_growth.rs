//! Seeds in which disks grow among the other faults, often just before a power cut (rules DG1 to DG4).

use std::time::Duration;

use cairn_storage_node::store::limits::GROWTH_BLOCKS_MIN;
use cairn_testkit::rng::Rng;

use super::actors::Actor;
use super::faulting::Strike;
use super::nemesis::FaultKind;
use super::process::Process;
use super::world::World;
use crate::checker::history::Violation;

/// Maximum number of blocks that a disk gains at once. It exceeds what one page of the free-space map describes.
const STEP_BLOCKS_MAX: u64 = 40_000;
/// The share of growths that are followed by a power cut, in seeds that have power cuts.
const POWER_CUT_PERMILLE: u32 = 500;
/// Virtual time in which each store must have grown, once all faults have ended.
const GROWTH_BOUND: Duration = Duration::from_secs(30);

impl World {
    /// Schedules the growths among the other faults.
    pub(super) fn begin_disk_growth(&mut self) {
        if !self.options.disks_grow {
            return;
        }
        let options = &self.options;
        let mut rng = Rng::stream(options.seed, "disk-growth");
        // Add no power cut in seeds that lose devices or metadata, because those control when a node may be down.
        let may_cut =
            options.faults.weights[FaultKind::PowerNode as usize] > 0 && !options.loss && options.recoveries == 0;
        let duration = (options.disk.latency + options.disk.flush_latency) * 4;
        let faulty = options.faulty;
        let nodes = options.nodes;
        for _ in 0..rng.within(2, 2 * u64::from(nodes)) {
            let node = rng.index(nodes.into()) as u8;
            let most = *rng.pick(&[2 * GROWTH_BLOCKS_MIN, STEP_BLOCKS_MAX]);
            let blocks = rng.within(GROWTH_BLOCKS_MIN, most);
            let at = rng.span(Duration::ZERO, faulty);
            self.later(at, Strike::GrowDisk { node, blocks });
            if may_cut && rng.permille(POWER_CUT_PERMILLE) {
                self.later(
                    at + rng.span(Duration::ZERO, duration),
                    Strike::Power(Process::Node(node)),
                );
            }
        }
    }

    /// Adds `blocks` blocks to the disk of `node`. A node that is frozen or down notices that later.
    pub(super) fn grow_disk(&mut self, node: u8, blocks: u64) -> Result<(), Violation> {
        let device = &mut self.disks[usize::from(node)].device;
        device.grow(blocks);
        let blocks = device.geometry().blocks;
        self.note(format_args!("the disk of node-{node} grows to {blocks} blocks"));
        *self.faulting.counts.entry("grow-disk").or_default() += 1;
        let process = Process::Node(node);
        let Some(slot) = self.slots.get_mut(&process) else {
            return Ok(());
        };
        let Some(Actor::Node(actor)) = &mut slot.actor else {
            return Ok(());
        };
        actor.set_disk_blocks(blocks);
        if slot.frozen > 0 {
            return Ok(());
        }
        self.run_actor(process, |actor, ctx| {
            if let Actor::Node(node) = actor {
                node.follow_size(ctx);
            }
        })
    }

    /// Checks that each store uses all of its disk.
    pub(super) fn check_disk_growth(&mut self) -> Result<(), Violation> {
        let pause = Duration::from_secs(1);
        self.await_promise("a store grows with its disk", GROWTH_BOUND, pause, World::unused_disk)
    }

    fn unused_disk(&self) -> Option<String> {
        self.slots
            .iter()
            .find_map(|(process, slot)| match slot.actor.as_ref()? {
                Actor::Node(node) => {
                    let unused = node.unused_blocks();
                    (unused > 0).then(|| format!("{process} does not use {unused} blocks"))
                }
                _ => None,
            })
    }
}

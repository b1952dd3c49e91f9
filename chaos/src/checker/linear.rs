//! Checks that the history of one block is linearizable. A block is a register of eight sectors, and each operation
//! reads or writes some of them atomically between its invocation and its response.
//!
//! The algorithm is just-in-time linearization (Lowe, "Testing for linearizability", 2017). It processes invocations
//! and responses in order, tracking every state that the register may be in and the operations that have taken effect
//! in it. At a response, a state survives only if it can be extended to one in which that operation has taken effect. A
//! read takes effect as soon as a state matches it, provided that this rules nothing out.
//!
//! A write without a response may take effect at any time, or never; a bound on that time (its `closes`) makes the
//! check stricter. Since all written contents are unique, such a write that no read has observed is equivalent to one
//! that never happened, and is omitted. Zeroes are not unique, so one read of zeroes keeps all earlier zeroing writes
//! without a response, and `n` of them could be applied in `2^n` combinations. Two reductions avoid that without
//! changing which histories are linearizable: see `Undominated` and `Check::has_unused_twin`.
//!
//! The check is stricter than plain linearizability in that attachments are ordered: once an operation of a newer
//! generation has taken effect, no write of an older generation may. However, a holder may replace its own attachment
//! with a new one, and an operation that started under the first and completed under the second may have taken effect
//! under either.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::pattern::{SECTORS_PER_BLOCK, Writer, ZEROES};

/// Logical timestamp: a position in the total order of all invocations and responses in one test run.
pub type Instant = u64;

/// Bit set of the eight sectors of a block.
pub type Sectors = u8;

/// Content of a block, represented by the operation that wrote each sector.
pub type BlockContent = [Writer; SECTORS_PER_BLOCK];

/// Maximum number of states that the check tracks before it gives up.
const STATES_MAX: usize = 200_000;

/// Maximum number of operations in flight on one block.
const SLOTS_MAX: usize = 64;

/// The effect of an operation on one block: what it writes, or what it has read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Sets sectors to the content of one writer, or to zeroes.
    Write {
        /// The sectors written.
        sectors: Sectors,
        /// The writer whose content the sectors get.
        writer: Writer,
    },
    /// Sets the whole block to a snapshot's content.
    Restore(BlockContent),
    /// Observes the content of some sectors.
    Read {
        /// The sectors read.
        sectors: Sectors,
        /// The writer seen in each sector; zero for sectors that were not read.
        seen: BlockContent,
    },
}

/// One operation in the history of a single block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BlockOp {
    /// The operation's number.
    pub op: u32,
    /// The operation's effect on the block.
    pub effect: Effect,
    /// Time of the invocation.
    pub called: Instant,
    /// Time of the response; `None` if there was none, or only an error that leaves the outcome unknown.
    pub answered: Option<Instant>,
    /// For an operation without a response: the time after which it can no longer take effect.
    pub closes: Option<Instant>,
    /// Generation of the operation's attachment; zero if its session never attached.
    pub generation: u32,
    /// Earliest generation of the same holder under which the operation may have taken effect.
    pub since: u32,
}

/// Evidence that a block's history is not linearizable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Counterexample {
    /// The operation whose response no order explains.
    pub op: u32,
    /// Time of that response.
    pub at: Instant,
    /// Description, with the states that were possible.
    pub words: String,
}

/// Result of the linearizability check for one block.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// A valid order of the operations exists.
    Linearizable,
    /// No valid order exists.
    Violated(Counterexample),
    /// Too many concurrent operations to decide.
    Undecided,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct State {
    content: BlockContent,
    /// The highest generation of an operation that has taken effect.
    newest: u32,
    /// Which pending operations have taken effect, by slot.
    done: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Call,
    Answer,
    Close,
}

struct Check<'a> {
    ops: &'a [BlockOp],
    /// The pending operation of each slot.
    slots: Vec<Option<usize>>,
    states: BTreeSet<State>,
}

/// A set of states of which none dominates another. A state dominates one that differs from it only in having applied
/// further optional writes, which are those without a response.
///
/// Dropping a dominated state is exact, also in the middle of a search. Each step from it is possible from the
/// dominating state too, and the results are related in the same way. Nothing ever requires that an optional write has
/// been applied. So if any order succeeds from the dropped state, it also succeeds from the one that is kept.
struct Undominated {
    /// The slots of the optional writes.
    optional: u64,
    /// The sets of applied optional writes, by the rest of the state.
    applied: BTreeMap<State, Vec<u64>>,
}

impl Undominated {
    fn new(optional: u64) -> Self {
        Self {
            optional,
            applied: BTreeMap::new(),
        }
    }

    /// Adds `state` and drops those that it dominates. Returns false if it is already present, or dominated.
    fn insert(&mut self, state: State) -> bool {
        let own = state.done & self.optional;
        let done = state.done & !self.optional;
        let others = self.applied.entry(State { done, ..state }).or_default();
        if others.iter().any(|other| *other & !own == 0) {
            return false;
        }
        others.retain(|other| own & !*other != 0);
        others.push(own);
        true
    }

    fn into_states(self) -> BTreeSet<State> {
        let mut states = BTreeSet::new();
        for (rest, sets) in self.applied {
            for set in sets {
                let done = rest.done | set;
                states.insert(State { done, ..rest });
            }
        }
        states
    }
}

/// Checks the history of one block, which starts as zeroes. The operations may be in any order.
pub fn check(ops: &[BlockOp]) -> Verdict {
    let kept: Vec<BlockOp> = ops.iter().filter(|op| matters(op, ops)).copied().collect();
    let mut check = Check {
        ops: &kept,
        slots: Vec::new(),
        states: BTreeSet::from([State {
            content: [ZEROES; SECTORS_PER_BLOCK],
            newest: 0,
            done: 0,
        }]),
    };
    for (at, kind, index) in events_in_order(&kept) {
        let before = if kind == Kind::Call {
            BTreeSet::new()
        } else {
            check.contents()
        };
        let decided = match kind {
            Kind::Call => check.call(index),
            Kind::Answer => check.end(index, false),
            Kind::Close => check.end(index, true),
        };
        if !decided {
            return Verdict::Undecided;
        }
        if check.states.is_empty() {
            return Verdict::Violated(explain(&kept[index], at, &before));
        }
    }
    Verdict::Linearizable
}

fn events_in_order(ops: &[BlockOp]) -> Vec<(Instant, Kind, usize)> {
    let mut events = Vec::with_capacity(ops.len() * 2);
    for (i, op) in ops.iter().enumerate() {
        events.push((op.called, Kind::Call, i));
        match (op.answered, op.closes) {
            (Some(at), _) => events.push((at, Kind::Answer, i)),
            (None, Some(at)) => events.push((at.max(op.called), Kind::Close, i)),
            (None, None) => {}
        }
    }
    events.sort_unstable();
    events
}

/// Whether `op` constrains the history. A read without a response never does. A write without one does only if a read
/// may have observed it.
fn matters(op: &BlockOp, ops: &[BlockOp]) -> bool {
    match op.effect {
        Effect::Read { .. } => op.answered.is_some(),
        Effect::Restore(_) => true,
        Effect::Write { .. } if op.answered.is_some() => true,
        Effect::Write { sectors, writer } => ops.iter().any(|read| match read.effect {
            Effect::Read {
                sectors: read_sectors,
                seen,
            } if read.answered.is_some_and(|at| at > op.called) => {
                (0..SECTORS_PER_BLOCK).any(|s| sectors & read_sectors & (1 << s) != 0 && seen[s] == writer)
            }
            _ => false,
        }),
    }
}

fn explain(op: &BlockOp, at: Instant, before: &BTreeSet<BlockContent>) -> Counterexample {
    let possible: Vec<String> = before.iter().take(8).map(|content| format!("{content:?}")).collect();
    let did = match op.effect {
        Effect::Restore(content) => format!("restored {content:?}"),
        Effect::Read { sectors, seen } => format!("read {seen:?} from sectors {sectors:08b}"),
        Effect::Write { sectors, writer } => format!("wrote {writer} to sectors {sectors:08b}"),
    };
    Counterexample {
        op: op.op,
        at,
        words: format!(
            "operation {} {did} between {} and {at}, but the block can have held only {} (and what was in flight)",
            op.op,
            op.called,
            possible.join(" or ")
        ),
    }
}

impl Check<'_> {
    fn contents(&self) -> BTreeSet<BlockContent> {
        self.states.iter().map(|state| state.content).collect()
    }

    fn call(&mut self, index: usize) -> bool {
        let free = self.slots.iter().position(Option::is_none);
        let slot = free.unwrap_or(self.slots.len());
        if slot >= SLOTS_MAX {
            return false;
        }
        if slot == self.slots.len() {
            self.slots.push(None);
        }
        self.slots[slot] = Some(index);
        let states = std::mem::take(&mut self.states);
        self.states = states.into_iter().map(|state| self.with_reads(state)).collect();
        true
    }

    /// Applies every pending read that matches `state` and does not belong to a newer attachment. Applying such a read
    /// at once is safe, because it excludes no valid order of the remaining operations.
    fn with_reads(&self, mut state: State) -> State {
        for (slot, op) in self.pending() {
            if let Effect::Read { sectors, seen } = op.effect
                && fits(&state.content, sectors, &seen)
                && op.since <= state.newest
            {
                state.done |= 1 << slot;
            }
        }
        state
    }

    fn pending(&self) -> impl Iterator<Item = (usize, &BlockOp)> + '_ {
        let slots = self.slots.iter().enumerate();
        slots.filter_map(|(slot, index)| Some((slot, &self.ops[(*index)?])))
    }

    /// Ends the pending operation `index`, and keeps only the states in which it has taken effect. With `optional`, for
    /// an operation that closes without a response, also keeps those in which it never does. Returns false if there are
    /// too many states to decide.
    fn end(&mut self, index: usize, optional: bool) -> bool {
        let slot = self
            .slots
            .iter()
            .position(|pending| *pending == Some(index))
            .expect("called before it ends");
        let bit = 1 << slot;
        let unanswered = self.pending().filter(|(_, op)| op.answered.is_none());
        let open = unanswered.fold(0u64, |bits, (slot, _)| bits | 1 << slot);
        let mut seen = Undominated::new(open);
        let mut after = Undominated::new(open);
        let mut expanded = 0;
        // Breadth first, so that a state tends to be found before those that it dominates.
        let mut work: VecDeque<State> = std::mem::take(&mut self.states).into_iter().collect();
        while let Some(state) = work.pop_front() {
            let done = state.done & bit != 0;
            if done || optional {
                let done = state.done & !bit;
                after.insert(State { done, ..state });
            }
            if done || !seen.insert(state) {
                continue;
            }
            expanded += 1;
            if expanded > STATES_MAX {
                return false;
            }
            work.extend(self.steps(state));
        }
        self.slots[slot] = None;
        self.states = after.into_states();
        true
    }

    /// Returns the states that result from applying one more pending operation.
    fn steps(&self, state: State) -> impl Iterator<Item = State> + '_ {
        self.pending().filter_map(move |(slot, op)| {
            if state.done & (1 << slot) != 0 || self.has_unused_twin(state, slot, op) {
                return None;
            }
            let mut next = state;
            match op.effect {
                Effect::Write { .. } if op.generation != 0 && op.generation < state.newest => return None,
                Effect::Write { sectors, writer } => {
                    for (s, content) in next.content.iter_mut().enumerate() {
                        if sectors & (1 << s) != 0 {
                            *content = writer;
                        }
                    }
                }
                Effect::Read { sectors, seen } if fits(&state.content, sectors, &seen) => {}
                Effect::Read { .. } => return None,
                Effect::Restore(content) => next.content = content,
            }
            next.newest = next.newest.max(op.since);
            next.done |= 1 << slot;
            Some(self.with_reads(next))
        })
    }

    /// Whether a lower slot than that of `op` holds a twin of it that `state` has not applied. Twins have the same
    /// effect and generations, and stay pending forever.
    ///
    /// Applying only the first unused twin is exact. Both have been invoked and neither ever ends, so exchanging them
    /// in a valid order of the remaining operations gives another valid order.
    fn has_unused_twin(&self, state: State, slot: usize, op: &BlockOp) -> bool {
        let never_ends = |op: &BlockOp| op.answered.is_none() && op.closes.is_none();
        never_ends(op)
            && self.pending().any(|(lower, other)| {
                lower < slot
                    && state.done & (1 << lower) == 0
                    && never_ends(other)
                    && (other.effect, other.generation, other.since) == (op.effect, op.generation, op.since)
            })
    }
}

fn fits(content: &BlockContent, sectors: Sectors, seen: &BlockContent) -> bool {
    (0..SECTORS_PER_BLOCK).all(|s| sectors & (1 << s) == 0 || content[s] == seen[s])
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: Sectors = 0xff;

    fn op(op: u32, effect: Effect, called: Instant, answered: Option<Instant>) -> BlockOp {
        BlockOp {
            op,
            effect,
            called,
            answered,
            closes: None,
            generation: 0,
            since: 0,
        }
    }

    fn write(writer: u32, called: Instant, answered: impl Into<Option<Instant>>) -> BlockOp {
        let effect = Effect::Write { sectors: ALL, writer };
        op(writer, effect, called, answered.into())
    }

    fn read(writer: u32, called: Instant, answered: Instant) -> BlockOp {
        read_mixed([writer; SECTORS_PER_BLOCK], called, answered)
    }

    fn read_mixed(seen: BlockContent, called: Instant, answered: Instant) -> BlockOp {
        let effect = Effect::Read { sectors: ALL, seen };
        op(1000 + called as u32, effect, called, Some(answered))
    }

    fn violated(ops: &[BlockOp]) -> Option<u32> {
        match check(ops) {
            Verdict::Violated(violation) => Some(violation.op),
            Verdict::Linearizable => None,
            Verdict::Undecided => panic!("undecided"),
        }
    }

    #[test]
    fn acknowledged_write_must_be_read() {
        assert_eq!(violated(&[write(1, 0, 1), read(1, 2, 3)]), None);
        assert_eq!(violated(&[write(1, 0, 1), read(0, 2, 3)]), Some(1002), "lost");
        let stale = [write(1, 0, 1), write(2, 2, 3), read(1, 4, 5)];
        assert_eq!(violated(&stale), Some(1004), "stale");
        assert_eq!(
            violated(&[read(7, 0, 1), write(7, 2, 3)]),
            Some(1000),
            "from the future"
        );
    }

    #[test]
    fn overlapping_operations_may_take_any_single_order() {
        let writes = [write(1, 0, 10), write(2, 1, 9)];
        let with = |reads: &[BlockOp]| violated(&[&writes, reads].concat());
        assert_eq!(with(&[read(1, 11, 12)]), None);
        assert_eq!(with(&[read(2, 11, 12)]), None);
        assert_eq!(with(&[read(1, 2, 3), read(2, 4, 5), read(2, 11, 12)]), None);
        let back_and_forth = [read(1, 2, 3), read(2, 4, 5), read(1, 6, 7)];
        assert_eq!(with(&back_and_forth), Some(1006));
        assert_eq!(with(&[read(2, 11, 12), read(1, 13, 14)]), Some(1013));
        let early = [read(0, 2, 8), read(1, 3, 4), read(2, 5, 6)];
        assert_eq!(with(&early), None, "a long read may be early");
    }

    #[test]
    fn read_must_not_undo_what_earlier_read_returned() {
        let lost = write(1, 0, None);
        assert_eq!(violated(&[lost, read(0, 1, 2), read(1, 3, 4), read(1, 5, 6)]), None);
        assert_eq!(violated(&[lost, read(1, 1, 2), read(0, 3, 4)]), Some(1003));
        let overwritten = [lost, read(1, 1, 2), write(2, 3, 4), read(2, 5, 6), read(1, 7, 8)];
        assert_eq!(violated(&overwritten), Some(1007));
        let late = [lost, write(2, 3, 4), read(2, 5, 6), read(1, 7, 8)];
        assert_eq!(violated(&late), None, "late, but possible");
    }

    #[test]
    fn unacknowledged_write_must_not_take_effect_after_its_cutoff() {
        let lost = BlockOp {
            closes: Some(5),
            ..write(1, 0, None)
        };
        assert_eq!(violated(&[lost, read(0, 6, 7), read(1, 8, 9)]), Some(1008));
        assert_eq!(violated(&[lost, read(1, 6, 7)]), None);
        let overlapping = [lost, read(0, 3, 7), read(1, 8, 9)];
        assert_eq!(violated(&overlapping), None, "the first may have read before the close");
    }

    #[test]
    fn writes_of_an_older_attachment_are_ordered_before_operations_of_a_newer_one() {
        let of = |generation, op| BlockOp {
            generation,
            since: generation,
            ..op
        };
        let open = of(1, write(1, 0, None));
        let before = of(2, read(0, 1, 2));
        let after = of(2, read(1, 3, 4));
        assert_eq!(violated(&[open, before, after]), Some(1003));
        assert_eq!(violated(&[open, after]), None);
        let old = of(1, write(1, 0, 9));
        assert_eq!(violated(&[old, of(2, write(2, 1, 2)), of(2, read(2, 10, 11))]), None);
        assert_eq!(
            violated(&[old, of(2, write(2, 1, 2)), of(2, read(1, 10, 11))]),
            Some(1010)
        );
        assert_eq!(
            violated(&[of(2, write(2, 0, 1)), of(1, write(1, 2, 3))]),
            Some(1),
            "fenced"
        );
    }

    #[test]
    fn zeroes_from_different_writers_are_indistinguishable() {
        let zero = |op: u32, called, answered: Option<Instant>| BlockOp {
            op,
            ..write(ZEROES, called, answered)
        };
        assert_eq!(violated(&[write(1, 0, 1), zero(2, 2, Some(3)), read(0, 4, 5)]), None);
        let open = [write(1, 0, 1), zero(2, 2, None), read(1, 4, 5), read(0, 6, 7)];
        assert_eq!(violated(&open), None);
        let later = [write(1, 0, 1), read(0, 2, 3), zero(2, 4, Some(5))];
        assert_eq!(violated(&later), Some(1002));
    }

    #[test]
    fn many_unanswered_zeroing_writes_are_decided_and_each_takes_effect_once() {
        // Eleven writes zero the whole block and three a part of it. Then each of 300 rounds writes both halves
        // concurrently and reads the block, and the last `zeroed` of these reads return zeroes.
        let history = |zeroed: u32| {
            let part = |sectors, writer| Effect::Write { sectors, writer };
            let lost = [ALL; 11].into_iter().chain([0x06, 0x04, 0xc0]).zip(1u32..);
            let mut ops: Vec<BlockOp> = lost
                .map(|(sectors, number)| op(number, part(sectors, ZEROES), Instant::from(number), None))
                .collect();
            for round in 1..=300u32 {
                let (low, high) = (100 * round, 100 * round + 1);
                let at = Instant::from(low);
                let seen = if round + zeroed > 300 {
                    [ZEROES; SECTORS_PER_BLOCK]
                } else {
                    [low, low, low, low, high, high, high, high]
                };
                ops.extend([
                    op(low, part(0x0f, low), at, Some(at + 2)),
                    op(high, part(0xf0, high), at + 1, Some(at + 3)),
                    read_mixed(seen, at + 4, at + 5),
                ]);
            }
            ops
        };
        assert_eq!(violated(&history(11)), None);
        assert_eq!(violated(&history(12)), Some(31_004), "none is left for the last read");
    }

    #[test]
    fn partial_block_writes_are_separate_and_read_together() {
        let part = |writer, sectors| op(writer, Effect::Write { sectors, writer }, 0, Some(1));
        let both = [part(1, 0x0f), part(2, 0xf0)];
        let seen = [1, 1, 1, 1, 2, 2, 2, 2];
        assert_eq!(violated(&[&both[..], &[read_mixed(seen, 2, 3)]].concat()), None);
        let undone = [1, 1, 1, 1, 0, 0, 0, 0];
        assert_eq!(violated(&[&both[..], &[read_mixed(undone, 2, 3)]].concat()), Some(1002));
        let torn = [write(1, 0, 9), write(2, 0, 9), read_mixed(seen, 2, 3)];
        assert_eq!(violated(&torn), Some(1002));
    }

    /// Whether some order of the operations explains a history, by trying all of them.
    fn brute_force(ops: &[BlockOp]) -> bool {
        fn go(ops: &[BlockOp], done: u32, content: BlockContent, newest: u32) -> bool {
            let open = |i: usize| done & (1 << i) == 0;
            if (0..ops.len()).all(|i| !open(i) || ops[i].answered.is_none()) {
                return true;
            }
            (0..ops.len()).filter(|i| open(*i)).any(|i| {
                let op = &ops[i];
                // An operation that ended before this one was invoked has taken effect earlier, or never.
                let end = |other: &BlockOp| other.answered.or(other.closes);
                let overtakes =
                    (0..ops.len()).any(|other| open(other) && ops[other].answered.is_some_and(|at| at < op.called));
                let closed = op.answered.is_none()
                    && (0..ops.len()).any(|other| !open(other) && end(op).is_some_and(|at| at < ops[other].called));
                if overtakes || closed {
                    return false;
                }
                let mut content = content;
                match op.effect {
                    Effect::Write { sectors, writer } if op.generation == 0 || op.generation >= newest => {
                        (0..SECTORS_PER_BLOCK)
                            .filter(|s| sectors & (1 << s) != 0)
                            .for_each(|s| content[s] = writer);
                    }
                    Effect::Read { sectors, seen } if fits(&content, sectors, &seen) => {}
                    _ => return false,
                }
                go(ops, done | 1 << i, content, newest.max(op.since))
            })
        }
        go(ops, 0, [ZEROES; SECTORS_PER_BLOCK], 0)
    }

    #[test]
    fn linearizability_check_agrees_with_brute_force() {
        let mut rng = cairn_testkit::rng::Rng::new(1);
        let mut verdicts = [0; 2];
        for _ in 0..20_000 {
            let count = rng.within(2, 6) as u32;
            let generations = rng.permille(300);
            let ops: Vec<BlockOp> = (1..=count)
                .map(|number| {
                    let called = rng.below(12) * 2;
                    let answered = called + 1 + rng.below(6) * 2;
                    let sectors = *rng.pick(&[0b11, 0b11, 0b01, 0b10]);
                    let mut writer = || match rng.below(u64::from(count) + 1) as u32 {
                        writer if writer % 2 == 0 => ZEROES,
                        writer => writer,
                    };
                    let effect = if number % 2 == 1 {
                        Effect::Write {
                            sectors,
                            writer: if number == 5 { ZEROES } else { number },
                        }
                    } else {
                        let mut seen = [ZEROES; SECTORS_PER_BLOCK];
                        for (s, seen) in seen.iter_mut().enumerate().take(2) {
                            *seen = if sectors & (1 << s) != 0 { writer() } else { ZEROES };
                        }
                        Effect::Read { sectors, seen }
                    };
                    let lost = number % 2 == 1 && rng.permille(300);
                    let generation = if generations { rng.within(1, 2) as u32 } else { 0 };
                    BlockOp {
                        op: number,
                        effect,
                        called,
                        answered: (!lost).then_some(answered),
                        closes: (lost && rng.permille(500)).then_some(answered),
                        generation,
                        since: rng.within(u64::from(generation.min(1)), u64::from(generation)) as u32,
                    }
                })
                .collect();
            let expected = brute_force(&ops);
            verdicts[usize::from(expected)] += 1;
            assert_eq!(check(&ops) == Verdict::Linearizable, expected, "{ops:#?}");
        }
        assert!(
            verdicts.iter().all(|count| *count > 1000),
            "both verdicts are common: {verdicts:?}"
        );
    }
}

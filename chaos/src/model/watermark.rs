//! Model of the stable watermark of a member that leaves a group and rejoins it (rules 30 and 72).
//!
//! The *stable watermark* is a version up to which all in-sync members have every write. In the model, one device
//! represents all members that stay. Another is ejected at an arbitrary moment and rejoins, and only versions above its
//! own watermark are compared. Holders come and go, leave incomplete writes behind, and flatten the volume. When the
//! device is readmitted, it must have exactly the same versions as the others.

use cairn_testkit::rng::Rng;

const BLOCKS: usize = 3;
const STEPS: usize = 60;

/// Version of a write: its generation and its sequence number.
type Version = (u32, u32);

/// The version of a block that was never written.
const NOTHING: Version = (0, 0);
/// The version of a never-written block after flattening has filled it from the clone's origin.
const OF_ORIGIN: Version = (0, 1);

/// A watermark rule that the model can disable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// Rule 30: the holder does not advance the watermark of a joining member, which may still lack older writes.
    JoinerUntold,
    /// Rule 72: a watermark from before a flattening is ignored, because flattening changes blocks without giving them
    /// a newer version.
    Rewritten,
    /// Rule 72: a returning member is compared above its own watermark, not above that of the other members.
    Own,
}

/// Each rule, its name, and what happens without it.
pub const RULES: &[(Rule, &str, &str)] = &[
    (
        Rule::JoinerUntold,
        "30-joining",
        "a joining member is told the watermark",
    ),
    (
        Rule::Rewritten,
        "72-rewritten",
        "a watermark from before a flattening counts",
    ),
    (
        Rule::Own,
        "72-own",
        "a member that returns is compared above the watermark of the others",
    ),
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    InSync,
    Out,
    /// The member is joining, and this many blocks have been compared.
    Joining(usize),
}

struct World {
    without: Option<Rule>,
    /// The last version that was written, and the watermark of the members that stay.
    last: Version,
    /// The last generation in which the volume was flattened.
    rewritten: u32,
    others: [Version; BLOCKS],
    device: [Version; BLOCKS],
    role: Role,
    watermark: Version,
    story: Vec<String>,
}

impl World {
    fn step(&mut self, rng: &mut Rng) -> Result<(), String> {
        let block = rng.index(BLOCKS);
        match (rng.below(8), self.role) {
            (0 | 1, _) => self.write(block),
            (2, Role::InSync | Role::Joining(_)) => {
                self.device[block] = (self.last.0, self.last.1 + 1);
                (self.last, self.role) = ((self.last.0 + 1, 0), Role::Out);
                self.tell(format!("the holder dies with block {block} on d alone; d is ejected"));
            }
            (3, Role::InSync | Role::Joining(_)) => {
                self.role = Role::Out;
                self.tell("d is ejected".to_string());
            }
            (4, Role::InSync | Role::Out) if self.others[block] == NOTHING => {
                (self.others[block], self.rewritten) = (OF_ORIGIN, self.last.0);
                if self.role == Role::InSync {
                    self.device[block] = OF_ORIGIN;
                }
                self.tell(format!("block {block} is flattened"));
            }
            (5.., Role::Out) => self.role = Role::Joining(0),
            (5.., Role::Joining(BLOCKS)) if self.device != self.others => {
                let story = self.story.join("; ");
                let device = self.device;
                let others = self.others;
                return Err(format!(
                    "{story}; d is admitted with {device:?}, and the others have {others:?}"
                ));
            }
            (5.., Role::Joining(BLOCKS)) => self.role = Role::InSync,
            (5.., Role::Joining(next)) => self.compare(next),
            _ => {}
        }
        Ok(())
    }

    fn write(&mut self, block: usize) {
        if self.role == Role::InSync || (self.role != Role::Out && self.without == Some(Rule::JoinerUntold)) {
            self.watermark = self.last;
        }
        self.last.1 += 1;
        self.others[block] = self.last;
        if self.role != Role::Out {
            self.device[block] = self.last;
        }
        self.tell(format!("block {block} is written as {:?}", self.last));
    }

    fn compare(&mut self, block: usize) {
        let above = match self.without {
            Some(Rule::Own) => self.last,
            Some(Rule::Rewritten) => self.watermark,
            _ if self.watermark.0 > self.rewritten => self.watermark,
            _ => NOTHING,
        };
        if self.others[block].max(self.device[block]) > above {
            self.device[block] = self.others[block];
        }
        self.role = Role::Joining(block + 1);
        self.tell(format!("d joins: block {block} is compared above {above:?}"));
    }

    fn tell(&mut self, words: String) {
        self.story.push(words);
    }
}

/// Takes a random walk for each seed. Returns the first seed that violates the invariant, with a description of the
/// violation.
pub fn search(seeds: std::ops::Range<u64>, without: Option<Rule>) -> Option<(u64, String)> {
    seeds.into_iter().find_map(|seed| {
        let mut rng = Rng::stream(seed, "watermark");
        let mut world = World {
            without,
            last: (1, 0),
            rewritten: 0,
            others: [NOTHING; BLOCKS],
            device: [NOTHING; BLOCKS],
            role: Role::InSync,
            watermark: NOTHING,
            story: Vec::new(),
        };
        Some((seed, (0..STEPS).try_for_each(|_| world.step(&mut rng)).err()?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejoining_replica_matches_the_others_unless_a_rule_is_omitted() {
        assert_eq!(search(0..2000, None), None);
        for (rule, name, _) in RULES {
            assert!(search(0..300, Some(*rule)).is_some(), "{name} is not missed");
        }
    }
}

//! How far a process or a file is with the replacement of the root. `DESIGN.md`, "A new root", has the steps.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use cairn_proto::keys::{PublicKey, Roots};

/// A step on the way to one root: 62 bits of that root, and the step's number. The default is before all steps.
///
/// It follows from roots and certificate alone, so nobody stores it, and it outlasts a recovery of the metadata.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RootStep(pub u64);

impl RootStep {
    const NUMBER: u64 = 3;

    /// The step of somebody who accepts these roots, and whose certificate is from `issuer`.
    pub fn of(roots: &Roots, issuer: PublicKey) -> RootStep {
        let newest = roots.newest();
        let number = 1 + u64::from(issuer == newest) + u64::from(roots.0.len() == 1);
        RootStep(u64::from_le_bytes(std::array::from_fn(|at| newest.0[at])) & !Self::NUMBER | number)
    }

    /// Whether this is that step, or a later one on the way to the same root.
    pub fn reaches(self, wanted: RootStep) -> bool {
        self.first() == wanted.first() && self.0 >= wanted.0
    }

    /// Step 1 on the way to the same root.
    pub fn first(self) -> RootStep {
        RootStep(self.0 & !Self::NUMBER | 1)
    }
}

/// How far one part of a process is, such as a thread. The process is as far as its slowest part.
#[derive(Debug)]
pub struct RootProgress(pub(crate) Arc<Part>);

#[derive(Debug)]
pub(crate) struct Part {
    step: AtomicU64,
    pub(crate) is_file: bool,
}

impl Part {
    pub(crate) fn step(&self) -> RootStep {
        RootStep(self.step.load(Ordering::Acquire))
    }
}

impl RootProgress {
    pub(crate) fn new(is_file: bool) -> RootProgress {
        RootProgress(Arc::new(Part {
            step: AtomicU64::default(),
            is_file,
        }))
    }

    /// The part has done all that this step asks for.
    pub fn set(&self, step: RootStep) {
        self.0.step.store(step.0, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use cairn_proto::ids::ClusterId;
    use cairn_proto::keys::ClusterKey;

    use super::*;
    use crate::{Authority, Claims, Distrust, Identity, Role};

    #[test]
    fn a_process_takes_each_step_once_and_never_goes_back() {
        let [old, new] = [1, 2].map(|byte| Authority::new(ClusterId([1; 16]), &ClusterKey([byte; 32])));
        let claims = Claims::new("a", &[Role::Node]);
        let file = old.issue(&claims, &[]);
        let identity = Identity::new(&file);
        let (peer, thread) = (file.owner().unwrap(), identity.progress());
        let steps = [
            (vec![&old], &old),
            (vec![&old, &new], &old),
            (vec![&old, &new], &new),
            (vec![&new], &new),
        ];
        let steps = steps.map(|(roots, issuer)| {
            let roots = Roots(roots.iter().map(|it| it.root().public()).collect());
            (
                RootStep::of(&roots, issuer.root().public()),
                roots,
                issuer.certify(file.key.public(), &claims, &[]),
            )
        });
        for (at, (step, ..)) in steps.iter().enumerate() {
            // Answers of earlier steps come late, and the file can't be written.
            for (_, roots, certificate) in steps[..=at].iter().rev() {
                identity.refresh(roots, Some(certificate));
            }
            assert_eq!(identity.rotate(&file), Ok(false));
            assert_eq!(identity.key().step, *step);
            assert!(!identity.step_reached().reaches(*step));
            thread.set(*step);
            assert_eq!(identity.step_reached(), *step);
            assert_eq!(identity.recheck(&peer).err(), (at == 3).then_some(Distrust::NotSigned));
        }
    }
}

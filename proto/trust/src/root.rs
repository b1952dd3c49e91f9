//! Tracks the progress of a process or credential file in replacing the cluster's root key. In step 1 both roots are
//! trusted, in step 2 the new root signs, and in step 3 the old root is dropped. See "A new root" in `DESIGN.md`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use cairn_proto::keys::{PublicKey, Roots};

/// Progress of a process through the three steps of replacing the cluster's root key. The low two bits hold the step
/// number (1 to 3), and the other 62 identify the new root key. The default value precedes all steps.
///
/// The step is derived from the process's trusted root keys and its certificate alone, so it is not stored and survives
/// a recovery of the metadata.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RootStep(pub u64);

impl RootStep {
    const NUMBER: u64 = 3;

    /// Computes how far a process or credential file is in the replacement of the cluster's root key, given that it
    /// trusts `roots` and has a certificate signed by `issuer`.
    pub fn of(roots: &Roots, issuer: PublicKey) -> RootStep {
        let newest = roots.newest();
        let number = 1 + u64::from(issuer == newest) + u64::from(roots.0.len() == 1);
        RootStep(u64::from_le_bytes(std::array::from_fn(|at| newest.0[at])) & !Self::NUMBER | number)
    }

    /// Whether `self` is `wanted` or a later step towards the same new root key.
    pub fn reaches(self, wanted: RootStep) -> bool {
        self.first() == wanted.first() && self.0 >= wanted.0
    }

    /// Returns the first step (both the old and the new root key are trusted) of the root key replacement that `self`
    /// belongs to.
    pub fn first(self) -> RootStep {
        RootStep(self.0 & !Self::NUMBER | 1)
    }
}

/// Handle through which one component of a process, such as a thread, reports its progress in a root key replacement.
/// The process is only as far as its slowest component.
#[derive(Debug)]
pub struct RootProgress(pub(crate) Arc<Component>);

#[derive(Debug)]
pub(crate) struct Component {
    step: AtomicU64,
    pub(crate) is_file: bool,
}

impl Component {
    pub(crate) fn step(&self) -> RootStep {
        RootStep(self.step.load(Ordering::Acquire))
    }
}

impl RootProgress {
    pub(crate) fn new(is_file: bool) -> RootProgress {
        RootProgress(Arc::new(Component {
            step: AtomicU64::default(),
            is_file,
        }))
    }

    /// Reports that this component of the process has completed `step` of the replacement of the cluster's root key.
    pub fn set(&self, step: RootStep) {
        self.0.step.store(step.0, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use cairn_proto::ids::ClusterId;
    use cairn_proto::keys::ClusterKey;

    use super::*;
    use crate::{Authority, Claims, Identity, Role, TrustError};

    #[test]
    fn root_rotation_steps_apply_once_and_never_revert() {
        let [old, new] = [1, 2].map(|byte| Authority::new(ClusterId([1; 16]), &ClusterKey([byte; 32])));
        let claims = Claims::new("a", &[Role::Node]);
        let file = old.issue(&claims, &[]);
        let identity = Identity::new(&file);
        let peer = file.owner().unwrap();
        let thread = identity.progress();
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
                identity.refresh(roots, Some(certificate), None);
            }
            assert_eq!(identity.rotate(&file), Ok(false));
            assert_eq!(identity.key().step, *step);
            assert!(!identity.step_reached().reaches(*step));
            thread.set(*step);
            assert_eq!(identity.step_reached(), *step);
            assert_eq!(
                identity.recheck(&peer).err(),
                (at == 3).then_some(TrustError::NotSigned)
            );
        }
    }
}

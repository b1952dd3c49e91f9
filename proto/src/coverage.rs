//! Coverage marks: named counters at rare branches, with which a test of the simulator asserts that it has reached the
//! case that it is about.
//!
//! They count only in a build with the feature `canary`. Otherwise the compiler removes them.

use std::cell::RefCell;
use std::collections::BTreeMap;

use crate::planted::BUILT_IN;

thread_local! {
    static HITS: RefCell<BTreeMap<&'static str, u64>> = const { RefCell::new(BTreeMap::new()) };
}

/// Counts that this thread has reached the mark `name`.
#[inline]
pub fn hit(name: &'static str) {
    if BUILT_IN {
        HITS.with_borrow_mut(|hits| *hits.entry(name).or_default() += 1);
    }
}

/// Like [`hit`], if `condition` holds. The condition must be cheap, and have no side effects.
#[inline]
pub fn hit_if(condition: bool, name: &'static str) {
    if condition {
        hit(name);
    }
}

/// Returns the counts of this thread, and resets them.
pub fn take() -> BTreeMap<&'static str, u64> {
    HITS.take()
}

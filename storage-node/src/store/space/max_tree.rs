//! An array of numbers that finds the first element of at least a given value in logarithmic time.

/// A segment tree of maxima, stored in an array. The root is at index 1, and the elements start at index `leaves`.
#[derive(Clone, Debug)]
pub(super) struct MaxTree {
    nodes: Vec<u16>,
    leaves: usize,
}

impl MaxTree {
    /// Creates a tree of `length` elements, all zero.
    pub(super) fn new(length: usize) -> MaxTree {
        let leaves = length.next_power_of_two();
        MaxTree {
            nodes: vec![0; 2 * leaves],
            leaves,
        }
    }

    /// Extends the tree to `length` elements. The new ones are zero.
    pub(super) fn grow(&mut self, length: usize) {
        if length <= self.leaves {
            return;
        }
        let old = std::mem::replace(self, MaxTree::new(length));
        self.nodes[self.leaves..self.leaves + old.leaves].copy_from_slice(&old.nodes[old.leaves..]);
        for node in (1..self.leaves).rev() {
            self.nodes[node] = self.nodes[2 * node].max(self.nodes[2 * node + 1]);
        }
    }

    pub(super) fn set(&mut self, at: u32, value: u16) {
        let mut node = self.leaves + at as usize;
        self.nodes[node] = value;
        while node > 1 {
            let above = self.nodes[node & !1].max(self.nodes[node | 1]);
            node /= 2;
            if self.nodes[node] == above {
                break;
            }
            self.nodes[node] = above;
        }
    }

    /// Returns the first index in `from..end` whose value is at least `want`.
    pub(super) fn first(&self, from: u32, end: u32, want: u16) -> Option<u32> {
        if from >= end {
            return None;
        }
        let mut node = self.leaves + from as usize;
        // Move up and right until a subtree contains a match, then descend to its first matching leaf.
        while self.nodes[node] < want {
            while node & 1 == 1 {
                node /= 2;
            }
            if node == 0 {
                return None;
            }
            node += 1;
        }
        while node < self.leaves {
            node *= 2;
            if self.nodes[node] < want {
                node += 1;
            }
        }
        let found = (node - self.leaves) as u32;
        (found < end).then_some(found)
    }

    /// Returns the largest value in `from..end`.
    pub(super) fn max(&self, from: u32, end: u32) -> u16 {
        let left = from as usize;
        let right = end.max(from) as usize;
        let mut left = self.leaves + left;
        let mut right = self.leaves + right;
        let mut max = 0;
        while left < right {
            if left & 1 == 1 {
                max = max.max(self.nodes[left]);
                left += 1;
            }
            if right & 1 == 1 {
                right -= 1;
                max = max.max(self.nodes[right]);
            }
            (left, right) = (left / 2, right / 2);
        }
        max
    }
}

//! A row of numbers in which the first one that is large enough is found in logarithmic time.

/// The numbers, with the maxima of halves, quarters and so on above: a tree in an array, its root at 1, its leaves from
/// `leaves` on.
#[derive(Clone, Debug)]
pub(super) struct MaxTree {
    nodes: Vec<u16>,
    leaves: usize,
}

impl MaxTree {
    /// So many zeroes.
    pub(super) fn new(length: usize) -> MaxTree {
        let leaves = length.next_power_of_two();
        MaxTree {
            nodes: vec![0; 2 * leaves],
            leaves,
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

    /// The first place from `from` on, before `end`, that has at least `want`.
    pub(super) fn first(&self, from: u32, end: u32, want: u16) -> Option<u32> {
        if from >= end {
            return None;
        }
        let mut node = self.leaves + from as usize;
        // Up and to the right, until a subtree has one; then down to its first leaf.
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

    /// The highest number of a range.
    pub(super) fn max(&self, from: u32, end: u32) -> u16 {
        let (left, right) = (from as usize, end.max(from) as usize);
        let (mut left, mut right) = (self.leaves + left, self.leaves + right);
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

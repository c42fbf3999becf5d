//! A small set of nodes that can be copied.

/// A set of node indices. It holds only the first 32 nodes, so use it only where a missing member is harmless.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeSet(u32);

impl NodeSet {
    pub(crate) fn contains(self, node: usize) -> bool {
        self.0 & bit(node) != 0
    }

    pub(crate) fn insert(&mut self, node: usize) {
        self.0 |= bit(node);
    }
}

impl FromIterator<usize> for NodeSet {
    fn from_iter<I: IntoIterator<Item = usize>>(nodes: I) -> Self {
        Self(nodes.into_iter().fold(0, |bits, node| bits | bit(node)))
    }
}

fn bit(node: usize) -> u32 {
    u32::try_from(node).ok().and_then(|node| 1_u32.checked_shl(node)).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn set_contains_its_members_among_first_32_nodes() {
        let set: NodeSet = [0, 5, 31, 32, 70].into_iter().collect();
        assert!((0..100).filter(|node| set.contains(*node)).eq([0, 5, 31]));
    }
}

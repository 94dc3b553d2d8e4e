//! An ordered set of byte strings that finds the rank of a key, and the key at a rank, in logarithmic time.
//!
//! It is a B-tree whose nodes count their keys. A clone shares all nodes, and a change copies only its own path.
//! Nodes split when they are full and are removed when they are empty, but never merge.

use std::sync::Arc;

/// A node splits above either limit, unless it has only a few keys.
const MAX_NODE_KEYS: usize = 64;
const MAX_NODE_BYTES: usize = 8 << 10;
const MIN_SPLIT_KEYS: usize = 4;
/// A key's offset, and its share of the nodes.
const KEY_OVERHEAD_BYTES: usize = 16;

/// See the [module](self).
#[derive(Clone, Default)]
pub struct KeySet {
    root: Arc<Node>,
    key_bytes: usize,
}

#[derive(Clone, Default)]
struct Node {
    /// The number of keys in this subtree.
    len: usize,
    /// The keys, end to end. An inner node has a lower bound for each child, of which the first is unused.
    text: Vec<u8>,
    ends: Vec<u32>,
    /// Empty in a leaf.
    children: Vec<Arc<Node>>,
}

impl KeySet {
    /// The approximate memory that a key takes.
    pub fn bytes_of(key_len: usize) -> usize {
        key_len + KEY_OVERHEAD_BYTES
    }

    /// The approximate memory that the set takes, if it shares none.
    pub fn bytes(&self) -> usize {
        self.key_bytes
    }

    /// The number of keys.
    pub fn len(&self) -> usize {
        self.root.len
    }

    /// Whether it has no keys.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The number of keys below `key`.
    pub fn rank(&self, key: &[u8]) -> usize {
        let (mut node, mut below) = (&*self.root, 0);
        while !node.children.is_empty() {
            let at = node.child_for(key);
            below += node.children[..at].iter().map(|child| child.len).sum::<usize>();
            node = &node.children[at];
        }
        below + node.first_not(0, |it| it < key)
    }

    /// The key that has `rank` keys below it.
    pub fn get(&self, mut rank: usize) -> Option<&[u8]> {
        let mut node = &*self.root;
        while !node.children.is_empty() {
            node = node.children.iter().find(|child| {
                let rest = rank.checked_sub(child.len);
                rank = rest.unwrap_or(rank);
                rest.is_none()
            })?;
        }
        (rank < node.len).then(|| node.key(rank))
    }

    /// Whether the key is in the set.
    pub fn contains(&self, key: &[u8]) -> bool {
        let mut node = &*self.root;
        while !node.children.is_empty() {
            node = &node.children[node.child_for(key)];
        }
        let at = node.first_not(0, |it| it < key);
        at < node.len && node.key(at) == key
    }

    /// Inserts or removes a key. Returns whether that changed the set.
    pub fn set(&mut self, key: &[u8], is_present: bool) -> bool {
        if self.contains(key) == is_present {
            return false;
        }
        let root = Arc::make_mut(&mut self.root);
        if !is_present {
            self.key_bytes -= KeySet::bytes_of(key.len());
            root.remove(key);
            while let [only] = &self.root.children[..] {
                self.root = only.clone();
            }
            return true;
        }
        self.key_bytes += KeySet::bytes_of(key.len());
        if let Some(right) = root.insert(key) {
            let left = std::mem::take(root);
            root.len = left.len + right.len;
            for (at, child) in [left, right].into_iter().enumerate() {
                root.adopt(at, child);
            }
        }
        true
    }
}

impl Node {
    fn start(&self, at: usize) -> usize {
        at.checked_sub(1).map_or(0, |before| self.ends[before] as usize)
    }

    fn key(&self, at: usize) -> &[u8] {
        &self.text[self.start(at)..self.ends[at] as usize]
    }

    /// Binary search for the first key, at `low` or later, that fails a test.
    fn first_not(&self, mut low: usize, test: impl Fn(&[u8]) -> bool) -> usize {
        let mut high = self.ends.len();
        while low < high {
            let middle = low.midpoint(high);
            (low, high) = if test(self.key(middle)) { (middle + 1, high) } else { (low, middle) };
        }
        low
    }

    fn child_for(&self, key: &[u8]) -> usize {
        self.first_not(1, |bound| bound <= key) - 1
    }

    fn insert_key(&mut self, at: usize, key: &[u8]) {
        let start = self.start(at);
        self.text.reserve_exact(key.len());
        self.text.extend_from_slice(key);
        self.text[start..].rotate_right(key.len());
        self.ends.insert(at, start as u32);
        self.ends[at..].iter_mut().for_each(|end| *end += key.len() as u32);
    }

    fn remove_key(&mut self, at: usize) {
        let bytes = self.text.drain(self.start(at)..self.ends[at] as usize).len();
        self.ends.remove(at);
        self.ends[at..].iter_mut().for_each(|end| *end -= bytes as u32);
    }

    fn adopt(&mut self, at: usize, child: Node) {
        self.insert_key(at, child.key(0));
        self.children.insert(at, Arc::new(child));
    }

    /// Inserts a new key. If the node splits, returns its upper half.
    fn insert(&mut self, key: &[u8]) -> Option<Node> {
        self.len += 1;
        if self.children.is_empty() {
            self.insert_key(self.first_not(0, |it| it < key), key);
        } else {
            let at = self.child_for(key);
            let right = Arc::make_mut(&mut self.children[at]).insert(key)?;
            self.adopt(at + 1, right);
        }
        let count = self.ends.len();
        let is_full = count > MAX_NODE_KEYS || self.text.len() > MAX_NODE_BYTES;
        (is_full && count >= MIN_SPLIT_KEYS).then(|| self.split_off(count / 2))
    }

    fn split_off(&mut self, at: usize) -> Node {
        let start = self.start(at);
        let ends = Vec::from_iter(self.ends.drain(at..).map(|end| end - start as u32));
        let children = self.children.split_off(at.min(self.children.len()));
        let len = children.iter().map(|child| child.len).sum::<usize>().max(ends.len());
        let right = Node { len, text: self.text.split_off(start), ends, children };
        self.len -= len;
        self.text.shrink_to_fit();
        self.ends.shrink_to_fit();
        right
    }

    /// Removes a key that is present.
    fn remove(&mut self, key: &[u8]) {
        self.len -= 1;
        if self.children.is_empty() {
            return self.remove_key(self.first_not(0, |it| it < key));
        }
        let at = self.child_for(key);
        if self.children[at].len > 1 {
            return Arc::make_mut(&mut self.children[at]).remove(key);
        }
        self.children.remove(at);
        self.remove_key(at);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;
    use xxhash_rust::xxh3::xxh3_64;

    fn assert_equal(set: &KeySet, model: &BTreeSet<Vec<u8>>) {
        let bytes = model.iter().map(|key| KeySet::bytes_of(key.len())).sum();
        assert_eq!((set.len(), set.bytes(), set.get(model.len())), (model.len(), bytes, None));
        for (rank, key) in model.iter().enumerate() {
            assert_eq!((set.rank(key), set.get(rank)), (rank, Some(&key[..])));
            assert_eq!(set.rank(&[key, &[0][..]].concat()), rank + 1);
        }
    }

    #[test]
    fn it_matches_a_sorted_set_as_it_grows_and_drains_and_its_clones_do_not_change() {
        // Long keys make small nodes, and so a deep tree.
        for (keys, repeats) in [(5000, 1), (300, 1000)] {
            let (mut set, mut model, mut clones) = (KeySet::default(), BTreeSet::new(), Vec::new());
            for (round, present_percent) in [90, 50, 10, 0, 0, 0, 70].into_iter().enumerate() {
                for step in 0..4 * keys {
                    let random = xxh3_64(format!("{round} {step}").as_bytes());
                    let key = (random % keys).to_string().repeat(repeats).into_bytes();
                    let is_present = (random >> 32) % 100 < present_percent;
                    let has_changed = set.set(&key, is_present);
                    let expected = if is_present { model.insert(key) } else { model.remove(&key) };
                    assert_eq!(has_changed, expected);
                }
                clones.push((set.clone(), model.clone()));
            }
            assert!(clones.iter().any(|(set, _)| set.is_empty()));
            clones.iter().for_each(|(set, model)| assert_equal(set, model));
        }
    }
}

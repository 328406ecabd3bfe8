//! A persistent ordered map for small values that change often, under keys that are rarely removed.

use std::fmt;
use std::ops::{Index, RangeBounds};
use std::sync::Arc;

use equivalent::Comparable;

use super::OrderedMap;

/// Reads like an [`OrderedMap`] and shares structure with its clones in the same way. Values are stored in
/// slots apart from their keys, so that a change after a clone copies some neighbouring values and no
/// keys. The slots never shrink: that of a removed key goes to the next new one.
pub struct GrowOnlyMap<K, V> {
    slots: OrderedMap<K, u32>,
    values: PersistentVec<V>,
    free: OrderedMap<u32, ()>,
}

impl<K, V> GrowOnlyMap<K, V> {
    /// Number of keys.
    pub fn len(&self) -> usize {
        self.slots.len()
    }

    /// Whether there are no keys.
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// The value in a slot.
    #[inline]
    pub(crate) fn at(&self, slot: u32) -> &V {
        &self.values[slot]
    }
}

impl<K: Ord, V> GrowOnlyMap<K, V> {
    /// The value of `key`.
    pub fn get<Q: Comparable<K> + ?Sized>(&self, key: &Q) -> Option<&V> {
        self.slots.get(key).map(|slot| &self.values[*slot])
    }

    /// Whether `key` exists.
    pub fn contains_key<Q: Comparable<K> + ?Sized>(&self, key: &Q) -> bool {
        self.slots.contains_key(key)
    }

    /// All pairs in key order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&K, &V)> + ExactSizeIterator {
        self.slots.iter().map(|(key, slot)| (key, &self.values[*slot]))
    }

    /// All keys in order, each with the slot of its value.
    pub(crate) fn slots(&self) -> impl Iterator<Item = (&K, u32)> {
        self.slots.iter().map(|(key, slot)| (key, *slot))
    }

    /// The pairs whose keys are in `range`, in order.
    pub fn range<R, Q>(&self, range: R) -> impl DoubleEndedIterator<Item = (&K, &V)>
    where
        R: RangeBounds<Q>,
        Q: Comparable<K> + ?Sized,
    {
        self.slots.range(range).map(|(key, slot)| (key, &self.values[*slot]))
    }
}

impl<K: Ord + Clone, V: Copy + Default> GrowOnlyMap<K, V> {
    /// Adds a key; returns the slot of its value. The slot of a key that existed is lost.
    pub(crate) fn insert(&mut self, key: K, value: V) -> u32 {
        let free = self.free.keys().next().copied();
        let slot = match free {
            Some(slot) => {
                self.free.remove(&slot);
                *self.values.at_mut(slot) = value;
                slot
            }
            None => self.values.push(value),
        };
        self.slots.insert(key, slot);
        slot
    }

    pub(crate) fn remove<Q: Comparable<K> + ?Sized>(&mut self, key: &Q) -> Option<V> {
        let slot = self.slots.remove(key)?;
        self.free.insert(slot, ());
        Some(self.values[slot])
    }
}

impl<K, V: Copy + Default> GrowOnlyMap<K, V> {
    /// The value in a slot, mutable.
    #[inline]
    pub(crate) fn at_mut(&mut self, slot: u32) -> &mut V {
        self.values.at_mut(slot)
    }
}

impl<K, V: Clone> Clone for GrowOnlyMap<K, V> {
    fn clone(&self) -> Self {
        Self { slots: self.slots.clone(), values: self.values.clone(), free: self.free.clone() }
    }
}

impl<K, V> Default for GrowOnlyMap<K, V> {
    fn default() -> Self {
        Self { slots: OrderedMap::new(), values: PersistentVec::default(), free: OrderedMap::new() }
    }
}

/// Maps with the same entries are equal, whatever the order of insertion.
impl<K: Ord, V: Clone + PartialEq> PartialEq for GrowOnlyMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && self.iter().eq(other.iter())
    }
}

impl<K: Ord, V: Clone + Eq> Eq for GrowOnlyMap<K, V> {}

impl<K: Ord + fmt::Debug, V: Clone + fmt::Debug> fmt::Debug for GrowOnlyMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl<K: Ord, V: Clone, Q: Comparable<K> + ?Sized> Index<&Q> for GrowOnlyMap<K, V> {
    type Output = V;

    /// The value of `key`; panics without it, like a `BTreeMap`.
    fn index(&self, key: &Q) -> &V {
        &self.values[self.slots[key]]
    }
}

/// Values per chunk, and chunks per block. A change after a clone copies one of each.
const CHUNK: usize = 64;
const BLOCK: usize = 64;

type Chunk<V> = Arc<[V; CHUNK]>;

/// A persistent vector for small values that change often. Shared by its clones. A clone takes
/// one step per 4,096 values.
#[derive(Clone)]
struct PersistentVec<V> {
    len: u32,
    blocks: Vec<Arc<Vec<Chunk<V>>>>,
}

/// Block, chunk and offset of a number.
fn locate(number: u32) -> (usize, usize, usize) {
    let number = number as usize;
    let chunk = number / CHUNK;
    let offset = number % CHUNK;
    (chunk / BLOCK, chunk % BLOCK, offset)
}

impl<V: Copy + Default> PersistentVec<V> {
    /// Adds a value; returns its number.
    fn push(&mut self, value: V) -> u32 {
        let number = self.len;
        let (block, chunk, _) = locate(number);
        if block == self.blocks.len() {
            self.blocks.push(Arc::default());
        }
        let chunks = Arc::make_mut(&mut self.blocks[block]);
        if chunk == chunks.len() {
            chunks.push(Arc::new([V::default(); CHUNK]));
        }
        self.len += 1;
        *self.at_mut(number) = value;
        number
    }

    /// The value with this number, mutable.
    #[inline]
    fn at_mut(&mut self, number: u32) -> &mut V {
        let (block, chunk, offset) = locate(number);
        let chunks = Arc::make_mut(&mut self.blocks[block]);
        &mut Arc::make_mut(&mut chunks[chunk])[offset]
    }
}

impl<V> Default for PersistentVec<V> {
    fn default() -> Self {
        Self { len: 0, blocks: Vec::new() }
    }
}

impl<V> Index<u32> for PersistentVec<V> {
    type Output = V;

    #[inline]
    fn index(&self, number: u32) -> &V {
        let (block, chunk, offset) = locate(number);
        &self.blocks[block][chunk][offset]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::Id;

    #[test]
    fn a_clone_keeps_its_values_and_keys_are_in_order() {
        let mut map = GrowOnlyMap::default();
        for number in (0..1000_u32).rev() {
            assert_eq!(map.insert(Id::from(format!("{number:04}")), number), 999 - number);
        }

        let before = map.clone();
        assert_eq!(*map.at(499), 500);
        *map.at_mut(499) = 7;
        *map.at_mut(498) = 8;
        assert_ne!(map, before);

        map.insert("1000".into(), 9);
        assert_eq!((before.len(), before["0500"], before["0501"]), (1000, 500, 501));
        assert_eq!((map.len(), map["0500"], map["0501"]), (1001, 7, 8));
        assert_eq!((map.get("1000"), before.get("1000")), (Some(&9), None));
        assert_ne!(map, before);

        assert!(map.iter().map(|(key, _)| key).is_sorted());
        let some = map.range(Id::from("0499")..Id::from("0502"));
        assert_eq!(some.map(|(_, value)| *value).collect::<Vec<_>>(), [499, 7, 8]);

        let mut again = GrowOnlyMap::default();
        before.iter().for_each(|(key, value)| _ = again.insert(key.clone(), *value));
        assert_eq!(again, before, "for any order of insertion");
    }

    #[test]
    fn a_clone_keeps_its_values_and_shares_unchanged_chunks() {
        let mut values = PersistentVec::default();
        let count = (CHUNK * BLOCK * 2 + 100) as u32;
        for number in 0..count {
            assert_eq!(values.push(number), number);
        }

        let before = values.clone();
        for number in [0, 63, 64, 4095, 4096, count - 1] {
            *values.at_mut(number) = 7;
            assert_eq!((values[number], before[number]), (7, number));
        }

        assert_eq!(values.push(8), count);
        let shared = |number| {
            let (block, chunk, _) = locate(number);
            Arc::ptr_eq(&values.blocks[block][chunk], &before.blocks[block][chunk])
        };
        assert_eq!([0, 128, 4096].map(shared), [false, true, false]);
        assert!((0..count).all(|number| before[number] == number));
    }
}

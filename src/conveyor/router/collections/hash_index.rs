//! A hash index beside the state.

use std::hash::{BuildHasher, Hash};
use std::ops::{Index, IndexMut};

use equivalent::Equivalent;
use hashbrown::{DefaultHashBuilder, HashTable};

/// Entries that are found by the hash of their key, or by a number. Numbers are given in the order of
/// insertion, and never twice.
///
/// Hashes differ from node to node, so nothing here iterates in their order.
#[derive(Debug)]
pub(crate) struct HashIndex<K, T> {
    /// Half of each key's hash, and its number: without the keys, a growing table moves little.
    numbers: HashTable<(u32, u32)>,
    entries: Vec<(K, T)>,
    hasher: DefaultHashBuilder,
}

/// A hash of 64 bits from half of one: the table uses its highest and its lowest bits.
fn whole(half: u32) -> u64 {
    u64::from(half) << 32 | u64::from(half)
}

impl<K: Hash, T> HashIndex<K, T> {
    fn half<Q: Hash + ?Sized>(&self, key: &Q) -> u32 {
        let hash = self.hasher.hash_one(key);
        (hash ^ hash >> 32) as u32
    }

    /// The number of `key`, whose borrowed forms must hash alike.
    #[inline]
    pub(crate) fn find<Q: Hash + Equivalent<K> + ?Sized>(&self, key: &Q) -> Option<u32> {
        let half = self.half(key);
        let same = |&(other, number): &(u32, u32)| other == half && key.equivalent(&self.entries[number as usize].0);
        self.numbers.find(whole(half), same).map(|(_, number)| *number)
    }

    /// The entry of `key`.
    #[inline]
    pub(crate) fn get<Q: Hash + Equivalent<K> + ?Sized>(&self, key: &Q) -> Option<&T> {
        self.find(key).map(|number| &self[number])
    }

    /// Adds a key that is not there; returns its number.
    pub(crate) fn add(&mut self, key: K, entry: T) -> u32 {
        let half = self.half(&key);
        let number = self.entries.len() as u32;
        let again = |(half, _): &(u32, u32)| whole(*half);
        self.numbers.insert_unique(whole(half), (half, number), again);
        self.entries.push((key, entry));
        number
    }

    /// Makes a key unknown, and returns its entry, which keeps its number and its memory.
    pub(crate) fn forget<Q: Hash + Equivalent<K> + ?Sized>(&mut self, key: &Q) -> Option<&T> {
        let number = self.find(key)?;
        let hash = whole(self.half(key));
        self.numbers.find_entry(hash, |(_, other)| *other == number).ok()?.remove();
        Some(&self[number])
    }
}

impl<K, T> HashIndex<K, T> {
    /// The key with this number.
    pub(crate) fn key(&self, number: u32) -> &K {
        &self.entries[number as usize].0
    }

    /// The number of entries whose keys are known, and of the others.
    pub(crate) fn known_and_forgotten(&self) -> (usize, usize) {
        (self.numbers.len(), self.entries.len() - self.numbers.len())
    }

    /// All known entries, in any order.
    #[cfg(test)]
    pub(crate) fn all(&self) -> Vec<&(K, T)> {
        self.numbers.iter().map(|(_, number)| &self.entries[*number as usize]).collect()
    }
}

impl<K, T> Default for HashIndex<K, T> {
    fn default() -> Self {
        Self { numbers: HashTable::new(), entries: Vec::new(), hasher: DefaultHashBuilder::default() }
    }
}

impl<K, T> Index<u32> for HashIndex<K, T> {
    type Output = T;

    fn index(&self, number: u32) -> &T {
        &self.entries[number as usize].1
    }
}

impl<K, T> IndexMut<u32> for HashIndex<K, T> {
    fn index_mut(&mut self, number: u32) -> &mut T {
        &mut self.entries[number as usize].1
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::state::GroupKey;
    use crate::router::{GroupPartition, Id};

    #[test]
    fn keys_are_found_by_their_borrowed_form_and_keep_their_numbers() {
        let mut index = HashIndex::default();
        let key = |number: u32| GroupPartition {
            group_id: format!("g{}", number % 7).into(),
            source_id: format!("{number:04}").into(),
            partition: number % 3,
        };
        for number in 0..3000 {
            assert_eq!(index.add(key(number), number + 1), number);
        }

        for number in 0..3000 {
            let GroupPartition { group_id, source_id, partition } = key(number);
            let found = index.find(&GroupKey(&group_id, &source_id, partition));
            assert_eq!(found, Some(number));
            assert_eq!((index[number], index.key(number)), (number + 1, &key(number)));
            let other = GroupKey(&group_id, &source_id, partition + 1);
            assert_eq!(index.find(&other), None);
            index[number] = 7;
        }

        assert!(index.all().iter().all(|(_, entry)| *entry == 7));
    }

    #[test]
    fn an_id_is_found_by_its_text() {
        let mut index = HashIndex::default();
        assert_eq!(index.find("a"), None);
        index.add(Id::from("a"), ());
        assert_eq!((index.find("a"), index.find("")), (Some(0), None));
    }

    #[test]
    fn keys_with_the_same_hash_are_told_apart() {
        #[derive(PartialEq, Eq)]
        struct Colliding(u32);
        impl Hash for Colliding {
            fn hash<H: std::hash::Hasher>(&self, _: &mut H) {}
        }
        let mut index = HashIndex::default();
        index.add(Colliding(0), ());
        index.add(Colliding(1), ());
        let found = [0, 1, 2].map(|key| index.find(&Colliding(key)));
        assert_eq!(found, [Some(0), Some(1), None]);
    }
}

//! The set of sessions that hold one key.

/// A bitmap of indexes into the table's sessions. The first 64 need no allocation.
#[derive(Debug, Default)]
pub(super) struct HolderSet {
    first: u64,
    rest: Box<[u64]>,
}

impl HolderSet {
    pub fn contains(&self, index: usize) -> bool {
        self.words()
            .nth(index / 64)
            .is_some_and(|word| word >> (index % 64) & 1 == 1)
    }

    /// Adds the session with the number `index` to this set. Returns `false` if it was already
    /// there.
    pub fn insert(&mut self, index: usize) -> bool {
        let is_new = !self.contains(index);
        *self.word_mut(index) |= 1 << (index % 64);
        is_new
    }

    pub fn remove(&mut self, index: usize) {
        if self.contains(index) {
            *self.word_mut(index) &= !(1 << (index % 64));
        }
    }

    pub fn is_empty(&self) -> bool {
        self.words().all(|word| word == 0)
    }

    pub fn iter(&self) -> impl Iterator<Item = usize> {
        self.words().enumerate().flat_map(|(at, word)| {
            let bits = word.trailing_zeros()..u64::BITS - word.leading_zeros();
            bits.filter(move |bit| word >> bit & 1 == 1)
                .map(move |bit| at * 64 + bit as usize)
        })
    }

    fn words(&self) -> impl Iterator<Item = u64> {
        std::iter::once(self.first).chain(self.rest.iter().copied())
    }

    fn word_mut(&mut self, index: usize) -> &mut u64 {
        let Some(at) = (index / 64).checked_sub(1) else {
            return &mut self.first;
        };
        if at >= self.rest.len() {
            let mut words = self.rest.to_vec();
            words.resize(at + 1, 0);
            self.rest = words.into();
        }
        &mut self.rest[at]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holds_indexes_in_several_words() {
        let (mut set, indexes) = (HolderSet::default(), [0, 63, 64, 999]);
        assert!(indexes.iter().all(|it| set.insert(*it) && !set.insert(*it)));
        assert_eq!(set.iter().collect::<Vec<_>>(), indexes);
        indexes.iter().for_each(|it| set.remove(*it));
        assert!(set.is_empty());
    }
}

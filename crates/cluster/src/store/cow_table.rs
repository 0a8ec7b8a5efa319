//! A map from id to object that is cheap to clone and cheap to change after a clone.
//!
//! Ids are random, so their first two characters split a table evenly into a few
//! hundred small buckets. A write after a clone copies one bucket, not the table:
//! with 10,000 tasks that is about twenty entries instead of ten thousand.

use super::table_key::TableKey;
use std::collections::BTreeMap;
use std::sync::Arc;

type TwoByteIdPrefix = [u8; 2];
type Bucket<T> = BTreeMap<TableKey, Arc<T>>;

/// Objects by id, iterated in the order of ids.
#[derive(Debug)]
pub(super) struct CowTable<T: ?Sized> {
    buckets: Arc<BTreeMap<TwoByteIdPrefix, Arc<Bucket<T>>>>,
    len: usize,
}

impl<T: ?Sized> Clone for CowTable<T> {
    fn clone(&self) -> Self {
        Self { buckets: Arc::clone(&self.buckets), len: self.len }
    }
}

impl<T: ?Sized> Default for CowTable<T> {
    fn default() -> Self {
        Self { buckets: Arc::default(), len: 0 }
    }
}

impl<T: ?Sized + PartialEq> PartialEq for CowTable<T> {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.buckets == other.buckets
    }
}

impl<T: ?Sized> CowTable<T> {
    pub(super) fn get(&self, id: &str) -> Option<&Arc<T>> {
        self.get_by_key(&TableKey::new(id))
    }

    pub(super) fn get_by_key(&self, id: &TableKey) -> Option<&Arc<T>> {
        self.buckets.get(&id.bucket_prefix())?.get(id)
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &Arc<T>> {
        self.buckets.values().flat_map(|bucket| bucket.values())
    }

    pub(super) fn insert(&mut self, id: TableKey, object: Arc<T>) {
        let buckets = Arc::make_mut(&mut self.buckets);
        let bucket = Arc::make_mut(buckets.entry(id.bucket_prefix()).or_default());
        if bucket.insert(id, object).is_none() {
            self.len += 1;
        }
    }

    /// Returns a mutable reference to the object `id`. If there is none, first inserts the result of calling `new`.
    pub(super) fn get_or_insert_with(&mut self, id: &TableKey, new: impl FnOnce() -> Arc<T>) -> &mut Arc<T> {
        let buckets = Arc::make_mut(&mut self.buckets);
        let bucket = Arc::make_mut(buckets.entry(id.bucket_prefix()).or_default());
        bucket.entry(id.clone()).or_insert_with(|| {
            self.len += 1;
            new()
        })
    }

    pub(super) fn remove(&mut self, id: &str) {
        self.take(id);
    }

    /// Removes an object and returns it.
    pub(super) fn take(&mut self, id: &str) -> Option<Arc<T>> {
        self.take_by_key(&TableKey::new(id))
    }

    pub(super) fn take_by_key(&mut self, id: &TableKey) -> Option<Arc<T>> {
        let bucket = self.bucket_containing_mut(id)?;
        let object = bucket.remove(id);
        if bucket.is_empty() {
            Arc::make_mut(&mut self.buckets).remove(&id.bucket_prefix());
        }
        self.len -= usize::from(object.is_some());
        object
    }

    /// Returns an object for modification in place.
    pub(super) fn get_mut(&mut self, id: &str) -> Option<&mut Arc<T>> {
        self.get_mut_by_key(&TableKey::new(id))
    }

    pub(super) fn get_mut_by_key(&mut self, id: &TableKey) -> Option<&mut Arc<T>> {
        self.bucket_containing_mut(id)?.get_mut(id)
    }

    /// Returns an object's bucket for writing, copying it if it is shared with a clone. A bucket that does not contain
    /// the object is never copied.
    fn bucket_containing_mut(&mut self, id: &TableKey) -> Option<&mut Bucket<T>> {
        let shared = Arc::strong_count(&self.buckets) > 1
            || self.buckets.get(&id.bucket_prefix()).is_some_and(|bucket| Arc::strong_count(bucket) > 1);
        if shared {
            self.get_by_key(id)?;
        }
        Arc::make_mut(&mut self.buckets).get_mut(&id.bucket_prefix()).map(Arc::make_mut)
    }
}

impl<T> FromIterator<(String, Arc<T>)> for CowTable<T> {
    fn from_iter<I: IntoIterator<Item = (String, Arc<T>)>>(objects: I) -> Self {
        let mut table = Self::default();
        for (id, object) in objects {
            table.insert(TableKey::new(&id), object);
        }
        table
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn iterates_in_the_order_of_ids() {
        let ids = ["b", "aa", "a", "", "abz", "ab", "zz1"];
        let table: CowTable<u32> = ids.iter().map(|id| ((*id).to_owned(), Arc::new(id.len() as u32))).collect();
        let mut sorted = ids.to_vec();
        sorted.sort_unstable();
        let lengths: Vec<u32> = table.values().map(|length| **length).collect();
        assert_eq!(lengths, sorted.iter().map(|id| id.len() as u32).collect::<Vec<_>>());
    }

    #[test]
    fn a_clone_does_not_see_later_writes() {
        let mut table = CowTable::default();
        table.insert(TableKey::new("a"), Arc::new(1));
        let before = table.clone();
        table.insert(TableKey::new("a"), Arc::new(2));
        table.insert(TableKey::new("b"), Arc::new(3));
        table.remove("nothing");
        assert_eq!((before.len(), before.get("a").map(|v| **v)), (1, Some(1)));
        table.remove("a");
        assert_eq!((table.len(), table.get("a")), (1, None));
    }
}

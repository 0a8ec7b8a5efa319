//! An index from names to ids. Names often share a prefix, so they are spread across the table's buckets by a hash.

use super::cow_table::CowTable;
use super::table_key::TableKey;
use skep_model::fnv_hash::fnv1a;
use std::sync::Arc;

/// A map from object names to ids. It is copy-on-write, so it is cheap to clone and to modify after cloning.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct NameIndex(CowTable<str>);

impl NameIndex {
    /// Returns the id of the object named `name`.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(&name_to_table_key(name)).map(|id| &**id)
    }

    /// Maps `name` to `id` if `add` is set; otherwise removes the mapping if it points to `id`.
    pub(super) fn insert_or_remove(&mut self, name: &str, id: &Arc<str>, add: bool) {
        let key = name_to_table_key(name);
        if add {
            self.0.insert(TableKey::new(&key), Arc::clone(id));
        } else if self.0.get(&key) == Some(id) {
            self.0.remove(&key);
        }
    }
}

/// Returns the table key: two hex digits of the name's FNV-1a hash, which select the bucket, followed by the name.
fn name_to_table_key(name: &str) -> String {
    let digest = fnv1a(name);
    // Each character changes the lowest bits; those in the middle hardly differ for short names.
    format!("{:02x}{name}", digest as u8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_taken_from_its_holder_alone() {
        let (mut names, a, b): (NameIndex, Arc<str>, Arc<str>) = (NameIndex::default(), "a".into(), "b".into());
        names.insert_or_remove("web", &a, true);
        let before = names.clone();
        names.insert_or_remove("web", &b, false);
        assert_eq!(names.get("web"), Some("a"));
        names.insert_or_remove("web", &a, false);
        assert_eq!((names.get("web"), before.get("web"), before.get("we")), (None, Some("a"), None));
    }

    #[test]
    fn names_that_begin_alike_are_spread() {
        let digests: std::collections::BTreeSet<String> =
            (0..1000).map(|number| name_to_table_key(&format!("web{number}"))[..2].to_owned()).collect();
        assert!(digests.len() > 200, "{}", digests.len());
    }
}

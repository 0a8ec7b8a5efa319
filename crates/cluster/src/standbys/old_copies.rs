//! The copies that failovers and standbys leave behind. skep never deletes them, but shows users how to.

use crate::store::Store;
use crate::volumes::{
    VolumeAvailability, VolumeCopyStatus, VolumeListEntry, is_volume_copy_stale, volume_availability,
};

/// Whether skep has left this copy behind or kept it aside. That is never said while the volume that services use
/// instead is lost, because the copy may then be the last one.
pub fn is_old_copy(store: &Store, copy: &VolumeListEntry) -> bool {
    let is_superseded =
        store.node(copy.node_id.as_str()).is_some_and(|node| is_volume_copy_stale(store, node, &copy.name));
    let original = match copy.status {
        VolumeCopyStatus::Stale if is_superseded && copy.moving.is_none() => Some(copy.name.as_str()),
        VolumeCopyStatus::Unused => original_name_of_kept_volume(&copy.name),
        _ => None,
    };
    let Some(original) = original else { return false };
    let records: Vec<_> = store.volumes_by_name(original).filter(|record| record.is_binding).collect();
    !records.is_empty()
        && records.iter().all(|record| volume_availability(store, record) == VolumeAvailability::Present)
}

/// If skep has made the volume `name` from a standby, returns the name of the volume that it was a copy of.
pub fn original_of_former_standby(name: &str) -> Option<&str> {
    name_before_time(name, "-standby-")
}

/// Returns NAME for a volume named `NAME-stale-TIME` or `NAME-standby-TIME`.
fn original_name_of_kept_volume(name: &str) -> Option<&str> {
    name_before_time(name, "-stale-").or_else(|| original_of_former_standby(name))
}

/// Returns what precedes `separator`, if a time like `20260314T092653Z` follows it.
fn name_before_time<'a>(name: &'a str, separator: &str) -> Option<&'a str> {
    let (original, time) = name.rsplit_once(separator)?;
    time.replace(|digit: char| digit.is_ascii_digit(), "0").starts_with("00000000T000000Z").then_some(original)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_word_standby_in_a_name_makes_no_former_standby() {
        assert_eq!(original_of_former_standby("data-standby-20260314T092653Z"), Some("data"));
        assert_eq!(original_of_former_standby("pg-standby-data"), None);
        assert_eq!(original_of_former_standby("pg-standby-data-stale-20260314T092653Z"), None);
    }
}

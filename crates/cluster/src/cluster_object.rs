//! Changes the cluster object outside a plan.

use crate::store::Store;
use crate::store_command::{Object, Write};
use skep_model::cluster::Cluster;

/// Returns the write that applies `change`, unless that changes nothing.
pub(crate) fn edit_cluster(store: &Store, change: impl FnOnce(&mut Cluster)) -> Vec<Write> {
    let Some(before) = store.cluster() else { return Vec::new() };
    let mut cluster = Cluster::clone(before);
    change(&mut cluster);
    if cluster == **before { Vec::new() } else { vec![Write::put(Object::Cluster(cluster.into()))] }
}

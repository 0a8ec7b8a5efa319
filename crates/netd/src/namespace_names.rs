//! Human-friendly names for netd's network namespaces, for use with `nsenter --net=/run/skep/netd/netns/NAME`.
//!
//! The names follow Docker: `1-<network>` is a network's namespace and `lb_<network>` is its load balancer's, which in
//! skep are the same namespace. `ingress_sbox` is where published ports are load-balanced, which in skep is the host's
//! namespace.

use crate::desired_state::DesiredState;
use crate::kernel::netns;
use skep_model::network_state::NetworkKind;
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// Number of characters of a network ID used in its namespace name.
const NETWORK_LENGTH: usize = 10;
const BALANCER_LENGTH: usize = 9;

/// Maps each namespace name to the path of its namespace. `overlays` is the directory of the overlay namespaces.
pub fn desired_namespace_names(desired: &DesiredState, overlays: &Path) -> BTreeMap<String, PathBuf> {
    let mut names = BTreeMap::new();
    for network in &desired.cluster.networks {
        let id = network.id.as_str();
        match network.kind {
            NetworkKind::Overlay { .. } => {
                names.insert(format!("1-{}", id_prefix(id, NETWORK_LENGTH)), overlays.join(id));
                names.insert(balancer_namespace_name(id), overlays.join(id));
            }
            NetworkKind::Mesh { .. } => {
                let own = PathBuf::from(netns::OWN);
                names.insert(format!("1-{}", id_prefix(id, NETWORK_LENGTH)), own.clone());
                names.insert("ingress_sbox".into(), own);
            }
            NetworkKind::Bridge { .. } | NetworkKind::Direct { .. } => {}
        }
    }
    names
}

/// Returns the name of a network's load balancer namespace.
pub fn balancer_namespace_name(network: &str) -> String {
    format!("lb_{}", id_prefix(network, BALANCER_LENGTH))
}

fn id_prefix(id: &str, length: usize) -> &str {
    id.get(..length).unwrap_or(id)
}

/// Makes `directory` contain exactly these namespaces, and removes it when there are none. The entries are bind mounts
/// instead of symlinks, so that a container given the directory can enter them too.
///
/// # Errors
/// An entry cannot be created or removed; the other entries are still updated.
pub fn reconcile_namespace_mounts(directory: &Path, names: &BTreeMap<String, PathBuf>) -> io::Result<()> {
    let present = match fs::read_dir(directory) {
        Ok(entries) => entries.collect::<io::Result<Vec<_>>>()?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        Err(error) => return Err(error),
    };
    let exists = !present.is_empty() || directory.exists();
    let mut failures = Vec::new();
    for entry in present {
        let target = entry.file_name().to_str().and_then(|name| names.get(name));
        if !target.is_some_and(|target| netns::is_same_namespace(target, &entry.path())) {
            failures.extend(netns::NetworkNamespace::remove(&entry.path()).err());
        }
    }
    if names.is_empty() && exists {
        failures.extend(fs::remove_dir(directory).err());
    } else if !names.is_empty() {
        fs::create_dir_all(directory)?;
    }
    for (name, target) in names {
        let path = directory.join(name);
        // Skip namespaces that have not been created yet.
        if target.exists() && !netns::is_same_namespace(target, &path) {
            failures.extend(netns::bind_mount_namespace(target, &path).err());
        }
    }
    failures.into_iter().next().map_or(Ok(()), Err)
}

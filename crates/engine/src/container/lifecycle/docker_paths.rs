//! Lets the install commands of tools for Docker work on a host without it. They bind-mount Docker's socket and parts
//! of its data root, and get skep's instead.

use super::ContainerLifecycle;
use skep_os::lock_ignoring_poison;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

const DOCKER_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];
const DOCKER_DATA_ROOT: &str = "/var/lib/docker";
/// The directories of the data root that have Docker's layout. The others hold the swarm's keys, among other things.
const SHARED_DIRECTORIES: [&str; 2] = ["containers", "volumes"];

impl ContainerLifecycle {
    /// Returns skep's counterpart of a bind mount's source, if that is a path of Docker's which this host lacks.
    pub(super) fn substitute_docker_path(&self, source: &str) -> Option<String> {
        let counterpart = if DOCKER_SOCKETS.iter().any(|socket| Path::new(socket) == Path::new(source)) {
            // An earlier `-v` may have made a directory there.
            let is_socket = Path::new(source).metadata().is_ok_and(|found| found.file_type().is_socket());
            lock_ignoring_poison(&self.api_socket).clone().filter(|_| !is_socket)
        } else {
            let has_dockers_data =
                || SHARED_DIRECTORIES.iter().any(|name| Path::new(DOCKER_DATA_ROOT).join(name).exists());
            in_data_root(&self.config.data_root, source).filter(|_| !has_dockers_data())
        };
        counterpart.map(|path| path.to_string_lossy().into_owned())
    }
}

fn in_data_root(data_root: &Path, source: &str) -> Option<PathBuf> {
    let below = Path::new(source).strip_prefix(DOCKER_DATA_ROOT).ok().filter(|_| !source.contains(".."))?;
    SHARED_DIRECTORIES.iter().any(|directory| below.starts_with(directory)).then(|| data_root.join(below))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_volumes_and_containers_are_taken_from_the_data_root() {
        let find = |source| in_data_root(Path::new("/srv/skep"), source);
        assert_eq!(find("/var/lib/docker/volumes/v1/_data"), Some("/srv/skep/volumes/v1/_data".into()));
        for other in ["/var/lib/docker", "/var/lib/docker/swarm", "/var/lib/docker/volumes/..", "/var/lib/docker2"] {
            assert_eq!(find(other), None, "{other}");
        }
    }
}

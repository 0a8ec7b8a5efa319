//! Resolves conflicts between bind mounts and device nodes. Libcontainer creates the nodes after the mounts, and fails
//! if a path exists, as with `-v /dev/urandom:/dev/random` or `--privileged -v /dev/net/tun:/dev/net/tun`.

use libcontainer::oci_spec::runtime::{LinuxDevice, LinuxDeviceType, Mount, Spec};
use libcontainer::rootfs::utils::{default_devices, is_bind};
use std::os::unix::fs::{FileTypeExt, MetadataExt};

/// Lets each bind mount win over the device node at its place. What the container may access does not change.
pub(crate) fn prefer_mounts_to_devices(spec: &mut Spec) {
    let mut devices = spec.linux().as_ref().and_then(|linux| linux.devices().clone()).unwrap_or_default();
    let before = devices.clone();
    let Some(mounts) = spec.mounts_mut() else { return };
    devices.retain(|device| !mounts.iter().any(|mount| provides(mount, device)));
    // A default node cannot be left out, only replaced by another node.
    let replaced = mounts.extract_if(.., |mount| as_default_node(mount).is_some());
    devices.extend(replaced.filter_map(|mount| as_default_node(&mount)));
    if let Some(linux) = spec.linux_mut().as_mut().filter(|_| devices != before) {
        linux.set_devices(Some(devices));
    }
}

fn provides(mount: &Mount, device: &LinuxDevice) -> bool {
    let Some(source) = mount.source().as_ref().filter(|_| is_bind(mount)) else { return false };
    let rest = device.path().strip_prefix(mount.destination());
    rest.is_ok_and(|rest| rest.as_os_str().is_empty() || source.join(rest).exists())
}

/// Returns the node that is equivalent to `mount`, if that binds a character device to a default node's path.
fn as_default_node(mount: &Mount) -> Option<LinuxDevice> {
    let mut node = default_devices().into_iter().find(|node| is_bind(mount) && node.path() == mount.destination())?;
    let source = mount.source().as_ref()?.metadata().ok().filter(|source| source.file_type().is_char_device())?;
    node.set_typ(LinuxDeviceType::C).set_file_mode(Some(source.mode() & 0o777));
    node.set_major(rustix::fs::major(source.rdev()).into()).set_minor(rustix::fs::minor(source.rdev()).into());
    Some(node)
}

//! Conversions for the API types `Mount` (the `--mount` form, used by both containers and services) and `MountPoint`.

use super::{FromModel, IntoModel, reject_unsupported_fields, unsupported_field_error};
use skep_api_types::mount::{BindOptions, Driver, ImageOptions, Mount, MountPoint, TmpfsOptions, VolumeOptions};
use skep_model::container::{BindRecursion, Mount as ModelMount, MountKind, MountPoint as ModelMountPoint};
use skep_model::stored::UnknownFields;
use skep_model::{Error, Result};

/// Whether `mount` is a bind mount whose host path must be created if it is missing. The engine creates missing paths
/// only for mounts given as `source:target` strings in `HostConfig.Binds`.
pub(crate) fn should_create_bind_source(mount: &Mount) -> bool {
    mount.kind == "bind" && mount.bind_options.as_ref().is_some_and(|options| options.create_mountpoint)
}

/// Converts a bind mount to the short form `source:target:options`.
///
/// # Errors
/// A path contains a colon, which the short form cannot represent.
pub(crate) fn mount_to_bind_string(mut bind: Mount) -> Result<String> {
    if let Some(options) = &mut bind.bind_options {
        options.create_mountpoint = false;
    }
    let mount = bind.into_model()?;
    if mount.source.contains(':') || mount.target.contains(':') {
        return Err(Error::invalid("a bind with CreateMountpoint cannot have a colon in its paths"));
    }
    let mut options = vec![if mount.readonly { "ro" } else { "rw" }.to_owned()];
    if !mount.propagation.is_empty() {
        options.push(mount.propagation);
    }
    Ok(format!("{}:{}:{}", mount.source, mount.target, options.join(",")))
}

impl IntoModel for Mount {
    type Model = ModelMount;

    /// Converts to the model type.
    ///
    /// # Errors
    /// 400 with Docker's message for conflicting options, 501 for unsupported mount types.
    fn into_model(self) -> Result<ModelMount> {
        let kind = match self.kind.as_str() {
            "bind" => MountKind::Bind,
            "volume" | "" => MountKind::Volume,
            "tmpfs" => MountKind::Tmpfs,
            "image" => MountKind::Image,
            "npipe" | "cluster" => return Err(unsupported_field_error(&format!("mount type {:?}", self.kind))),
            other => return Err(Error::invalid(format!("mount type unknown: {other:?}"))),
        };
        let invalid = |why: &str| Err(Error::invalid(format!("invalid mount config for type {:?}: {why}", self.kind)));
        if self.target.is_empty() {
            return invalid("field Target must not be empty");
        }
        let misplaced = [
            ("BindOptions", self.bind_options.is_some(), MountKind::Bind),
            ("VolumeOptions", self.volume_options.is_some(), MountKind::Volume),
            ("TmpfsOptions", self.tmpfs_options.is_some(), MountKind::Tmpfs),
            ("ImageOptions", self.image_options.is_some(), MountKind::Image),
        ];
        if let Some((field, ..)) = misplaced.iter().find(|(_, set, owner)| *set && *owner != kind) {
            return invalid(&format!("field {field} must not be specified"));
        }
        match kind {
            MountKind::Bind | MountKind::Image if self.source.is_empty() => {
                return invalid("field Source must not be empty");
            }
            MountKind::Tmpfs if !self.source.is_empty() => return invalid("field Source must not be specified"),
            MountKind::Bind | MountKind::Tmpfs | MountKind::Volume | MountKind::Image => {}
        }
        reject_unsupported_fields(&[("ClusterOptions", self.cluster_options.is_some())])?;
        let bind = self.bind_options.unwrap_or_default();
        reject_unsupported_fields(&[("BindOptions.CreateMountpoint", bind.create_mountpoint)])?;
        if bind.read_only_force_recursive && (bind.read_only_non_recursive || bind.non_recursive) {
            return invalid("ReadOnlyForceRecursive conflicts with the other options");
        }
        let reach = match (bind.non_recursive, bind.read_only_non_recursive) {
            (true, _) => BindRecursion::Alone,
            (false, true) => BindRecursion::WritableBelow,
            (false, false) => BindRecursion::Whole,
        };
        validate_propagation_mode(&bind.propagation)?;
        let volume = self.volume_options.unwrap_or_default();
        if leaves_its_root(&volume.subpath) {
            return invalid("subpath must be a relative path within the volume");
        }
        let driver = volume.driver_config.unwrap_or_default();
        let tmpfs = self.tmpfs_options.unwrap_or_default();
        let image = self.image_options.unwrap_or_default();
        let Ok(tmpfs_size_bytes) = u64::try_from(tmpfs.size_bytes) else {
            return Err(Error::invalid("TmpfsOptions.SizeBytes cannot be negative"));
        };
        Ok(ModelMount {
            kind,
            source: self.source,
            target: self.target,
            readonly: self.read_only,
            propagation: bind.propagation,
            volume_no_copy: volume.no_copy,
            volume_labels: volume.labels,
            volume_driver: driver.name,
            volume_options: driver.options,
            volume_subpath: if kind == MountKind::Image { image.subpath } else { volume.subpath },
            tmpfs_size_bytes,
            tmpfs_mode: tmpfs.mode,
            tmpfs_options: tmpfs.options.iter().map(|words| words.join("=")).collect(),
            reach,
            unknown: UnknownFields::NONE,
        })
    }
}

impl FromModel for Mount {
    type Model = ModelMount;

    fn from_model(mount: &ModelMount) -> Self {
        let (in_volume, in_image) = match mount.kind {
            MountKind::Image => (String::new(), mount.volume_subpath.clone()),
            _ => (mount.volume_subpath.clone(), String::new()),
        };
        let bind = BindOptions {
            propagation: mount.propagation.clone(),
            non_recursive: mount.reach == BindRecursion::Alone,
            read_only_non_recursive: mount.reach == BindRecursion::WritableBelow,
            ..BindOptions::default()
        };
        let driver = Driver { name: mount.volume_driver.clone(), options: mount.volume_options.clone() };
        let volume = VolumeOptions {
            no_copy: mount.volume_no_copy,
            labels: mount.volume_labels.clone(),
            subpath: in_volume,
            driver_config: none_if_default(driver),
        };
        let tmpfs = TmpfsOptions {
            size_bytes: i64::try_from(mount.tmpfs_size_bytes).unwrap_or(i64::MAX),
            mode: mount.tmpfs_mode,
            options: mount.tmpfs_options.iter().map(|text| text.splitn(2, '=').map(str::to_owned).collect()).collect(),
        };
        Self {
            kind: mount_type_name(mount.kind).into(),
            source: mount.source.clone(),
            target: mount.target.clone(),
            read_only: mount.readonly,
            bind_options: none_if_default(bind),
            volume_options: none_if_default(volume),
            tmpfs_options: none_if_default(tmpfs),
            image_options: none_if_default(ImageOptions { subpath: in_image }),
            ..Self::default()
        }
    }
}

/// Whether a relative path climbs above the directory that it starts in.
fn leaves_its_root(path: &str) -> bool {
    let step = |depth: usize, name: &str| match name {
        "" | "." => Some(depth),
        ".." => depth.checked_sub(1),
        _ => Some(depth + 1),
    };
    path.split('/').try_fold(0, step).is_none()
}

fn none_if_default<T: Default + PartialEq>(value: T) -> Option<T> {
    (value != T::default()).then_some(value)
}

fn mount_type_name(kind: MountKind) -> &'static str {
    match kind {
        MountKind::Bind => "bind",
        MountKind::Volume => "volume",
        MountKind::Tmpfs => "tmpfs",
        MountKind::Image => "image",
    }
}

fn validate_propagation_mode(text: &str) -> Result<()> {
    match text {
        "" | "private" | "rprivate" | "shared" | "rshared" | "slave" | "rslave" => Ok(()),
        other => Err(Error::invalid(format!("invalid propagation mode: {other}"))),
    }
}

impl FromModel for MountPoint {
    type Model = ModelMountPoint;

    fn from_model(point: &ModelMountPoint) -> Self {
        Self {
            kind: mount_type_name(point.kind).into(),
            name: if point.kind == MountKind::Image { point.source.clone() } else { point.name.clone() },
            source: point.source.clone(),
            destination: point.destination.clone(),
            driver: point.driver.clone(),
            mode: point.mode.clone(),
            rw: point.rw,
            propagation: point.propagation.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn read(value: serde_json::Value) -> Result<ModelMount> {
        serde_json::from_value::<Mount>(value).unwrap().into_model()
    }

    #[test]
    fn every_kind_round_trips() {
        for wire in [
            json!({"Type": "bind", "Source": "/a", "Target": "/b", "ReadOnly": true, "BindOptions": {"Propagation": "rshared"}}),
            json!({"Type": "volume", "Source": "v", "Target": "/b", "VolumeOptions": {"NoCopy": true, "Labels": {"a": "b"}, "Subpath": "s", "DriverConfig": {"Name": "local", "Options": {"o": "p"}}}}),
            json!({"Type": "volume", "Target": "/anonymous"}),
            json!({"Type": "tmpfs", "Target": "/t", "TmpfsOptions": {"SizeBytes": 1024, "Mode": 448}}),
            json!({"Type": "tmpfs", "Target": "/t", "TmpfsOptions": {"Options": [["exec"], ["uid", "5"]]}}),
            json!({"Type": "bind", "Source": "/a", "Target": "/b", "BindOptions": {"NonRecursive": true}}),
            json!({"Type": "image", "Source": "busybox", "Target": "/b", "ImageOptions": {"Subpath": "bin"}}),
        ] {
            assert_eq!(serde_json::to_value(Mount::from_model(&read(wire.clone()).unwrap())).unwrap(), wire);
        }
    }

    #[test]
    fn contradictions_are_refused() {
        for bad in [
            json!({"Type": "bind", "Target": "/b"}),
            json!({"Type": "image", "Target": "/b"}),
            json!({"Type": "bind", "Source": "/a"}),
            json!({"Type": "tmpfs", "Source": "x", "Target": "/b"}),
            json!({"Type": "volume", "Target": "/b", "BindOptions": {}}),
            json!({"Type": "bind", "Source": "/a", "Target": "/b", "BindOptions": {"Propagation": "x"}}),
            json!({"Type": "what", "Target": "/b"}),
            json!({"Type": "npipe", "Source": "a", "Target": "/b"}),
            json!({"Type": "tmpfs", "Target": "/b", "TmpfsOptions": {"SizeBytes": -1}}),
        ] {
            assert!(read(bad.clone()).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_bind_that_creates_its_source_takes_the_short_form() {
        let wire = json!({"Type": "bind", "Source": "/a", "Target": "/b", "ReadOnly": true,
            "BindOptions": {"CreateMountpoint": true, "Propagation": "rslave"}});
        let mount: Mount = serde_json::from_value(wire).unwrap();
        assert!(should_create_bind_source(&mount));
        assert_eq!(mount_to_bind_string(mount).unwrap(), "/a:/b:ro,rslave");
    }
}

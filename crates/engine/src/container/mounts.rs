//! Parses and validates requested mounts, without side effects.

use crate::volume::driver::check_volume_name;
use skep_fs::normalize_absolute_path;
use skep_model::container::{BindRecursion, ContainerConfig, ContainerInfo, HostConfig, Mount, MountKind};
use skep_model::{Error, Result};
use std::collections::{BTreeMap, BTreeSet};

/// A validated mount request.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct MountRequest {
    pub(crate) kind: MountKind,
    /// Host path, image or volume name; empty for an anonymous volume.
    pub(crate) source: String,
    pub(crate) target: String,
    pub(crate) rw: bool,
    /// The mount options as the user wrote them.
    pub(crate) mode: String,
    pub(crate) propagation: String,
    pub(crate) no_copy: bool,
    /// Whether a missing host directory is created (`-v`) rather than rejected (`--mount`).
    pub(crate) create_source: bool,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) driver: String,
    pub(crate) options: BTreeMap<String, String>,
    pub(crate) subpath: String,
    pub(crate) reach: BindRecursion,
    /// Whether it is only the image's `VOLUME`, or `-v` with just a target, which an inherited mount replaces.
    pub(crate) is_fallback: bool,
}

/// Returns the volumes that may be removed with a container. An anonymous volume that the user has named is not among
/// them: that is how people get at the data of an earlier container.
pub(crate) fn volumes_not_named_by_user(info: &ContainerInfo) -> Vec<String> {
    let is_named = |name: &str| {
        info.host.mounts.iter().any(|mount| mount.source == name)
            || info.host.binds.iter().any(|bind| bind.split(':').next() == Some(name))
    };
    let volumes = info.mounts.iter().filter(|point| point.kind == MountKind::Volume && !is_named(&point.name));
    volumes.map(|point| point.name.clone()).collect()
}

/// Returns all mounts requested for a container: `-v` and `--mount` first, then the image's volumes.
///
/// # Errors
/// A mount is malformed, incomplete or duplicated. The messages match Docker's.
pub(crate) fn collect_mount_requests(config: &ContainerConfig, host: &HostConfig) -> Result<Vec<MountRequest>> {
    let mut out = Vec::new();
    for bind in &host.binds {
        let request = parse_bind_spec(bind)?;
        let driver = if request.kind == MountKind::Volume { host.volume_driver.clone() } else { String::new() };
        out.push(MountRequest { driver, ..request });
    }
    for mount in &host.mounts {
        if let Some(request) = validate_mount(mount)? {
            out.push(request);
        }
    }
    for target in host.tmpfs.keys() {
        validate_mount_target("tmpfs", target)?;
    }
    let mut seen = BTreeSet::new();
    let tmpfs_mounts = host.mounts.iter().filter(|m| m.kind == MountKind::Tmpfs).map(|m| &m.target);
    for target in out.iter().map(|request| &request.target).chain(tmpfs_mounts).chain(host.tmpfs.keys()) {
        if !seen.insert(normalize_absolute_path(target)) {
            return Err(Error::invalid(format!("Duplicate mount point: {target}")));
        }
    }
    for target in &config.volumes {
        validate_mount_target("volume", target)?;
        if seen.insert(normalize_absolute_path(target)) {
            let driver = host.volume_driver.clone();
            out.push(MountRequest {
                kind: MountKind::Volume,
                target: normalize_absolute_path(target),
                rw: true,
                driver,
                is_fallback: true,
                ..MountRequest::default()
            });
        }
    }
    Ok(out)
}

/// Parses `source:target[:options]`, or just `target` for an anonymous volume.
pub(super) fn parse_bind_spec(text: &str) -> Result<MountRequest> {
    let bad = || Error::invalid(format!("invalid volume specification: '{text}'"));
    let parts: Vec<&str> = text.split(':').collect();
    let (source, target, mode) = match parts[..] {
        [target] => ("", target, ""),
        [source, target] => (source, target, ""),
        [source, target, mode] => (source, target, mode),
        _ => return Err(bad()),
    };
    if target.is_empty() || (parts.len() > 1 && source.is_empty()) {
        return Err(bad());
    }
    if normalize_absolute_path(target) == "/" {
        return Err(Error::invalid(format!(
            "invalid volume specification: '{text}': invalid mount config for type \"bind\": invalid specification: destination can't be '/'"
        )));
    }
    let is_path = source.starts_with('/');
    let kind = if is_path { MountKind::Bind } else { MountKind::Volume };
    validate_mount_target(mount_type_name(kind), target)
        .map_err(|error| error.context(format!("invalid volume specification: '{text}'")))?;
    if !is_path && !source.is_empty() {
        check_volume_name(source)?;
    }
    let mut request = MountRequest {
        kind,
        source: if is_path { normalize_absolute_path(source) } else { source.to_owned() },
        target: normalize_absolute_path(target),
        rw: true,
        mode: mode.to_owned(),
        create_source: true,
        ..MountRequest::default()
    };
    apply_mode(&mut request, mode)?;
    Ok(request)
}

fn apply_mode(request: &mut MountRequest, mode: &str) -> Result<()> {
    let is_path = request.kind == MountKind::Bind;
    for option in mode.split(',').filter(|option| !option.is_empty()) {
        match option {
            "rw" => {}
            "ro" | "readonly" => request.rw = false,
            "nocopy" if !is_path => request.no_copy = true,
            "z" | "Z" | "delegated" | "cached" | "consistent" => {}
            option if is_path && is_propagation_mode(option) => request.propagation = option.to_owned(),
            _ => return Err(Error::invalid(format!("invalid mode: {mode}"))),
        }
    }
    Ok(())
}

/// Parses `container[:options]` of `--volumes-from`. Returns the container, and whether its mounts may be written.
pub(crate) fn parse_volumes_from(text: &str) -> Result<(&str, bool)> {
    let (container, mode) = text.split_once(':').unwrap_or((text, ""));
    let mut request = MountRequest { kind: MountKind::Volume, rw: true, ..MountRequest::default() };
    apply_mode(&mut request, mode)?;
    Ok((container, request.rw))
}

pub(crate) fn has_tmpfs_at(host: &HostConfig, path: &str) -> bool {
    let long = host.mounts.iter().filter(|mount| mount.kind == MountKind::Tmpfs).map(|mount| &mount.target);
    long.chain(host.tmpfs.keys()).any(|target| normalize_absolute_path(target) == path)
}

fn validate_mount(mount: &Mount) -> Result<Option<MountRequest>> {
    let kind = mount_type_name(mount.kind);
    validate_mount_target(kind, &mount.target)?;
    let invalid = |why: &str| Error::invalid(format!("invalid mount config for type \"{kind}\": {why}"));
    match mount.kind {
        MountKind::Tmpfs => return Ok(None),
        MountKind::Bind => {
            if mount.source.is_empty() {
                return Err(invalid("field Source must not be empty"));
            }
            if !mount.source.starts_with('/') {
                return Err(invalid(&format!("invalid mount path: '{}' mount path must be absolute", mount.source)));
            }
            if !mount.propagation.is_empty() && !is_propagation_mode(&mount.propagation) {
                return Err(invalid(&format!("invalid propagation mode: {}", mount.propagation)));
            }
        }
        MountKind::Image if mount.source.is_empty() => return Err(invalid("field Source must not be empty")),
        MountKind::Image => {}
        MountKind::Volume if !mount.source.is_empty() => check_volume_name(&mount.source)?,
        MountKind::Volume => {}
    }
    Ok(Some(MountRequest {
        kind: mount.kind,
        source: mount.source.clone(),
        target: normalize_absolute_path(&mount.target),
        rw: !mount.readonly,
        mode: String::new(),
        propagation: mount.propagation.clone(),
        no_copy: mount.volume_no_copy,
        create_source: false,
        labels: mount.volume_labels.clone(),
        driver: mount.volume_driver.clone(),
        options: mount.volume_options.clone(),
        subpath: mount.volume_subpath.clone(),
        reach: mount.reach,
        is_fallback: false,
    }))
}

fn validate_mount_target(kind: &str, target: &str) -> Result<()> {
    if target.starts_with('/') && !target.contains('\0') {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "invalid mount config for type \"{kind}\": invalid mount path: '{target}' mount path must be absolute"
    )))
}

fn mount_type_name(kind: MountKind) -> &'static str {
    match kind {
        MountKind::Bind => "bind",
        MountKind::Volume => "volume",
        MountKind::Tmpfs => "tmpfs",
        MountKind::Image => "image",
    }
}

pub(crate) fn is_propagation_mode(text: &str) -> bool {
    matches!(text, "private" | "rprivate" | "shared" | "rshared" | "slave" | "rslave")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_error(bind: &str, text: &str) {
        let error = parse_bind_spec(bind).unwrap_err();
        assert!(error.message.contains(text), "{bind}: {}", error.message);
    }

    #[test]
    fn binds_and_volumes_parse() {
        let bind = parse_bind_spec("/a/../b:/c/:ro,z").unwrap();
        assert_eq!(
            (bind.kind, bind.source.as_str(), bind.target.as_str(), bind.rw),
            (MountKind::Bind, "/b", "/c", false)
        );
        let volume = parse_bind_spec("data:/d:nocopy").unwrap();
        assert_eq!((volume.kind, volume.no_copy, volume.rw), (MountKind::Volume, true, true));
        assert_eq!(parse_bind_spec("/d").unwrap().kind, MountKind::Volume);
    }

    #[test]
    fn malformed_binds_are_distinguished() {
        check_error("", "invalid volume specification: ''");
        check_error("a:b:c:d", "invalid volume specification");
        check_error("/a:b", "mount path must be absolute");
        check_error("/a:/", "destination can't be '/'");
        check_error("a/b:/c", "includes invalid characters for a local volume name");
        check_error("/a:/b:nonsense", "invalid mode: nonsense");
    }

    #[test]
    fn a_target_is_used_once_and_an_image_volume_yields() {
        let host = HostConfig { binds: vec!["aa:/x".into(), "bb:/x/".into()], ..Default::default() };
        let error = collect_mount_requests(&ContainerConfig::default(), &host).unwrap_err();
        assert_eq!(error.message, "Duplicate mount point: /x");
        let host = HostConfig { binds: vec!["data:/x".into()], ..Default::default() };
        let config = ContainerConfig { volumes: ["/x".to_owned(), "/y".to_owned()].into(), ..Default::default() };
        let found = collect_mount_requests(&config, &host).unwrap();
        assert_eq!(found.len(), 2);
        assert_eq!(found[1].source, "");
    }
}

//! Applies the labels with which `skep deploy` describes a task's mounts. Does no I/O.

use skep_model::container::{ContainerSpec, InjectedFile, MountKind};
use skep_model::project_paths::{PathKind, SPEC_VERSION_LABEL, labelled_paths, target_of_piece};

/// Joins the pieces of each archive in `spec`, and lets the engine create missing directories of the host.
pub(crate) fn apply_path_labels(spec: &mut ContainerSpec, spec_version: u64) {
    for (target, kind) in labelled_paths(&spec.config.labels.clone()) {
        if kind == PathKind::Host {
            allow_missing_source(spec, target);
            continue;
        }
        let mut pieces: Vec<InjectedFile> =
            spec.files.extract_if(.., |file| target_of_piece(&file.target) == Some(target)).collect();
        pieces.sort_by(|first, second| first.target.cmp(&second.target));
        let mut archive = InjectedFile { target: target.into(), archive_kind: Some(kind), ..InjectedFile::default() };
        for mut piece in pieces {
            archive.data.append(&mut piece.data);
        }
        spec.files.push(archive);
        spec.config.labels.insert(SPEC_VERSION_LABEL.into(), spec_version.to_string());
    }
}

/// The engine creates a source only for the short form of a bind mount, in which a path cannot have a colon.
fn allow_missing_source(spec: &mut ContainerSpec, target: &str) {
    let found = spec.host.mounts.extract_if(.., |mount| {
        let has_short_form = mount.source.starts_with('/') && !mount.source.contains(':') && !target.contains(':');
        mount.kind == MountKind::Bind && mount.target == target && has_short_form
    });
    for mount in found {
        let access = if mount.readonly { "ro" } else { "rw" };
        let bind = format!("{}:{target}:{access},{}", mount.source, mount.propagation);
        spec.host.binds.push(bind.trim_end_matches(',').to_owned());
    }
}

//! Finds the volumes that each task gets empty. No backup or fork has them, and a database in one would pass a drill.

use super::seal::{is_left_out, replacements_of};
use super::source::Source;
use crate::{Error, Result, Session};
use skep_api_types::paths::build_query_string;
use skep_api_types::service::ServiceSpec;
use skep_model::project_paths::labelled_paths;
use std::collections::BTreeSet;
use std::path::Path;

/// # Errors
/// A service of `source` has such a volume, without an entry in `fork-replace`.
pub async fn require_no_anonymous_volume(session: &dyn Session, source: &Source) -> Result {
    let mut problems = Vec::new();
    for spec in source.services.iter().map(|it| &it.spec).filter(|spec| !is_left_out(spec) && !spec.mode.is_job()) {
        let query = build_query_string(&[("image", spec.task_template.image())]);
        // Without its image, the service fails the drill anyway, and with a better reason.
        let of_image = session.get(&format!("/skep/images/volumes{query}")).await.unwrap_or_default();
        for target in anonymous_targets(spec, of_image)? {
            problems.push(format!(
                "service {} has an anonymous volume at {target}, which no backup or fork has: mount a named volume there, or \
                 give the service the setting fork-replace: {target}=empty",
                spec.name
            ));
        }
    }
    if problems.is_empty() { Ok(()) } else { Err(Error::new(problems.join("\n"))) }
}

/// `targets` has the `VOLUME` paths of the service's image.
fn anonymous_targets(spec: &ServiceSpec, mut targets: BTreeSet<String>) -> Result<BTreeSet<String>> {
    let mounts = spec.task_template.mounts();
    let files = spec.task_template.container_spec.iter().flat_map(|container| labelled_paths(&container.labels));
    let covered: Vec<&Path> =
        mounts.iter().map(|mount| Path::new(&mount.target)).chain(files.map(|(target, _)| Path::new(target))).collect();
    targets.retain(|target| !covered.contains(&Path::new(target)));
    targets.extend(mounts.iter().filter(|it| it.kind == "volume" && it.source.is_empty()).map(|it| it.target.clone()));
    let replacements = replacements_of(spec)?;
    targets.retain(|target| replacements.of_mount(target).is_none());
    Ok(targets)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_a_named_volume_or_a_replacement_covers_a_path() {
        let mounts =
            json!([{"Type": "volume", "Source": "data", "Target": "/data"}, {"Type": "volume", "Target": "/own"}]);
        let labels = json!({"skep.fork-replace": "/cache=empty"});
        let spec = json!({"Labels": labels, "TaskTemplate": {"ContainerSpec": {"Mounts": mounts}}});
        let of_image = ["/data/", "/data/db", "/cache"].map(String::from).into();
        let found = anonymous_targets(&serde_json::from_value(spec).unwrap(), of_image).unwrap();
        assert_eq!(Vec::from_iter(found), ["/data/db", "/own"]);
    }
}

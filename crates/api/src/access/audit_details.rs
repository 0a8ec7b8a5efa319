//! Says for the audit log what a request grants or changes. Of what may be secret, only the names appear.

use skep_api_types::access::IdentityRequest;
use skep_api_types::variable::VariableChanges;
use skep_model::service::{ServiceMode, ServiceSpec};
use skep_settings::variables::PIN_PREFIX;
use std::collections::{BTreeMap, BTreeSet};

pub(super) const NO_CHANGE: &str = "no change";

pub(super) fn describe_variables(changes: &VariableChanges) -> String {
    let set = changes.set.keys().map(|name| format!("set {name}"));
    let removed = changes.remove.iter().map(|name| format!("removed {name}"));
    let parts = Vec::from_iter(set.chain(removed).chain(changes.revert.keys().map(|name| format!("reverted {name}"))));
    if changes.dry_run || parts.is_empty() { NO_CHANGE.into() } else { parts.join(", ") }
}

pub(super) fn describe_identity(request: &IdentityRequest) -> String {
    let mut parts = vec![format!("role {}", request.role)];
    for (name, values) in
        [("stacks", &request.stacks), ("forks", &request.forks), ("hosts", &request.hosts), ("ports", &request.ports)]
    {
        parts.extend((!values.is_empty()).then(|| format!("{name} {}", values.join(" "))));
    }
    parts.join(", ")
}

pub(super) fn describe_update(before: &ServiceSpec, after: &ServiceSpec) -> String {
    let old = &before.task.container;
    let new = &after.task.container;
    let mut parts = Vec::new();
    if old.image != new.image || old.image_pin != new.image_pin {
        parts.push(format!("image {}", new.image.split('@').next().unwrap_or_default()));
    }
    match after.mode {
        mode if mode == before.mode => {}
        ServiceMode::Replicated { replicas } => parts.push(format!("replicas {replicas}")),
        _ => parts.push("mode".into()),
    }
    let groups = [
        ("ports", before.endpoint != after.endpoint),
        ("networks", before.task.networks != after.task.networks),
        ("resources", before.task.resources != after.task.resources),
        ("placement", before.task.placement != after.task.placement),
        ("restart policy", before.task.restart != after.task.restart),
        ("logging", before.task.log_driver != after.task.log_driver),
        ("update settings", before.update != after.update || before.rollback != after.rollback),
        ("forced", before.task.force_update != after.task.force_update),
    ];
    parts.extend(groups.iter().filter(|(_, differs)| *differs).map(|(name, _)| (*name).to_owned()));
    let fields = |container| serde_json::to_value(container).and_then(serde_json::from_value).unwrap_or_default();
    for field in changed_keys::<serde_json::Value>(&fields(old), &fields(new)) {
        if !["image", "image_pin", "env", "labels"].contains(&field.as_str()) {
            parts.push(field.replace('_', " "));
        }
    }
    let labels = changed_keys(&old.labels, &new.labels);
    parts.extend(labels.iter().any(|key| !key.starts_with(PIN_PREFIX)).then(|| "labels".to_owned()));
    parts.extend(labels.iter().filter_map(|key| Some(format!("variable {}", key.strip_prefix(PIN_PREFIX)?))));
    parts.extend(changed_keys(&variables(&old.env), &variables(&new.env)).iter().map(|name| format!("env {name}")));
    parts.extend(changed_keys(&before.labels, &after.labels).iter().map(|key| format!("label {key}")));
    if parts.is_empty() { NO_CHANGE.into() } else { parts.join(", ") }
}

fn variables(env: &[String]) -> BTreeMap<String, &String> {
    env.iter().map(|pair| (pair.split('=').next().unwrap_or_default().to_owned(), pair)).collect()
}

fn changed_keys<T: PartialEq>(old: &BTreeMap<String, T>, new: &BTreeMap<String, T>) -> BTreeSet<String> {
    old.keys().chain(new.keys()).filter(|key| old.get(*key) != new.get(*key)).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_update_is_described_without_values_that_may_be_secret() {
        let mut after = ServiceSpec { mode: ServiceMode::Replicated { replicas: 3 }, ..ServiceSpec::default() };
        after.task.container.env.push("PASSWORD=hunter2".into());
        after.task.container.args.push("hunter2".into());
        after.labels.insert("token".into(), "hunter2".into());
        after.task.container.labels.insert(format!("{PIN_PREFIX}COLOUR"), "2".into());
        let expected = "replicas 3, args, variable COLOUR, env PASSWORD, label token";
        assert_eq!(describe_update(&ServiceSpec::default(), &after), expected);
    }
}

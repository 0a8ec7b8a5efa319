//! Notices that someone has undone a part of a release during its rollout. The waits alone would take the healthy tasks
//! of the other version for a success.

use super::Plan;
use crate::requests::list_of_stack;
use crate::specs::comparison::specs_are_equal;
use crate::{Error, Result, Session};
use serde_json::{Value, json};
use skep_api_types::Lossless;
use skep_api_types::service::{Service, ServiceSpec};
use skep_settings::{AUTOSCALE_MAX, FOLLOW_TAG};

pub(super) async fn require_release_intact(session: &dyn Session, plan: &Plan) -> Result {
    for present in list_of_stack::<Service>(session, "services", &plan.stack).await? {
        let name = &present.spec.name;
        let before = plan.before.get(name).map(|before| &**before);
        if plan.change(name).is_some_and(|change| is_undone(before, &change.spec, &present)) {
            return Err(Error::new(format!(
                "service {name} does not run release {}, because another command has changed it or rolled it back",
                plan.number
            )));
        }
    }
    Ok(())
}

/// Warns before the release replaces what someone has changed since it was planned, as during a long migration.
pub(super) fn warn_of_overwritten_change(session: &dyn Session, old: &Lossless<Service>, present: &Lossless<Service>) {
    let labels = &old.spec.labels;
    let changes_by_itself = labels.contains_key(FOLLOW_TAG) || labels.contains_key(AUTOSCALE_MAX);
    if !changes_by_itself && !specs_are_equal(old.spec_json(), present.spec_json()) {
        session.notify(format!(
            "WARNING: service {} was changed after this release was planned. The release replaces that change",
            old.spec.name
        ));
    }
}

/// A further change, such as scaling, undoes nothing.
fn is_undone(before: Option<&Service>, wanted: &ServiceSpec, present: &Service) -> bool {
    let follows_tag = wanted.labels.contains_key(FOLLOW_TAG);
    if !follows_tag && present.spec.task_template.image() != wanted.task_template.image() {
        return true;
    }
    let Some(before) = before else { return false };
    let mut parts = parts_of(&before.spec).into_iter().zip(parts_of(wanted)).zip(parts_of(&present.spec));
    present.update_state().starts_with("rollback") || parts.any(|((old, new), now)| old != new && now == old)
}

/// Returns the parts of a spec that say what the app does, and that the managers store exactly as they get them.
fn parts_of(spec: &ServiceSpec) -> [Value; 6] {
    let container = spec.task_template.container_spec.clone().unwrap_or_default();
    [
        json!(container.command),
        json!(container.args),
        json!(container.env),
        json!(container.labels),
        container.secrets.iter().map(|secret| secret.secret_name.as_str()).collect(),
        container.configs.iter().map(|config| config.config_name.as_str()).collect(),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::decode_test_json;

    fn service(image: &str, env: &[&str], state: &str) -> Service {
        let spec = json!({"TaskTemplate": {"ContainerSpec": {"Image": image, "Env": env}}});
        decode_test_json(json!({"Spec": spec, "UpdateStatus": {"State": state}}))
    }

    #[test]
    fn a_rollback_or_other_code_undoes_a_release_and_an_addition_does_not() {
        let undoes = |present| is_undone(Some(&service("a", &["V=1"], "")), &service("b", &["V=2"], "").spec, &present);
        assert!(!undoes(service("b", &["V=2", "MORE=1"], "completed")));
        assert!(undoes(service("c", &["V=2"], "completed")));
        assert!(undoes(service("b", &["V=1"], "completed")));
        assert!(undoes(service("b", &["V=2"], "rollback_completed")));
    }
}

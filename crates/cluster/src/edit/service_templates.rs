//! Refuses a service spec with a malformed template, because none of its tasks could start.

use super::invalid_argument_error;
use skep_model::Result;
use skep_model::service::{ServiceSpec, TaskSpec};
use skep_model::task_template::has_valid_template_syntax;

/// Checks the syntax of the templates that `before` does not have. Older versions stored malformed templates, and such
/// a service can still be scaled or updated.
///
/// # Errors
/// A new template is malformed. The message does not quote it, because a variable may hold a password.
pub(super) fn validate_new_templates(spec: &ServiceSpec, before: Option<&ServiceSpec>) -> Result<()> {
    let accepted = before.map(|before| malformed_templates(&before.task)).unwrap_or_default();
    let malformed = malformed_templates(&spec.task);
    let Some(template) = malformed.iter().find(|template| !accepted.contains(template)) else { return Ok(()) };
    Err(invalid_argument_error(format!(
        "{} of service {} is not a valid template: correct it, or write {ESCAPED_BRACES} for each literal {{{{",
        template.field, spec.name
    )))
}

/// The template that renders as two opening braces.
const ESCAPED_BRACES: &str = r#"{{"{{"}}"#;

#[derive(PartialEq, Eq)]
struct MalformedTemplate<'a> {
    /// The field, as an error message names it.
    field: String,
    text: &'a str,
}

/// Checks every field that the agent renders.
fn malformed_templates<'a>(task: &'a TaskSpec) -> Vec<MalformedTemplate<'a>> {
    let mut malformed = Vec::new();
    let mut check = |kind: &str, name: &str, text: &'a str| {
        if !has_valid_template_syntax(text) {
            malformed.push(MalformedTemplate { field: format!("{kind} {name}"), text });
        }
    };
    let container = &task.container;
    check("the", "host name", &container.hostname);
    for variable in &container.env {
        check("variable", variable.split_once('=').map_or(variable, |(name, _)| name), variable);
    }
    for mount in &container.mounts {
        check("the source of mount", &mount.target, &mount.source);
        check("mount target", &mount.target, &mount.target);
        for (name, value) in &mount.volume_labels {
            check("volume label", name, value);
        }
        for (name, value) in &mount.volume_options {
            check("volume option", name, value);
        }
    }
    for (name, value) in task.networks.iter().flat_map(|network| &network.driver_opts) {
        check("network option", name, value);
    }
    malformed
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_variable(variable: &str) -> ServiceSpec {
        let mut spec = ServiceSpec { name: "web".into(), ..ServiceSpec::default() };
        spec.task.container.env = vec![variable.to_owned()];
        spec
    }

    #[test]
    fn a_malformed_template_is_refused_without_quoting_it() {
        for variable in ["PASSWORD={{hush}}", "PASSWORD=hush{{", "PASSWORD={{if .Task.ID}}hush"] {
            let message = validate_new_templates(&with_variable(variable), None).unwrap_err().message;
            assert!(message.contains("variable PASSWORD of service web is not a valid template"), "{message}");
            assert!(!message.contains("hush"), "{message}");
        }
        let mut spec = with_variable("A=1");
        spec.task.container.hostname = "{{.Node.Hostname}".into();
        assert!(validate_new_templates(&spec, None).unwrap_err().message.contains("the host name of service web"));
    }

    #[test]
    fn plain_texts_and_valid_templates_are_accepted() {
        let escaped = format!("A={ESCAPED_BRACES}x}}}}");
        for variable in ["A", r#"A={"b":{"c":1}}"#, "A={{slice .Node.Hostname 0 8}}", &escaped] {
            validate_new_templates(&with_variable(variable), None).unwrap();
        }
    }

    #[test]
    fn a_stored_malformed_template_does_not_block_updates() {
        let stored = with_variable("A={{x}}");
        validate_new_templates(&stored, Some(&stored)).unwrap();
        validate_new_templates(&with_variable("A={{y}}"), Some(&stored)).unwrap_err();
    }
}

//! Go templates in host names, environment variables and mounts (`{{.Node.Hostname}}`, `{{.Task.Slot}}`), and in
//! secrets and configs, which may also use `{{env "X"}}`, `{{secret "x"}}` and `{{config "x"}}`.

mod functions;

use skep_gotemplate::{Error as TemplateError, FunctionRegistry, RenderLimits, Template, Value};
use skep_model::id::NodeId;
use skep_model::node::Platform;
use skep_model::task::Task;
use skep_model::task_template::{
    MISSING_FIELD, NO_VALUE, OUTPUT_BYTES_MAX, build_template_map, service_template_value, spec_template_functions,
};
use skep_model::{Error, Result};
use std::collections::BTreeMap;

/// Maximum number of evaluation steps, which bounds the time that a template takes.
const STEPS_MAX: usize = 2_000_000;
/// Prefixes of the template error messages that are safe to show. These messages quote no value and no template text,
/// at most the name of a secret or config.
const PUBLIC_REASONS: [&str; 9] = [
    "error calling env: ",
    "error calling secret: ",
    "error calling config: ",
    "wrong number of args for ",
    "the result is larger than ",
    "more than ",
    "exceeded maximum template depth",
    "unclosed ",
    "unexpected EOF",
];

/// Facts about the node a task runs on.
#[derive(Debug, Clone, Default)]
pub struct NodeTemplateFields {
    pub id: NodeId,
    pub hostname: String,
    pub platform: Platform,
}

/// The values that the template functions `env`, `secret` and `config` can look up by name. Does not implement `Debug`,
/// because it holds secrets.
#[derive(Clone, Default)]
pub(crate) struct TemplateValues {
    pub(crate) env: BTreeMap<String, String>,
    /// The contents of the task's secrets, by their file name in the container.
    pub(crate) secrets: BTreeMap<String, Vec<u8>>,
    pub(crate) configs: BTreeMap<String, Vec<u8>>,
}

/// Where a template comes from. This decides what its error messages may quote, because they end up in the task's
/// status and must not reveal secrets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TemplateOrigin {
    /// The template is part of the task's spec. Such a template cannot read secrets.
    Spec,
    /// The template is the content of a config. Its text is public, but the values that it computes can come from
    /// secrets.
    Config,
    /// The template is the content of a secret. Neither its text nor the values that it computes are public.
    Secret,
}

/// Renders a template in a task's spec.
///
/// # Errors
/// The template is malformed, exceeds a limit, or refers to something that does not exist.
pub(crate) fn expand_spec_template(text: &str, task: &Task, node: &NodeTemplateFields) -> Result<String> {
    if !text.contains("{{") {
        return Ok(text.to_owned());
    }
    render_template(text, TemplateOrigin::Spec, spec_template_functions(), &template_context(task, node))
}

/// Renders a templated secret or config.
///
/// # Errors
/// As for [`expand_spec_template`]. The message never contains the content of a secret.
pub(crate) fn expand_file_template(
    data: &[u8],
    source: TemplateOrigin,
    task: &Task,
    node: &NodeTemplateFields,
    template_values: &TemplateValues,
) -> Result<Vec<u8>> {
    let text = std::str::from_utf8(data).map_err(|_| Error::invalid("the template is not text"))?;
    let functions = functions::file_template_functions(text, template_values);
    render_template(text, source, functions, &template_context(task, node)).map(String::into_bytes)
}

fn render_template(text: &str, source: TemplateOrigin, functions: FunctionRegistry, context: &Value) -> Result<String> {
    let limits = RenderLimits { output_bytes: OUTPUT_BYTES_MAX, steps: STEPS_MAX };
    let template = Template::parse(text, functions).map_err(|error| redact_template_error(&error, source))?;
    let rendered =
        template.render_with_limits(context, limits).map_err(|error| redact_template_error(&error, source))?;
    if rendered.contains(NO_VALUE) && !text.contains(NO_VALUE) {
        return Err(Error::invalid(MISSING_FIELD));
    }
    Ok(rendered)
}

/// Converts a template's error, leaving out the parts that could reveal a secret.
fn redact_template_error(error: &TemplateError, source: TemplateOrigin) -> Error {
    let (stage, line, reason, may_reveal_secret) = match error {
        TemplateError::Parse { line, why } => ("parsing", line, why, source == TemplateOrigin::Secret),
        TemplateError::Execute { line, why, .. } => ("execution", line, why, source != TemplateOrigin::Spec),
    };
    let details = if !may_reveal_secret {
        error.to_string()
    } else if PUBLIC_REASONS.iter().any(|prefix| reason.starts_with(prefix)) {
        format!("line {line}: {reason}")
    } else if reason.ends_with(MISSING_FIELD) {
        format!("line {line}: {MISSING_FIELD}")
    } else {
        format!("line {line} (details are omitted because they could reveal a secret)")
    };
    Error::invalid(format!("template {stage} error: {details}"))
}

fn template_context(task: &Task, node: &NodeTemplateFields) -> Value {
    // Tasks of a global service have no slot number, so the node id is used.
    let slot = if task.api_slot_number() == 0 { task.node_id.to_string() } else { task.api_slot_number().to_string() };
    let service_fields = service_template_value(task.service_id.as_str(), &task.service_name, &task.service_labels);
    let platform = build_template_map([
        ("Architecture", Value::new_string(&node.platform.architecture)),
        ("OS", Value::new_string(&node.platform.os)),
    ]);
    let node_fields = build_template_map([
        ("ID", Value::new_string(node.id.as_str())),
        ("Hostname", Value::new_string(&node.hostname)),
        ("Platform", platform),
    ]);
    let task_fields = build_template_map([
        ("ID", Value::new_string(task.id.as_str())),
        ("Name", Value::new_string(task.container_name())),
        ("Slot", Value::new_string(slot)),
    ]);
    build_template_map([("Service", service_fields), ("Node", node_fields), ("Task", task_fields)])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task() -> Task {
        Task {
            id: "t1".into(),
            service_name: "web".into(),
            service_id: "s1".into(),
            service_labels: BTreeMap::from([("a".to_owned(), "1".to_owned()), ("x.y".to_owned(), "2".to_owned())])
                .into(),
            slot: 3,
            ..Task::default()
        }
    }

    fn node() -> NodeTemplateFields {
        NodeTemplateFields { id: "n1".into(), hostname: "node1".into(), platform: Platform::default() }
    }

    fn check(text: &str, expect: Option<&str>) {
        assert_eq!(expand_spec_template(text, &task(), &node()).ok().as_deref(), expect, "{text}");
    }

    fn render_file(text: &str, source: TemplateOrigin) -> Result<Vec<u8>> {
        let template_values = TemplateValues {
            env: [("PORT".to_owned(), "80".to_owned())].into(),
            secrets: [("pw".to_owned(), b"hush".to_vec()), ("bin".to_owned(), vec![0xff])].into(),
            configs: [("/etc/app".to_owned(), b"{{not again}}".to_vec())].into(),
        };
        expand_file_template(text.as_bytes(), source, &task(), &node(), &template_values)
    }

    fn check_file(text: &str, expect: Result<&str, &str>) {
        match (render_file(text, TemplateOrigin::Config), expect) {
            (Ok(data), Ok(expect)) => assert_eq!(String::from_utf8(data).unwrap(), expect, "{text}"),
            (Err(error), Err(part)) => assert!(error.message.contains(part), "{text}: {error}"),
            (got, expect) => panic!("{text}: {got:?}, not {expect:?}"),
        }
    }

    proptest::proptest! {
        /// Templates come from users: any input must yield a result within the size limit.
        #[test]
        fn any_template_stays_within_the_size_limit(
            text in "\\PC{0,80}",
            pieces in proptest::collection::vec(proptest::sample::select(vec![
                "{{", "}}", ".", ".Task.Slot", ".Service.Labels", " ", "range ", "end", "if ", "else", "else if ", "index ",
                "with ", "$x", ":=", ",", "|", "\"pw\"", "`", "'", "(", ")", "1", "-1", "1e999", "define ", "block ",
                "template ", "{{-", "-}}", "/*", "*/", "printf ", "len ", "slice ", "join ", "and ", "or ", "not ", "eq ",
                "env ", "secret ", "config ", "\u{0}", "\u{fffd}",
            ]), 0..16),
        ) {
            let template_values = TemplateValues { secrets: [("pw".to_owned(), vec![0xff; 10])].into(), ..TemplateValues::default() };
            for template in [text, pieces.concat()] {
                let of_spec = expand_spec_template(&template, &task(), &node());
                let source = TemplateOrigin::Secret;
                let of_file = expand_file_template(template.as_bytes(), source, &task(), &node(), &template_values);
                let lengths = [of_spec.map_or(0, |text| text.len()), of_file.map_or(0, |data| data.len())];
                proptest::prop_assert!(lengths.iter().all(|length| *length <= OUTPUT_BYTES_MAX), "{lengths:?}");
            }
        }
    }

    #[test]
    fn known_placeholders_are_replaced() {
        check("plain", Some("plain"));
        check("", Some(""));
        check("{{.Service.Name}}-{{ .Task.Slot }}-{{.Node.Hostname}}", Some("web-3-node1"));
        check("{{.Task.Name}}", Some("web.3.t1"));
        check("{{index .Service.Labels \"x.y\"}}{{.Service.Labels.a}}", Some("21"));
        check("{{index .Service.Labels \"nosuch\"}}", Some(""));
        check("{{join \"-\" .Service.Name .Task.Slot}}", Some("web-3"));
        check("{{if eq .Task.Slot \"3\"}}third{{else}}other{{end}}", Some("third"));
        check("{{range $key, $value := .Service.Labels}}.{{end}}", Some(".."));
    }

    #[test]
    fn invalid_templates_are_rejected() {
        for bad in [
            "{{.Service.Nme}}",
            "{{printf \"%s\" .Node.Name}}",
            "{{.Service.Labels.nosuch | print}}",
            "{{range .X}}",
            "{{.Service.Name",
            "{{index \"",
            "{{\"{{\"{{",
            "{{nosuch}}",
            "{{env \"PORT\"}}",
            "{{secret \"pw\"}}",
        ] {
            check(bad, None);
        }
    }

    #[test]
    fn files_may_name_environment_and_other_files() {
        check_file("port={{env \"PORT\"}} none={{env \"X\"}}", Ok("port=80 none="));
        check_file("{{.Service.Name}}:{{secret \"pw\"}}", Ok("web:hush"));
        check_file("{{config \"/etc/app\"}}", Ok("{{not again}}"));
        check_file("{{secret \"nosuch\"}}", Err("secret target nosuch not found"));
        check_file("{{secret \"bin\"}}", Err("is not text"));
        check_file("{{secret}}", Err("exactly 1"));
    }

    #[test]
    fn functions_give_the_same_results_as_in_earlier_versions() {
        check("{{urlquery \"a b/c@d?\"}}", Some("a%20b/c@d%3F"));
        check("{{eq .Task.Slot 3}} {{ne .Task.Slot 3}} {{eq 1 1}}", Some("false true true"));
        check("{{eq .Task.Slot \"3\" \"4\"}}", Some("false"));
        check("{{if .Service.Labels.nosuch}}set{{else}}unset{{end}}", Some("unset"));
    }

    #[test]
    fn errors_never_contain_a_secret() {
        for text in ["{{range secret \"pw\"}}{{end}}", "{{secret (secret \"pw\")}}", "{{config (secret \"pw\")}}"] {
            let error = render_file(text, TemplateOrigin::Config).unwrap_err();
            assert!(!error.message.contains("hush"), "{error}");
        }
        for text in ["{{hush}}", "{{.Task.ID.hush}}", "{{$hush}}", "{{len \"hush\" 1}}"] {
            let error = render_file(text, TemplateOrigin::Secret).unwrap_err();
            assert!(!error.message.contains("hush") && error.message.contains("line 1"), "{error}");
        }
        check_file("{{nosuch}}", Err("function \"nosuch\" not defined"));
    }

    #[test]
    fn time_and_size_are_limited() {
        check_file("{{range 1000000000}}{{end}}", Err("steps"));
        check("{{define \"x\"}}{{template \"x\"}}{{end}}{{template \"x\"}}", None);
        check(&"{{range .Service.Labels}}".repeat(20), None);
        check(&format!("{{{{{}", "(".repeat(100_000)), None);
        check(&"{{if 1}}".repeat(100_000), None);
        check_file(&"{{secret \"pw\"}}".repeat(600_000), Err("larger than"));
    }
}

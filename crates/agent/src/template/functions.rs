//! The functions that a templated secret or config may call, in addition to those of a task's spec.

use super::TemplateValues;
use skep_gotemplate::{FunctionRegistry, Value};
use skep_model::task_template::{TemplateFunctionResult, spec_template_functions, string_argument};
use std::collections::BTreeMap;

/// Returns the template functions that are available when rendering a secret or config whose text is `template`.
pub(super) fn file_template_functions(template: &str, values: &TemplateValues) -> FunctionRegistry {
    let mut functions = spec_template_functions();
    let env = values.env.clone();
    functions.add("env", move |arguments| {
        let name = string_argument("env", arguments)?;
        Ok(Value::new_string(env.get(name).map_or("", String::as_str)))
    });
    for (kind, contents) in [("secret", &values.secrets), ("config", &values.configs)] {
        let files = SecretOrConfigLookup::new(kind, contents, template);
        functions.add(kind, move |arguments| files.content_by_target_name(arguments));
    }
    functions
}

/// Implements the template function `secret` or `config`, which returns the content of one of the task's secrets or
/// configs, given its file name in the container.
struct SecretOrConfigLookup {
    kind: &'static str,
    /// The contents of the secrets or configs, by their file name in the container. A content that is not UTF-8 is
    /// `None`.
    contents: BTreeMap<String, Option<Value>>,
    template: String,
}

impl SecretOrConfigLookup {
    fn new(kind: &'static str, contents: &BTreeMap<String, Vec<u8>>, template: &str) -> Self {
        let as_text = |data: &[u8]| std::str::from_utf8(data).ok().map(Value::new_string);
        let contents = contents.iter().map(|(name, data)| (name.clone(), as_text(data))).collect();
        Self { kind, contents, template: template.to_owned() }
    }

    fn content_by_target_name(&self, arguments: &[Value]) -> TemplateFunctionResult {
        let kind = self.kind;
        let name = string_argument(kind, arguments)?;
        match self.contents.get(name) {
            Some(Some(content)) => Ok(content.clone()),
            Some(None) => Err(format!("{kind} target {name} is not text")),
            None if self.template.contains(&format!("\"{name}\"")) => Err(format!("{kind} target {name} not found")),
            // A computed name could be the content of a secret.
            None => Err(format!("{kind} target not found")),
        }
    }
}

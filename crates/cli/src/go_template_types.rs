//! Maps API objects to the Docker client's Go types, for templates.

use serde_json::Value as Json;
use skep_gotemplate::{GoStructTypes, Value};
use std::sync::{Arc, LazyLock};

static SHAPES: LazyLock<GoStructTypes> = LazyLock::new(|| GoStructTypes::parse(include_str!("types.txt")));

/// Converts an API object to a template value of the named Go type, such as `container.InspectResponse`.
pub(crate) fn json_to_go_value(name: &str, json: &Json) -> Value {
    SHAPES.json_to_typed_value(name, json)
}

/// Converts a table row to a value for `--format` templates. The row's `Label` map becomes a method, so that `{{.Label
/// "a"}}` returns the value of the label `a`.
pub(crate) fn row_to_template_value(json: &Json) -> Value {
    let field = |(name, value): (&String, &Json)| {
        let value = match (name.as_str(), value) {
            ("Label", Json::Object(labels)) => make_label_lookup_method(labels.clone()),
            (_, Json::Null) => Value::NilPointer("*any".into()),
            _ => value.into(),
        };
        (name.clone(), value)
    };
    Value::new_table_row_struct("row", json.as_object().into_iter().flatten().map(field))
}

fn make_label_lookup_method(labels: serde_json::Map<String, Json>) -> Value {
    make_template_method(move |name| labels.get(name).map(crate::table_cell::format_cell).unwrap_or_default())
}

/// Returns the implementation of `{{.Label "NAME"}}` for a table's header row. It yields the last part of the name as
/// the column title, such as `owner` for `com.example.owner`.
pub(crate) fn make_label_column_title_method() -> Value {
    make_template_method(|name| name.rsplit('.').next().unwrap_or(name).replace(['-', '_'], " "))
}

fn make_template_method(of: impl Fn(&str) -> String + Send + Sync + 'static) -> Value {
    Value::Method(Arc::new(move |arguments| match arguments {
        [Value::Text(name)] => Ok(Value::from(of(name))),
        _ => Err(format!("wrong number of args for Label: want 1 got {}", arguments.len())),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn every_type_that_is_named_is_declared() {
        assert_eq!(SHAPES.undeclared_struct_names(), Vec::<String>::new());
    }

    #[test]
    fn objects_have_fields_that_the_daemon_leaves_out() {
        let container = json!({"Id": "1", "State": {"Status": "running"}, "Config": {"Env": null}});
        let container = json_to_go_value("container.InspectResponse", &container);
        let template = skep_gotemplate::Template::parse(
            "{{.ID}} {{.State}} {{.Config.Env}} {{.Config.Labels}} {{json .State}} {{len .Mounts}}",
            skep_gotemplate::FunctionRegistry::docker_builtins(),
        );
        assert_eq!(
            template.unwrap().render(&container).unwrap(),
            r#"1 {running false false false false false 0 0    <nil>} [] map[] {"Status":"running"} 0"#
        );
    }
}

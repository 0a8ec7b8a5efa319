//! Hides the values in API responses that readers without the right to change anything must not see.

use serde_json::Value;

const HIDDEN: &str = "(hidden)";

/// Redacts environment variable values, config contents, driver options and the headers that routes send to tasks,
/// which may hold passwords.
pub fn redact_secrets(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(redact_secrets),
        Value::Object(fields) => {
            for (key, value) in fields {
                match (key.as_str(), value) {
                    ("Env", Value::Array(pairs)) => pairs.iter_mut().for_each(|pair| {
                        *pair = format!(
                            "{}={HIDDEN}",
                            pair.as_str().and_then(|pair| pair.split('=').next()).unwrap_or_default()
                        )
                        .into();
                    }),
                    ("EnvTemplates" | "ComposeFiles", texts) => *texts = Value::Null,
                    // Clients decode it as Base64.
                    ("Data", data @ Value::String(_)) => *data = "".into(),
                    ("Options" | "DriverOpts", options) => redact_all_map_values(options),
                    ("LogConfig", log) => log.get_mut("Config").into_iter().for_each(redact_all_map_values),
                    ("Labels", labels) => redact_confidential_settings(labels),
                    (_, inner) => redact_secrets(inner),
                }
            }
        }
        _ => {}
    }
}

fn redact_all_map_values(map: &mut Value) {
    map.as_object_mut().into_iter().flatten().for_each(|(_, value)| *value = HIDDEN.into());
}

fn redact_confidential_settings(labels: &mut Value) {
    for (key, value) in labels.as_object_mut().into_iter().flatten() {
        if skep_settings::all().any(|setting| setting.is_confidential && key.starts_with(setting.label)) {
            *value = HIDDEN.into();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn secret_values_are_hidden_at_any_depth() {
        let mut all = json!([{
            "PreviousSpec": {"Env": ["KEY=s3cret=1"], "Mounts": [{"DriverConfig": {"Options": {"o": "password=s3cret"}}}]},
            "LogConfig": {"Type": "gelf", "Config": {"token": "s3cret"}}, "Spec": {"Data": "s3cret", "Labels": {"Data": "shown"}},
            "Labels": {"skep.https-request-headers@a.test": "Authorization: s3cret"},
        }]);
        redact_secrets(&mut all);
        let text = all.to_string();
        assert!(
            !text.contains("s3cret") && ["KEY=(hidden)", "gelf", "shown"].iter().all(|kept| text.contains(kept)),
            "{text}"
        );
    }
}

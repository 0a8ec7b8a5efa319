//! Converts a project's builds to a `docker buildx bake` file. Does no I/O.

use serde_json::{Map, Value, json};
use skep_compose::{BuildSpec, LocalService};

/// Builds a `docker buildx bake` definition that has one bake target for each service.
pub(super) fn services_to_bake_file(services: &[&LocalService]) -> Value {
    let built = || services.iter().filter_map(|service| Some((&service.key, service.build.as_ref()?)));
    let names: Vec<&String> = built().map(|(key, _)| key).collect();
    let targets: Map<String, Value> =
        built().map(|(key, build)| (key.clone(), build_spec_to_bake_target(build))).collect();
    json!({"group": {"default": {"targets": names}}, "target": targets})
}

fn build_spec_to_bake_target(build: &BuildSpec) -> Value {
    let pairs = |words: &[String]| -> Map<String, Value> {
        let pairs = words.iter().map(|word| word.split_once('=').unwrap_or((word, "")));
        pairs.map(|(key, value)| (key.to_owned(), value.into())).collect()
    };
    let mut contexts = pairs(&build.named_contexts);
    contexts.extend(build.from_services.iter().map(|(name, key)| (name.clone(), format!("target:{key}").into())));
    let dockerfile = if build.dockerfile.is_empty() { "Dockerfile" } else { &build.dockerfile };
    let platforms: Vec<&str> = build.platform.split(',').filter(|platform| !platform.is_empty()).collect();
    let mut target = json!({
        "context": build.context, "dockerfile": dockerfile, "dockerfile-inline": build.inline,
        "args": pairs(&build.arguments), "labels": pairs(&build.labels), "tags": build.tags, "target": build.target,
        "contexts": contexts, "network": build.network, "platforms": platforms, "secret": build.secrets,
        "ssh": build.ssh, "ulimits": build.ulimits, "cache-from": build.cache_from, "cache-to": build.cache_to,
        "no-cache-filter": build.no_cache_filter, "no-cache": build.no_cache, "pull": build.pull,
        "shm-size": build.shm_bytes.map(|bytes| bytes.to_string()), "output": ["type=docker"],
    });
    if build.inline.is_some() {
        target["dockerfile"] = Value::Null;
    }
    let is_said = |value: &Value| match value {
        Value::Null | Value::Bool(false) => false,
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(map) => !map.is_empty(),
        _ => true,
    };
    if let Some(fields) = target.as_object_mut() {
        fields.retain(|_, value| is_said(value));
    }
    target
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_built_is_a_target() {
        let build = BuildSpec {
            context: "/here".into(),
            arguments: vec!["A=1".into()],
            tags: vec!["shop-web".into()],
            from_services: vec![("base".into(), "below".into())],
            ..BuildSpec::default()
        };
        let web = LocalService { key: "web".into(), build: Some(build), ..LocalService::default() };
        let other = LocalService { key: "db".into(), ..LocalService::default() };
        let expect = json!({"group": {"default": {"targets": ["web"]}}, "target": {"web": {
            "context": "/here", "dockerfile": "Dockerfile", "args": {"A": "1"}, "tags": ["shop-web"],
            "contexts": {"base": "target:below"}, "output": ["type=docker"]}}});
        assert_eq!(services_to_bake_file(&[&web, &other]), expect);
    }
}

//! Stacks whose variables the swarm stores.

use crate::common::Memory;
use serde_json::json;
use skep_compose::{ComposeFileInput, DeployLoadOptions, Error, LoadRequest, Project, Stack, TaskEnv, load_for_deploy};

/// The swarm stores `KEY`, `BOTH` and the empty `NONE`.
fn load(text: &str, dotenv: &str) -> Result<(Project, Stack), Error> {
    let request = LoadRequest {
        inputs: vec![ComposeFileInput { path: "/shop/compose.yaml".into(), text: Some(text.into()) }],
        directory: "/shop".into(),
        environment: Default::default(),
        profiles: Vec::new(),
        interpolate: true,
        local: None,
    };
    let stored = json!({"KEY": {"Version": 3}, "BOTH": {"Version": 1}, "NONE": {"Version": 1, "EmptyVersions": [1]}});
    let options = DeployLoadOptions { stored: serde_json::from_value(stored).unwrap(), ..DeployLoadOptions::default() };
    let files = Memory::new(&[("/shop/.env", dotenv), ("/shop/names", "KEY\nOTHER\nRAW='${KEY}'")]);
    let project = load_for_deploy(&request, &options, &files)?;
    project.services_to_build()?;
    let stack = project.to_stack("shop", &files)?;
    Ok((project, stack))
}

#[test]
fn every_form_of_an_environment_keeps_the_reference_and_pins_its_version() {
    for (keys, expected) in [
        ("environment: {A: 'x$KEY', B: '$${KEY}', C: '$$$KEY$$'}", "A=x${KEY} B=$${KEY} C=$$${KEY}$"),
        ("environment: ['A=${KEY:-x}', 'B=${KEY:?}$BOTH', KEY]", "A=${KEY} B=${KEY}local KEY=${KEY}"),
        ("environment: {A: '${KEY:+on}', B: '${NONE:-x}', C: '${OTHER:-$NONE}'}", "A=on B=x C=${NONE}"),
        ("environment: {<<: *shared, B: *one}", "A=${KEY} B=${KEY}"),
        ("extends: z", "Z=${KEY}"),
        ("env_file: names", "KEY=${KEY} RAW=$${KEY}"),
        ("secrets: [named]", ""),
        ("secrets: [inline]", ""),
    ] {
        let text = format!(
            "x-env: &shared {{A: &one $KEY}}\nservices: {{a: {{image: x, {keys}}}, z: {{image: x, environment: [Z=$KEY]}}}}\n\
             secrets: {{named: {{environment: KEY}}, inline: {{content: a$KEY}}}}"
        );
        let (project, mut stack) = load(&text, "KEY=\nBOTH=local").unwrap();
        let container = stack.services[0].spec.container_mut();
        assert_eq!(container.env.join(" "), expected);
        assert_eq!(container.labels["skep.variable.KEY"], "3", "{keys}");
        assert_eq!(project.unset_variables().count(), 0);
        assert_eq!(project.shadowed_variables() == ["BOTH"], keys.contains("BOTH"));
    }
}

#[test]
fn any_other_place_is_refused() {
    for (keys, more, dotenv) in [
        ("command: echo $KEY", "", ""),
        ("ports: ['${KEY:-80}:80']", "", ""),
        ("environment: [$KEY=1]", "", ""),
        ("environment: &env {A: $KEY}, labels: *env", "", ""),
        ("x-skep: {backup: $KEY}", "", ""),
        ("x-skep: {https-secret: s}", "secrets: {s: {environment: KEY}}", ""),
        ("build: {args: [KEY]}", "", ""),
        ("build: {secrets: [s]}", "secrets: {s: {environment: KEY}}", ""),
        ("configs: [c]", "configs: {c: {environment: KEY}}", ""),
        ("", "configs: {c: {content: $KEY}}", ""),
        ("", "", "URL=db://$KEY"),
    ] {
        let error = load(&format!("services: {{a: {{image: x, {keys}}}}}\n{more}"), dotenv).err();
        assert!(format!("{error:?}").contains("stored variable KEY"), "{keys} {more}: {error:?}");
    }
}

#[test]
fn a_later_variable_replaces_a_default_without_the_files() {
    let (project, mut stack) =
        load("services: {a: {image: x, environment: ['A=$HOST/${NEW:-x}', NEW]}}", "HOST=h").unwrap();
    let container = stack.services[0].spec.container_mut();
    let original = container.clone();
    for (stored, expected) in [(json!({"NEW": {"Version": 1}}), "A=h/${NEW} NEW=${NEW}"), (json!({}), "A=h/x NEW")] {
        let stored = serde_json::from_value(stored).unwrap();
        let mut env = TaskEnv::read(container);
        env.apply_templates(&project.env_sources()["a"].env_templates, &stored).unwrap();
        env.write(container, &stored).unwrap();
        assert_eq!(container.env.join(" "), expected);
    }
    assert_eq!(*container, original);
}

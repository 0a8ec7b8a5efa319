//! Stacks that are loaded for `skep deploy`.

use crate::common::Memory;
use skep_compose::{ComposeFileInput, DeployLoadOptions, Error, LoadRequest, Project, load_for_deploy};

fn project(text: &str) -> Result<Project, Error> {
    let request = LoadRequest {
        inputs: vec![ComposeFileInput { path: "/My Shop/compose.yaml".into(), text: Some(text.into()) }],
        directory: "/My Shop".into(),
        environment: Default::default(),
        profiles: Vec::new(),
        interpolate: true,
        local: None,
    };
    load_for_deploy(&request, &DeployLoadOptions::default(), &Memory::new(&[("/My Shop/.env", "HOST=shop.test")]))
}

#[test]
fn a_stack_is_named_and_built_like_a_project_and_may_have_routes() {
    let text = "services:\n  Web: {build: {target: app}, ports: ['$HOST:80/https']}\n  db: {image: postgres}\n";
    let project = project(text).unwrap();
    assert_eq!((project.name(), project.ignored_keys().count()), ("myshop", 0));
    let [web] = &project.services_to_build().unwrap()[..] else { panic!("one service has a build") };
    let build = web.build.as_ref().unwrap();
    assert_eq!([&web.image, &build.context, &build.target], ["myshop-web", "/My Shop", "app"]);
    let stack = project.to_stack(project.name(), &Memory::new(&[])).unwrap();
    let web = stack.services.iter().find(|service| service.key == "Web").unwrap();
    assert_eq!(web.spec.labels["skep.https"], "shop.test:80");
}

#[test]
fn a_mistake_in_a_build_section_is_refused() {
    let error = project("services:\n  web: {build: {dockerfil: x}}\n")
        .unwrap()
        .to_stack("s", &Memory::new(&[]))
        .unwrap_err()
        .to_string();
    assert!(error.contains("did you mean \"dockerfile\""), "{error}");
}

#[test]
fn a_route_setting_has_its_place_in_the_key_or_in_the_value() {
    let text = r#"
services:
  web:
    image: web
    x-skep:
      https_basic_auth@/my_admin: staff
      https-allow: [10.0.0.1, "@${HOST}=10.0.0.2", 10.0.0.3]
      https-response-headers: ["A: b, c", D: e, F: ]
"#;
    let stack = project(text).unwrap().to_stack("shop", &Memory::new(&[])).unwrap();
    let label = |key: &str| &stack.services[0].spec.labels[&format!("skep.https-{key}")];
    assert_eq!(label("basic-auth@/my_admin"), "staff");
    assert_eq!([label("allow"), label("allow@shop.test")], ["10.0.0.1,10.0.0.3", "10.0.0.2"]);
    assert_eq!(label("response-headers"), "A: b, c\nD: e\nF:");
}

#[test]
fn a_label_names_the_secret_that_the_file_means() {
    let text = "services:
  web: {image: web, x-skep: {https-basic-auth: team, https-secret: tls, https-dns: other, https-error-page: sorry}}
secrets: {team: {external: true}, tls: {external: true, name: tls-2}}
configs: {sorry: {content: hello, name: page}}
";
    let stack = project(text).unwrap().to_stack("shop", &Memory::new(&[])).unwrap();
    let label = |key: &str| &stack.services[0].spec.labels[&format!("skep.https-{key}")];
    assert_eq!(["basic-auth", "secret", "dns", "error-page"].map(label), ["/team", "tls-2", "other", "page"]);
}

//! Several files: `-c` twice, `extends`, `include`, `.env`, `env_file`, profiles.

use crate::common::{Memory, project};
use serde_json::{Value, json};
use skep_compose::{ComposeFileInput, LoadRequest, load};

fn container(files: &[(&str, &str)], inputs: &[&str], service: &str) -> Value {
    let project = project(files, inputs, &[("OUT", "outside")]).unwrap_or_else(|error| panic!("{error}"));
    let stack = project.to_stack("s", &Memory::new(files)).unwrap();
    let found = stack.services.into_iter().find(|s| s.key == service).expect("the service is there");
    found.spec.to_json()["TaskTemplate"]["ContainerSpec"].clone()
}

fn refused(files: &[(&str, &str)]) -> String {
    project(files, &[files[0].0], &[]).err().expect("it must be refused").to_string()
}

#[test]
fn later_files_win() {
    let files = [
        ("/p/a.yml", "services: {w: {image: one, environment: [A=1, B=1], command: [x]}}"),
        ("/p/b.yml", "services: {w: {image: two, environment: {B: 2}}, v: {image: three}}"),
    ];
    let w = container(&files, &["/p/a.yml", "/p/b.yml"], "w");
    assert_eq!((&w["Image"], &w["Env"], &w["Args"]), (&json!("two"), &json!(["A=1", "B=2"]), &json!(["x"])));
    assert_eq!(container(&files, &["/p/a.yml", "/p/b.yml"], "v")["Image"], "three");
}

#[test]
fn standard_input_is_a_file_too() {
    let request = LoadRequest {
        inputs: vec![ComposeFileInput { path: "-".into(), text: Some("services: {w: {imag: x}}".into()) }],
        directory: "/p".into(),
        environment: Default::default(),
        profiles: vec![],
        interpolate: true,
        local: None,
    };
    let said = load(&request, &Memory::new(&[])).err().unwrap().to_string();
    assert!(said.starts_with("-:1:16: services.w Additional property imag"), "{said}");
}

#[test]
fn extends_within_and_across_files() {
    let files = [
        (
            "/p/f.yml",
            "services:\n  base: {image: b, environment: {A: 1}}\n  w:\n    extends: base\n    environment: {B: 2}\n  far:\n    extends: {file: sub/other.yml, service: top}\n    user: u\n",
        ),
        (
            "/p/sub/other.yml",
            "services:\n  top: {extends: {service: deep}, env_file: vars.env}\n  deep: {image: d, volumes: ['./data:/d']}\n",
        ),
        ("/p/sub/vars.env", "X=\"1\"\nOUT\n"),
    ];
    let w = container(&files, &["/p/f.yml"], "w");
    assert_eq!((&w["Image"], &w["Env"]), (&json!("b"), &json!(["A=1", "B=2"])));
    let far = container(&files, &["/p/f.yml"], "far");
    assert_eq!(
        (&far["Image"], &far["User"], &far["Env"]),
        (&json!("d"), &json!("u"), &json!(["OUT=outside", "X=\"1\""]))
    );
    assert_eq!(far["Mounts"][0]["Source"], "/p/sub/data");
}

#[test]
fn circles_of_extends_and_include_name_their_chain() {
    let said = refused(&[("/p/f.yml", "services:\n  a: {extends: b, image: x}\n  b: {extends: a}\n")]);
    assert_eq!(said, "extends forms a cycle: a (/p/f.yml) -> b (/p/f.yml) -> a (/p/f.yml)");
    let said = refused(&[
        ("/p/f.yml", "services: {a: {extends: {file: g.yml, service: b}}}"),
        ("/p/g.yml", "services: {b: {extends: {file: f.yml, service: a}}}"),
    ]);
    assert_eq!(said, "extends forms a cycle: a (/p/f.yml) -> b (/p/g.yml) -> a (/p/f.yml)");
    let said = refused(&[("/p/f.yml", "include: [g.yml]"), ("/p/g.yml", "include: [f.yml]")]);
    assert_eq!(said, "include forms a cycle: /p/f.yml -> /p/g.yml -> /p/f.yml");
    let said = refused(&[("/p/f.yml", "services: {a: {extends: {service: nowhere}}}")]);
    assert!(said.contains("cannot extend service \"nowhere\"") && said.starts_with("/p/f.yml:1:16"), "{said}");
    let said = refused(&[("/p/f.yml", "include: [nowhere.yml]")]);
    assert_eq!(said, "open /p/nowhere.yml: no such file or directory");
}

#[test]
fn copies_by_extends_are_limited() {
    let list = vec!["x"; 3000].join(",");
    let mut text = format!("services:\n  base: {{image: x, cap_add: [{list}]}}\n");
    for number in 0..200 {
        text.push_str(&format!("  s{number}: {{extends: base}}\n"));
    }
    assert!(refused(&[("/p/f.yml", &text)]).contains("extends copies more than"));
    let mut text = "services:\n  s0: {image: x}\n".to_owned();
    for number in 1..300 {
        text.push_str(&format!("  s{number}: {{extends: s{}}}\n", number - 1));
    }
    assert!(refused(&[("/p/f.yml", &text)]).contains("more than 64 services extend each other"));
}

#[test]
fn includes_bring_their_directory_and_variables() {
    let files = [
        ("/p/f.yml", "include:\n  - path: sub/one.yml\n  - two.yml\nservices: {w: {image: x, depends_on: [one]}}\n"),
        ("/p/sub/one.yml", "services: {one: {image: 'i:${TAG}', volumes: ['./d:/d', 'v:/v']}}\nvolumes: {v: }\n"),
        ("/p/sub/.env", "TAG=7\n"),
        ("/p/two.yml", "services: {two: {image: t}}\nvolumes: {v: }\n"),
    ];
    let one = container(&files, &["/p/f.yml"], "one");
    assert_eq!((&one["Image"], &one["Mounts"][0]["Source"]), (&json!("i:7"), &json!("/p/sub/d")));
    assert_eq!(container(&files, &["/p/f.yml"], "two")["Image"], "t");
}

#[test]
fn a_file_changes_what_it_includes_and_the_first_included_counts() {
    let files = [
        ("/p/f.yml", "include: [g.yml, h.yml]\nservices: {a: {command: [mine], environment: {B: 2}}}"),
        ("/p/g.yml", "services: {a: {image: g, command: [theirs], environment: {A: 1, B: 1}}}"),
        ("/p/h.yml", "services: {a: {image: h, user: u}}"),
    ];
    let a = container(&files, &["/p/f.yml"], "a");
    assert_eq!((&a["Image"], &a["Args"], &a["User"]), (&json!("g"), &json!(["mine"]), &json!("u")));
    assert_eq!(a["Env"], json!(["A=1", "B=2"]));
}

#[test]
fn a_text_in_utf_16_is_read() {
    let text = "services: {w: {image: 'ä'}}";
    for (mark, order) in [([0xff, 0xfe], u16::to_le_bytes as fn(u16) -> [u8; 2]), ([0xfe, 0xff], u16::to_be_bytes)] {
        let bytes = mark.into_iter().chain(text.encode_utf16().flat_map(order)).collect();
        let files = Memory::of_bytes("/p/f.yml", bytes);
        let request = LoadRequest {
            inputs: vec![ComposeFileInput { path: "/p/f.yml".into(), text: None }],
            directory: "/p".into(),
            environment: Default::default(),
            profiles: vec![],
            interpolate: true,
            local: None,
        };
        let stack = load(&request, &files).unwrap_or_else(|error| panic!("{error}")).to_stack("s", &files).unwrap();
        assert_eq!(stack.services[0].image, "ä");
    }
}

#[test]
fn dotenv_is_weaker_than_the_surroundings() {
    let files = [
        ("/p/f.yml", "services: {w: {image: '${A}-${OUT}-${B:-d}', environment: [A, NONE]}}"),
        ("/p/.env", "A=1\nOUT=no\n"),
    ];
    let w = container(&files, &["/p/f.yml"], "w");
    assert_eq!((&w["Image"], &w["Env"]), (&json!("1-outside-d"), &json!(["A=1", "NONE"])));
    let said = refused(&[("/p/f.yml", "services: {w: {image: \"x${\"}}")]);
    assert!(said.starts_with("/p/f.yml:1:23: invalid interpolation format"), "{said}");
    let said = refused(&[("/p/f.yml", "services: {w: {image: x}}"), ("/p/.env", "\nA=\"x")]);
    assert!(said.starts_with("/p/.env:2: "), "{said}");
    let project = project(&[("/p/f.yml", "services: {w: {image: x, user: '$U$V'}}")], &["/p/f.yml"], &[]).unwrap();
    assert_eq!(project.unset_variables().collect::<Vec<_>>(), ["U", "V"]);
}

#[test]
fn env_files_are_weaker_than_environment() {
    let files = [
        (
            "/p/f.yml",
            "services:\n  w:\n    image: x\n    env_file: [a.env, {path: none.env, required: false}, b.env]\n    environment: {C: 3, OUT: ''}\n",
        ),
        ("/p/a.env", "A=1\nB=1\nC=1\nNOWHERE\n"),
        ("/p/b.env", "B=2\n"),
    ];
    assert_eq!(container(&files, &["/p/f.yml"], "w")["Env"], json!(["A=1", "B=2", "C=3", "OUT=outside"]));
    let said = refused(&[("/p/f.yml", "services: {w: {image: x, env_file: none.env}}")]);
    assert!(said.contains("/p/none.env"), "{said}");
}

#[test]
fn profiles_choose_services() {
    let text = "services: {a: {image: x}, b: {image: x, profiles: [debug]}}";
    let names = |profiles: &[&str], variables: &str| {
        let files = Memory::new(&[("/p/f.yml", text), ("/p/.env", variables)]);
        let request = LoadRequest {
            inputs: vec![ComposeFileInput { path: "/p/f.yml".into(), text: None }],
            directory: "/p".into(),
            environment: Default::default(),
            profiles: profiles.iter().map(|p| (*p).to_owned()).collect(),
            interpolate: true,
            local: None,
        };
        let stack = load(&request, &files).unwrap().to_stack("s", &files).unwrap();
        stack.services.into_iter().map(|service| service.key).collect::<Vec<_>>()
    };
    assert_eq!(names(&[], ""), ["a"]);
    assert_eq!(names(&["debug"], ""), ["a", "b"]);
    assert_eq!(names(&["*"], ""), ["a", "b"]);
    assert_eq!(names(&[], "COMPOSE_PROFILES=x, debug"), ["a", "b"]);
}

#[test]
fn what_is_not_honoured_is_listed() {
    let text = "name: n\nservices: {a: {image: x, build: ., links: [b], container_name: n, networks: {default: {ipv4_address: 1.2.3.4, driver_opts: {a: b}}}}}";
    let project = project(&[("/p/f.yml", text)], &["/p/f.yml"], &[]).unwrap();
    assert_eq!(
        project.ignored_keys().collect::<Vec<_>>(),
        ["build", "container_name", "links", "name", "networks.default.driver_opts", "networks.default.ipv4_address"]
    );
}

#[test]
fn short_forms_with_variables_stay_where_those_are_not_replaced() {
    let files = [
        ("/p/a.yml", "services: {w: {image: x, ports: ['${P:-80}:80', '81:81'], volumes: ['${D:-/x}:/y', 'v:/v']}}"),
        ("/p/b.yml", "services: {w: {ports: ['${Q}:80', '${P:-80}:80']}}"),
    ];
    let request = LoadRequest {
        inputs: files.iter().map(|(path, _)| ComposeFileInput { path: path.into(), text: None }).collect(),
        directory: "/p".into(),
        environment: Default::default(),
        profiles: vec![],
        interpolate: false,
        local: None,
    };
    let yaml = load(&request, &Memory::new(&files)).unwrap_or_else(|error| panic!("{error}")).to_yaml();
    for (line, count) in
        [("- \"${P:-80}:80\"", 1), ("- \"${Q}:80\"", 1), ("- \"${D:-/x}:/y\"", 1), ("published: 81", 1)]
    {
        assert_eq!(yaml.matches(line).count(), count, "{line} in {yaml}");
    }
}

#[test]
fn the_merged_file_reads_back_as_itself() {
    let text = "services:\n  w:\n    image: 'x'\n    command: 'echo \"a: b\"'\n    environment: {A: 'yes', B: \"l1\\nl2\", C: }\n    ports: ['80:80']\n    labels: {'a.b/c': '5'}\n";
    let first = project(&[("/p/f.yml", text)], &["/p/f.yml"], &[]).unwrap().to_yaml();
    let second = project(&[("/p/f.yml", &first)], &["/p/f.yml"], &[]).unwrap().to_yaml();
    assert_eq!(first, second);
    assert!(first.contains("image: x\n") && first.contains("A: \"yes\""), "{first}");
}

#[test]
fn a_stack_passes_over_what_it_does_not_use() {
    let files =
        [("/p/f.yml", "services: {w: {image: x, depends_on: {a: {required: false}, b: {}}, build: {contxt: .}}}")];
    assert_eq!(container(&files, &["/p/f.yml"], "w")["Image"], "x");
    let found = project(&files, &["/p/f.yml"], &[]).unwrap();
    assert_eq!(found.ignored_keys().collect::<Vec<_>>(), ["build", "depends_on.b"]);
}

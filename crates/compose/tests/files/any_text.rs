//! Arbitrary text in a file, a variable or standard input is handled within resource limits and never causes a panic.

use crate::common::Memory;
use proptest::prelude::*;
use skep_compose::{ComposeFileInput, LoadRequest, SingleHostLoadOptions, load};
use std::collections::BTreeMap;
use std::time::Duration;

/// CPU time limit for any input of these tests, generous enough for a slow CPU.
const WORK_MAX: Duration = Duration::from_secs(5);

/// Returns this thread's CPU time, which does not depend on the host's load.
fn work() -> Duration {
    nix::time::clock_gettime(nix::time::ClockId::CLOCK_THREAD_CPUTIME_ID).unwrap().into()
}

fn read(text: &str, dotenv: &str) -> Option<String> {
    let files = Memory::new(&[("/p/.env", dotenv), ("/p/f.yml", text)]);
    let request = |local, interpolate| LoadRequest {
        inputs: vec![ComposeFileInput { path: "/p/f.yml".into(), text: None }],
        directory: "/p".into(),
        environment: BTreeMap::from([("A".to_owned(), "a".repeat(1000)), ("E".to_owned(), String::new())]),
        profiles: vec![],
        interpolate,
        local,
    };
    let as_written = SingleHostLoadOptions {
        keep_paths: true,
        keep_env_files: true,
        unchecked: true,
        ..SingleHostLoadOptions::default()
    };
    for (local, interpolate) in [(SingleHostLoadOptions::default(), true), (as_written, false)] {
        let begin = work();
        if let Ok(project) = load(&request(Some(local), interpolate), &files) {
            let shop = project.to_single_host(&files).expect("what is loaded can be listed");
            assert!(
                shop.services.iter().all(|service| service.refused.is_some() == service.body.config.image.is_empty())
            );
            drop(project.to_compose_config_yaml());
        }
        assert!(work() - begin < WORK_MAX, "{:?} for {} bytes", work() - begin, text.len());
    }
    let begin = work();
    let project = load(&request(None, true), &files);
    let yaml = project.ok().map(|project| {
        drop(project.to_stack("s", &files));
        project.to_yaml()
    });
    assert!(work() - begin < WORK_MAX, "{:?} for {} bytes", work() - begin, text.len());
    yaml
}

/// Generates compose syntax fragments in random order.
fn pieces() -> impl Strategy<Value = String> {
    let piece = prop::sample::select(vec![
        "services:",
        "\n",
        "\n  ",
        "\n    ",
        "\n      ",
        "web:",
        "db:",
        "image: x",
        "image: ${A:-b}",
        "ports:",
        "- ",
        "80:80",
        "'80-90:1-11'",
        "{",
        "}",
        "[",
        "]",
        ", ",
        ": ",
        "&a ",
        "*a",
        "<<: ",
        "!reset ",
        "!override ",
        "extends: ",
        "web",
        "include: [f.yml]",
        "volumes:",
        "v:/v",
        "deploy:",
        "replicas: 1e9",
        "environment:",
        "A=${E?x}",
        "$",
        "${",
        "}",
        "\"",
        "'",
        "|",
        ">",
        "---",
        "depends_on: [db]",
        "secrets:",
        "networks:",
        "healthcheck:",
        "interval: 1h",
        "\t",
        "# c",
        "ünï",
        "cpus: -1",
        "mode: 0777",
        "name: ",
        "external: ",
        "true",
        "null",
        "99999999999999999999",
        "x-a: ",
        "profiles: [a]",
        "build: ",
        "network_mode: service:web",
        "links: [db]",
        "label_file: f.yml",
        "env_file: .env",
        "gpus: all",
        "command: a 'b' #c && d",
        "post_start: [{command: a}]",
        "develop: {watch: [{path: a, action: rebuild}]}",
        "expose: ['1-9']",
        "provider: {type: a}",
        "[\n\t",
        "\n\t]",
    ]);
    prop::collection::vec(piece, 0..60).prop_map(|pieces| pieces.concat())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn arbitrary_text(text in "\\PC{0,400}", dotenv in "\\PC{0,80}") {
        read(&text, &dotenv);
    }

    #[test]
    fn arbitrary_bytes_and_lines(text in "[ \\t\\n:\\-\\[\\]{}&*!|>'\"%@`#,?a-c0-9$]{0,400}") {
        read(&text, &text);
    }

    #[test]
    fn text_made_of_meaningful_pieces(text in pieces()) {
        read(&text, "");
    }

    #[test]
    fn variables_in_any_text(word in "[${}:?+\\-A-E a-c]{0,80}") {
        let quoted = word.replace('\'', "''");
        read(&format!("services: {{w: {{image: '{quoted}'}}}}"), &format!("B={word}"));
    }

    /// Values of a local project survive being printed and loaded again, which substitutes variables a second time.
    #[test]
    fn any_value_of_a_service_survives_being_printed(value in "[a-z0-9$#{}:'\"\\\\ .,&|-]{0,24}") {
        let json = serde_json::json!({"services": {"w": {
            "image": "x", "command": ["a", value.replace('$', "$$")], "environment": {"V": value.replace('$', "$$")},
        }}});
        let bodies = |text: &str| {
            let files = Memory::new(&[("/p/f.yml", text)]);
            let request = LoadRequest {
                inputs: vec![ComposeFileInput { path: "/p/f.yml".into(), text: None }],
                directory: "/p".into(),
                environment: BTreeMap::new(),
                profiles: vec![],
                interpolate: true,
                local: Some(SingleHostLoadOptions::default()),
            };
            let project = load(&request, &files).expect("it was printed by this crate");
            (project.to_single_host(&files).unwrap().services.remove(0).body, project.to_compose_config_yaml())
        };
        let (first, printed) = bodies(&json.to_string());
        prop_assert_eq!(&serde_json::json!(first)["Cmd"][1], &serde_json::json!(value.clone()));
        prop_assert_eq!(&serde_json::json!(first)["Env"][0], &serde_json::json!(format!("V={value}")));
        prop_assert_eq!(bodies(&printed).0, first);
    }

    #[test]
    fn any_value_survives_being_written(value in "\\PC{0,40}", key in "[a-zA-Z0-9 :#'\"\\-\\.]{1,20}") {
        let json = serde_json::json!({"services": {"w": {"image": "x", "labels": {key: value.replace('$', "$$")}}}});
        let first = read(&json.to_string(), "").expect("JSON is YAML");
        let again = read(&first.replace('$', "$$"), "");
        prop_assert_eq!(again, Some(first));
    }
}

#[test]
fn texts_that_try_to_take_long() {
    let long = "a".repeat(2_000_000);
    for text in [
        "[".repeat(1_000_000),
        "{".repeat(1_000_000),
        "- ".repeat(500_000),
        "? ".repeat(500_000),
        "a: ".repeat(500_000),
        "a:\n ".repeat(300_000),
        "&a ".repeat(500_000),
        format!("services: {{w: {{image: '{}'}}}}", "$A".repeat(1_000_000)),
        format!("services: {{w: {{image: '{}'}}}}", "${B:-".repeat(300_000)),
        format!("services: {{w: {{image: {long}, command: {long}}}}}"),
        format!("services: {{w: {{image: x, ports: [{}]}}}}", "'1-60000:1-60000',".repeat(1000)),
        format!(
            "services: {{w: {{image: x, ports: [{{target: 1, published: 1-65535}}{}]}}}}",
            ",{target: 1, published: 1-65535}".repeat(500)
        ),
        format!(
            "services:\n{}",
            (0..50_000).map(|n| format!("  s{n}: {{image: x, depends_on: [s{}]}}\n", n + 1)).collect::<String>()
        ),
        format!("{long}: 1"),
        format!("services: {{w: {{image: x, {long}: 1}}}}"),
        format!(
            "services: {{w: {{image: x, cap_add: [{0}]}}}}\n---\nservices: {{w: {{image: x, cap_add: [{0}]}}}}\n",
            (0..60_000).map(|n| format!("c{n},")).collect::<String>()
        ),
        "x: |\n".to_owned() + &" line\n".repeat(400_000),
        (0..2_000).map(|n| format!("x-{n}: [\n\ta\n\t]\n")).collect(),
        (0..100_000).map(|n| format!("x-{n}: [\n\ta\n\t]\n")).collect(),
        format!("x-a: [\n{}]", "\ta,\n".repeat(150_000)),
        format!("services: {{w: {{image: x, expose: ['1-65535'{}]}}}}", ", '2-65535'".repeat(100_000)),
        format!("services: {{w: {{image: x, command: '{}'}}}}", "a `b` ".repeat(300_000)),
        format!("services: {{w: {{image: x, environment: {{A: '{}'}}}}}}", "${A:-$".repeat(300_000)),
    ] {
        read(&text, "");
    }
}

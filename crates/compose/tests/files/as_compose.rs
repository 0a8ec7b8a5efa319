//! Stacks that are read as Compose does.

use crate::common::Memory;
use serde_json::{Value, json};
use skep_compose::{ComposeFileInput, DeployLoadOptions, LoadRequest, Stack, load_for_deploy};

fn read(text: &str, files: &[(&str, &str)]) -> Result<Stack, String> {
    let request = LoadRequest {
        inputs: vec![ComposeFileInput { path: "f".into(), text: Some(text.into()) }],
        directory: "/s".into(),
        environment: Default::default(),
        profiles: Vec::new(),
        interpolate: true,
        local: None,
    };
    let files = Memory::new(files);
    let project =
        load_for_deploy(&request, &DeployLoadOptions::default(), &files).map_err(|error| error.to_string())?;
    project.to_stack("s", &files).map_err(|error| error.to_string())
}

fn spec(stack: &Stack, key: &str) -> Value {
    stack.services.iter().find(|service| service.key == key).unwrap().spec.to_json()
}

#[test]
fn values_are_those_of_compose_however_the_files_are_saved() {
    let text = "services:
  a:
    image: a
    env_file: .env
    entrypoint: []
    command: grep a$ x#y
    environment: {C: '', D: '${B:-{\"k\":{}}}', E: '{{ .Name }}'}
";
    let env = "A=\"two words\"\nexport B=5432 # the port\nC=x \nP='ab$cd'\nQ=${B:-{}}\n";
    for (start, end) in [("", "\n"), ("\u{feff}", "\r\n")] {
        let saved = |text: &str| format!("{start}{}", text.replace('\n', end));
        let stack = read(&saved(text), &[("/s/.env", &saved(env))]).unwrap();
        let container = &spec(&stack, "a")["TaskTemplate"]["ContainerSpec"];
        assert_eq!(
            container["Env"],
            json!(["A=two words", "B=5432", "C=", "D=5432", "E={{\"{{\"}} .Name }}", "P=ab$cd", "Q=5432"])
        );
        assert_eq!(json!([container["Command"], container["Args"]]), json!([[""], ["grep", "a$", "x#y"]]));
    }
    assert!(read(text, &[("/s/.env", "A=1\rB=2\r")]).unwrap_err().contains("carriage return"));
}

#[test]
fn a_missing_value_stops_only_the_deploy_that_needs_it() {
    let env = [("/s/.env", "A=1\nP=ab$secret\n")];
    for key in ["environment: {X: $P}", "environment: [P]", "env_file: .env"] {
        let said = read(&format!("services: {{a: {{image: a, {key}}}}}"), &env).unwrap_err();
        assert!(
            said.starts_with("/s/.env:2: the value of P") && !said.contains("secret") && !said.contains('\n'),
            "{said}"
        );
    }
    let unused = "x-a: $X
services: {a: {image: a}, b: {image: '$P$Y${Z:?}', profiles: [b], uts: host, secrets: [s]}}
secrets: {s: {file: missing}}";
    read(unused, &env).unwrap();
}

#[test]
fn all_refusals_come_at_once_in_the_order_of_the_file() {
    let lines = [
        ("imgae: a", "did you mean"),
        ("command: echo $HOSTNAME", "$$HOSTNAME"),
        ("network_mode: service:b", "network namespace"),
        ("depends_on: [postgres]", "undefined service"),
        ("ports: [http]", "invalid port"),
        ("volumes: ['${DATA}:/data']", "DATA is not set"),
        ("mem_limit: much", "not a size"),
        ("restart: often", "restart policy"),
        ("secrets: [s]", "undefined secret"),
        ("env_file: missing", "required: false"),
        ("user: ${U:?}", "required variable U"),
        ("logging: {driver: awslogs}", "logging.driver"),
        ("security_opt: ['seccomp:x.json']", "seccomp=unconfined"),
    ];
    let text =
        format!("services:\n  b: {{image: b}}\n  a:\n    image: a\n    {}", lines.map(|(line, _)| line).join("\n    "));
    let said = read(&text, &[]).unwrap_err();
    assert_eq!(said.lines().count(), lines.len(), "{said}");
    for ((number, (_, expected)), line) in (5..).zip(lines).zip(said.lines()) {
        assert!(line.starts_with(&format!("f:{number}:")) && line.contains(expected), "{said}");
    }
}

#[test]
fn services_answer_to_the_names_and_addresses_of_compose() {
    let text = "services:
  app.test: {image: a, links: ['db:sql'], networks: [back.end], volumes_from: ['db:ro']}
  db: {image: a, container_name: my-db, networks: {back.end: {ipv4_address: 172.20.0.2}}, volumes: ['v:/v']}
  host: {image: a, network_mode: host, ports: ['80:80']}
networks: {back.end: {driver: bridge, ipam: {config: [{subnet: 172.20.0.0/24}]}}}
volumes: {v: }";
    let stack = read(text, &[]).unwrap();
    let [(name, network)] = &stack.networks[..] else { panic!("{stack:?}") };
    assert_eq!([name, &network.driver], ["s_back-end", "overlay"]);
    let [app, db, host] = ["app.test", "db", "host"].map(|key| spec(&stack, key));
    assert_eq!(app["Name"], "s_app-test");
    assert_eq!(app["TaskTemplate"]["ContainerSpec"]["Mounts"][0]["ReadOnly"], true);
    assert_eq!(db["TaskTemplate"]["Networks"], json!([{"Target": name, "Aliases": ["db", "my-db", "sql"]}]));
    assert_eq!(db["Labels"]["skep.addresses"], "172.20.0.2");
    assert_eq!(
        json!([host["TaskTemplate"]["Networks"], host["EndpointSpec"]["Ports"]]),
        json!([[{"Target": "host"}], null])
    );
    assert!(read("services: {a.b: {image: a}, a-b: {image: a}}", &[]).unwrap_err().contains("rename one"));
    let long = read(&format!("services: {{{}: {{image: a}}}}", "a".repeat(80)), &[]).unwrap();
    assert_eq!(long.services[0].name.len(), 63);
}

#[test]
fn limits_and_access_to_the_host_become_settings() {
    let text = "services: {a: {image: a, privileged: true, pid: host, devices: [/dev/kmsg], shm_size: 128mb, gpus: all,
      security_opt: ['no-new-privileges:true', 'label:disable'], mem_limit: 1g, memswap_limit: 2g, cpu_quota: 50000}}";
    let spec = spec(&read(text, &[]).unwrap(), "a");
    let labels = ["privileged", "pid", "devices", "shm-size", "gpus", "security-opt"]
        .map(|key| &spec["Labels"][format!("skep.{key}")]);
    assert_eq!(labels, ["true", "host", "/dev/kmsg:/dev/kmsg:rwm", "128mb", "all", "no-new-privileges"]);
    let resources = &spec["TaskTemplate"]["Resources"];
    assert_eq!([&resources["SwapBytes"], &resources["Limits"]["NanoCPUs"]], [1 << 30, 500_000_000]);
}

//! Tests the conversion of a compose file to local containers, networks and volumes.

use crate::common::Memory;
use serde_json::{Value, json};
use skep_compose::{
    ComposeFileInput, DependsOnCondition, Error, LifecycleHook, LoadRequest, Project, SingleHostLoadOptions,
    SingleHostProject, WatchAction, load,
};

pub(crate) fn project(files: &[(&str, &str)], profiles: &[&str], enabled: &[&str]) -> Result<Project, Error> {
    let enabled = enabled.iter().map(|word| (*word).to_owned()).collect();
    requested(files, profiles, true, SingleHostLoadOptions { enabled, ..SingleHostLoadOptions::default() })
}

fn requested(
    files: &[(&str, &str)],
    profiles: &[&str],
    interpolate: bool,
    local: SingleHostLoadOptions,
) -> Result<Project, Error> {
    let request = LoadRequest {
        inputs: vec![ComposeFileInput { path: "/srv/shop/compose.yaml".into(), text: None }],
        directory: "/srv/shop".into(),
        environment: [("TOKEN".to_owned(), "t0ken".to_owned())].into(),
        profiles: profiles.iter().map(|word| (*word).to_owned()).collect(),
        interpolate,
        local: Some(local),
    };
    load(&request, &Memory::new(files))
}

pub(crate) fn local(text: &str) -> SingleHostProject {
    let files = [("/srv/shop/compose.yaml", text)];
    let project = project(&files, &[], &[]).unwrap_or_else(|error| panic!("{error}\n{text}"));
    project.to_single_host(&Memory::new(&files)).unwrap_or_else(|error| panic!("{error}\n{text}"))
}

/// Asserts that a service's container create request has the expected fields.
pub(crate) fn check(service: &str, expect: Value) {
    let indented: String = service.lines().map(|line| format!("    {line}\n")).collect();
    let body =
        local(&format!("services:\n  web:\n    image: x\n{indented}volumes: {{data: }}\n")).services.remove(0).body;
    contains(&json!(body), &expect, service);
}

fn contains(found: &Value, expect: &Value, what: &str) {
    match expect {
        Value::Object(fields) => {
            fields.iter().for_each(|(key, value)| contains(&found[key], value, &format!("{what}: {key}")))
        }
        value => assert_eq!(found, value, "{what}"),
    }
}

#[test]
fn names_are_those_of_docker_compose() {
    let shop = local(
        "services:\n  web: {build: ./web, volumes: [data:/d], depends_on: [db]}\n  db: {image: redis}\nvolumes: {data: , unused: }\nnetworks: {unused: }\n",
    );
    assert_eq!(shop.name, "shop");
    assert_eq!(shop.networks.iter().map(|n| n.name.as_str()).collect::<Vec<_>>(), ["shop_default"]);
    assert_eq!(shop.volumes.iter().map(|v| v.name.as_str()).collect::<Vec<_>>(), ["shop_data"]);
    let [db, web] = shop.services.as_slice() else { panic!("two services") };
    assert_eq!((db.image.as_str(), web.image.as_str()), ("redis", "shop-web"));
    let build = web.build.as_ref().unwrap();
    assert_eq!((build.context.as_str(), build.tags[0].as_str()), ("/srv/shop/web", "shop-web"));
    contains(
        &json!(web.body),
        &json!({
            "Image": "shop-web",
            "HostConfig": {"NetworkMode": "shop_default", "Binds": ["shop_data:/d:rw"]},
            "NetworkingConfig": {"EndpointsConfig": {"shop_default": {"Aliases": ["web"]}}},
        }),
        "web",
    );
    assert_eq!(json!(web.body)["Cmd"], Value::Null, "what the image says stays");
}

#[test]
fn what_a_swarm_ignores_counts_here() {
    check(
        "privileged: true\ncontainer_name: one\nshm_size: 64m\nrestart: on-failure:3\nexpose: [90, 91/udp]\nmemswap_limit: -1\nmem_limit: 1g",
        json!({"ExposedPorts": {"90/tcp": {}, "91/udp": {}}, "HostConfig": {
            "Privileged": true, "ShmSize": 67_108_864, "MemorySwap": -1, "Memory": 1_073_741_824,
            "RestartPolicy": {"Name": "on-failure", "MaximumRetryCount": 3}}}),
    );
    check(
        "ports: ['127.0.0.1:8080:80', '9000-9002:90', 53/udp]",
        json!({"HostConfig": {"PortBindings": {
            "80/tcp": [{"HostIp": "127.0.0.1", "HostPort": "8080"}],
            "90/tcp": [{"HostIp": "", "HostPort": "9000-9002"}],
            "53/udp": [{"HostIp": "", "HostPort": ""}]}}}),
    );
    check(
        "volumes: ['/anonymous', './here:/there:ro', {type: bind, source: /a, target: /b, bind: {create_host_path: false}}]\ntmpfs: /run:size=1m",
        json!({"HostConfig": {
            "Binds": ["/srv/shop/here:/there:ro"], "Tmpfs": {"/run": "size=1m"},
            "Mounts": [
                {"Type": "volume", "Target": "/anonymous", "VolumeOptions": {}},
                {"Type": "bind", "Source": "/a", "Target": "/b", "BindOptions": {}}]}}),
    );
    check(
        "deploy: {restart_policy: {condition: any}, resources: {limits: {cpus: '0.5', pids: 9}}}",
        json!({
        "HostConfig": {"RestartPolicy": {"Name": "always"}, "NanoCpus": 500_000_000, "PidsLimit": 9}}),
    );
    check(
        "stop_grace_period: 1m30s\ndevices: ['/dev/fuse', '/dev/a:/dev/b:r']",
        json!({
        "StopTimeout": 90,
        "HostConfig": {"Devices": [
            {"PathOnHost": "/dev/fuse", "PathInContainer": "/dev/fuse", "CgroupPermissions": "rwm"},
            {"PathOnHost": "/dev/a", "PathInContainer": "/dev/b", "CgroupPermissions": "r"}]}}),
    );
}

#[test]
fn variables_without_a_value_are_left_out_and_empty_ones_stay() {
    check("environment: [TOKEN, NOWHERE, EMPTY=]", json!({"Env": ["EMPTY=", "TOKEN=t0ken"]}));
}

#[test]
fn services_share_spaces_and_thereby_depend() {
    let shop = local(
        "services:\n  a: {image: x, network_mode: 'service:b', pid: 'service:c'}\n  b: {image: x}\n  c: {image: x}\n",
    );
    let a = shop.services.last().unwrap();
    assert_eq!((a.key.as_str(), &json!(a.body)["HostConfig"]["NetworkMode"]), ("a", &json!("service:b")));
    assert_eq!(a.depends_on.iter().map(|d| d.service.as_str()).collect::<Vec<_>>(), ["b", "c"]);
    assert_eq!(json!(a.body)["NetworkingConfig"]["EndpointsConfig"], json!({}));
}

#[test]
fn profiles_choose_and_a_name_enables() {
    let files = [(
        "/srv/shop/compose.yaml",
        "services:\n  a: {image: x}\n  b: {image: x, profiles: [dev]}\n  c: {image: x, profiles: [dev]}\n",
    )];
    let check = |profiles: &[&str], enabled: &[&str], there: &[&str], left_out: &[&str]| {
        let project = project(&files, profiles, enabled).unwrap();
        let shop = project.to_single_host(&Memory::new(&files)).unwrap();
        assert_eq!(shop.services.iter().map(|s| s.key.as_str()).collect::<Vec<_>>(), there);
        assert_eq!(project.services_disabled_by_profile().collect::<Vec<_>>(), left_out);
    };
    check(&[], &[], &["a"], &["b", "c"]);
    check(&["dev"], &[], &["a", "b", "c"], &[]);
    check(&[], &["b"], &["a", "b", "c"], &[]);
}

#[test]
fn files_of_the_project_itself_are_placed_and_others_mounted() {
    let shop = local(
        "services:\n  a:\n    image: x\n    secrets: [token, {source: file, target: /etc/f}]\n    configs: [{source: text, target: /etc/c, mode: 0400, uid: '7'}]\nsecrets:\n  token: {environment: TOKEN}\n  file: {file: ./f}\nconfigs:\n  text: {content: 'hello ${TOKEN}'}\n",
    );
    let a = &shop.services[0];
    let placed: Vec<(&str, u32, u64, &[u8])> =
        a.files.iter().map(|f| (f.path.as_str(), f.mode, f.user, f.content.as_slice())).collect();
    assert_eq!(
        placed,
        [("/run/secrets/token", 0o444, 0, b"t0ken".as_slice()), ("/etc/c", 0o400, 7, b"hello t0ken".as_slice())]
    );
    let mount = &json!(a.body)["HostConfig"]["Mounts"][0];
    assert_eq!(
        (&mount["Source"], &mount["Target"], &mount["ReadOnly"]),
        (&json!("/srv/shop/f"), &json!("/etc/f"), &json!(true))
    );
    assert!(!format!("{a:?} {:?}", a.files).contains("t0ken"), "secrets stay out of Debug");
}

#[test]
fn the_definition_changes_with_what_a_container_is() {
    let of = |more: &str| local(&format!("services: {{a: {{image: x, {more}}}}}")).services.remove(0).definition;
    assert_eq!(of("scale: 2, pull_policy: never"), of("scale: 3"));
    assert_eq!(of("deploy: {replicas: 2}"), of(""));
    assert_ne!(of("environment: [A=b]"), of("environment: [A=c]"));
    assert_ne!(of("deploy: {resources: {limits: {cpus: 1}}}"), of(""));
}

#[test]
fn dependencies_keep_what_they_ask_for() {
    let shop = local(
        "services:\n  a: {image: x, depends_on: {b: {condition: service_completed_successfully, restart: true, required: false}}}\n  b: {image: x}\n",
    );
    let dependency = &shop.services[1].depends_on[0];
    assert_eq!(
        (dependency.condition, dependency.restart, dependency.required),
        (DependsOnCondition::Completed, true, false)
    );
}

#[test]
fn the_explicit_form_names_everything() {
    let files =
        [("/srv/shop/compose.yaml", "version: '3'\nservices: {a: {image: x, volumes: ['v:/v']}}\nvolumes: {v: }\n")];
    let yaml = project(&files, &[], &[]).unwrap().to_compose_config_yaml();
    assert!(
        yaml.contains("name: shop\n") && yaml.contains("name: shop_default") && yaml.contains("name: shop_v"),
        "{yaml}"
    );
    assert!(!yaml.contains("version"), "{yaml}");
}

#[test]
fn values_get_the_form_that_the_daemon_takes() {
    check(
        "extra_hosts: ['db=10.0.0.1,10.0.0.2']",
        json!({"HostConfig": {"ExtraHosts": ["db:10.0.0.1", "db:10.0.0.2"]}}),
    );
    check("dns: ${DNS:-}", json!({"HostConfig": {"Dns": []}}));
    let device = json!({"PathOnHost": "/dev/a", "PathInContainer": "/dev/b", "CgroupPermissions": "rwm"});
    check("devices: ['/dev/a:/dev/b']", json!({"HostConfig": {"Devices": [device]}}));
    check("devices: [{source: /dev/a, target: /dev/b}]", json!({"HostConfig": {"Devices": [device]}}));
}

#[test]
fn devices_of_bound_volumes_lie_below_the_project() {
    let device = |volume: &str| {
        let text = format!("services: {{a: {{image: x, volumes: ['v:/v']}}}}\nvolumes: {{v: {volume}}}\n");
        local(&text).volumes.remove(0).body.unwrap().driver_opts["device"].clone()
    };
    assert_eq!(device("{driver: local, driver_opts: {type: none, o: bind, device: ./data}}"), "/srv/shop/data");
    assert_eq!(device("{driver: local, driver_opts: {type: nfs, o: addr=nas, device: ':/data'}}"), ":/data");
}

#[test]
fn included_builds_begin_in_their_own_directory() {
    let files = [
        ("/srv/shop/compose.yaml", "include: [sub/compose.yaml]\nservices: {here: {build: {dockerfile: D}}}"),
        (
            "/srv/shop/sub/compose.yaml",
            "services: {there: {build: {dockerfile: D, additional_contexts: {a: ./a, b: 'docker-image://b', c: 'service:here'}}}}",
        ),
    ];
    let found = project(&files, &[], &[]).unwrap().to_single_host(&Memory::new(&files)).unwrap();
    let contexts = found.services.iter().map(|service| service.build.as_ref().unwrap().context.as_str());
    assert_eq!(contexts.collect::<Vec<_>>(), ["/srv/shop", "/srv/shop/sub"]);
    let build = found.services[1].build.as_ref().unwrap();
    assert_eq!(build.named_contexts, ["a=/srv/shop/sub/a", "b=docker-image://b"]);
    assert_eq!(build.from_services, [("c".to_owned(), "here".to_owned())]);
}

#[test]
fn commands_end_where_a_shell_would_begin_another() {
    check("command: echo one #two && three", json!({"Cmd": ["echo", "one"]}));
    check("command: 'echo one #two && three'", json!({"Cmd": ["echo", "one", "#two"]}));
    check("entrypoint: \"sh -c 'a; b' #c\"", json!({"Entrypoint": ["sh", "-c", "a; b", "#c"]}));
}

#[test]
fn what_is_printed_reads_back_as_the_same_project() {
    let text = r#"services:
  a:
    image: x
    command: ["2020-01-01", "a$$b", ".5"]
    environment: ["A=a$$b", "B=$${HOME}", "F=.inf", "V=.NaN", "G=2020-01-01", "T=$TOKEN", C]
    labels: {"a.b": "1e3", empty: }
    volumes: ["v:/v", "./s:/s:ro,z"]
    links: [b]
  b: {image: y, command: "sh -c 'echo $$1'"}
volumes: {v: , unused: }
"#;
    let printed = |text: &str| {
        let files = [("/srv/shop/compose.yaml", text)];
        let project = project(&files, &[], &[]).unwrap_or_else(|error| panic!("{error}\n{text}"));
        let bodies =
            project.to_single_host(&Memory::new(&files)).unwrap().services.into_iter().map(|service| service.body);
        (project.to_compose_config_yaml(), project.to_compose_config_json(), bodies.collect::<Vec<_>>())
    };
    let (yaml, found, bodies) = printed(text);
    assert_eq!(found["services"]["a"]["environment"]["A"], "a$$b");
    assert_eq!(found["services"]["a"]["depends_on"]["b"]["restart"], true);
    assert_eq!(found["volumes"], json!({"v": {"name": "shop_v"}}));
    for line in ["F: \".inf\"", "V: \".NaN\"", "G: \"2020-01-01\"", "- \"2020-01-01\"", "C: null"] {
        assert!(yaml.contains(line), "{line} in {yaml}");
    }
    let environment = json!(["A=a$b", "B=${HOME}", "F=.inf", "G=2020-01-01", "T=t0ken", "V=.NaN"]);
    assert_eq!(json!(bodies[1])["Env"], environment);
    assert_eq!(printed(&yaml), (yaml, found.clone(), bodies.clone()));
    assert_eq!(printed(&found.to_string()).2, bodies, "JSON is YAML");
}

#[test]
fn printed_values_have_the_types_of_the_specification() {
    let files = [(
        "/srv/shop/compose.yaml",
        "services: {a: {image: x, ports: ['8080:80'], group_add: [1], mem_limit: 64m, read_only: 'true', user: 1000, cpus: '0.5', stop_grace_period: 90s, deploy: {replicas: '2'}, ulimits: {nofile: '5'}}}",
    )];
    let found = project(&files, &[], &[]).unwrap().to_compose_config_json()["services"]["a"].clone();
    let expect = json!({
        "group_add": ["1"], "mem_limit": "67108864", "read_only": true, "user": "1000", "cpus": 0.5,
        "stop_grace_period": "1m30s", "deploy": {"replicas": 2}, "ulimits": {"nofile": {"soft": 5, "hard": 5}},
    });
    contains(&found, &expect, "a");
    contains(&found["ports"][0], &json!({"published": "8080", "target": 80, "protocol": "tcp"}), "a port");
}

#[test]
fn values_that_are_written_otherwise_are_the_same_service() {
    let of = |text: &str| local(&format!("services: {{a: {{image: x, {text}}}}}")).services.remove(0).definition;
    assert_eq!(of("mem_limit: 64m, read_only: 'true'"), of("mem_limit: 67108864, read_only: true"));
}

#[test]
fn what_shares_namespaces_or_names_restarts() {
    let shop = local(
        "services:\n  a: {image: x, network_mode: 'service:b', volumes_from: [c:ro]}\n  b: {image: x}\n  c: {image: x, links: ['b:store'], ipc: 'service:b'}\n",
    );
    let restarts = |key: &str| {
        let service = shop.services.iter().find(|service| service.key == key).unwrap();
        service.depends_on.iter().map(|dependency| (dependency.service.clone(), dependency.restart)).collect::<Vec<_>>()
    };
    assert_eq!(restarts("a"), [("b".to_owned(), true), ("c".to_owned(), false)]);
    assert_eq!(restarts("c"), [("b".to_owned(), true)]);
}

#[test]
fn entries_for_the_same_thing_count_once() {
    check(
        "ports: ['9080:80', '9080:80/tcp']\nexpose: ['8000-8002', 8001, '9/udp']\nvolumes: ['./a:/x', './b:/x/', 'data:/y', /y]",
        json!({
            "ExposedPorts": {"80/tcp": {}, "8000/tcp": {}, "8001/tcp": {}, "8002/tcp": {}, "9/udp": {}},
            "HostConfig": {
                "PortBindings": {"80/tcp": [{"HostIp": "", "HostPort": "9080"}]},
                "Binds": ["/srv/shop/b:/x/:rw"],
                "Mounts": [{"Type": "volume", "Target": "/y", "VolumeOptions": {}}],
            },
        }),
    );
}

#[test]
fn values_keep_all_that_they_say() {
    check("healthcheck: {disable: true, test: x}", json!({"Healthcheck": {"Test": ["NONE"]}}));
    check("mem_limit: -1", json!({"HostConfig": {"Memory": 0}}));
    check("environment: {ID: 12345678901234567890}", json!({"Env": ["ID=12345678901234567890"]}));
    check(
        "volumes: ['./a:/b:z', './c:/d:ro,Z']",
        json!({"HostConfig": {"Binds": ["/srv/shop/a:/b:rw,z", "/srv/shop/c:/d:ro,Z"]}}),
    );
    check(
        "external_links: ['db:store']\nnetworks: {default: {gw_priority: 7}}",
        json!({"NetworkingConfig": {"EndpointsConfig": {"shop_default": {"Links": ["db:store"], "GwPriority": 7}}}}),
    );
    let rates = json!([{"Path": "/dev/sda", "Rate": 1_048_576}]);
    check(
        "blkio_config: {weight: 300, device_write_bps: [{path: /dev/sda, rate: 1mb}]}",
        json!({"HostConfig": {"BlkioWeight": 300, "BlkioDeviceWriteBps": rates}}),
    );
}

#[test]
fn a_project_can_be_printed_as_it_is_written() {
    let files = [
        (
            "/srv/shop/compose.yaml",
            "services:\n  a:\n    build: ./a\n    image: 'x:${TAG:-1}'\n    command: 'echo ${A:-b c} $$d'\n    env_file: e.env\n    environment: [TOKEN]\n    volumes: ['./d:/d']\n    networks: [elsewhere]\n    depends_on: [nobody]\n",
        ),
        ("/srv/shop/e.env", "E=1"),
    ];
    let printed = |interpolate: bool, request: SingleHostLoadOptions| {
        let project = requested(&files, &[], interpolate, request).unwrap();
        (
            project.to_compose_config_json()["services"]["a"].clone(),
            project.to_single_host(&Memory::new(&files)).unwrap(),
        )
    };
    let (as_it_is, _) = printed(false, SingleHostLoadOptions::default());
    contains(
        &as_it_is,
        &json!({"image": "x:${TAG:-1}", "command": "echo ${A:-b c} $$d", "environment": {"TOKEN": null},
            "env_file": [{"path": "/srv/shop/e.env", "required": true}]}),
        "without its variables",
    );
    let (paths, _) = printed(true, SingleHostLoadOptions { keep_paths: true, ..SingleHostLoadOptions::default() });
    contains(&paths, &json!({"build": {"context": "./a"}, "environment": {"E": "1", "TOKEN": "t0ken"}}), "paths");
    assert_eq!(paths["volumes"][0]["source"], "./d");
    let (variables, _) =
        printed(true, SingleHostLoadOptions { keep_env_files: true, ..SingleHostLoadOptions::default() });
    assert_eq!(variables["environment"], json!({"TOKEN": "t0ken"}));
    assert_eq!(variables["env_file"][0]["path"], "/srv/shop/e.env");
    assert!(printed(true, SingleHostLoadOptions::default()).1.services[0].refused.is_some());
    let (_, unchecked) = printed(true, SingleHostLoadOptions { unchecked: true, ..SingleHostLoadOptions::default() });
    assert_eq!(unchecked.services[0].refused, None);
}

#[test]
fn of_several_files_of_variables_the_last_one_counts() {
    let files = [
        ("/srv/shop/compose.yaml", "services: {a: {image: x, environment: ['V=$V', 'R=$R', 'T=$TOKEN']}}"),
        ("/srv/shop/one.env", "V=one\nTOKEN=no"),
        ("/srv/shop/two.env", "V=two\nR=${V}"),
    ];
    let variables = ["/srv/shop/one.env", "/srv/shop/two.env"].map(Into::into).into();
    let project =
        requested(&files, &[], true, SingleHostLoadOptions { variables, ..SingleHostLoadOptions::default() }).unwrap();
    let shop = project.to_single_host(&Memory::new(&files)).unwrap();
    assert_eq!(json!(shop.services[0].body)["Env"], json!(["R=two", "T=t0ken", "V=two"]));
    assert_eq!(project.environment()["V"], "two");
    assert_eq!(
        project.used_variables().map(|variable| variable.name.as_str()).collect::<Vec<_>>(),
        ["R", "TOKEN", "V"]
    );
}

#[test]
fn hooks_watched_files_and_builds_are_whole() {
    let shop = local(
        r#"services:
  a:
    image: x
    post_start: [{command: "sh -c 'a b'", user: root, privileged: "true", working_dir: /w, environment: [TOKEN, A=1]}]
    pre_stop: [{command: [stop]}]
    develop:
      watch:
        - {path: ./src, action: sync, target: /app, ignore: node_modules/, initial_sync: true}
        - {path: ./conf, action: sync+exec, target: /etc/a, include: ["*.conf"], exec: {command: reload now}}
        - {path: package.json, action: rebuild}
    build:
      context: .
      secrets: [token, {source: key, target: ssh}]
      ssh: [default, "deploy=./id"]
      ulimits: {nofile: 5, nproc: {soft: 1, hard: 2}}
      cache_from: [a]
      cache_to: [type=local]
      no_cache_filter: last
      labels: [TOKEN]
secrets: {token: {environment: TOKEN}, key: {file: ./key}}
"#,
    );
    let a = &shop.services[0];
    assert_eq!(a.refused, None);
    let hook = |command: &[&str]| LifecycleHook {
        command: command.iter().map(|w| (*w).to_owned()).collect(),
        ..LifecycleHook::default()
    };
    let environment = vec!["A=1".to_owned(), "TOKEN=t0ken".to_owned()];
    let first = LifecycleHook {
        user: "root".into(),
        privileged: true,
        working_dir: "/w".into(),
        environment,
        ..hook(&["sh", "-c", "a b"])
    };
    assert_eq!((a.post_start.as_slice(), a.pre_stop.as_slice()), (&[first][..], &[hook(&["stop"])][..]));
    let [sync, exec, rebuild] = a.watch.as_slice() else { panic!("three rules") };
    assert_eq!((sync.action, sync.path.to_str(), sync.initial_sync), (WatchAction::Sync, Some("/srv/shop/src"), true));
    assert_eq!((sync.target.as_str(), sync.ignore.as_slice()), ("/app", &["node_modules/".to_owned()][..]));
    assert_eq!(
        (exec.action, &exec.exec, exec.include.len()),
        (WatchAction::SyncExec, &Some(hook(&["reload", "now"])), 1)
    );
    assert_eq!((rebuild.action, rebuild.path.to_str()), (WatchAction::Rebuild, Some("/srv/shop/package.json")));
    let build = a.build.as_ref().unwrap();
    assert_eq!(build.secrets, ["id=token,env=TOKEN", "id=ssh,src=/srv/shop/key"]);
    assert_eq!(build.ssh, ["default", "deploy=./id"]);
    assert_eq!(build.ulimits, ["nofile=5:5", "nproc=1:2"]);
    assert_eq!((build.cache_from[0].as_str(), build.cache_to[0].as_str()), ("a", "type=local"));
    assert_eq!(
        (build.no_cache_filter.as_slice(), build.labels.as_slice()),
        (&["last".to_owned()][..], &["TOKEN=".to_owned()][..])
    );
}

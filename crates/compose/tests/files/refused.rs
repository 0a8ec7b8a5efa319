//! An error in one local service stops that service alone.

use crate::common::Memory;
use crate::local::{check, local, project};
use serde_json::{Value, json};

/// Returns the error of an invalid service, and asserts that a valid service in the same file is unaffected.
fn refused(service: &str, others: &str) -> String {
    let shop = local(&format!("services:\n  a: {service}\n  b: {{image: y}}\n{others}\n"));
    let [a, b] = shop.services.as_slice() else { panic!("two services") };
    assert_eq!((b.key.as_str(), b.refused.as_deref(), &json!(b.body)["Image"]), ("b", None, &json!("y")), "{service}");
    assert_eq!((a.key.as_str(), &a.body), ("a", &Box::default()), "{service}");
    a.refused.clone().unwrap_or_else(|| panic!("{service} must be refused"))
}

#[test]
fn one_service_that_makes_no_sense_stops_itself_alone() {
    for (service, others, part) in [
        ("{command: x}", "", "neither an image nor a build context"),
        ("{image: x, container_name: n, scale: 2}", "", "container name must be unique"),
        ("{image: x, network_mode: host, networks: [n]}", "networks: {n: }", "mutually exclusive"),
        ("{image: x, volumes: ['v:/v']}", "", "undefined volume v: define it below volumes"),
        ("{image: x, networks: [n]}", "", "undefined network n: define it below networks"),
        ("{image: x, configs: [c]}", "", "undefined config c: define it below configs"),
        ("{image: x, secrets: [s]}", "secrets: {s: {external: true}}", "unsupported external secret s: only a swarm"),
        ("{image: x, secrets: [s]}", "secrets: {s: {environment: NOWHERE}}", "variable NOWHERE is not set"),
        ("{image: x, pid: 'service:c'}", "", "undefined service \"c\""),
        ("{image: x, depends_on: [c]}", "", "undefined service \"c\": define it, or remove it"),
        ("{image: x, depends_on: [off]}", "  off: {image: z, profiles: [p]}", "none of its profiles is enabled"),
        ("{image: x, depends_on: {b: {condition: ready}}}", "", "condition \"ready\" is not known"),
        ("{image: x, restart: sometimes}", "", "unknown restart policy: sometimes: use no, always"),
        ("{image: x, pull_policy: often}", "", "pull_policy \"often\" is not known: always, missing"),
        ("{image: x, env_file: gone.env}", "", "env file open /srv/shop/gone.env: no such file"),
        ("{image: x, label_file: gone.txt}", "", "label file open /srv/shop/gone.txt: no such file"),
        ("{image: x, security_opt: ['seccomp=./gone.json']}", "", "seccomp profile: open /srv/shop/./gone.json"),
        ("{image: x, volumes: [{type: cluster, source: c, target: /c}]}", "", "type \"cluster\" is not supported"),
        ("{image: x, ports: ['70000:80']}", "", "invalid port \"70000:80\""),
        ("{image: x, expose: [web]}", "", "\"web\" is not a port: type 8000"),
        ("{image: x, volumes: ['a::b']}", "", "empty section between colons"),
        ("{image: x, command: \"echo 'a\"}", "", "opened and never closed"),
        ("{image: x, mem_limit: much}", "", "\"much\" is not a size"),
        ("{image: x, networks: [n]}", "networks: {n: {internal: perhaps}}", "true or false is expected"),
        ("{provider: {type: database, options: {size: 1}}}", "", "provider \"database\", and providers are not"),
        ("{image: x, storage_opt: {size: 1G}}", "", "leave storage_opt out"),
        ("{image: x, networks: {default: {link_local_ips: [169.254.1.1]}}}", "", "leave link_local_ips out"),
        ("{image: x, post_start: [{user: root}]}", "", "a hook needs a command"),
        ("{image: x, pre_start: [{command: migrate}]}", "", "pre_start is not supported"),
        ("{image: x, healthcheck: {test: [curl]}}", "", "must begin with CMD, CMD-SHELL or NONE"),
        ("{build: {context: ., secrets: [s]}}", "", "undefined secret s"),
        ("{build: {context: ., secrets: [s]}}", "secrets: {s: {external: true}}", "needs a file or an environment"),
    ] {
        let said = refused(service, others);
        let place = said.strip_prefix("/srv/shop/compose.yaml:").unwrap_or_else(|| panic!("{service}: {said}"));
        assert!(place.starts_with(|c: char| c.is_ascii_digit()) && place.contains(part), "{service}: {said}");
    }
}

#[test]
fn as_much_as_is_known_of_it_stays() {
    let shop = local(
        "services:\n  a: {build: ./a, image: i, container_name: n, scale: many, depends_on: [b, c]}\n  b: {image: y}\n",
    );
    let a = &shop.services[1];
    assert!(a.refused.is_some());
    assert_eq!((a.image.as_str(), a.scale, a.container_name.as_deref()), ("i", 1, Some("n")));
    assert_eq!(a.build.as_ref().map(|build| build.context.as_str()), Some("/srv/shop/a"));
    assert_eq!(a.depends_on.iter().map(|dependency| dependency.service.as_str()).collect::<Vec<_>>(), ["b"]);
    assert_eq!(shop.networks.len(), 1);
}

#[test]
fn a_refused_service_is_still_printed() {
    let files = [(
        "/srv/shop/compose.yaml",
        "services: {a: {image: x, restart: sometimes, env_file: gone.env, ports: ['70000'], secrets: [s]}}\nsecrets: {s: {external: true}}",
    )];
    let printed = project(&files, &[], &[]).unwrap().to_compose_config_json();
    let a = &printed["services"]["a"];
    assert_eq!((&a["restart"], &a["ports"]), (&json!("sometimes"), &json!(["70000"])));
    assert_eq!(printed["secrets"]["s"]["external"], true);
}

#[test]
fn what_makes_a_whole_file_unreadable_stops_all() {
    for (text, part) in [
        ("services: [", "/srv/shop/compose.yaml:1:11"),
        ("- a", "must be a mapping"),
        ("services: {a: {image: '${'}}", "invalid interpolation format"),
        ("services: {a: {image: x, depends_on: [b]}, b: {image: x, links: [a]}}", "forms a cycle: a -> b -> a"),
        ("services: {a: {image: x, imgae: y}}", "did you mean \"image\""),
    ] {
        let files = [("/srv/shop/compose.yaml", text)];
        let said = project(&files, &[], &[]).and_then(|project| project.to_single_host(&Memory::new(&files)));
        assert!(said.as_ref().is_err_and(|error| error.to_string().contains(part)), "{text}: {said:?}");
    }
}

#[test]
fn words_of_the_specification_are_taken() {
    for policy in ["daily", "weekly", "every_12h", "refresh", "if_not_present"] {
        let shop = local(&format!("services: {{a: {{image: x, pull_policy: {policy}}}}}"));
        assert_eq!((shop.services[0].pull_policy.as_str(), &shop.services[0].refused), (policy, &None));
    }
    let restarts = |text: &str, expect: Value| check(text, json!({"HostConfig": {"RestartPolicy": expect}}));
    restarts("deploy: {restart_policy: {condition: always}}", json!({"Name": "always"}));
    restarts("deploy: {restart_policy: {condition: unless-stopped}}", json!({"Name": "unless-stopped"}));
    restarts("restart: ${RESTART:-}", json!({"Name": "no"}));
    restarts("restart: no", json!({"Name": "no"}));
    restarts(
        "restart: always\ndeploy: {restart_policy: {condition: on-failure, max_attempts: 3}}",
        json!({"Name": "on-failure", "MaximumRetryCount": 3}),
    );
    let any = json!([{"HostIp": "127.0.0.1", "HostPort": ""}]);
    check("ports: ['127.0.0.1:0:80']", json!({"HostConfig": {"PortBindings": {"80/tcp": any}}}));
    check("build: {context: ., no_cache_filter: [x]}", json!({"Image": "x"}));
}

//! How `skep deploy` reads a file.

use super::Project;
use crate::everyday::common::form;
use anyhow::{Result, ensure};
use skep_conformance::Lab;

const OF_COMPOSE: &str = r#"
x-idle: &idle {image: busybox, init: true, command: sleep 100000}
services:
  app.test:
    <<: *idle
    entrypoint: []
    env_file: .env
    environment: {SUBJECT: "Hello {{ .Name }} {{.Task.Slot}}"}
    links: ["db:sql"]
    shm_size: 128mb
    cpuset: "0"
    expose: [80]
  db:
    <<: *idle
    command: httpd -f -h /etc
    container_name: my-db
    networks: {default: {ipv4_address: 172.29.7.2}}
  alone: {<<: *idle, network_mode: none}
  seed: {image: busybox, command: echo first}
networks:
  default: {driver: bridge, ipam: {config: [{subnet: 172.29.7.0/24}]}}
"#;

pub(super) fn as_compose(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let project =
        Project::new(lab.node(1), &[("compose.yaml", OF_COMPOSE), (".env", "export A=\"two words\" # c\r\n")])?;
    let said = project.succeeds("deploy", &["shop_seed has exited with 0"])?;
    ensure!(!said.contains("WARNING"), "{said}");
    project.succeeds("stack run shop app.test env", &["A=two words\n", "SUBJECT=Hello {{ .Name }} "])?;
    project.succeeds(
        "exec shop_app-test.1 cat /proc/mounts /proc/self/status",
        &["size=131072k", "Cpus_allowed_list:\t0\n"],
    )?;
    for name in ["db", "my-db", "sql", "172.29.7.2"] {
        project.succeeds(&format!("exec shop_app-test.1 wget -qO- http://{name}/hosts"), &["localhost"])?;
    }
    ensure!(!project.succeeds("exec shop_alone.1 cat /proc/net/dev", &["lo:"])?.contains("eth"));
    project.succeeds("deploy", &["No service changes"])?;
    project.write("compose.yaml", &OF_COMPOSE.replace("first", "second"))?;
    project.succeeds("deploy", &["runs release 2"])?;
    project.succeeds("stack rollback shop", &["runs release 3"]).map(drop)
}

pub(super) fn refusals(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let file = "services:
  a: {image: busybox, privileged: true}
  b: {image: busybox, uts: host, depends_on: [postgres], volumes: ['old:/data']}
volumes: {old: {external: true}}
";
    let project = Project::new(lab.node(1), &[("compose.yaml", file)])?;
    let expected = [
        "compose.yaml:2:",
        "allow-services",
        "uts is refused",
        "undefined service",
        "\"old\" not found",
        "--read-as stack",
    ];
    project.fails("deploy", &expected)?;
    project.succeeds("service create -d --name other --replicas 0 -l skep.https=shop.test:80 busybox", &[])?;
    project.write("compose.yaml", "services: {a: {image: busybox, ports: ['shop.test:80/https']}}")?;
    let said = project.fails("deploy --diff", &["already in use by service 'other'"])?;
    ensure!(!said.contains("--read-as"), "{said}");
    ensure!(!project.succeeds("network ls", &[])?.contains("shop_"));
    Ok(())
}

pub(super) fn switch(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let file = "services: {db: {image: busybox, init: true, command: sleep 100000, env_file: .env}}";
    let project = Project::new(lab.node(1), &[("compose.yaml", file), (".env", "PASSWORD=plain\n")])?;
    project.succeeds("stack deploy -c compose.yaml shop", &[])?;
    ensure!(!project.succeeds("deploy --diff", &[])?.contains("--read-as"));
    project.write(".env", "PASSWORD='hunter2'\n")?;
    let warning = ["variable PASSWORD has another value", "--read-as compose"];
    ensure!(!project.succeeds("deploy", &warning)?.contains("hunter2"));
    project.succeeds("stack run shop db env", &["PASSWORD='hunter2'"])?;
    project.succeeds("deploy --read-as compose", &[])?;
    project.succeeds("stack run shop db env", &["PASSWORD=hunter2"])?;
    ensure!(!project.succeeds("deploy", &["No service changes"])?.contains("--read-as"));
    project.succeeds("stack rollback shop", &[])?;
    project.succeeds("deploy", &[warning[0], "No service changes"]).map(drop)
}

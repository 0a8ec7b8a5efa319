//! The variables that the swarm stores for a stack.

use super::Project;
use crate::everyday::common::{form, own};
use anyhow::{Result, ensure};
use skep_conformance::{Lab, wait};

const COMPOSE: &str = r#"
x-common: &common
  build: .
  init: true
  command: sh -c 'echo started; test "$$LEVEL" != crash && exec sleep 1000'
  deploy: {update_config: {monitor: 1s}, rollback_config: {monitor: 100ms}}
services:
  worker: *common
  web:
    <<: *common
    environment: {URL: "db://${PASSWORD}", LEVEL: "${LEVEL:-info}", TOKEN: "${TOKEN:-}", TEXT: "$${PASSWORD}"}
    healthcheck: {test: 'echo "$$URL" | grep -q "hidde[n]"', interval: 1s}
    secrets: [password, key]
secrets:
  password: {environment: PASSWORD}
  key: {file: key.txt}
"#;

fn app(lab: &Lab) -> Result<Project<'_>> {
    form(lab, 1)?;
    Project::new(
        lab.node(1),
        &[("compose.yaml", COMPOSE), ("Dockerfile", "FROM busybox\nENV CODE=1\n"), ("key.txt", "key-1")],
    )
}

/// Waits until the first replica of `web` has the `expected` texts in its environment.
fn has_env(project: &Project<'_>, expected: &[&str]) -> Result<()> {
    wait::until("the environment", || project.succeeds("exec shop_web.1 env", expected)).map(drop)
}

pub(super) fn reach_only_the_task(lab: &Lab) -> Result<()> {
    let value = "hidden {{.Node.ID}}\n${PASSWORD}";
    let project = app(lab)?;
    project.fails("deploy", &["variable PASSWORD is not set", "skep env set"])?;
    project.write("values", &format!("PASSWORD='{value}'\n"))?;
    project.succeeds("env import values", &["staged"])?;
    let mut shown = project.succeeds("deploy", &["release 1"])?;
    project.succeeds("deploy", &["No service changes", "release 1"])?;
    project.succeeds("exec shop_web.1 cat /run/secrets/password", &[value])?;
    project.succeeds("stack run web sh -c env", &[value, "TEXT=${PASSWORD}"])?;
    project.succeeds("exec -e URL=other shop_web.1 env", &["URL=other"])?;
    project.succeeds("stack logs web", &["started"])?;
    project.succeeds("stack logs", &["shop_worker"])?;
    for line in ["service inspect shop_web", "container inspect shop_web.1"] {
        shown += &project.succeeds(line, &["URL=db://${PASSWORD}"])?;
    }
    shown += &project.succeeds("env ls", &["deployed", "shop_web"])?;
    ensure!(!shown.contains("hidden"), "{shown}");

    project.succeeds("env set --stage PASSWORD=hidden-staged", &["version 2"])?;
    lab.node(1).kill_daemon()?;
    lab.node(1).start_daemon()?;
    has_env(&project, &[value])?;
    wait::until("an update by Docker's client", || {
        lab.node(1).ok(&["service", "update", "-d", "--env-add", "NEW=1", "shop_web"])
    })?;
    has_env(&project, &[value, "NEW=1"])?;

    project.write("staging.env", "PASSWORD=local")?;
    project.succeeds("deploy --diff --env-file staging.env", &["overrides the stored", "now gets staging.env"])?;
    project.succeeds("deploy --diff --env-file staging.env --format json", &[r#""Warnings":[""#])?;
    project.succeeds("stack rm shop", &["variables of stack shop stay"])?;
    project.succeeds("env rm PASSWORD", &["Removed"]).map(drop)
}

pub(super) fn changes_and_rollbacks(lab: &Lab) -> Result<()> {
    let project = app(lab)?;
    project.write(".env", "TOKEN=token-1")?;
    project.succeeds("env set PASSWORD=hidden-1", &[])?;
    project.succeeds("deploy", &["release 1"])?;
    project.succeeds("service scale shop_web=2 shop_worker=2", &[])?;
    let workers = project.succeeds("service ps -q shop_worker", &[])?;
    own(lab.node(1)).ok(&["env", "set", "--stack", "shop", "LEVEL=debug"])?;
    project.succeeds("exec shop_web.2 env", &["LEVEL=debug", "TOKEN=token-1"])?;
    ensure!(project.succeeds("service ps -q --filter desired-state=running shop_worker", &[])? == workers);
    project.fails("env set LEVEL=crash", &["The change of LEVEL is undone"])?;
    project.fails("env rm PASSWORD", &["service shop_web cannot run"])?;
    project.succeeds("env rm LEVEL", &["release 4"])?;
    has_env(&project, &["LEVEL=info"])?;

    project.succeeds("env set --stage PASSWORD=hidden-2", &[])?;
    project.write(".env", "TOKEN=token-2")?;
    project.write("key.txt", "key-2")?;
    project.write("Dockerfile", "FROM busybox\nENV CODE=2\n")?;
    project.succeeds("deploy", &["release 5"])?;
    let differences = "secret key, variable PASSWORD, variable TOKEN";
    project.succeeds("stack rollback --keep-variables 1", &["Keeping", differences])?;
    has_env(&project, &["CODE=1", "hidden-2", "token-2"])?;
    project.succeeds("exec shop_web.1 cat /run/secrets/key /run/secrets/password", &["key-2hidden-2"])?;
    project.succeeds("stack rollback shop 1", &["WARNING", differences])?;
    project.succeeds("env set LEVEL=warn", &["keeps version 1 of PASSWORD"])?;
    has_env(&project, &["LEVEL=warn", "hidden-1", "token-1"])?;
    project.succeeds("stack history", &["rollback to 1"]).map(drop)
}

/// `.env` is also the service's `env_file`, as in many published compose files.
pub(super) fn moved_from_an_env_file(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let compose = "services: {web: {image: busybox, init: true, command: sleep 9999, env_file: [.env], \
                   deploy: {update_config: {monitor: 100ms}}}}";
    let project = Project::new(lab.node(1), &[("compose.yaml", compose), (".env", "PASSWORD=moved")])?;
    project.succeeds("deploy", &[])?;
    project.succeeds("env import .env", &[])?;
    for mistake in ["", "PASSWORD="] {
        project.write(".env", mistake)?;
        project.fails("deploy", &["shop_web would lose PASSWORD"])?;
    }
    project.write(".env", "PASSWORD")?;
    project.succeeds("deploy", &["release 2"])?;
    project.succeeds("exec shop_web.1 env", &["PASSWORD=moved"]).map(drop)
}

pub(super) fn of_a_stack_without_releases(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let compose = "services: {web: {image: busybox, init: true, command: sleep 9999, environment: ['KEY=${KEY}'], \
                   secrets: [key], deploy: {update_config: {monitor: 100ms}}}}\nsecrets: {key: {environment: KEY}}";
    let project = Project::new(lab.node(1), &[("compose.yaml", compose), ("by-hand", "text")])?;
    project.succeeds("env set KEY=first", &[])?;
    project.succeeds("stack deploy --detach=false --resolve-image never -c compose.yaml shop", &[])?;
    project.fails("secret update shop_key by-hand", &["skep env set KEY"])?;
    project.succeeds("env set KEY=second", &["as release 1", "release 2"])?;
    has_env(&project, &["KEY=second"])?;
    project.succeeds("stack rollback", &["release 3"])?;
    has_env(&project, &["KEY=first"])?;

    project.succeeds("service update -d --constraint-add node.hostname==none shop_web", &[])?;
    let watch = "stack watch --progress-timeout 1s";
    wait::until("the watch to fail", || project.fails(watch, &["not all of it runs"])).map(drop)
}

//! Releases of a small app: failures, rollbacks, and what is kept.

use super::Project;
use crate::everyday::common::{form, own};
use anyhow::{Result, ensure};
use skep_conformance::{Lab, wait};

const DOCKERFILE: &str = "FROM busybox\nCOPY version /www/\n";
/// The web server comes last, so that the worker has been updated by the time that it fails.
const COMPOSE: &str = r#"
x-quick: &quick {update_config: {monitor: 1s}, rollback_config: {monitor: 100ms}}
services:
  migrate:
    build: .
    command: sh -c 'echo migrating; ! grep unmigratable /www/version'
  worker:
    build: .
    init: true
    command: sleep 1000
    deploy: *quick
    depends_on: {migrate: {condition: service_completed_successfully}}
  web:
    image: shop-worker
    init: true
    command: sh -c '! grep crashing /www/version && exec httpd -f -h /www'
    ports: ["8080:80"]
    environment: {TOKEN: "${TOKEN:-first-token}"}
    secrets: [password]
    configs: [motd]
    deploy: *quick
    depends_on: [worker]
secrets:
  password: {file: password.txt}
configs:
  motd: {file: motd.txt}
"#;

impl Project<'_> {
    /// Sets the content of the image, the secret and the config.
    fn set_version(&self, version: &str) -> Result<()> {
        ["version", "password.txt", "motd.txt"].iter().try_for_each(|file| self.write(file, &format!("{version}\n")))
    }

    /// Checks the content of both services' images, the secret and the config.
    fn runs_version(&self, version: &str) -> Result<()> {
        let found = self.succeeds("exec shop_web.1 cat /www/version /run/secrets/password /motd", &[])?
            + &self.succeeds("exec shop_worker.1 cat /www/version", &[])?;
        ensure!(found == format!("{version}\n").repeat(4), "not {version}: {found}");
        Ok(())
    }
}

fn small_app(lab: &Lab) -> Result<Project<'_>> {
    form(lab, 1)?;
    Project::new(lab.node(1), &[("compose.yaml", COMPOSE), ("Dockerfile", DOCKERFILE)])
}

pub(super) fn failures_and_rollbacks(lab: &Lab) -> Result<()> {
    let project = small_app(lab)?;
    project.set_version("one")?;
    project.succeeds("deploy", &["shop_web on port 8080/tcp  release 1, 1 of 1 running"])?;
    project.succeeds("deploy", &["No service changes", "release 1,"])?;
    project.has_migrated(1)?;

    project.set_version("unmigratable")?;
    project.fails("deploy", &["release 2 of stack shop failed. The stack runs release 1"])?;
    project.fails("deploy", &["Run service shop_migrate again"])?;
    project.runs_version("one")?;
    project.set_version("crashing")?;
    project.fails(
        "deploy",
        &["Rolling back service shop_worker", "The stack runs release 1", "not undone: shop_migrate"],
    )?;
    project.runs_version("one")?;

    project.set_version("two")?;
    project.write(".env", "TOKEN=second-token")?;
    let printed = project.succeeds("deploy", &["Env: TOKEN=…", "release 5,"])?;
    ensure!(!printed.contains("-token"), "{printed}");
    project.runs_version("two")?;
    project.fails("stack rollback shop 4", &["release 4 did not succeed"])?;
    project.succeeds("stack rollback shop", &["to release 1", "neither runs nor undoes", "release 6,"])?;
    project.runs_version("one")?;
    project.has_migrated(5)?;
    project.succeeds("stack history shop", &["current (rollback to 1)", "rolled back", "shop_web:"])?;
    ensure!(!project.succeeds("secret ls", &["shop_password"])?.contains("skep.release"), "releases are listed");

    // Docker's client knows nothing of releases, and removes them all the same.
    lab.node(1).ok(&["stack", "rm", "shop"])?;
    project.fails("stack history shop", &["has no releases"]).map(drop)
}

pub(super) fn ten_are_kept(lab: &Lab) -> Result<()> {
    let project = small_app(lab)?;
    project.succeeds("swarm update --task-history-limit 1", &[])?;
    let mut images = Vec::new();
    for number in 1..=12 {
        project.set_version(&number.to_string())?;
        project.succeeds("deploy", &[&format!("release {number},")])?;
        images.push(project.succeeds("service inspect -f {{.Spec.TaskTemplate.ContainerSpec.Image}} shop_web", &[])?);
    }
    for (line, count) in [("stack history --format {{.Release}} shop", 10), ("secret ls -q", 10), ("config ls -q", 10)]
    {
        let listed = project.succeeds(line, &[])?;
        ensure!(listed.lines().count() == count, "{line}: {listed}");
    }
    project.fails(&format!("image inspect {}", images[0]), &["No such image"])?;
    project.fails("stack rollback shop 2", &["it has no release 2"])?;
    for node in lab.nodes() {
        own(node).ok(&["system", "prune", "--all", "--force"])?;
    }
    project.succeeds("stack rollback shop 3", &["release 13,"])?;
    project.runs_version("3")?;

    // A rollback that cannot work changes nothing.
    project.succeeds(&format!("rmi --force {}", images[4]), &[])?;
    project.fails("stack rollback shop 5", &["was removed"])?;
    project.runs_version("3")?;

    // A node without its daemon keeps serving the release that it has.
    project.succeeds("service update --constraint-add node.hostname==h2 shop_worker", &[])?;
    lab.node(2).kill_daemon()?;
    wait::until("the node to be down", || project.succeeds("node ls", &["Down"]))?;
    project.succeeds("stack rollback shop 6", &["WARNING: node h2 is down"]).map(drop)
}

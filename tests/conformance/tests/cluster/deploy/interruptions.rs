//! Releases that outlive their client and their leader, and releases that meet.

use super::Project;
use crate::everyday::common::{form, own};
use crate::swarm::leader;
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use skep_conformance::{Lab, wait};
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

const COMPOSE: &str = r#"
x-app: &app {image: busybox, init: true, environment: {VERSION: "${VERSION}", KEY: "${KEY:-}"}}
x-quick: &quick {update_config: {monitor: 1s}, rollback_config: {monitor: 100ms}}
services:
  migrate: {<<: *app, command: "sh -c '${MIGRATION:-sleep 1}'"}
  worker:
    <<: *app
    command: sleep 9999
    deploy: *quick
    depends_on: {migrate: {condition: service_completed_successfully}}
  web:
    <<: *app
    command: sh -c 'case $$VERSION in bad*) exit 3;; slow*) sleep 9999;; esac; touch /up; exec sleep 9999'
    healthcheck: {test: test -e /up, interval: 5s, start_period: 1h, start_interval: 200ms}
    deploy: *quick
    depends_on: [worker]
"#;

/// The kind of release, and the line of its output at which the client and the leader are killed.
pub(super) const STEPS: [(&str, &str); 12] = [
    ("good", "Updating service shop_migrate"),
    ("bad", "Rolling back service shop_web"),
    ("good", "Deploying release"),
    ("good", "Waiting for service shop_migrate"),
    ("good", "Updating service shop_worker"),
    ("good", "Updating service shop_web"),
    ("good", "shop_web: 1 out of 1"),
    ("bad", "Deploying release"),
    ("bad", "Updating service shop_migrate"),
    ("bad", "Updating service shop_worker"),
    ("bad", "Updating service shop_web"),
    ("bad", "Rolling back service shop_worker"),
];

pub(super) fn stop_during_a_wait(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let skep = own(lab.node(1));
    skep.ok(&["service", "create", "-d", "--name", "web", "--constraint", "node.hostname==none", "busybox"])?;
    let mut waiting =
        skep.command(&["service", "wait", "web"]).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let mut progress = BufReader::new(waiting.stdout.take().context("the output of service wait")?).lines();
    progress.next().context("service wait has printed no progress")??;
    skep.ok(&["service", "stop", "web"])?;
    let output = waiting.wait_with_output()?;
    let printed = String::from_utf8_lossy(&output.stderr);
    ensure!(!output.status.success() && printed.contains("has stopped it"), "{}: {printed}", output.status);
    Ok(())
}

pub(super) fn kills(lab: &Lab, steps: &[(&str, &str)]) -> Result<()> {
    let project = deployed_project(lab)?;
    let mut running = "first".to_owned();
    for ((kind, line), round) in steps.iter().zip(1..) {
        let version = format!("{kind}{round}");
        let victim = wait::until("a leader", || leader(lab, project.manager))?;
        let mut client = deploy_until(&project, &version, line)?;
        client.kill()?;
        victim.kill_daemon()?;
        client.wait()?;
        if let Some(other) = lab.nodes().iter().find(|node| node.number() != victim.number()) {
            wait::until("the next leader", || {
                ensure!(leader(lab, other)?.number() != victim.number());
                Ok(())
            })?;
        }
        victim.start_daemon()?;
        wait::until("the manager", || project.succeeds("swarm update", &[]))?;
        if *kind == "good" {
            project.succeeds("stack watch shop", &[&format!("runs release {}", round + 1)])?;
            running = version;
        } else {
            project.fails("stack watch shop", &["exit code 3", "The stack runs release"])?;
        }
        require_version(&project, &running).with_context(|| format!("killed at {line}"))?;
        let job: Value = serde_json::from_str(&project.succeeds("service inspect shop_migrate", &[])?)?;
        ensure!(job[0]["JobStatus"]["JobIteration"]["Index"] == round, "the migration has not run once: {job}");
    }
    Ok(())
}

pub(super) fn detaching_and_cancelling(lab: &Lab) -> Result<()> {
    let project = deployed_project(lab)?;
    let client = deploy_until(&project, "slow", "Updating service shop_web")?;
    ensure!(Command::new("kill").args(["-INT", &client.id().to_string()]).status()?.success());
    super::check_output(
        "deploy",
        &client.wait_with_output()?,
        false,
        &["skep stack watch shop", "skep stack cancel shop"],
    )?;
    project.succeeds("stack history shop", &["in progress"])?;
    project.succeeds("stack cancel shop", &["cancelled by root", "The stack runs release 1"])?;
    require_version(&project, "first")?;
    project.fails("stack cancel shop", &["is deploying no release"])?;

    project.write(".env", "VERSION=bad")?;
    let planned = deploy_as_json(&project, &["--diff"])?;
    ensure!(planned["Status"] == "planned" && planned["Changes"][2]["Name"] == "shop_web", "{planned}");
    let failed = deploy_as_json(&project, &[])?;
    ensure!(failed["Status"] == "rolled back" && failed["Release"] == 3, "{failed}");
    ensure!(failed["Cause"].as_str().is_some_and(|cause| cause.contains("exit code 3")), "{failed}");
    project.write(".env", "")?;
    ensure!(deploy_as_json(&project, &[])?["Status"] == "refused");

    project.write(".env", "VERSION=slow")?;
    project.succeeds("deploy --detach", &["goes on with release 4"])?;
    wait::until("the update", || project.succeeds("service inspect shop_web", &["VERSION=slow"]))?;
    project.succeeds("service rollback -d shop_web", &[])?;
    project.fails("stack watch", &["another command has changed it", "The stack runs release 1"])?;
    require_version(&project, "first")?;

    project.succeeds("deploy --detach", &[])?;
    project.succeeds("stack rm shop", &[])?;
    ensure!(project.succeeds("service ls -q", &[])?.is_empty());
    Ok(())
}

pub(super) fn migrations_of_withdrawn_releases(lab: &Lab) -> Result<()> {
    let project = deployed_project(lab)?;
    project.write(".env", "VERSION=second\nMIGRATION=echo migrating; exit 1")?;
    project.fails("deploy", &["The stack runs release 1"])?;
    project.succeeds("env set KEY=rotated", &["runs release 3"])?;
    project.has_migrated(1)?;
    project.succeeds("exec shop_web.1 env", &["KEY=rotated", "VERSION=first"])?;
    std::thread::scope(|scope| {
        let other = scope.spawn(|| project.succeeds("env set KEY=one", &[]));
        project.succeeds("env set KEY=two", &[])?;
        other.join().unwrap()
    })?;
    project.succeeds("env ls", &["deployed"])?;
    project.succeeds("env set --stage KEY=withdrawn", &[])?;
    project.fails("deploy", &["The stack runs release"])?;
    project.succeeds("env set OTHER=1", &["No service changes"])?;

    let once = r#"  once: {<<: *app, command: "true", restart: "no"}"#;
    project.write("compose.yaml", &format!("{COMPOSE}{once}"))?;
    project.write(".env", "VERSION=first")?;
    project.succeeds("deploy", &[])?;
    project.write(".env", "VERSION=bad")?;
    project.fails("deploy", &["Rolling back service shop_once", "The stack runs release"])?;

    project.write(".env", "VERSION=third\nMIGRATION=echo begun; sleep 5; echo ended")?;
    project.succeeds("deploy --detach", &[])?;
    wait::until("the migration", || project.succeeds("service logs shop_migrate", &["begun"]))?;
    project.succeeds("stack cancel", &[])?;
    project.write(".env", "VERSION=fourth")?;
    project.succeeds("deploy", &[])?;
    project.succeeds("service logs shop_migrate", &["ended"])?;

    project.succeeds("stack rollback --detach", &[])?;
    project.succeeds("stack rollback", &[])?;
    require_version(&project, "first")
}

fn deployed_project(lab: &Lab) -> Result<Project<'_>> {
    form(lab, lab.nodes().len())?;
    let project = Project::new(lab.node(1), &[("compose.yaml", COMPOSE), (".env", "VERSION=first")])?;
    project.succeeds("deploy", &["release 1"])?;
    Ok(project)
}

/// Starts a deploy, and returns its client once that has printed `wanted`.
fn deploy_until(project: &Project<'_>, version: &str, wanted: &str) -> Result<Child> {
    project.write(".env", &format!("VERSION={version}"))?;
    let mut command = own(project.manager).command(&["deploy"]);
    let mut client = command.current_dir(&project.directory).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(client.stdout.as_mut().context("no output")?).lines().map_while(Result::ok);
    ensure!(lines.any(|line| line.contains(wanted)), "no line {wanted:?}: {:?}", client.wait_with_output());
    Ok(client)
}

fn deploy_as_json(project: &Project<'_>, flags: &[&str]) -> Result<Value> {
    let mut command = own(project.manager).command(&["deploy", "--format", "json"]);
    let output = command.args(flags).current_dir(&project.directory).output()?;
    let report: Value = serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))?;
    ensure!(output.status.success() == (report["Error"] == ""), "{output:?}");
    Ok(report)
}

fn require_version(project: &Project<'_>, version: &str) -> Result<()> {
    for service in ["shop_worker", "shop_web"] {
        // The restarted daemon may not have its session yet.
        let found = wait::until("the task", || project.succeeds(&format!("exec {service}.1 env"), &[]))?;
        ensure!(found.contains(&format!("VERSION={version}\n")), "{service} is not {version}: {found}");
    }
    Ok(())
}

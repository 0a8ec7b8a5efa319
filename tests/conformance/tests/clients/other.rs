//! Tests with third-party clients other than the Docker CLI: docker-compose 1.29 and the SDKs.

use crate::Scenario;
use crate::compose::{Project, SHOP};
use anyhow::{Result, ensure};
use skep_conformance::client::{environment, success};
use skep_conformance::{Host, wait};
use std::path::Path;

/// The SDK for Rust has no program of its own to run.
#[path = "sdk/bollard.rs"]
mod rust_script;

const SCRIPT_SECONDS_MAX: &str = "120";

/// Scenarios that bring their own client.
pub(crate) const SCENARIOS: &[Scenario] = &[
    ("compose_v1", compose_v1),
    ("sdk_for_python", sdk_for_python),
    ("sdk_testcontainers", sdk_testcontainers),
    ("sdk_for_node", sdk_for_node),
    ("sdk_for_go", sdk_for_go),
    ("sdk_for_rust", sdk_for_rust),
];

fn compose_v1(host: &mut Host) -> Result<()> {
    let project = Project::new(host, SHOP)?;
    let compose = |args: &[&str]| project.other(args);

    compose(&["up", "-d", "--build"])?;
    wait::until("an answer", || host.responding_host("http://127.0.0.1:8085/"))?;
    let listed = compose(&["ps"])?;
    ensure!(listed.contains("shop_web_1") && listed.contains("0.0.0.0:8085->80/tcp"), "{listed}");
    wait::until("the log", || {
        let log = compose(&["logs", "--no-color", "store"])?;
        ensure!(log.contains("store_1") && log.contains("started"), "{log}");
        Ok(())
    })?;
    let seen = compose(&["exec", "-T", "store", "sh", "-c", "echo $COLOUR; cat /notes/one; nslookup shelf"])?;
    ensure!(seen.starts_with("blue\nfrom the host\n") && seen.contains("Name:"), "{seen}");
    compose(&["exec", "-T", "store", "sh", "-c", "echo kept > /data/file"])?;

    // What did not change stays as it is; what did is replaced and keeps its volume.
    let before = compose(&["ps", "-q", "store"])?;
    compose(&["up", "-d"])?;
    ensure!(compose(&["ps", "-q", "store"])? == before, "an unchanged container was replaced");
    project.write(&SHOP.replace("COLOUR: blue", "COLOUR: green"))?;
    compose(&["up", "-d"])?;
    ensure!(compose(&["ps", "-q", "store"])? != before, "a changed container stayed");
    ensure!(compose(&["exec", "-T", "store", "sh", "-c", "echo $COLOUR; cat /data/file"])? == "green\nkept");

    compose(&["up", "-d", "--scale", "store=3"])?;
    ensure!(compose(&["ps", "-q", "store"])?.lines().count() == 3, "three of store");
    compose(&["restart", "-t", "5", "web"])?;
    wait::until("an answer after the restart", || host.responding_host("http://127.0.0.1:8085/"))?;
    ensure!(compose(&["run", "--rm", "-T", "store", "echo", "once"])?.ends_with("once"), "run gives the output");
    compose(&["stop"])?;
    compose(&["start"])?;
    compose(&["down", "--volumes", "-t", "5"])?;
    // Compose gave the replacement its anonymous volume by name, so that one stays.
    host.ok(&["volume", "rm", &host.ok(&["volume", "ls", "-q"])?])?;
    project.nothing_is_left()
}

/// Tests the Python SDK as Debian ships it.
fn sdk_for_python(host: &mut Host) -> Result<()> {
    says_all_is_well(host, &["/usr/bin/python3", "-c", include_str!("sdk/script.py")], &[])
}

/// Tests Testcontainers on the newest Python SDK, without its cleanup container (Ryuk).
fn sdk_testcontainers(host: &mut Host) -> Result<()> {
    let modules = environment("SKEP_TEST_PYTHON_MODULES");
    let variables = [("PYTHONPATH", modules.as_path()), ("TESTCONTAINERS_RYUK_DISABLED", Path::new("true"))];
    says_all_is_well(host, &["/usr/bin/python3", "-c", include_str!("sdk/testcontainers_script.py")], &variables)
}

fn sdk_for_node(host: &mut Host) -> Result<()> {
    let _registry = crate::tasks::start_private_registry(host)?;
    let modules = environment("SKEP_TEST_NODE_MODULES");
    says_all_is_well(host, &["node", "-e", include_str!("sdk/dockerode.js")], &[("NODE_PATH", &modules)])
}

fn sdk_for_go(host: &mut Host) -> Result<()> {
    says_all_is_well(host, &[&environment("SKEP_TEST_GO_PROGRAM").to_string_lossy()], &[])
}

fn sdk_for_rust(host: &mut Host) -> Result<()> {
    host.import_busybox()?;
    rust_script::script(&host.socket())
}

fn says_all_is_well(host: &Host, line: &[&str], variables: &[(&str, &Path)]) -> Result<()> {
    host.build_whoami()?;
    host.import_busybox()?;
    let mut command = host.inside(&[&["timeout", SCRIPT_SECONDS_MAX], line].concat());
    command.env("DOCKER_HOST", format!("unix://{}", host.socket())).envs(variables.iter().copied());
    let said = success(&command.output()?)?;
    ensure!(said.ends_with("all is well"), "{said}");
    Ok(())
}

//! A worker's build reaches other nodes only by a user's decision.

use crate::everyday::common::{becomes, build, create, form, own, run};
use crate::swarm::{settled, tasks};
use anyhow::{Result, ensure};
use serde_json::json;
use skep_conformance::{Cli, Lab, Node, wait};

/// Nothing listens there.
const WITH_HOST: &str = "127.0.0.1:1/shop:1";
const ON_MANAGER: &str = "--constraint node.role==manager --stop-grace-period 100ms --update-monitor 100ms";

pub(super) fn of_a_worker(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let manager = lab.node(1);
    let worker = lab.node(2);
    let skep = own(lab.node(1));
    worker.import_busybox()?;
    create(&skep, "early", &format!("{ON_MANAGER} --replicas 0 late"))?;
    build(worker, "app", "first")?;
    for name in [WITH_HOST, "late"] {
        run(worker, &format!("tag app {name}"))?;
    }
    becomes("late", || run(&skep, "image ls --swarm"))?;

    // Neither a name with a registry host, nor a task or mount that looks for its image by name.
    let said = warnings(manager, &format!("service create -d --name shop {ON_MANAGER} {WITH_HOST}"))?;
    ensure!(said.contains("on worker h2 is not used"), "{said}");
    run(manager, "service scale -d early=1")?;
    let mount = "--mount type=image,src=app,dst=/app busybox sleep 1000";
    let said = warnings(&skep, &format!("service create -d --name mounting {ON_MANAGER} {mount}"))?;
    ensure!(said.contains("built on worker h2, and other nodes cannot mount it"), "{said}");
    for name in ["shop", "early", "mounting"] {
        becomes("No such image", || Ok(format!("{:?}", tasks(manager, name)?)))?;
    }
    ensure!(run(manager, "images --format {{.Repository}}")? == "busybox");
    run(manager, "service rm shop mounting")?;
    let said = warnings(&skep, "service update -d --image late early")?;
    ensure!(said.contains("was built on worker h2"), "{said}");
    becomes("late", || run(manager, "images"))?;
    // The manager's copy is for that service alone.
    create(&skep, "other", "--constraint node.role==manager --mount type=image,src=late,dst=/a busybox sleep 1000")?;
    becomes("no manager has that tag", || Ok(format!("{:?}", tasks(manager, "other")?)))?;
    run(manager, "service rm early other")?;

    let said = warnings(manager, &format!("service create -d --name app {ON_MANAGER} --label skep.follow-tag=1s app"))?;
    ensure!(said.contains("was built on worker h2"), "{said}");
    serves(manager, "first")?;
    follows_only_named_nodes(manager, worker)
}

fn follows_only_named_nodes(manager: &Node, worker: &Node) -> Result<()> {
    let skep = own(manager);
    build(worker, "app", "second")?;
    becomes("built on worker h2, which is not followed", || run(&skep, "service why app"))?;
    ensure!(tasks(manager, "app")?.len() == 1, "the worker's build was rolled out");
    let file = json!({"services": {"idle": {
        "image": "app", "deploy": {"replicas": 0}, "x-skep": {"follow-tag": "1h", "follow-tag-nodes": ["h1", "h9"]},
    }}});
    let refusal = skep.ok_with_input(&["stack", "deploy", "-c", "-", "s"], &file.to_string()).unwrap_err();
    ensure!(format!("{refusal:#}").contains("there is no node h9"), "{refusal:#}");
    run(&skep, "service update -d --follow-tag-nodes h2 app")?;
    serves(manager, "second")?;

    // Once a manager has the tag, a worker's later build does not count for an update either.
    run(&skep, "service update -d --follow-tag= --follow-tag-nodes= app")?;
    build(manager, "app", "third")?;
    build(worker, "app", "fourth")?;
    let id = run(worker, "inspect --format {{.Id}} app")?;
    becomes(&id, || Ok(manager.get("/skep/images")?.to_string()))?;
    let said = warnings(manager, "service update -d --force app")?;
    ensure!(!said.contains("worker"), "{said}");
    serves(manager, "third")?;

    // A manager's build reaches a mount on another node, also when that node has a copy already.
    build(manager, "tools", "mounted")?;
    for name in ["fetching", "reusing"] {
        let mount = "--mount type=image,src=tools,dst=/tools busybox sleep 1000";
        create(&skep, name, &format!("--constraint node.role==worker {mount}"))?;
        let task = settled(manager, name, 1)?.remove(0);
        ensure!(skep.ok(&["exec", &task.id, "cat", "/tools/www/index.html"])? == "mounted");
    }
    Ok(())
}

fn serves(manager: &Node, text: &str) -> Result<()> {
    wait::until(text, || {
        let task = settled(manager, "app", 1)?.remove(0);
        let found = own(manager).ok(&["exec", &task.id, "cat", "/www/index.html"])?;
        ensure!(found == text, "{found}");
        Ok(())
    })
}

/// Runs a command that must succeed, and returns its standard error.
pub(super) fn warnings(client: &Cli, line: &str) -> Result<String> {
    let output = client.command(&line.split_whitespace().collect::<Vec<_>>()).output()?;
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    ensure!(output.status.success(), "{line}: {said}");
    Ok(said)
}

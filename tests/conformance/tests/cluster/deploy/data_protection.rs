//! What releases, rollbacks and restores do to backups, standbys and bind mounts.

use super::Project;
use crate::everyday::common::{form, holds, run, shell};
use anyhow::{Context, Result, ensure};
use skep_conformance::{Lab, wait};

const COMMON: &str = "image: busybox, stop_grace_period: 100ms, deploy: {update_config: {monitor: 1s}}";

fn compose_file(web_command: &str, protection: &str) -> String {
    format!(
        "name: shop\nservices:\n  db: {{{COMMON}, command: sleep 1000, volumes: [data:/data], x-skep: {{{protection}}}}}\n  \
         web: {{{COMMON}, command: {web_command}, volumes: [/var/lib/media:/media], depends_on: [db]}}\n  \
         front: {{{COMMON}, command: sleep 1000, volumes: ['/var/lib/media:/media:ro']}}\nvolumes: {{data: {{}}}}\n"
    )
}

pub(super) fn through_rollbacks_and_drains(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    for node in lab.nodes() {
        shell(node, "mkdir /var/lib/media /var/lib/backups")?;
    }
    let project = Project::new(lab.node(1), &[("compose.yaml", &compose_file("sleep 1000", ""))])?;
    let printed = project.succeeds("deploy", &["shop_web stays on the node", "shop_front stays on the node"])?;
    ensure!(!printed.contains("WARNING"), "{printed}");
    let node_of = |service: &str| {
        project.succeeds(&format!("service ps --filter desired-state=running --format {{{{.Node}}}} {service}"), &[])
    };
    let home = node_of("shop_web")?;
    ensure!(node_of("shop_front")? == home);

    let protection = "backup: '@daily', backup-to: /var/lib/backups, standby: 1";
    project.write("compose.yaml", &compose_file("sleep 2000", protection))?;
    project.succeeds("deploy", &[])?;
    project.succeeds("stack rollback shop", &["shop_db keeps its present settings for backups and standby"])?;
    project.succeeds("service inspect shop_db", &["skep.backup-to", "skep.standby"])?;

    project.write("compose.yaml", &compose_file("'false'", &format!("{protection}, backup-keep: 30")))?;
    project.fails("deploy", &["shop_db keeps its present settings for backups", "The stack runs release 3"])?;
    project.succeeds("service inspect --format {{.Spec.Labels}} shop_db", &["skep.backup-keep:30"])?;

    // A rollback that has only such settings to undo changes nothing, but must not keep the next one from going further.
    project.write("compose.yaml", &compose_file("sleep 1000", &format!("{protection}, backup-keep: 40")))?;
    project.succeeds("deploy", &["release 5"])?;
    project.succeeds("stack rollback shop", &["to release 3", "release 6"])?;

    project.succeeds(&format!("node update --availability drain {home}"), &[])?;
    project.succeeds("service update --force shop_web", &[])?;
    ensure!(node_of("shop_web")? == home);
    project.succeeds("service why shop_web", &["stays on drained node", "--constraint-add node.hostname==NODE"])?;
    let create = "service create -d --name other --mount type=bind,src=/var/lib/media,dst=/media busybox sleep 1000";
    project.succeeds(create, &["a task on another node starts without that data"]).map(drop)
}

/// The directory is on the busier node, so the scheduler would choose the other one.
pub(super) fn bind_mounts_with_stack_deploy(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    for node in lab.nodes() {
        shell(node, "mkdir /var/lib/db /var/lib/files")?;
    }
    let compose = |seconds: u32, volume: &str, directory: &str| {
        format!(
            "name: shop\nservices:\n  db: {{{COMMON}, command: sleep {seconds}, volumes: [/var/lib/db:/data, {volume}:/files]}}\n\
             volumes: {{{volume}: {{driver_opts: {{type: none, o: bind, device: /var/lib/{directory}}}}}}}\n"
        )
    };
    let project = Project::new(lab.node(1), &[("compose.yaml", &compose(1000, "files", "files"))])?;
    project.succeeds("deploy", &[])?;
    let node = || project.succeeds("service ps --filter desired-state=running --format {{.Node}} shop_db", &[]);
    let home = node()?;
    let load = format!("--name load --replicas 3 --constraint node.hostname=={home} busybox sleep 1000");
    project.succeeds(&format!("service create -d --no-resolve-image {load}"), &[])?;

    for node in lab.nodes() {
        shell(node, "mv /var/lib/files /var/lib/uploads")?;
    }
    project.write("compose.yaml", &compose(1000, "files", "uploads"))?;
    project.fails("deploy", &["would go on mounting /var/lib/files"])?;
    project.write("compose.yaml", &compose(1000, "uploads", "uploads"))?;
    project.succeeds("deploy", &[])?;

    project.write("compose.yaml", &compose(2000, "uploads", "uploads"))?;
    let stack_deploy = "stack deploy --detach=false --resolve-image never -c compose.yaml shop";
    project.succeeds(stack_deploy, &["Updating service shop_db"])?;
    project.succeeds(stack_deploy, &["is up to date"])?;
    project.succeeds("service update --force --label-rm skep.bind-mounts shop_db", &["keeps the label"])?;
    ensure!(node()? == home);
    project.succeeds("stack rm --detach=false shop", &[])?;
    project.succeeds(stack_deploy, &["keeps the label skep.bind-mounts=stay"])?;
    holds(node()? == home)
}

/// The service ends at once if it is `BROKEN`.
pub(super) fn bind_mounts_after_failed_updates(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let compose = "name: shop\nservices:\n  db:\n    image: busybox\n    stop_grace_period: 100ms\n    \
                   command: [sh, -c, 'test -z \"$$BROKEN\" && exec sleep 1000']\n    volumes: [/var/lib/db:/data]\n";
    let project = Project::new(lab.node(1), &[("compose.yaml", compose)])?;
    project.succeeds("deploy", &[])?;
    let running = || project.succeeds("service ps --filter desired-state=running --format {{.Node}} shop_db", &[]);
    let home = running()?;
    let names = project.succeeds("node ls --format {{.Hostname}}", &[])?;
    let other = names.split_whitespace().find(|name| *name != home.trim()).context("no other node")?;

    let update = "service update --env-add BROKEN=1 --update-monitor 30s";
    project.fails(
        &format!("{update} --update-failure-action pause --constraint-add node.hostname=={other} shop_db"),
        &[],
    )?;
    let undo =
        format!("service update --env-rm BROKEN --update-monitor 1s --constraint-rm node.hostname=={other} shop_db");
    project.succeeds(&undo, &["returns to its bind mounts"])?;
    ensure!(running()? == home);

    for node in lab.nodes() {
        shell(node, "mv /var/lib/db /var/lib/renamed")?;
    }
    let mount = "--mount-add type=bind,src=/var/lib/renamed,dst=/data";
    project.succeeds(&format!("{update} -d --update-failure-action rollback {mount} shop_db"), &[])?;
    wait::until("the rollback's task to be rejected", || {
        project.succeeds("service ps --no-trunc shop_db", &["does not exist: /var/lib/db"])
    })?;
    lab.nodes().iter().try_for_each(|node| shell(node, "test ! -e /var/lib/db").map(drop))
}

/// Each task appends a line to the file of its directory, which shows where tasks have started.
pub(super) fn bind_mounts_through_a_restore(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let manager = lab.node(1);
    let mut compose = "name: shop\nservices:\n".to_owned();
    for (name, node) in [("db", lab.node(2)), ("wiki", manager)] {
        shell(node, &format!("mkdir /var/lib/{name}"))?;
        compose.push_str(&format!(
            "  {name}: {{image: busybox, stop_grace_period: 100ms, volumes: [/var/lib/{name}:/data], \
             command: sh -c 'echo start >>/data/log; sleep 1000', x-skep: {{bind-mounts: stay}}, \
             deploy: {{update_config: {{monitor: 1s}}, placement: {{constraints: [node.hostname=={}]}}}}}}\n",
            node.name()
        ));
    }
    let project = Project::new(manager, &[("compose.yaml", &compose), ("key", "a long passphrase")])?;
    project.succeeds("deploy", &[])?;
    project.write("compose.yaml", &compose.replace("==h2", "==h3"))?;
    project.fails("deploy", &["would start empty on node h3", "node h2 has data in /var/lib/db"])?;
    project.write("compose.yaml", &compose.replace("==h2", "==h3").replace("  db:", "  postgres:"))?;
    project.fails("deploy --prune", &["shop_postgres would start empty on node h3"])?;
    project.write("compose.yaml", &compose.replace("node.hostname==h2", "node.role==manager"))?;
    project.fails("deploy", &["shop_db would have no node", "on node h2, which its constraints exclude"])?;
    project.succeeds("swarm backup --passphrase-file key swarm.backup", &[])?;
    shell(lab.node(3), "mkdir /var/lib/db")?;
    let move_db = "service update --constraint-rm node.hostname==h2 --constraint-add node.hostname==h3 shop_db";
    project.succeeds(move_db, &[])?;

    project.succeeds("swarm leave --force", &[])?;
    let restore = format!("swarm restore --passphrase-file key --advertise-addr {} swarm.backup", manager.address());
    project.succeeds(&restore, &[])?;
    let advice = ["it has run on h3 since", "--constraint-add node.hostname==h3 shop_db"];
    wait::until("the moved service to wait", || project.succeeds("service why shop_db", &advice))?;
    // The slot is empty for a moment when h2 reports that the backup's task has ended.
    wait::until("the doctor's finding", || project.fails("doctor", &["service shop_db", "it has run on h3 since"]))?;
    // The restored swarm's last task is on h2, whose files must not be taken for the newer ones.
    project.write("compose.yaml", &compose.replace("==h2", "==h3"))?;
    let preview = project.succeeds("deploy --diff", &["shop_db"])?;
    ensure!(!preview.contains("copy and make a new one"), "{preview}");
    project.succeeds(move_db, &[])?;
    for (number, name, expected) in [(1, "wiki", 2), (3, "db", 2), (2, "db", 1)] {
        wait::until(&format!("{expected} starts of {name} on machine {number}"), || {
            let log = shell(lab.node(number), &format!("cat /var/lib/{name}/log"))?;
            ensure!(log.lines().count() == expected, "{log}");
            Ok(())
        })?;
    }
    Ok(())
}

pub(super) fn local_image_through_another_manager(lab: &Lab) -> Result<()> {
    form(lab, 2)?;
    lab.node(1).ok_with_input(&["build", "-t", "database:1", "-"], "FROM busybox\nENV OWN=1")?;
    let compose = "services: {db: {image: 'database:1', command: sleep 1000, stop_grace_period: 100ms, \
                   deploy: {update_config: {monitor: 1s}, placement: {constraints: [node.hostname==h1]}}}}";
    Project::new(lab.node(1), &[("compose.yaml", compose)])?.succeeds("deploy", &[])?;
    let other = Project::new(lab.node(2), &[("compose.yaml", compose)])?;
    let expect_no_change = || other.succeeds("deploy --diff --format json", &["\"unchanged\""]).map(drop);
    expect_no_change()?;
    lab.node(1).ok(&["rmi", "database:1"])?;
    expect_no_change()
}

/// The first release has no constraint, so its rollback gives the services no reason to return.
pub(super) fn rollback_of_a_move_to_empty_data(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let compose = |placement: &str, policy: &str| {
        let common = format!(
            "image: busybox, command: sleep 1000, stop_grace_period: 100ms, \
             deploy: {{update_config: {{monitor: 1s}}, placement: {{{placement}}}}}"
        );
        format!(
            "name: shop\nservices:\n  db: {{{common}, volumes: [data:/data], x-skep: {{{policy}}}}}\n  \
             wiki: {{{common}, volumes: [/var/lib/wiki:/data]}}\nvolumes: {{data: {{}}}}\n"
        )
    };
    let project = Project::new(lab.node(1), &[("compose.yaml", &compose("", ""))])?;
    project.succeeds("node update --availability pause h2", &[])?;
    project.succeeds("deploy", &[])?;
    for task in ["shop_db.1", "shop_wiki.1"] {
        project.succeeds(&format!("exec {task} cp /etc/hosts /data/rows"), &[])?;
    }
    project.succeeds("node update --availability active h2", &[])?;
    project.write("compose.yaml", &compose("", "").replace("  wiki:", "  pages:"))?;
    project.fails("deploy", &["shop_pages would write to /var/lib/wiki beside service shop_wiki"])?;
    project.write("compose.yaml", &compose("", "").replace("name: shop", "name: other"))?;
    project.succeeds("deploy --diff", &["files in /var/lib/wiki, only h1", "other_wiki"])?;
    project.write("compose.yaml", &compose("constraints: [node.hostname==h2]", "volumes: anywhere"))?;
    project.succeeds("service stop shop_wiki", &[])?;
    project.fails("deploy", &["shop_wiki would start empty on node h2"])?;
    project.succeeds("deploy --yes", &[])?;
    let way_back = "volume use shop_data h1";
    project.succeeds("stack rollback shop", &[way_back, "node h1 also has files in /var/lib/wiki"])?;
    for command in ["service stop shop_db", way_back, "service start shop_db"] {
        project.succeeds(command, &[])?;
    }
    wait::until("the earlier rows", || project.succeeds("exec shop_db.1 ls /data", &["rows"])).map(drop)
}

pub(super) fn failed_move_of_a_shared_directory(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let compose = |node: &str, worker_command: &str| {
        let common = format!(
            "image: busybox, stop_grace_period: 100ms, volumes: [/var/lib/uploads:/data], \
             deploy: {{update_config: {{monitor: 1s}}, placement: {{constraints: [node.hostname=={node}]}}}}"
        );
        format!(
            "name: shop\nservices:\n  web: {{{common}, command: sleep 1000}}\n  \
             worker: {{{common}, command: {worker_command}, depends_on: [web]}}\n"
        )
    };
    let project = Project::new(lab.node(1), &[("compose.yaml", &compose("h1", "sleep 1000"))])?;
    project.succeeds("deploy", &[])?;
    // The worker fails only after the other's move has completed.
    let failing = compose("h2", "sh -c 'sleep 5; false'");
    let (web, worker) = failing.split_once("  worker").context("the compose file has no worker")?;
    project.write("compose.yaml", &format!("{web}  worker{}", worker.replace("monitor: 1s", "monitor: 60s")))?;
    project.fails("deploy", &["shop_web returns to its earlier node", "The stack runs release 1"])?;
    let expect_node = |node: &str| {
        let nodes = project.succeeds("stack ps --filter desired-state=running --format {{.Node}} shop", &[])?;
        ensure!(nodes.split_whitespace().eq([node, node]), "{nodes}");
        Ok(())
    };
    expect_node("h1")?;
    project.write("compose.yaml", &format!("{web}  worker{}", worker.replace("node.hostname==h2", "")))?;
    project.fails("deploy", &["shop_worker shares a directory with shop_web"])?;
    // A move that has succeeded stays, also if the rollback brings back the earlier names.
    project.write("compose.yaml", &compose("h2", "sleep 1000").replace("web", "site").replace("worker", "jobs"))?;
    project.succeeds("deploy --prune", &[])?;
    project.succeeds("stack rollback shop", &["shop_web keeps its present settings for constraints"])?;
    wait::until("the removal of the later names", || expect_node("h2"))?;
    shell(lab.node(2), "echo 1 >/var/lib/uploads/rows && mv /var/lib/uploads /var/lib/files")?;
    let renamed = compose("h2", "sleep 1000").replace("web", "site").replace("worker", "jobs");
    project.write("compose.yaml", &renamed.replace("/var/lib/uploads", "/var/lib/files"))?;
    project.succeeds("deploy --prune", &["shop_web follows its data"])?;
    project.fails("stack rollback shop", &["would start empty in /var/lib/uploads"]).map(drop)
}

/// The first release has no constraint that names the node with the data.
pub(super) fn failed_first_move(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let compose = |constraints: &str, command: &str| {
        let common = format!(
            "image: busybox, restart: always, stop_grace_period: 100ms, \
             deploy: {{update_config: {{monitor: 1s}}, placement: {{constraints: [{constraints}]}}}}"
        );
        format!(
            "name: shop\nservices:\n  db: {{{common}, command: {command}, volumes: [/var/lib/db:/data]}}\n  \
             reader: {{{common}, command: sleep 1000, volumes: ['/var/lib/db:/data:ro']}}\n"
        )
    };
    let first = compose("", "sleep 1000");
    let project = Project::new(lab.node(1), &[("compose.yaml", &first)])?;
    let running = |column: &str| {
        project.succeeds(&format!("stack ps --filter desired-state=running --format {{{{.{column}}}}} shop"), &[])
    };
    let expect_node = |node: &str| {
        let nodes = running("Node")?;
        ensure!(nodes.split_whitespace().eq([node, node]), "{nodes}");
        project.succeeds("exec shop_db.1 ls /data", &["rows"]).map(drop)
    };
    project.succeeds("node update --availability pause h2", &[])?;
    project.succeeds("deploy", &[])?;
    project.succeeds("exec shop_db.1 cp /etc/hosts /data/rows", &[])?;
    project.succeeds("node update --availability active h2", &[])?;
    project.write("compose.yaml", &compose("node.hostname==h2", "'false'"))?;
    project.fails(
        "deploy --yes",
        &["would start empty on node h2", "is only on its new node", "The stack runs release 1"],
    )?;
    expect_node("h1")?;
    let returned = running("ID")?;
    project.write("compose.yaml", &first)?;
    project.succeeds("deploy", &["node.hostname==h1"])?;
    ensure!(running("ID")? == returned, "a task was replaced to remove the constraint");

    project.succeeds("stack rm shop", &[])?;
    project.write("compose.yaml", &compose("node.hostname==h2", "sleep 1000"))?;
    wait::until("the question", || project.fails("deploy", &["shop_db would start empty on node h2, while node h1"]))?;
    project.write("compose.yaml", &compose("node.hostname==h1", "sleep 1000"))?;
    project.succeeds("deploy", &[])?;

    // A drained node could not take the services back.
    project.succeeds("node update --availability drain h1", &[])?;
    shell(lab.node(2), "mkdir -p /var/lib/db && echo 1 >/var/lib/db/rows")?;
    let rename = |paths: &str| lab.nodes().iter().try_for_each(|node| shell(node, &format!("mv {paths}")).map(drop));
    rename("/var/lib/db /var/lib/new")?;
    project
        .write("compose.yaml", &compose("node.hostname==h2", "sleep 1000").replace("/var/lib/db", "/var/lib/new"))?;
    project.fails("deploy", &["still runs on node h1, so the copy of /var/lib/new on node h2 may lack"])?;
    rename("/var/lib/new /var/lib/db")?;
    project.write("compose.yaml", &compose("node.hostname==h2", "'false', depends_on: [reader]"))?;
    project.fails("deploy", &["still runs on node h1, so the copy of /var/lib/db on node h2 may lack"])?;
    project.fails("deploy --yes", &["shop_db stays on its new node", "The stack runs release"])?;
    expect_node("h2")
}

/// The way that the manual recommends needs no `--yes` with a fresh copy, although a job cannot be stopped.
pub(super) fn move_with_a_job(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let compose = |node: &str| {
        let common = "image: busybox, stop_grace_period: 100ms, volumes: [/var/lib/db:/data]";
        let placement = format!("placement: {{constraints: [node.hostname=={node}]}}");
        format!(
            "name: shop\nservices:\n  \
             db: {{{common}, command: sleep 1000, deploy: {{update_config: {{monitor: 1s}}, {placement}}}}}\n  \
             export: {{{common}, command: cp /etc/hosts /data/export, deploy: {{mode: replicated-job, {placement}}}}}\n"
        )
    };
    let project = Project::new(lab.node(1), &[("compose.yaml", &compose("h1"))])?;
    project.succeeds("deploy", &[])?;
    wait::until("the job's file", || shell(lab.node(1), "test -s /var/lib/db/export"))?;
    project.succeeds("service stop shop_db", &[])?;
    project.write("compose.yaml", &compose("h1").replacen("node.hostname==h1", "node.role==worker", 1))?;
    project.fails("deploy", &["shop_db would have no node", "on node h1, which its constraints exclude"])?;
    shell(lab.node(2), "mkdir /var/lib/db && echo 1 >/var/lib/db/rows && touch -d 2020-01-01 /var/lib/db/rows")?;
    project.write("compose.yaml", &compose("h2"))?;
    project.fails("deploy", &["while node h1 has newer files"])?;
    shell(lab.node(2), "touch /var/lib/db/rows")?;
    project.fails("deploy", &["but node h2 has only 2."])?;
    shell(lab.node(2), "cd /var/lib/db && seq 1000 >rows && mkdir db && mv rows db")?;
    project.fails("deploy", &["has files in /var/lib/db/db, unlike node h1"])?;
    shell(lab.node(2), "cd /var/lib/db && mv db/rows . && rmdir db")?;
    project.succeeds("deploy", &[])?;
    project.succeeds("exec shop_db.1 ls /data", &["rows"])?;

    // The first node still has its copy, which is outdated now.
    shell(lab.node(1), "touch -d 2020-01-01 /var/lib/db/*")?;
    project.write("compose.yaml", &compose("h1"))?;
    lab.node(2).stop_daemon()?;
    project.fails("deploy", &["last ran on node h2", "the copy on node h1 may be outdated"])?;
    lab.node(2).start_daemon()?;
    project.succeeds("stack rm shop", &[])?;
    wait::until("the second node", || project.succeeds("deploy --diff", &["while node h2 has newer files"]))?;
    project.fails("deploy", &["while node h2 has newer files"])?;

    project.write("compose.yaml", &compose("h2"))?;
    project.succeeds("deploy", &[])?;
    // Only the managers' record tells where the data is.
    project.write("compose.yaml", &compose("h2").replace("node.hostname==h2", ""))?;
    project.succeeds("deploy", &[])?;
    project.succeeds("node rm --force h2", &["shop_db on h2", "its removal stops no task there"])?;
    project.write("compose.yaml", &compose("h1"))?;
    project.fails("deploy", &["belongs to node h2, which is not in the swarm"])?;
    project.succeeds("stack rm shop", &[])?;
    wait::until("the removal", || holds(run(lab.node(1), "service ls --quiet")?.is_empty()))?;
    project.fails("deploy", &["belongs to node h2, which is not in the swarm"])?;
    run(lab.node(2), "swarm leave --force")?;
    let token = run(lab.node(1), "swarm join-token --quiet worker")?;
    run(lab.node(2), &format!("swarm join --token {token} {}:2377", lab.node(1).address()))?;
    wait::until("the node's files", || project.succeeds("deploy --diff", &["while node h2 has newer files"])).map(drop)
}

/// The release fails before it reaches the worker, and the other service cannot return.
pub(super) fn failed_move_off_a_drained_node(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let compose = |node: &str, check: &str| {
        let common = format!(
            "image: busybox, command: sleep 1000, stop_grace_period: 100ms, volumes: [/var/lib/uploads:/data], \
             deploy: {{update_config: {{monitor: 1s}}, placement: {{constraints: [node.hostname=={node}]}}}}"
        );
        format!(
            "name: shop\nservices:\n  \
             web: {{{common}, healthcheck: {{test: [CMD, '{check}'], interval: 500ms, retries: 2}}}}\n  \
             worker: {{{common}, depends_on: {{web: {{condition: service_healthy}}}}}}\n"
        )
    };
    let project = Project::new(lab.node(1), &[("compose.yaml", &compose("h1", "true"))])?;
    project.succeeds("deploy", &[])?;
    project.succeeds("node update --availability drain h1", &[])?;
    project.write("compose.yaml", &compose("h2", "false"))?;
    project.fails("deploy", &["shop_web stays on its new node", "shop_worker moves to the new node"])?;
    wait::until("both services on one node", || {
        let nodes = project.succeeds("stack ps --filter desired-state=running --format {{.Node}} shop", &[])?;
        ensure!(nodes.split_whitespace().eq(["h2", "h2"]), "{nodes}");
        Ok(())
    })
}

pub(super) fn failures_after_a_rename(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let compose = |node: &str, directory: &str, command: &str| {
        format!(
            "name: shop\nservices:\n  db: {{image: busybox, restart: always, stop_grace_period: 100ms, \
             command: [sh, -c, '{command}'], volumes: [/var/lib/{directory}:/data], \
             deploy: {{update_config: {{monitor: 2s}}, placement: {{constraints: [node.hostname=={node}]}}}}}}\n"
        )
    };
    let first = compose("h1", "old", "test ! -e /data/migrated && sleep 1000");
    let project = Project::new(lab.node(1), &[("compose.yaml", &first)])?;
    let expect_rows = || wait::until("the rows", || project.succeeds("exec shop_db.1 ls /data", &["rows"])).map(drop);
    project.succeeds("deploy", &[])?;
    shell(lab.node(1), "cd /var/lib && echo 1 >old/rows && mkdir new && mv old new")?;
    project.write("compose.yaml", &compose("h1", "new", "touch /data/migrated; sleep 1000"))?;
    project.fails("deploy", &["its files seem to be in /var/lib/new/old"])?;
    shell(lab.node(1), "cd /var/lib && mv new/old . && rmdir new && mv old new")?;
    project.succeeds("deploy", &["follows its data to /var/lib/new"])?;

    // The first version cannot run on what the second has written.
    shell(lab.node(1), "mv /var/lib/new /var/lib/old")?;
    let printed = project.fails("stack rollback shop 1", &["follows its data to /var/lib/old"])?;
    ensure!(!printed.contains("stays in /var/lib/new"), "{printed}");
    expect_rows()?;

    project.succeeds("service stop shop_db", &[])?;
    shell(lab.node(2), "mkdir /var/lib/copy && echo 1 >/var/lib/copy/rows")?;
    project.write("compose.yaml", &compose("h2", "copy", "false"))?;
    project.fails("deploy --yes", &["shop_db goes on with /var/lib/copy on its new node"])?;
    project.succeeds("service start shop_db", &[])?;
    expect_rows()
}

/// The usual advice is to replace the copy, on which the service that has moved first has written since.
pub(super) fn late_move_of_a_partner(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let compose = |web: &str, worker: &str| {
        let service = |node: &str| {
            format!(
                "{{image: busybox, command: sleep 1000, stop_grace_period: 100ms, volumes: [/var/lib/uploads:/data], \
                 deploy: {{update_config: {{monitor: 1s}}, placement: {{constraints: [node.hostname=={node}]}}}}}}"
            )
        };
        format!("name: shop\nservices:\n  web: {}\n  worker: {}\n", service(web), service(worker))
    };
    for node in lab.nodes() {
        shell(node, "mkdir /var/lib/uploads && echo 1 >/var/lib/uploads/rows")?;
    }
    let project = Project::new(lab.node(1), &[("compose.yaml", &compose("h2", "h1"))])?;
    project.succeeds("deploy", &[])?;
    project.write("compose.yaml", &compose("h2", "h2"))?;
    project.fails("deploy", &["the one that shop_web uses on node h2", "do not replace either"]).map(drop)
}

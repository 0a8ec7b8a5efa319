//! Forks of a busy stack while daemons are killed.

use super::{Project, wait_until_gone};
use crate::everyday::common::{fill_disk, form, free_disk, holds, own, run, shell};
use crate::swarm::{all_ready, leader};
use anyhow::{Result, ensure};
use skep_conformance::{Lab, wait};

/// `one` logs each number, and then has `two` log it. So at any instant, the last numbers differ by at most one.
const COMPOSE: &str = r##"
name: shop
x-common: &common {image: busybox, stop_grace_period: 100ms, x-skep: {fork-scrub: "tail -n 1 /data/log >/data/last"}}
services:
  one:
    <<: *common
    command: [sh, -c, 'while :; do n=$$((n+1)); echo $$n >>/data/log; until wget -qO/dev/null two/cgi-bin/add?$$n; do sleep 1; done; done']
    volumes: ["one:/data"]
    deploy: {placement: {constraints: [node.hostname==h2]}}
  two:
    <<: *common
    command: httpd -f -h /www
    configs: [{source: add, target: /www/cgi-bin/add, mode: 0755}]
    volumes: ["two:/data"]
    deploy: {placement: {constraints: [node.hostname==h3]}}
volumes: {one: {}, two: {}}
configs: {add: {content: "#!/bin/sh\necho $$QUERY_STRING >>/data/log; echo Content-Type: text/plain; echo"}}
"##;
const FORK: &str = "deploy -p pr-1 --from shop";

pub(super) fn kills_and_a_full_disk(lab: &Lab) -> Result<()> {
    form(lab, 3)?;
    let project = Project::new(lab.node(1), &[("compose.yaml", COMPOSE)])?;
    // The tasks of a killed daemon must outlast its restart.
    project.succeeds("swarm update --dispatcher-heartbeat 20s", &[])?;
    project.succeeds("deploy", &[])?;
    project.exec("shop_two.1", "head -c 60000000 /dev/urandom >/data/ballast")?;
    let tasks = project.succeeds("stack ps -q shop", &[])?;
    let restart = |node: &skep_conformance::Node| node.kill_daemon().and_then(|()| node.start_daemon());
    for kills_leader in [true, false] {
        let victim = || if kills_leader { leader(lab, lab.node(1)) } else { Ok(lab.node(3)) };
        let first_victim = victim()?;
        let forked = std::thread::scope(|scope| {
            let fork = scope.spawn(|| run(&own(lab.node(1)), FORK));
            wait::until("the fork's first copy", || project.succeeds("config ls", &["pr-1"]))?;
            restart(first_victim).map(|()| fork.join().unwrap())
        })?;
        all_ready(lab, 3)?;
        // A kill during the pause fails the fork.
        if let Err(error) = forked {
            crate::say(&format!("{error:#}"));
            run(&own(lab.node(1)), FORK)?;
        }
        let last = |task| anyhow::Ok(project.exec(task, "cat /data/last")?.parse::<i64>()?);
        let lead = last("pr-1_one.1")? - last("pr-1_two.1")?;
        ensure!((0..=1).contains(&lead), "the volumes are {lead} writes apart");
        let second_victim = victim()?;
        project.succeeds("stack rm --detach pr-1", &[])?;
        restart(second_victim)?;
        all_ready(lab, 3)?;
        wait_until_gone(lab, &project, "pr-1")?;
    }
    let count = || project.exec("shop_two.1", "tail -n 1 /data/log");
    let before = count()?;
    wait::until("further writes", || holds(count()? != before))?;
    ensure!(project.succeeds("stack ps -q shop", &[])? == tasks, "a task of the source was replaced");
    project.exec("shop_two.1", "uniq /data/log | awk '$1 != NR {exit 1}'")?;
    is_refused_on_a_full_disk(lab, &project)
}

fn is_refused_on_a_full_disk(lab: &Lab, project: &Project<'_>) -> Result<()> {
    project.write("password", "a long password for the tests")?;
    project.succeeds("secret create password password", &[])?;
    for (service, node) in [("shop_one", 2), ("shop_two", 3)] {
        shell(lab.node(node), "mkdir /var/lib/backups")?;
        let plan = "--backup @yearly --backup-to /var/lib/backups --backup-password-secret password";
        project.succeeds(&format!("service update {plan} {service}"), &[])?;
        project.succeeds(&format!("service backup {service}"), &[])?;
    }
    fill_disk(lab.node(3), 50)?;
    for line in [FORK, &format!("{FORK} --from-backup")] {
        project.fails(line, &["node h3", "of free space"])?;
    }
    free_disk(lab.node(3))?;
    wait_until_gone(lab, project, "pr-1")
}

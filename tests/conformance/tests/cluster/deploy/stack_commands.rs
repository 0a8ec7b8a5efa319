//! `stack deploy`, `stack logs` and `stack run`.

use super::Project;
use crate::everyday::common::{becomes, build, form, own};
use anyhow::{Result, ensure};
use skep_conformance::terminal::Terminal;
use skep_conformance::{Lab, wait};

const JOBS: &str = r#"
x-quick: &quick {update_config: {monitor: 100ms, failure_action: continue}, restart_policy: {delay: 200ms}}
services:
  web:
    image: mini
    init: true
    deploy: *quick
    depends_on: {migrate: {condition: service_completed_successfully}}
  migrate:
    image: busybox
    command: sh -c 'echo migrating; sleep ${CODE:-0}; exit ${CODE:-0}'
    restart: "no"
    deploy: {update_config: {monitor: 100ms, failure_action: continue}}
  job:
    image: busybox
    command: echo working
    deploy: {mode: replicated-job}
"#;

pub(super) fn builds_and_jobs(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let manager = lab.node(1);
    let project = Project::new(manager, &[("compose.yaml", JOBS)])?;
    let deploy = "stack deploy -c compose.yaml shop";
    let page = || project.succeeds("exec shop_web.1 cat /www/index.html", &[]);
    // The service is created before its image exists, and so is pinned to none.
    project.succeeds("stack deploy --detach -c compose.yaml shop", &[])?;
    build(manager, "mini", "one")?;
    becomes("one", page)?;
    let again = project.succeeds(deploy, &[])?;
    ensure!(again.matches("is up to date").count() == 3, "{again}");
    build(manager, "mini", "two")?;
    project.succeeds(deploy, &["Updating service shop_web"])?;
    ensure!(page()? == "two\n", "{}", page()?);
    project.has_migrated(1)?;
    ensure!(project.succeeds("service logs shop_job", &[])?.matches("working").count() == 1, "the job ran again");

    // Only the migration changes, and it fails long after its monitor period.
    project.write(".env", "CODE=3")?;
    project.fails(deploy, &["shop_migrate"])?;
    project.fails(deploy, &["Updating service shop_migrate"])?;
    project.write(".env", "CODE=0")?;
    project.succeeds(deploy, &[])?;
    project.has_migrated(4)?;

    project.write("compose.yaml", &JOBS.replace("deploy: *quick", "restart: \"no\""))?;
    project
        .succeeds("stack deploy --diff -c compose.yaml shop", &["service shop_web keeps its restart policy"])
        .map(drop)
}

const CHATTY: &str = r#"
x-chatty: &chatty
  image: busybox
  init: true
  command: sh -c 'for n in $$(seq 30); do echo line $$n; usleep 20000; done; exec httpd -f'
services:
  near:
    <<: *chatty
    deploy: {replicas: 2, update_config: {monitor: 100ms}, placement: {constraints: [node.role==manager]}}
  far:
    <<: *chatty
    environment: {COLOUR: blue}
    secrets: [password]
    volumes: ["data:/data"]
    deploy: {update_config: {monitor: 100ms}, placement: {constraints: [node.role==worker]}}
secrets:
  password: {file: password.txt}
volumes:
  data:
"#;

pub(super) fn logs_and_one_offs(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let project = Project::new(lab.node(1), &[("compose.yaml", CHATTY), ("password.txt", "sesame")])?;
    let skep = own(lab.node(1));
    project.succeeds("stack deploy -c compose.yaml shop", &[])?;
    for (line, count) in [("stack logs -t shop", 90), ("stack logs -t shop far", 30), ("service logs -t shop_near", 60)]
    {
        let log = wait::until("all lines", || {
            let log = project.succeeds(line, &[])?;
            ensure!(log.lines().count() == count, "{line}: {log}");
            Ok(log)
        })?;
        ensure!(log.lines().is_sorted_by_key(|line| line.split_whitespace().next()), "{line}: {log}");
    }
    project.fails("stack logs shop nope", &["stack shop has no service nope"])?;
    let mut followed = Terminal::start(&skep.command(&["stack", "logs", "-f", "shop"]), 24, 200)?;
    followed.expect("line 30")?;
    skep.ok(&["exec", "shop_far.1", "sh", "-c", "echo later >/proc/1/fd/1"])?;
    followed.expect("later")?;
    drop(followed);

    let script = "echo $COLOUR $(cat /run/secrets/password); nc -w 5 near 80 </dev/null && test ! -e /data && cat";
    let printed = skep.ok_with_input(&["stack", "run", "-i", "shop", "far", "--", "sh", "-c", script], "piped")?;
    ensure!(printed == "blue sesame\npiped", "{printed}");
    let output =
        skep.command(&["stack", "run", "shop", "near", "--", "sh", "-c", "printf '\\377'; exit 7"]).output()?;
    ensure!(output.status.code() == Some(7) && output.stdout == [255], "{output:?}");
    project.fails("stack run shop far -- nope", &["nope", "not found"])?;
    let mut shell = Terminal::start(&skep.command(&["stack", "run", "-it", "shop", "far", "--", "sh"]), 24, 80)?;
    shell.expect("# ")?;
    shell.send("echo $((6 * 7))\n")?;
    shell.expect("42")?;
    shell.send("exit\n")?;
    shell.finish()?;
    wait::until("the jobs to be removed", || {
        let services = project.succeeds("stack services shop", &[])?;
        ensure!(!services.contains("-run-"), "{services}");
        Ok(())
    })
}

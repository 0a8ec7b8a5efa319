//! Notifications of the swarm's problems, each provoked by its real cause.

mod receiver;
mod silent_causes;

use crate::Scenario;
use crate::everyday::common::{becomes, create, fill_disk, form, free_disk, holds, own, refused, run, shell};
use crate::swarm::{leader, settled};
use anyhow::{Context, Result, ensure};
use receiver::Receiver;
use skep_conformance::{Lab, Node, Options, wait};
use std::time::Duration;

const TOKEN: &str = "token-of-the-webhook";
/// Covers the longest delay of an alert in these scenarios, on a busy machine.
const NOTIFICATION_MAX: Duration = Duration::from_secs(240);

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "alerts_of_silent_causes_wait_for_a_mute",
        options: || Options::for_test(2),
        run: |lab| silent_causes::run_scenario(lab),
        every_client: false,
    },
    Scenario {
        name: "alerts_of_every_cause_arrive_once",
        options: || Options::for_test(4).images(400),
        run: |lab| every_cause(lab),
        every_client: false,
    },
    Scenario {
        name: "alerts_are_retried_by_the_next_leader",
        options: || Options::for_test(3),
        run: |lab| retried(lab),
        every_client: false,
    },
];

/// Lists the notifications as `STATUS KIND SUBJECT`, without test messages.
fn received(receiver: &Receiver) -> Vec<String> {
    let all = receiver.notifications().into_iter().filter(|one| one["status"] != "test");
    all.map(|one| ["status", "kind", "subject"].map(|field| one[field].as_str().unwrap()).join(" ")).collect()
}

fn await_all(receiver: &Receiver, status: &str, alerts: &[&str]) -> Result<()> {
    wait::within(NOTIFICATION_MAX, status, || {
        let all = received(receiver);
        let missing: Vec<_> = alerts.iter().filter(|alert| !all.contains(&format!("{status} {alert}"))).collect();
        ensure!(missing.is_empty(), "{missing:?} are not among {all:#?}");
        Ok(())
    })
}

fn retried(lab: &Lab) -> Result<()> {
    form(lab, 3)?;
    let receiver = Receiver::start(lab)?;
    let first = leader(lab, lab.node(1))?;
    let follower = lab.nodes().iter().find(|node| node.number() != first.number()).context("no follower")?;
    let skep = own(follower);
    refused(&skep, "alert test", "has no webhook")?;
    refused(&skep, "alert config --webhook example.test/hook", "is not a URL")?;
    let hook = receiver.url(&format!("/{TOKEN}"));
    let mut shown =
        skep.ok_with_input(&["alert", "config", "--name", "live", "--webhook", "-"], &format!("{hook}\n"))?;
    for (format, expected) in [
        ("slack", r#""text":"[live] TEST: "#),
        ("discord", r#""content":"\\[live\\] TEST: "#),
        ("ntfy", "[live] TEST: "),
        ("json", r#""status":"test""#),
    ] {
        shown += &run(&skep, &format!("alert config --format {format}"))?;
        shown += &run(&skep, "alert test")?;
        let last = receiver.accepted().pop().context("no request")?;
        ensure!(last.head.starts_with(&format!("post /{TOKEN} ")) && last.body.contains(expected), "{last:?}");
    }
    run(&skep, &format!("alert config --heartbeat {}", receiver.url("/beat")))?;
    wait::until("a heartbeat", || holds(receiver.accepted().iter().any(|one| one.head.starts_with("get /beat "))))?;
    run(&skep, "alert config --heartbeat=")?;
    receiver.respond_with(404);
    refused(&skep, "alert test", "responds with 404 Not Found: check the URL")?;

    receiver.respond_with(503);
    let refused_before = receiver.refused_count();
    run(&skep, "service create -d --name once --mode replicated-job --restart-condition none busybox false")?;
    wait::until("a retry", || holds(receiver.refused_count() >= refused_before + 2))?;
    becomes("non-zero exit (1)", || run(&skep, "alert ls --filter kind=job-failed"))?;
    ensure!(run(&skep, "alert config")?.contains("Queued:     1"));
    first.kill_daemon()?;
    receiver.respond_with(200);
    first.start_daemon()?;
    await_all(&receiver, "firing", &["job-failed job once"])?;
    wait::until("its removal", || run(&skep, "service rm once"))?;
    await_all(&receiver, "resolved", &["job-failed job once"])?;
    ensure!(received(&receiver).len() == 2, "{:?}", received(&receiver));

    shown += &run(&skep, "secret ls")?;
    ensure!(!shown.contains(TOKEN) && !shown.contains("skep.alerts") && !lab.logs().contains(TOKEN), "{shown}");
    holds(shell(first, &format!("grep -rls -D skip {TOKEN} /var/lib/skep || true"))?.is_empty())
}

/// Stores a certificate for `site.test` with `verb`, which is `create` or `update`.
fn store_certificate(manager: &Node, verb: &str, days: u32) -> Result<()> {
    let kind = "-x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test";
    let script = format!("openssl req {kind} -days {days} -addext subjectAltName=DNS:site.test -keyout - 2>/dev/null");
    own(manager).ok_with_input(&["secret", verb, "site", "-"], &shell(manager, &script)?).map(drop)
}

fn deploy_stack(manager: &Node, command: &str) -> Result<bool> {
    let file = manager.scratch().join("compose.yaml");
    let deploy = "{placement: {constraints: [node.hostname==h1]}, update_config: {monitor: 2s}}";
    let service = format!("{{image: busybox, command: {command}, stop_grace_period: 100ms, deploy: {deploy}}}");
    std::fs::write(&file, format!("name: shop\nservices:\n  web: {service}\n"))?;
    Ok(own(manager).command(&["deploy", "-f", &file.to_string_lossy()]).output()?.status.success())
}

fn every_cause(lab: &Lab) -> Result<()> {
    form(lab, 3)?;
    let [manager, lost, full] = [1, 3, 4].map(|number| lab.node(number));
    let skep = own(manager);
    let receiver = Receiver::start(lab)?;
    run(&skep, &format!("alert config --webhook {}", receiver.url("/")))?;
    let here = "--constraint node.hostname==h1";
    let sleeps = "busybox sleep 100000";
    let data = |name: &str| format!("--mount src={name},dst=/data");

    // One service fails over from the node that will be lost, and another one waits for it.
    run(lost, "volume create rows")?;
    let standby = "--standby 1 --standby-interval 1s --constraint node.hostname!=h4";
    create(&skep, "db", &format!("{standby} --failover auto {} {sleeps}", data("rows")))?;
    create(&skep, "bound", &format!("--constraint node.hostname==h3 {sleeps}"))?;
    // The standby of this one is on that node.
    run(manager, "volume create files")?;
    create(&skep, "files", &format!("{standby} --constraint node.hostname!=h2 {} {sleeps}", data("files")))?;
    create(&skep, "web", &format!("{here} --update-failure-action rollback --update-monitor 5s {sleeps}"))?;
    for name in ["db", "bound", "files", "web"] {
        settled(manager, name, 1)?;
    }
    ensure!(deploy_stack(manager, "sleep 100000")?);
    becomes("failover is automatic", || run(&skep, "service why db"))?;
    becomes("failover is manual", || run(&skep, "service why files"))?;

    create(&skep, "crash", &format!("{here} busybox false"))?;
    run(&skep, "service update -d --args false web")?;
    ensure!(!deploy_stack(manager, "'false'")?);
    let job = format!("service create -d --name report {here} --schedule");
    skep.ok(&job.split(' ').chain(["@every 5s", "busybox", "false"]).collect::<Vec<_>>())?;
    shell(manager, "mkdir /var/lib/backups")?;
    for (name, command) in [("broken", "echo private-row; false"), ("slow", "sleep 100000")] {
        create(&skep, name, &format!("{here} {} {sleeps}", data(name)))?;
        settled(manager, name, 1)?;
        let plan = ["--backup", "@every 5s", "--backup-to", "/var/lib/backups", "--backup-command", command];
        skep.ok(&[&["service", "update", "-d"], &plan[..], &[name]].concat())?;
    }
    store_certificate(manager, "create", 3)?;
    create(&skep, "site", &format!("{here} -p site.test:80/https --https-secret site busybox httpd -f"))?;
    fill_disk(full, 20)?;
    lost.power_off()?;

    let failover = "failover replica db.1";
    let states = [
        "crash-loop service crash",
        "deploy-failed service web",
        "deploy-failed stack shop",
        "job-failed job report",
        "backup-failed service broken",
        "backup-overdue service slow",
        "certificate host site.test",
        "disk-full node h4",
        "node-lost node h3",
        "quorum-at-risk the swarm",
        "below-replicas service bound",
        "standby-unusable replica files.1",
    ];
    await_all(&receiver, "firing", &[&states[..], &[failover]].concat())?;
    for one in receiver.notifications().iter().filter(|one| one["status"] == "firing") {
        ensure!(one["cause"] != "" && one["command"].as_str().is_some_and(|text| text.starts_with("skep ")), "{one}");
        let names_task = one["cause"].as_str().is_some_and(|cause| cause.contains("shop_web.1 ended"));
        ensure!(names_task || one["subject"] != "stack shop", "{one}");
        crate::say(&format!("{}: {}; next: {}", one["title"], one["cause"], one["command"]));
    }

    ensure!(receiver.accepted().iter().all(|one| !one.body.contains("private-row")));

    lost.power_on()?;
    lost.start_daemon()?;
    free_disk(full)?;
    store_certificate(manager, "update", 90)?;
    run(&skep, "service rm crash slow")?;
    skep.ok(&["service", "update", "-d", "--args", "sleep 200000", "web"])?;
    run(&skep, "service update -d --args true report")?;
    run(&skep, "service update -d --backup-command true broken")?;
    run(&skep, "service backup broken")?;
    ensure!(deploy_stack(manager, "sleep 200000")?);
    await_all(&receiver, "resolved", &states)?;

    let mut all = received(&receiver);
    // A busy machine does not keep the interval of one second, and lets the failed release crash three times.
    all.retain(|alert| !alert.contains(" standby-slow ") && !alert.ends_with(" crash-loop service shop_web"));
    all.sort();
    let both = |alert: &&str| ["firing", "resolved"].map(|status| format!("{status} {alert}"));
    let mut expected: Vec<String> = states.iter().flat_map(both).chain([format!("firing {failover}")]).collect();
    expected.sort();
    ensure!(all == expected, "{all:#?}");
    Ok(())
}

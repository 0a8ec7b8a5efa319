//! Tests of scheduled jobs, and of tasks that access their host.

use super::common::{becomes, configure, create, fill_disk, form, free_disk, holds, own, refused, run, shell};
use crate::swarm::{leader, on_all, settled, tasks};
use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use skep_conformance::{Lab, Node, wait};
use std::collections::BTreeSet;
use std::fs;

fn runs(manager: &Node, service: &str) -> Result<Vec<Value>> {
    let service = manager.get(&format!("/services/{service}"))?;
    service["Skep"]["Schedule"]["Runs"].as_array().cloned().context("no schedule")
}

pub(super) fn by_the_clock(lab: &Lab) -> Result<()> {
    form(lab, 3)?;
    on_all(lab, |node| node.import_busybox())?;
    let manager = lab.node(1);
    let skep = own(lab.node(1));
    let marks = manager.scratch().join("marks");
    fs::create_dir(&marks)?;
    let mount = format!("type=bind,src={},dst=/marks", marks.display());
    // As swarm-cronjob's manual has it; the stock client does not wait for a service of no replicas.
    let labels = [
        "--label",
        "swarm.cronjob.enable=true",
        "--label",
        "swarm.cronjob.skip-running=true",
        "--label",
        "swarm.cronjob.schedule=0/2 * * * * *",
    ];
    let job =
        ["--replicas", "0", "--restart-condition", "none", "--mount", &mount, "busybox", "mktemp", "-p", "/marks"];
    manager.ok(&[&["service", "create", "-d", "--name", "tick"][..], &labels, &job].concat())?;
    let completes_again = |asked: &Node| {
        let last = |asked: &Node| {
            Ok::<_, anyhow::Error>(
                runs(asked, "tick")?
                    .iter()
                    .filter(|run| run["Result"] == "complete")
                    .filter_map(|run| run["Number"].as_u64())
                    .max(),
            )
        };
        let before = last(asked)?;
        wait::until("another run", || holds(last(asked)? > before))
    };
    completes_again(manager)?;
    let leading = leader(lab, manager)?;
    let other = lab.node(leading.number() % 3 + 1);
    leading.power_off()?;
    completes_again(other)?;
    leading.power_on()?;
    leading.start_daemon()?;
    fill_disk(leading, 0)?;
    completes_again(other)?;
    free_disk(leading)?;
    wait::until("an update", || run(other, "service update -d --label-add swarm.cronjob.enable=false tick"))?;
    let all = wait::until("the last run's end", || {
        runs(other, "tick").and_then(|all| holds(all.iter().all(|run| run["Result"] != "running")).map(|()| all))
    })?;
    let started = all.iter().filter_map(|run| run["Number"].as_u64()).max().unwrap_or(0);
    ensure!(
        all.iter().map(|run| run["Due"].to_string()).collect::<BTreeSet<_>>().len() == all.len(),
        "a time ran twice: {all:?}"
    );
    ensure!((3..=started).contains(&(fs::read_dir(&marks)?.count() as u64)), "more ran than {started} runs");

    let skep = if other.number() == 1 { skep } else { own(other) };
    let said = skep.ok(&[
        "service",
        "create",
        "--name",
        "report",
        "--schedule",
        "0 3 1 1 *",
        "--schedule-zone",
        "Asia/Tokyo",
        "busybox",
        "sh",
        "-c",
        "echo broken; exit 3",
    ])?;
    ensure!(said.ends_with("-12-31T18:00:00Z"), "{said}");
    ensure!(skep.command(&["service", "run", "report"]).output()?.status.code() == Some(3));
    ensure!(skep.ok(&["service", "runs", "--format", "{{.Run}} {{.ExitCode}}", "report"])? == "1 3");
    ensure!(run(&skep, "service runs --logs 1 report")? == "broken");
    run(&skep, "system prune --all-nodes --force")?;
    ensure!(run(&skep, "service runs --logs 1 report")? == "broken");
    on_all(lab, |node| {
        let containers = run(node, "ps -aq --filter name=^report")?;
        containers.lines().try_for_each(|id| run(node, &format!("rm {id}")).map(drop))
    })?;
    refused(&skep, "service runs --logs 1 report", "cannot get all output of run 1")?;
    run(other, "service update -d --force report")?;
    becomes("2 3", || skep.ok(&["service", "runs", "--format", "{{.Run}} {{.ExitCode}}", "report"])).map(drop)
}

pub(super) fn host_access(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let manager = lab.node(1);
    let skep = own(lab.node(1));
    let worker = lab.node(2);
    let gpu = |name: &str| json!({"name": name, "containerEdits": {"deviceNodes": [{"path": format!("/dev/gpu{name}"), "hostPath": "/dev/zero"}]}});
    let cdi = json!({"cdiVersion": "0.6.0", "kind": "vendor.example/gpu", "devices": [gpu("0"), gpu("1")]});
    shell(worker, &format!("mkdir -p /etc/cdi; echo '{cdi}' >/etc/cdi/gpu.json"))?;
    let labels = "-l skep.gpus=1 -l skep.devices=/dev/full:/dev/given -l skep.shm-size=8m -l skep.security-opt=no-new-privileges";
    create(manager, "learn", &format!("--replicas 2 {labels} busybox sleep 100000"))?;
    create(&skep, "agent", "--mode global --privileged --pid host --ipc host busybox sleep 100000")?;
    becomes("lacks one of /dev/full, gpus", || run(&skep, "service why learn"))?;
    ensure!(tasks(manager, "agent")?.is_empty());

    configure(worker, r#"{"allow-services": ["gpus", "/dev/full", "privileged", "pid", "ipc"]}"#)?;
    let look =
        "echo /dev/gpu? /dev/given $(df -k /dev/shm | awk 'END {print $2}') $(grep NoNewPrivs /proc/self/status)";
    let seen = settled(manager, "learn", 2)?
        .iter()
        .map(|task| skep.ok(&["exec", &task.id, "sh", "-c", look]))
        .collect::<Result<BTreeSet<_>>>()?;
    ensure!(seen == [0, 1].map(|gpu| format!("/dev/gpu{gpu} /dev/given 8192 NoNewPrivs: 1")).into(), "{seen:?}");
    let agent = settled(manager, "agent", 1)?.remove(0);
    let inside = skep.ok(&[
        "exec",
        &agent.id,
        "sh",
        "-ec",
        "mount -t tmpfs none /tmp; readlink /proc/self/ns/pid; readlink /proc/self/ns/ipc",
    ])?;
    ensure!(inside == shell(worker, "readlink /proc/self/ns/pid /proc/self/ns/ipc")?, "{inside}");

    configure(worker, "{}")?;
    becomes("[]", || Ok(format!("[{}]", run(worker, "ps -q")?))).map(drop)
}

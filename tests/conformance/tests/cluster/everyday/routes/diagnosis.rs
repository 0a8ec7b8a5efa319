//! The access log, and the explanations for failed requests.

use super::super::common::{becomes, own, refused, run, shell};
use super::common::{ON_H2, await_log_line, await_status, expect, form_with_secrets, request, start_app};
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use skep_conformance::{KillOnDrop, Lab, wait};
use std::io::{BufRead, BufReader};
use std::process::Stdio;

pub(crate) fn run_scenario(lab: &Lab) -> Result<()> {
    form_with_secrets(lab)?;
    let skep = own(lab.node(1));
    let other_server =
        KillOnDrop(lab.node(2).spawn_inside(&["node", "-e", "require('net').createServer().listen(80)"])?);
    becomes(":80", || shell(lab.node(2), "ss -ltn"))?;
    start_app(lab, "app", 1, &format!("{ON_H2} -p app.test:8000/https -p app.test/tls:8443/https"), &[])?;
    becomes("the proxy on h2 is not running: cannot listen on port 80", || run(&skep, "service why app"))?;
    let doctor = own(lab.node(2)).command(&["doctor"]).output()?;
    ensure!(String::from_utf8_lossy(&doctor.stdout).contains("cannot listen on port 80"), "{doctor:?}");
    drop(other_server);
    await_status(lab, 200, "https://app.test/", &[])?;

    refused(&skep, "service access-log app", "turn it on with skep service update --https-access-log true app")?;
    run(&skep, "service update -d --https-access-log true app")?;
    for node in lab.nodes() {
        wait::until("the log to be on", || {
            expect(lab, node, 200, "https://app.test/", &[])?;
            ensure!(run(&skep, "service access-log app")?.contains(&format!("\"node\":\"{}\"", node.name())));
            Ok(())
        })?;
    }
    expect(lab, lab.node(1), 502, "https://app.test/tls", &[])?;
    let why = run(&skep, "service why app")?;
    ensure!(why.contains("the proxy on h2 responded with 502 to 1 request") && !why.contains("not running"), "{why}");
    ensure!(why.contains("on port 8443") && why.contains("https-task-protocol"), "{why}");
    let line = await_log_line(lab, "app", |line| line["status"] == 502)?;
    ensure!(line["node"] == "h1" && line["error"].as_str().is_some_and(|it| it.contains("on port 8443")), "{line}");
    ensure!(request(lab, lab.node(1), "https://app.test/hang", &["--max-time", "1"]).is_err());
    await_log_line(lab, "app", |line| line["status"] == 499)?;
    lines_of_both_nodes(lab)?;

    lab.node(2).stop_daemon()?;
    refused(&skep, "service access-log app", "cannot read the access log of node h2")
}

fn lines_of_both_nodes(lab: &Lab) -> Result<()> {
    let skep = own(lab.node(1));
    let mut command = skep.command(&["service", "access-log", "--follow", "--tail", "1", "app"]);
    let mut follower = KillOnDrop(command.stdout(Stdio::piped()).spawn()?);
    let mut followed = BufReader::new(follower.0.stdout.take().context("no output")?).lines();
    ensure!(followed.next().context("no line")??.contains("/hang"));
    let agent = "a \"quoted\" \\ agent";
    let mut expected = Vec::new();
    for (number, node) in lab.nodes().iter().cycle().take(6).enumerate() {
        let options = ["-A", agent, "-e", "https://app.test/?token=hunter2"];
        let response = expect(lab, node, 200, &format!("https://app.test/{number}?token=hunter2"), &options)?;
        let line = followed.next().context("no line")??;
        let fields: Value = serde_json::from_str(&line)?;
        ensure!(fields["path"] == format!("/{number}") && fields["node"] == node.name(), "{line}");
        ensure!(fields["task"] == response.echo()?["task"] && fields["bytes"] == response.body.len(), "{line}");
        ensure!(fields["user_agent"] == agent && !line.contains("hunter2"), "{line}");
        expected.push(line);
    }
    let last = run(&skep, "service access-log --tail 5 app")?;
    ensure!(last.lines().eq(&expected[1..]), "{last}");
    Ok(())
}

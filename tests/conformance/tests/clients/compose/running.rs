//! A running project: hooks, files that change, its output for programs.

use super::Project;
use super::changes::WAITS;
use crate::Scenario;
use anyhow::{Result, ensure};
use serde_json::Value;
use skep_conformance::{Host, KillOnDrop, wait};
use std::fs::{self, File};
use std::process::Stdio;

pub(crate) const SCENARIOS: &[Scenario] =
    &[("compose_runs_hooks", hooks), ("compose_watches_files", watches), ("compose_prints_for_programs", printed)];

fn hooks(host: &mut Host) -> Result<()> {
    let text = r#"
services:
  app:
    image: busybox
    command: WAITS
    volumes: ["log:/log"]
    post_start: [{command: ["sh", "-c", "echo up >> /log/all; exit ${CODE-0}"]}]
    pre_stop: [{command: ["sh", "-c", "echo down >> /log/all"]}]
volumes: {log: }
"#;
    let shop = Project::new(host, &text.replace("WAITS", WAITS))?;
    let log = || shop.skep(&["run", "--rm", "-T", "--no-deps", "app", "cat", "/log/all"]);
    shop.skep(&["up", "-d"])?;
    shop.skep(&["restart", "-t", "1"])?;
    shop.skep(&["up", "-d", "--force-recreate", "-t", "1"])?;
    shop.skep(&["stop", "-t", "1"])?;
    let all = log()?;
    ensure!(all == "up\ndown\nup\ndown\nup\ndown", "{all}");
    let output = shop.skep_command(&["up", "-d"]).env("CODE", "3").output()?;
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    ensure!(!output.status.success() && said.contains("post_start") && said.contains("exited with status 3"), "{said}");
    shop.skep(&["down", "-v", "-t", "1"])?;
    shop.nothing_is_left()
}

fn watches(host: &mut Host) -> Result<()> {
    let text = r#"
services:
  app:
    build: {context: ./notes, dockerfile_inline: "FROM busybox\nCOPY . /app/\n"}
    command: WAITS
    develop:
      watch:
      - {path: ./notes, action: sync, target: /app, ignore: [lock]}
      - {path: ./notes/lock, action: rebuild}
"#;
    let shop = Project::new(host, &text.replace("WAITS", WAITS))?;
    let notes = shop.directory.join("notes");
    fs::write(notes.join("lock"), "1\n")?;
    let said = shop.directory.join("said");
    let child = shop.skep_command(&["watch"]).stdout(Stdio::null()).stderr(File::create(&said)?).spawn()?;
    let watch = KillOnDrop(child);
    wait::until("the watch", || {
        let said = fs::read_to_string(&said)?;
        ensure!(said.contains("Watch enabled"), "{said}");
        Ok(())
    })?;
    let is_there = |path: &str, text: &str| {
        wait::until(&format!("{path} in the container"), || {
            let found = shop.skep(&["exec", "-T", "app", "cat", path])?;
            ensure!(found == text, "{found}");
            Ok(())
        })
    };
    fs::write(notes.join("one"), "changed\n")?;
    is_there("/app/one", "changed")?;
    fs::create_dir_all(notes.join("new/deep"))?;
    fs::write(notes.join("new/deep/two"), "there\n")?;
    is_there("/app/new/deep/two", "there")?;
    fs::create_dir(shop.directory.join("staged"))?;
    fs::write(shop.directory.join("staged/three"), "inside\n")?;
    fs::remove_file(notes.join("new/deep/two"))?;
    fs::rename(shop.directory.join("staged"), notes.join("new/deep/two"))?;
    is_there("/app/new/deep/two/three", "inside")?;
    shop.skep(&["exec", "-T", "app", "sh", "-c", "echo own >/app/new/upload"])?;
    fs::rename(notes.join("new"), shop.directory.join("staged"))?;
    wait::until("the directory to go", || shop.skep(&["exec", "-T", "app", "test", "!", "-e", "/app/new/deep"]))?;
    is_there("/app/new/upload", "own")?;
    fs::remove_file(notes.join("one"))?;
    wait::until("the file to go", || {
        let found = shop.skep(&["exec", "-T", "app", "ls", "/app"])?;
        ensure!(!found.contains("one"), "{found}");
        Ok(())
    })?;
    let before = shop.skep(&["ps", "-q"])?;
    fs::write(notes.join("lock"), "2\n")?;
    is_there("/app/lock", "2")?;
    ensure!(shop.skep(&["ps", "-q"])? != before, "a rebuild replaced nothing");
    drop(watch);
    shop.skep(&["down", "-t", "1"])?;
    shop.nothing_is_left()
}

fn printed(host: &mut Host) -> Result<()> {
    let text = r#"
services:
  app: {image: busybox, command: ["sh", "-c", "echo one; echo two >&2; sleep 1000"], init: true}
  ended: {image: busybox, command: "true"}
"#;
    let shop = Project::new(host, text)?;
    shop.skep(&["up", "-d"])?;
    wait::until("both lines on standard output", || {
        let log = shop.skep(&["logs", "--no-log-prefix", "app"])?;
        ensure!(log.contains("one") && log.contains("two"), "{log}");
        Ok(())
    })?;
    let list = |args: &[&str]| -> Result<Value> { Ok(serde_json::from_str(&shop.skep(args)?)?) };
    wait::until("one to end", || {
        let projects = list(&["ls", "--format", "json"])?;
        ensure!(projects[0]["Name"] == "shop" && projects[0]["Status"] == "running(1)", "{projects}");
        Ok(())
    })?;
    let images = list(&["images", "--format", "json"])?;
    ensure!(images.as_array().is_some_and(|all| all.len() == 2) && images[0]["Size"].is_number(), "{images}");
    let one = list(&["ps", "--format", "json"])?;
    for field in ["CreatedAt", "Labels", "Names", "Networks", "Mounts", "LocalVolumes", "Service", "Publishers"] {
        ensure!(one.get(field).is_some(), "ps has no {field}: {one}");
    }
    let events = shop.skep(&["events", "--json", "--since", "10m", "--until", "0s", "ended"])?;
    let events: Vec<Value> = events.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
    let started = events.iter().find(|event| event["action"] == "start");
    ensure!(started.is_some_and(|event| event["service"] == "ended" && event["type"] == "container"), "{events:?}");
    shop.skep(&["down", "-t", "0"])?;
    shop.nothing_is_left()
}

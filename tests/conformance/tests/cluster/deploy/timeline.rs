//! The timeline of a stack, and the logs of a service that its release has taken back.

use super::Project;
use crate::everyday::common::{fill_disk, form, free_disk, shell};
use anyhow::{Result, ensure};
use skep_conformance::{Lab, wait};

const COMPOSE: &str = r#"
name: shop
services:
  web: {image: busybox, init: true, command: sleep 100000, deploy: {update_config: {monitor: 100ms}}}
"#;
const MAILER: &str = r#"
  mailer: {image: busybox, command: "sh -c 'echo no host; exit 3'", deploy: {restart_policy: {condition: none}}}
"#;

pub(super) fn lasts_as_long_as_its_stack(lab: &Lab) -> Result<()> {
    form(lab, 3)?;
    let project = Project::new(lab.node(1), &[("compose.yaml", COMPOSE)])?;
    let shows = |line: &str, texts: &[&str]| wait::until(line, || project.succeeds(line, texts));
    project.succeeds("deploy", &[])?;
    project.write("compose.yaml", &format!("{COMPOSE}{MAILER}"))?;
    project.fails("deploy", &["The stack runs release 1"])?;
    let events = shows("stack events --since 12h", &["release 2 was rolled back", "alert", "exit code 3"])?;
    ensure!(events.matches("release 1 succeeded").count() == 1, "{events}");
    ensure!(!project.succeeds("stack events --problems", &["exit code 3"])?.contains("succeeded"));
    shows("stack logs --since 1h shop mailer", &["shop_mailer.1.", "no host"])?;

    fill_disk(lab.node(1), 0)?;
    project.succeeds("service scale -d shop_web=2", &[])?;
    shows("stack events", &["release 2 was rolled back", "root updated shop_web: replicas 2"])?;
    free_disk(lab.node(1))?;

    // The third manager misses the removal, and must not bring the old events back.
    lab.node(3).kill_daemon()?;
    shows("stack events", &["release 2 was rolled back", "events may be missing", "node h3"])?;
    project.succeeds("stack rm shop", &[])?;
    project.fails("stack events", &["nothing found in stack: shop"])?;
    wait::until("the history to go", || {
        let files = shell(lab.node(2), "find /var/lib/skep -path '*/timelines/*' -o -path '*/log-history/*'")?;
        ensure!(files.is_empty(), "{files}");
        Ok(())
    })?;
    project.write("compose.yaml", COMPOSE)?;
    project.succeeds("deploy", &[])?;
    lab.node(3).start_daemon()?;
    let events = wait::until("all managers", || {
        let events = project.succeeds("stack events", &["release 1 succeeded"])?;
        ensure!(!events.contains("missing"), "{events}");
        Ok(events)
    })?;
    ensure!(!events.contains("mailer"), "{events}");
    ensure!(!project.succeeds("stack logs --since 1h shop", &[])?.contains("no host"));
    survives_the_renaming_of_the_only_service(&project)
}

fn survives_the_renaming_of_the_only_service(project: &Project<'_>) -> Result<()> {
    for key in ["old", "new"] {
        project.write(
            "blog.yaml",
            &format!("services:\n  {key}: {{image: busybox, init: true, command: sleep 100000}}\n"),
        )?;
        project.succeeds("stack deploy -d --prune --resolve-image never -c blog.yaml blog", &[])?;
    }
    let changes = ["created blog_old", "removed blog_old", "created blog_new"];
    wait::until("all changes", || project.succeeds("stack events blog", &changes).map(drop))
}

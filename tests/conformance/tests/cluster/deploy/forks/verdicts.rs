//! Rehearsals and drills must fail where the real deploy or restore would.

use super::Project;
use crate::everyday::common::{form, shell};
use anyhow::{Result, ensure};
use skep_conformance::Lab;

const COMPOSE: &str = r#"
name: shop
services:
  app:
    image: busybox
    stop_signal: SIGKILL
    command: sh -c 'if [ -e /data/damaged ]; then sleep 9; exit 1; fi; exec httpd -f'
    volumes: ["data:/data"]
    x-skep: {backup: "@yearly", backup-to: /var/lib/backups, backup-password-secret: key, drill-command: sleep 12}
volumes: {data: {}}
"#;

pub(super) fn fail_as_production_would(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let project = Project::new(lab.node(1), &[("compose.yaml", COMPOSE), ("key", "a long password for the tests")])?;
    shell(lab.node(1), "mkdir /var/lib/backups")?;
    project.succeeds("secret create key key", &[])?;
    project.succeeds("deploy", &[])?;
    for (old, new, cause) in [
        ("  app:", "  renamed:", "deploy with --prune"),
        ("secret: key", "secret: missing", "secret not found: missing"),
        ("sleep 12", "[sleep, 12]", "write it as one string"),
        ("exec httpd", "mkdir /data/once && exit 1; exec httpd", "has crashed before it ran"),
        ("    volumes:", "    ports: ['8080:3000']\n    volumes:", "nothing listens on 3000"),
    ] {
        project.write("compose.yaml", &COMPOSE.replace(old, new))?;
        project.fails("deploy --rehearse --progress-timeout 30s", &[cause])?;
    }
    migrations_and_data_are_not_missed(&project)?;
    let tool = "services:\n  tool: {image: busybox, profiles: [tools], x-skep: {fork-scrub: rm /data/users}}";
    project.write("compose.yaml", &COMPOSE.replace("services:", tool))?;
    project.fails("deploy -p preview --from shop", &["would get its personal data"])?;

    project.exec("shop_app.1", "touch /data/damaged")?;
    project.succeeds("service backup shop_app", &[])?;
    let drill = project.fails("stack drill", &["does not stay up"])?;
    ensure!(!drill.contains("_migrate"), "a migration could fill an empty database: {drill}");
    Ok(())
}

fn migrations_and_data_are_not_missed(project: &Project<'_>) -> Result<()> {
    let with_migration = |script: &str| {
        let migration = format!("services:\n  migrate: {{image: busybox, restart: 'no', command: sh -c '{script}'}}");
        project.write("compose.yaml", &COMPOSE.replace("services:", &migration))
    };
    // No service awaits it, and it outlasts the release's monitor period.
    let failing = "sleep 12; exit 3";
    with_migration(failing)?;
    project.fails("deploy --rehearse", &["Migration migrate failed after"])?;
    with_migration("true")?;
    project.succeeds("deploy", &[])?;
    with_migration(failing)?;
    project.fails("deploy --rehearse --progress-timeout 6s", &["Migration migrate failed after"])?;

    project.write("state/app.db", "SQLite format 3\0")?;
    project.write("compose.yaml", &COMPOSE.replace(r#"["data:/data"]"#, r#"["data:/data", "./state:/state"]"#))?;
    project.fails("deploy --rehearse", &["would copy the data in ./state"]).map(drop)
}

pub(super) fn copy_follows_new_constraints(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let compose = |role: &str| {
        let placement = format!("    deploy: {{placement: {{constraints: [node.role=={role}]}}}}\n    volumes:");
        let without_backups = COMPOSE.lines().filter(|line| !line.contains("x-skep"));
        Vec::from_iter(without_backups).join("\n").replace("    volumes:", &placement)
    };
    let project = Project::new(lab.node(1), &[("compose.yaml", &compose("worker"))])?;
    project.succeeds("deploy", &[])?;
    project.exec("shop_app.1", "echo 42 >/data/rows")?;
    project.write("compose.yaml", &compose("manager"))?;
    project.succeeds("deploy -p preview --from shop", &[])?;
    ensure!(project.exec("preview_app.1", "cat /data/rows")? == "42");
    project.succeeds("stack rm preview", &[])?;
    super::wait_until_gone(lab, &project, "preview")
}

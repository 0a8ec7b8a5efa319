//! What releases and rollbacks do to backups, standbys and bind mounts.

use super::Project;
use crate::everyday::common::{form, shell};
use anyhow::{Result, ensure};
use skep_conformance::Lab;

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

    project.succeeds(&format!("node update --availability drain {home}"), &[])?;
    project.succeeds("service update --force shop_web", &[])?;
    ensure!(node_of("shop_web")? == home);
    project.succeeds("service why shop_web", &["stays on drained node", "--constraint-add node.hostname==NODE"])?;
    let create = "service create -d --name other --mount type=bind,src=/var/lib/media,dst=/media busybox sleep 1000";
    project.succeeds(create, &["a task on another node starts without that data"]).map(drop)
}

//! The backups that an identity requests.

use super::User;
use crate::everyday::common::{becomes, create, form, own, run, shell, warnings};
use crate::swarm::settled;
use anyhow::{Result, ensure};
use skep_conformance::Lab;

pub(super) fn of_an_identity(lab: &Lab) -> Result<()> {
    let node = lab.node(1);
    let root = own(node);
    form(lab, 1)?;
    let team = User::with_key(lab, "team", &format!("--role deploy --stack shop --address {}", node.address()))?;
    shell(node, "mkdir /var/lib/backups")?;
    node.ok_with_input(&["secret", "create", "key", "-"], "password-of-the-service")?;
    let flags = "--label com.docker.stack.namespace=shop --mount src=shop_data,dst=/data --backup @yearly \
                 --backup-to /var/lib/backups --backup-keep 1";
    create(&root, "shop_db", &format!("{flags} busybox sleep 1000"))?;
    settled(node, "shop_db", 1)?;
    becomes("shop_data", || run(&root, "volume ls --swarm"))?;

    let of_root = run(&root, "service backup shop_db")?;
    team.ok("service backup shop_db")?;
    let of_team = team.ok("service backup shop_db")?;
    let files = shell(node, "ls /var/lib/backups")?;
    let is_kept = |written: &str| files.lines().any(|file| written.ends_with(file));
    ensure!(files.lines().count() == 2 && is_kept(&of_root) && is_kept(&of_team), "{files}");

    run(&root, "service update -d --backup-password-secret key shop_db")?;
    run(&root, "service backup shop_db")?;
    let of_root = run(&root, "service backups --quiet shop_db")?;
    team.ok("service backup shop_db")?;
    team.ok("service backup shop_db")?;
    let all = run(&root, "service backups --quiet shop_db")?;
    ensure!(all.lines().count() == 2 && all.starts_with(&of_root), "{all}");
    ensure!(warnings(node, &["service", "backups", "shop_db"])?.contains("was requested by an identity"));
    team.refused("service backup --prune shop_db", "ask an administrator")
}

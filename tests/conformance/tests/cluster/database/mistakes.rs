//! Ordinary mistakes of an operator, after which a backup must still hold the data that the service uses.

use crate::everyday::common::{becomes, create, form, own, refused, run, shell, warnings};
use crate::swarm::settled;
use anyhow::{Result, ensure};
use skep_conformance::{Lab, Node, wait};
use std::fs;

const VOLUMES: &str = "/var/lib/skep/volumes";

pub(super) fn ordinary_mistakes(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    scaled_up_and_down(lab.node(1), lab.node(2))?;
    output_through_a_symlink(lab.node(1))?;
    restored_from_an_empty_archive(lab.node(1), lab.node(2))?;
    beside_a_global_reader(lab.node(1), lab.node(2))?;
    renamed_without_prune(lab.node(1))
}

fn scratch_file(node: &Node, name: &str) -> String {
    node.scratch().join(name).display().to_string()
}

/// The second replica leaves an unrelated copy on the manager, which a backup or restore there must not choose.
fn scaled_up_and_down(manager: &Node, worker: &Node) -> Result<()> {
    let skep = own(manager);
    create(&skep, "db", "--constraint node.hostname==h2 --mount src=pg,dst=/pg busybox sleep 100000")?;
    settled(manager, "db", 1)?;
    shell(worker, &format!("echo live >{VOLUMES}/pg/_data/rows"))?;
    run(&skep, "service update --detach --constraint-rm node.hostname==h2 db")?;
    let warned = warnings(manager, &["service", "scale", "--detach", "db=2"])?;
    ensure!(warned.contains("volume pg"), "{warned}");
    settled(manager, "db", 2)?;
    shell(manager, &format!("echo unrelated >{VOLUMES}/pg/_data/rows"))?;
    run(&skep, "service scale --detach db=1")?;
    becomes("(was db.2)", || run(&skep, "volume ls --swarm --format {{.Owner}}"))?;

    let file = scratch_file(manager, "pg.tar.zst");
    run(&skep, &format!("volume backup pg {file}"))?;
    ensure!(shell(manager, &format!("tar -xOf {file} rows"))? == "live");

    shell(worker, &format!("echo damaged >{VOLUMES}/pg/_data/rows"))?;
    run(&skep, "service stop --detach db")?;
    wait::until("the restore", || run(&skep, &format!("volume restore --force pg {file}")))?;
    ensure!(shell(worker, &format!("cat {VOLUMES}/pg/_data/rows"))? == "live");
    ensure!(shell(manager, &format!("cat {VOLUMES}/pg/_data/rows"))? == "unrelated");
    Ok(())
}

fn output_through_a_symlink(manager: &Node) -> Result<()> {
    let link = scratch_file(manager, "latest.tar.zst");
    std::os::unix::fs::symlink("target.tar.zst", &link)?;
    run(&own(manager), &format!("volume backup pg {link}"))?;
    ensure!(fs::symlink_metadata(&link)?.is_symlink());
    ensure!(shell(manager, &format!("tar -xOf {} rows", scratch_file(manager, "target.tar.zst")))? == "live");
    Ok(())
}

/// Backups of the emptied volume must not rotate out the last one that has the data.
fn restored_from_an_empty_archive(manager: &Node, worker: &Node) -> Result<()> {
    let skep = own(manager);
    shell(worker, "mkdir /var/lib/backups")?;
    run(&skep, "service update --detach --backup @yearly --backup-to /var/lib/backups --backup-keep 1 db")?;
    let good = run(&skep, "service backup db")?.replace("h2:", "");

    let empty = scratch_file(manager, "empty.tar");
    shell(manager, &format!("tar -cf {empty} -C $(mktemp -d) ."))?;
    run(&skep, &format!("volume restore --force pg {empty}"))?;
    // Backups are named by the second, so the rotation is shown by three different names.
    let mut names = vec![good.clone()];
    wait::until("three more backups", || {
        names.push(run(&skep, "service backup db")?.replace("h2:", ""));
        names.dedup();
        ensure!(names.len() > 3, "{names:?}");
        Ok(())
    })?;
    ensure!(shell(worker, &format!("tar -xOf {good} rows"))? == "live");
    let files = shell(worker, "ls /var/lib/backups")?;
    // The first backup after the restore is kept too if it was made in the same second.
    ensure!(!files.contains(names[2].trim_start_matches("/var/lib/backups/")), "{files}");
    Ok(())
}

/// A global service creates an empty volume of the same name on the manager, which a backup there must not choose.
fn beside_a_global_reader(manager: &Node, worker: &Node) -> Result<()> {
    let skep = own(manager);
    let mount = "--mount src=wiki{{.Task.Slot|print}},dst=/wiki";
    create(&skep, "wiki", &format!("--constraint node.hostname==h2 {mount} busybox sleep 100000"))?;
    settled(manager, "wiki", 1)?;
    shell(worker, &format!("echo live >{VOLUMES}/wiki1/_data/rows"))?;
    create(&skep, "reader", "--mode global --mount src=wiki1,dst=/wiki,ro busybox sleep 100000")?;
    becomes("wiki1:h1:current", || run(&skep, "volume ls --swarm --format {{.Name}}:{{.Node}}:{{.Copy}}"))?;

    let file = scratch_file(manager, "wiki.tar.zst");
    run(&skep, &format!("volume backup wiki1 {file}"))?;
    ensure!(shell(manager, &format!("tar -xOf {file} rows"))? == "live");
    Ok(())
}

fn renamed_without_prune(manager: &Node) -> Result<()> {
    let skep = own(manager);
    let file = scratch_file(manager, "compose.yaml");
    let write = |service: &str| {
        let spec = "{image: busybox, command: sleep 100000, stop_grace_period: 100ms, volumes: ['data:/data']}";
        fs::write(&file, format!("services:\n  {service}: {spec}\nvolumes:\n  data:\n"))
    };
    write("db")?;
    run(&skep, &format!("stack deploy --detach -c {file} shop"))?;
    settled(manager, "shop_db", 1)?;
    wait::until("its file", || run(&skep, "exec shop_db.1 touch /data/rows"))?;

    write("pg")?;
    refused(&skep, &format!("stack deploy --detach -c {file} shop"), "deploy with --prune")?;
    ensure!(run(&skep, "stack services --format {{.Name}} shop")? == "shop_db");
    run(&skep, &format!("stack deploy --detach --prune -c {file} shop"))?;
    settled(manager, "shop_pg", 1)?;
    becomes("rows", || run(&skep, "exec shop_pg.1 ls /data")).map(drop)
}

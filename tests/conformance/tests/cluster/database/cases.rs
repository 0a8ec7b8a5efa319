//! The ways in which a service could meet an empty or stale volume, one after the other.

use crate::everyday::common::{becomes, create, form, own, refused, run};
use crate::swarm::{running, settled};
use anyhow::{Result, ensure};
use skep_conformance::{Cli, Lab, Node, wait};

const DATABASE: &str = "--mount src=pg,dst=/pg busybox sleep 100000";

fn table(skep: &Cli) -> Result<String> {
    let rows = skep.ok(&["volume", "ls", "--swarm", "--format", "{{.Name}} {{.Node}} {{.Copy}} {{.Owner}}"])?;
    Ok(format!("[{}]", rows.lines().map(str::trim).collect::<Vec<_>>().join("; ")))
}

fn content(manager: &Node, node: &str) -> Result<String> {
    becomes(node, || Ok(settled(manager, "db", 1)?.remove(0).node))?;
    wait::until("its files", || run(&own(manager), "exec db.1 ls /pg"))
}

fn stop(skep: &Cli, node: &Node) -> Result<()> {
    run(skep, "service stop --detach db")?;
    becomes("[]", || Ok(format!("[{}]", run(node, "ps --all --quiet")?))).map(drop)
}

pub(super) fn never_empty(lab: &Lab) -> Result<()> {
    form(lab, 1)?;
    let manager = lab.node(1);
    let second = lab.node(2);
    let third = lab.node(3);
    let skep = own(manager);
    create(&skep, "db", &format!("--constraint node.hostname==h2 {DATABASE}"))?;
    content(manager, "h2")?;
    run(&skep, "exec db.1 touch /pg/old")?;
    run(&skep, "service update --detach --constraint-rm node.hostname==h2 db")?;

    // Mounting the volume on the manager creates an empty one there.
    run(manager, "run --rm -v pg:/v busybox ls /v")?;
    becomes("[pg h1 unused; pg h2 current db]", || table(&skep))?;
    let file = manager.scratch().join("pg.tar.zst").display().to_string();
    run(&skep, &format!("volume backup pg {file}"))?;
    ensure!(run(&skep, "volume ls --swarm --format {{.LastBackup}}")?.contains("ago"));
    refused(&skep, "volume use pg h1", "first run skep service stop db")?;
    run(manager, "volume rm pg")?;

    // The node dies, a backup takes over, and the node returns.
    second.power_off()?;
    becomes("skep volume restore --node NODE pg FILE", || run(&skep, "service why db"))?;
    refused(&skep, &format!("volume backup pg {file}"), "which is down")?;
    run(&skep, &format!("volume restore --node h3 pg {file}"))?;
    ensure!(content(manager, "h3")? == "old");
    run(&skep, "exec db.1 touch /pg/new")?;
    second.power_on()?;
    second.start_daemon()?;
    becomes("StaleSince", || run(second, "volume inspect pg"))?;
    refused(&own(second), &format!("volume backup pg {file}"), "is stale")?;
    run(manager, "service rm db")?;
    becomes("[pg h2 stale; pg h3 current (was db.1)]", || table(&skep))?;
    create(manager, "db", DATABASE)?;
    ensure!(content(manager, "h3")? == "new\nold");

    // The current copy is removed while the service is stopped.
    stop(&skep, third)?;
    run(third, "volume rm pg")?;
    run(&skep, "service start --detach db")?;
    becomes("skep volume use pg h2", || run(&skep, "service why db"))?;
    ensure!(running(manager, "db")?.is_empty());
    run(&skep, "volume use pg h2")?;
    ensure!(content(manager, "h2")? == "old");

    // So is its node.
    run(manager, "node rm --force h2")?;
    becomes("which is not in the swarm", || run(&skep, "service why db"))?;
    run(&skep, "volume abandon pg")?;
    let node = lab.by_name(&settled(manager, "db", 1)?[0].node)?;
    ensure!(content(manager, node.name())?.is_empty());

    // Without a service, the record goes with the volume.
    run(manager, "service rm db")?;
    wait::until("the volume to be free", || run(node, "volume rm pg"))?;
    ensure!(table(&skep)? == "[]", "{}", table(&skep)?);
    Ok(())
}

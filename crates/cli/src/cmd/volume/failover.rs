//! `volume failover`: starts a service on its standby after the node of its volumes is lost.

use crate::client::encode_path_segment;
use crate::cmd::ask_confirmation;
use crate::cmd::service::wait_for_tasks::wait_until_converged;
use crate::flags::volume::VolumeFailoverFlags;
use crate::{Client, CommandResult, terminal};
use anyhow::anyhow;
use serde_json::Value;
use skep_api_types::service::Service;
use skep_api_types::volume::{Standby, VolumeCopy};
use skep_model::service::STOPPED_REPLICAS_LABEL;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the command waits for a failover whose attempts fail.
const FAILING_WAIT_MAX: Duration = Duration::from_secs(60);

pub(super) async fn fail_over(client: &Client, flags: &VolumeFailoverFlags) -> CommandResult {
    let service: Service = client.get_decoded(&format!("/services/{}", encode_path_segment(&flags.service))).await?;
    let name = &service.spec.name;
    let mut standbys = list_standbys(client).await?;
    standbys.retain(|standby| standby.services.contains(name));
    let lost = select_lost(name, &standbys)?;
    confirm(name, &lost, flags.force)?;
    for standby in &lost {
        client.post(&format!("/skep/standbys/{}/failover", standby.id), Value::Null).await?;
    }
    if flags.wait.detach {
        eprintln!("The failover of {name} has begun: follow it with skep service why {name}");
        return Ok(());
    }
    for standby in &lost {
        wait_for_failover(client, name, standby).await?;
    }
    if service.spec.labels.contains_key(STOPPED_REPLICAS_LABEL) {
        eprintln!("WARNING: {name} was stopped: start it with skep service start {name}");
    }
    wait_until_converged(client, &service.id, &flags.wait).await
}

async fn list_standbys(client: &Client) -> CommandResult<Vec<Standby>> {
    client.get_decoded("/skep/standbys").await
}

/// Returns the standbys of the replicas whose volumes are lost.
fn select_lost<'a>(service: &str, standbys: &'a [Standby]) -> CommandResult<Vec<&'a Standby>> {
    let Some(first) = standbys.first() else {
        return Err(anyhow!(
            "service {service} has no standby: skep service why {service} lists the other ways to recover, and skep \
             service update --standby 1 {service} adds one while its node is up"
        )
        .into());
    };
    let lost: Vec<_> = standbys.iter().filter(|standby| standby.is_primary_lost).collect();
    if lost.is_empty() {
        let volume = first.volumes.first().map_or("VOLUME", String::as_str);
        let target = if first.node.is_empty() { "NODE" } else { &first.node };
        let from = if standbys.len() > 1 { format!(" --from {}", first.primary) } else { String::new() };
        return Err(anyhow!(
            "service {service} has not lost its volumes: if node {} has just failed, wait until skep node ls shows it \
             Down; to switch nodes without losing a write, run skep volume move{from} {volume} {target}",
            first.primary
        )
        .into());
    }
    let (possible, impossible): (Vec<_>, Vec<_>) = lost.into_iter().partition(|standby| standby.obstacle.is_none());
    let explain = |standby: &&Standby| {
        let reason = standby.obstacle.as_deref().unwrap_or_default();
        format!("cannot fail over volume {}: {reason}: see skep service why {service}", standby.volumes.join(", "))
    };
    if possible.is_empty() {
        return Err(anyhow!(impossible.iter().map(explain).collect::<Vec<_>>().join("\n")).into());
    }
    impossible.iter().for_each(|standby| eprintln!("WARNING: {}", explain(standby)));
    Ok(possible)
}

fn confirm(service: &str, lost: &[&Standby], force: bool) -> CommandResult {
    let warning = lost.iter().map(|standby| describe_consequences(standby)).collect::<Vec<_>>().join("\n");
    if force {
        for problem in lost.iter().flat_map(|standby| &standby.problems) {
            eprintln!("WARNING: the standby has a problem: {problem}");
        }
        for standby in lost.iter().filter(|standby| !standby.is_primary_connected && !standby.has_lease) {
            eprintln!("WARNING: {}", describe_fencing(standby));
        }
        return Ok(());
    }
    if !terminal::input_is_terminal() {
        return Err(
            anyhow!("{warning}\nTo confirm this without a terminal: skep volume failover --force {service}").into()
        );
    }
    if ask_confirmation(false, &warning) { Ok(()) } else { Err(anyhow!("nothing was changed").into()) }
}

fn describe_consequences(standby: &Standby) -> String {
    let node = &standby.node;
    let snapshot = standby.snapshot.clone().unwrap_or_default();
    let fencing = describe_fencing(standby);
    let problems: String =
        standby.problems.iter().map(|problem| format!("\nThe standby has a problem: {problem}")).collect();
    format!(
        "The data of {} continues on node {node} as it was at {}. Later writes are lost: {}.\n{fencing}{problems}",
        standby.volumes.join(", "),
        format_time(&snapshot.taken_at),
        format_loss(snapshot.lost_seconds)
    )
}

fn describe_fencing(standby: &Standby) -> String {
    let primary = &standby.primary;
    match standby.has_lease {
        _ if standby.is_primary_connected => format!("What is left on node {primary} is kept as an old copy."),
        true => format!("The task on node {primary} stops when its lease expires."),
        false => format!(
            "Nothing stops the task on node {primary}: make sure that this node is off. What it wrote after it was \
             marked Down is lost too."
        ),
    }
}

fn format_loss(seconds: f64) -> String {
    format!("those of up to {:.0} seconds", seconds.ceil())
}

pub(super) fn format_time(rfc3339: &str) -> String {
    let time = chrono::DateTime::parse_from_rfc3339(rfc3339);
    time.map_or_else(|_| rfc3339.to_owned(), |time| time.to_utc().format("%Y-%m-%d %H:%M:%S UTC").to_string())
}

async fn wait_for_failover(client: &Client, service: &str, started: &Standby) -> CommandResult {
    let volumes = started.volumes.join(", ");
    if started.has_lease {
        eprintln!("waiting for the lease of node {} to expire", started.primary);
    }
    let mut shown = Vec::new();
    let mut failing_since = None;
    while let Some(standby) = list_standbys(client).await?.into_iter().find(|standby| standby.id == started.id) {
        if !standby.is_failing_over {
            let reason = match standby.is_primary_lost {
                true => standby.problems.join("; "),
                false => format!("node {} is back, with all data", standby.primary),
            };
            return Err(anyhow!("the failover of volume {volumes} was cancelled: {reason}").into());
        }
        standby.problems.iter().filter(|problem| !shown.contains(*problem)).for_each(|problem| eprintln!("{problem}"));
        if let Some(problem) = standby.problems.iter().find(|problem| problem.starts_with("the failover failed"))
            && failing_since.get_or_insert_with(Instant::now).elapsed() > FAILING_WAIT_MAX
        {
            return Err(
                anyhow!("volume {volumes}: {problem}; the swarm keeps trying: see skep service why {service}").into()
            );
        }
        shown = standby.problems;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    // A standby also disappears if its volumes are restored or abandoned.
    let copies: Vec<VolumeCopy> = client.get_decoded("/skep/volumes").await?;
    let is_promoted = |copy: &VolumeCopy| {
        started.volumes.contains(&copy.name)
            && copy.last_failover.as_ref().is_some_and(|last| last.from == started.primary)
    };
    let completed = copies.into_iter().filter(is_promoted).find_map(|copy| Some((copy.node, copy.last_failover?)));
    let (node, completed) =
        completed.ok_or_else(|| anyhow!("the failover did not complete: see skep service why {service}"))?;
    println!(
        "The data of {volumes} is now on node {node}. The writes after {} are lost: {}.",
        format_time(&completed.snapshot_at),
        format_loss(completed.lost_seconds)
    );
    Ok(())
}

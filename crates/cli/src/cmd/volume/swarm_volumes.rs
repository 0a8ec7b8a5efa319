//! `volume ls --swarm`, `move`, `use` and `abandon`. A named volume can have a separate copy on each node; these
//! subcommands show the copies and control which one services use.

use crate::client::{build_query_string, encode_path_segment};
use crate::cmd::run_for_each_name;
use crate::flags::ListFlags;
use crate::flags::volume::{VolumeAbandonFlags, VolumeMoveFlags, VolumeUseFlags};
use crate::format::PrintableList;
use crate::{Client, CommandError, CommandResult, humanize, list_format_templates};
use anyhow::anyhow;
use serde_json::{Value, json};
use skep_api_types::object_metadata::ObjectId;
use skep_api_types::volume::{LastFailover, MoveStarted, VolumeCopy, VolumeMove as MoveState};
use skep_units::size;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a volume's status names its last failover.
const FAILOVER_SHOWN_FOR: chrono::TimeDelta = chrono::TimeDelta::days(1);

/// One node's copy of a named volume, as a row of `volume ls --swarm`.
#[derive(Debug, Clone)]
pub(crate) struct VolumeCopyRow(pub(super) VolumeCopy);

impl VolumeCopyRow {
    pub(crate) fn name(&self) -> String {
        self.0.name.clone()
    }

    pub(crate) fn node_name(&self) -> String {
        self.0.node.clone()
    }

    pub(crate) fn node_id(&self) -> String {
        self.0.node_id.clone()
    }

    /// Returns the ID under which the swarm managers track this node's copy of the volume, or `None` if they do not
    /// track it.
    pub(super) fn record_id(&self) -> Option<&str> {
        self.0.record_id.as_deref()
    }

    /// Whether this is the copy of the volume that services use, even if its node is down.
    pub(super) fn is_current(&self) -> bool {
        self.0.state == "current"
    }

    pub(super) fn is_stale(&self) -> bool {
        self.0.state == "stale"
    }

    /// Whether this node's copy of the volume could hold a service's newest data: either services use this copy, or its
    /// state is unknown.
    pub(super) fn may_hold_newest_data(&self) -> bool {
        self.is_current() || self.0.state == "unknown"
    }

    /// Whether services should use this copy of the volume, but it no longer exists.
    pub(super) fn is_missing(&self) -> bool {
        self.0.state == "missing"
    }

    /// Whether the volume's data was given up with `volume abandon`, and no task has recreated the volume yet.
    pub(super) fn is_abandoned(&self) -> bool {
        self.0.state == "new" && self.node_id().is_empty()
    }

    /// Whether this copy of the volume is complete on its node. Returns `false` if the copy is missing, not yet
    /// created, still being transferred or being removed.
    pub(crate) fn exists(&self) -> bool {
        !matches!(self.0.state.as_str(), "missing" | "new" | "arriving")
            && self.0.moving.as_ref().is_none_or(|moving| moving.phase != "removing")
    }

    pub(super) fn has_complete_standby(&self) -> bool {
        self.0.standby.as_ref().is_some_and(|standby| standby.snapshot.is_some())
    }

    pub(super) fn is_reachable(&self) -> bool {
        self.0.node_state.as_ref().is_some_and(|state| state != "down")
    }

    /// Returns the replica that used the volume last, such as `db.1`.
    pub(super) fn last_user(&self) -> &str {
        &self.0.last_user
    }

    pub(super) fn services(&self) -> Vec<String> {
        self.0.services.clone()
    }

    /// Formats the names of the services that use the volume. If there are none, names the replica that used it last,
    /// as in `(was db.1)`.
    pub(super) fn format_used_by_services(&self) -> String {
        let last_user = &self.0.last_user;
        match self.services().join(", ") {
            services if services.is_empty() && !last_user.is_empty() => format!("(was {last_user})"),
            services => services,
        }
    }

    pub(super) fn format_size(&self) -> String {
        self.0.size.map(size::format_decimal).unwrap_or_default()
    }

    pub(super) fn format_last_backup(&self) -> String {
        match &self.0.backed_up_at {
            Some(at) => {
                let place = self.0.removed_backup_node.as_ref().map(|node| format!(", on removed node {node}"));
                humanize::format_time_ago(at, chrono::Utc::now()) + &place.unwrap_or_default()
            }
            None if self.record_id().is_some() => "never".to_owned(),
            None => String::new(),
        }
    }

    fn format_status(&self) -> String {
        match (self.0.node_state.as_deref(), &self.0.drain_obstacle, &self.0.moving) {
            _ if self.is_abandoned() => "abandoned; the next task starts empty".to_owned(),
            _ if self.0.standby.as_ref().is_some_and(|standby| standby.is_failing_over) => "failing over".to_owned(),
            (None, ..) => "its node is not in the swarm".to_owned(),
            (Some("down"), ..) => "its node is down".to_owned(),
            _ if self.is_missing() => "see skep service why".to_owned(),
            (_, Some(obstacle), _) => format!("stays on its drained node: {obstacle}"),
            (_, None, None) if self.0.is_old_copy && self.0.is_former_standby => {
                format!("former standby, may be newer; if unneeded, on {}: skep volume rm {}", self.0.node, self.0.name)
            }
            (_, None, None) if self.0.is_old_copy => {
                format!("old copy; to free its space, on {}: skep volume rm {}", self.0.node, self.0.name)
            }
            (_, None, None) => self.format_standby_status(),
            (_, None, Some(moving)) => format_move_state(moving),
        }
    }

    /// Says where the standby is, how old it is, and how often it is really updated.
    fn format_standby(&self) -> String {
        let Some(standby) = &self.0.standby else { return String::new() };
        match &standby.snapshot {
            Some(snapshot) => {
                let age = format_seconds(snapshot.age_seconds);
                match &standby.next_node {
                    Some(next) => format!("{}, {age} old (copying to {next})", standby.node),
                    None if snapshot.interval_seconds == 0.0 => format!("{}, {age} old", standby.node),
                    None => {
                        format!("{}, {age} old (every {})", standby.node, format_seconds(snapshot.interval_seconds))
                    }
                }
            }
            None if standby.node.is_empty() => "none".to_owned(),
            None => format!("{}, incomplete", standby.node),
        }
    }

    fn format_standby_status(&self) -> String {
        if let Some(problem) = self.0.standby.as_ref().and_then(|standby| standby.problems.first()) {
            return format!("standby: {problem}");
        }
        let describe = |last: &LastFailover| {
            let when = humanize::format_time_ago(&last.at, chrono::Utc::now()).to_lowercase();
            format!("failed over from {} {when}", last.from)
        };
        let is_recent = |last: &&LastFailover| {
            let at = chrono::DateTime::parse_from_rfc3339(&last.at);
            at.is_ok_and(|at| chrono::Utc::now() - at.to_utc() < FAILOVER_SHOWN_FOR)
        };
        self.0.last_failover.as_ref().filter(is_recent).map(describe).unwrap_or_default()
    }
}

/// Formats a time such as `1m5s`, rounded up to whole seconds.
fn format_seconds(seconds: f64) -> String {
    skep_units::duration::format_go_duration((seconds.ceil() as i64).saturating_mul(1_000_000_000))
}

pub(super) async fn list_volume_copies(client: &Client) -> CommandResult<Vec<VolumeCopyRow>> {
    let listed: Vec<VolumeCopy> = client.get_decoded("/skep/volumes?all=1").await?;
    Ok(listed.into_iter().map(VolumeCopyRow).collect())
}

/// Lists all volume copies in the swarm. Returns `None` if this node is not a manager.
pub(crate) async fn try_list_volume_copies(client: &Client) -> CommandResult<Option<Vec<VolumeCopyRow>>> {
    match list_volume_copies(client).await {
        Err(CommandError::Api(error)) if matches!(error.status, 404 | 503) => Ok(None),
        listed => listed.map(Some),
    }
}

pub(super) async fn list_swarm_volumes(client: &Client, flags: &ListFlags) -> CommandResult {
    let row = |copy: &VolumeCopyRow| {
        json!({
            "Name": copy.name(), "ID": copy.record_id().unwrap_or_default(), "Node": copy.node_name(), "Owner": copy.format_used_by_services(),
            "Services": copy.services().join(", "), "Copy": copy.0.state, "Size": copy.format_size(),
            "LastBackup": copy.format_last_backup(), "Standby": copy.format_standby(),
            "Status": copy.format_status(),
        })
    };
    let mut copies = list_volume_copies(client).await?;
    copies.sort_by_key(|copy| (copy.name(), copy.node_name()));
    let rows = copies.iter().map(row).collect();
    let columns = [
        ("Name", "VOLUME NAME"),
        ("Node", "NODE"),
        ("Owner", "OWNER"),
        ("Copy", "COPY"),
        ("Size", "SIZE"),
        ("LastBackup", "LAST BACKUP"),
        ("Standby", "STANDBY"),
        ("Status", "STATUS"),
    ];
    PrintableList { columns: &columns, rows, id: "Name", formats: list_format_templates::NONE }
        .print(&flags.format, flags.quiet)
}

/// Called after `node` is set to drain. Warns about each of its volumes that cannot be moved to another node: the tasks
/// that use such a volume keep running on the drained node.
pub(crate) async fn warn_of_blocked_drain(client: &Client, node: &str) -> CommandResult {
    let all = try_list_volume_copies(client).await?.unwrap_or_default();
    let mut blocked = all.iter().filter_map(|copy| Some((copy, copy.0.drain_obstacle.as_ref()?))).peekable();
    if blocked.peek().is_none() {
        return Ok(());
    }
    let id = client.get_decoded::<ObjectId>(&format!("/nodes/{}", encode_path_segment(node))).await?.id;
    for (copy, obstacle) in blocked.filter(|(copy, _)| copy.node_id() == id) {
        let volume = copy.name();
        let owner = copy.format_used_by_services();
        let node = copy.node_name();
        eprintln!("WARNING: volume {volume} cannot move, so {owner} stays on node {node} for now: {obstacle}");
    }
    Ok(())
}

/// Says where a volume is that this host lacks, since "no such volume" reads as if its data were gone.
pub(super) async fn name_nodes_that_have(client: &Client, volume: &str) {
    // A worker or a limited identity gets no list, and the caller reports the missing volume anyway.
    let Ok(all) = list_volume_copies(client).await else { return };
    let copies = all.iter().filter(|copy| copy.exists() && copy.name() == volume);
    let nodes = Vec::from_iter(copies.map(VolumeCopyRow::node_name)).join(", ");
    if !nodes.is_empty() {
        eprintln!(
            "volume {volume} is not on this host, but on {nodes}: run the command there, as with skep -H ssh://HOST"
        );
    }
}

/// Warns if another node holds volumes left by an earlier swarm stack that had the same name as the compose `project`.
pub(crate) async fn warn_of_volumes_on_other_nodes(client: &Client, project: &str) -> CommandResult {
    // A proxy in front of the daemon may reject this path, which must not stop the project.
    let Ok(mut all) = list_volume_copies(client).await else { return Ok(()) };
    all.retain(|copy| copy.is_current() && copy.name().starts_with(&format!("{project}_")));
    if all.is_empty() {
        return Ok(());
    }
    let info = client.fetch_system_info().await?;
    for copy in all.iter().filter(|copy| info.swarm.node_id != copy.node_id()) {
        let volume = copy.name();
        let node = copy.node_name();
        let here = &info.name;
        eprintln!(
            "WARNING: the swarm's volume {volume} is on node {node}, and this project gets a separate one without that \
             data. To use that data here, first run skep volume move {volume} {here}"
        );
    }
    Ok(())
}

pub(super) async fn run_volume_use_command(client: &Client, flags: &VolumeUseFlags) -> CommandResult {
    client.set_current_volume_copy(&flags.volume, &flags.node, flags.from.as_deref()).await?;
    println!("{}", flags.volume);
    Ok(())
}

pub(super) async fn abandon_volumes(client: &Client, flags: &VolumeAbandonFlags) -> CommandResult {
    let options = &build_query_string(&[("from", flags.from.as_deref().unwrap_or_default())]);
    run_for_each_name(&flags.volumes, |volume| async move {
        client.post(&format!("/skep/volumes/{}/abandon{options}", encode_path_segment(volume)), Value::Null).await?;
        let all = list_volume_copies(client).await?;
        let left: Vec<String> =
            all.iter().filter(|copy| copy.name() == volume && copy.is_stale()).map(VolumeCopyRow::node_name).collect();
        if !left.is_empty() {
            eprintln!(
                "The old data of volume {volume} is still on {}. No task starts empty there until you remove it with \
                 skep volume rm {volume}.",
                left.join(", ")
            );
        }
        Ok(Some(volume.to_owned()))
    })
    .await
}

/// Lists the copies of `volume` (one per node) that hold its latest data according to the managers' records, even if a
/// copy has since disappeared from its node. If there are several, copies that services use are preferred, and among
/// those the ones that tie tasks to their node.
pub(super) fn current_volume_copies<'a>(all: &'a [VolumeCopyRow], volume: &str) -> Vec<&'a VolumeCopyRow> {
    let mut found: Vec<&VolumeCopyRow> =
        all.iter().filter(|copy| copy.name() == volume && (copy.is_current() || copy.is_missing())).collect();
    if found.iter().any(|copy| !copy.services().is_empty()) {
        found.retain(|copy| !copy.services().is_empty());
    }
    // A global service, such as a backup agent, creates an empty volume of that name on every other node.
    if found.iter().any(|copy| copy.0.pins_tasks) {
        found.retain(|copy| copy.0.pins_tasks);
    }
    found
}

/// Finds the copy of `volume` that holds its latest data, or else its only copy in the swarm. Fails if several nodes
/// qualify. `flag` is the command-line option that the error suggests for choosing a node.
pub(super) fn resolve_volume_copy<'a>(
    all: &'a [VolumeCopyRow],
    volume: &str,
    flag: &str,
) -> CommandResult<Option<&'a VolumeCopyRow>> {
    let mut found = current_volume_copies(all, volume);
    if found.is_empty() {
        found = all.iter().filter(|copy| copy.name() == volume && copy.exists()).collect();
    }
    if found.len() > 1 {
        let nodes: Vec<String> = found.iter().map(|copy| copy.node_name()).collect();
        return Err(anyhow!("volume {volume} is on the nodes {}: name one with {flag}", nodes.join(", ")).into());
    }
    Ok(found.pop())
}

pub(super) fn missing_copy_error(copy: &VolumeCopyRow) -> CommandError {
    let volume = copy.name();
    let node = copy.node_name();
    anyhow!("the current copy of volume {volume}, last seen on node {node}, is missing: see skep volume ls --swarm")
        .into()
}

pub(super) async fn move_volume(client: &Client, flags: &VolumeMoveFlags) -> CommandResult {
    let volume = &flags.volume;
    let from = match &flags.from {
        Some(from) => from.clone(),
        None => match resolve_volume_copy(&list_volume_copies(client).await?, volume, "--from")? {
            None => return Err(anyhow!("no node has a volume {volume} on its disk").into()),
            Some(copy) if copy.is_missing() => return Err(missing_copy_error(copy)),
            Some(copy) => copy.node_id(),
        },
    };
    let path = format!(
        "/skep/volumes/{}/move{}",
        encode_path_segment(volume),
        build_query_string(&[("from", &from), ("to", &flags.node)])
    );
    let started: MoveStarted = client.post_decoded(&path, Value::Null).await?;
    if !flags.detach {
        show_move_progress(client, volume, &started).await?;
    }
    for volume in &started.volumes {
        println!("{volume}");
    }
    Ok(())
}

/// Prints each phase of a volume move until it finishes.
async fn show_move_progress(client: &Client, volume: &str, started: &MoveStarted) -> CommandResult {
    let mut last_printed = String::new();
    loop {
        let all = list_volume_copies(client).await?;
        let Some(moving) = all.iter().filter_map(|copy| copy.0.moving.as_ref()).find(|moving| moving.id == started.id)
        else {
            return check_move_completed(&all, volume, started);
        };
        if moving.phase == "failed" {
            return Err(anyhow!("volume {volume} stays where it is: {}", moving.error).into());
        }
        let state = format_move_state(moving);
        if state != last_printed {
            eprintln!("{state}");
        }
        last_printed = state;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Checks that a volume exists on the destination node after its move has ended.
///
/// A move counts as ended when the volume list no longer shows it, but that does not prove success. A move also
/// disappears if its node is removed, or if it failed and a node drain started another move in its place.
fn check_move_completed(all: &[VolumeCopyRow], volume: &str, started: &MoveStarted) -> CommandResult {
    // A manager of version 0.3 does not name the target.
    let Some(target) = started.to_node_id.as_deref() else { return Ok(()) };
    if all.iter().any(|copy| copy.name() == volume && copy.node_id() == target && copy.exists()) {
        return Ok(());
    }
    Err(anyhow!("the move of volume {volume} ended before it had arrived: see skep volume ls --swarm").into())
}

fn format_move_state(moving: &MoveState) -> String {
    let to = &moving.to;
    match moving.phase.as_str() {
        "copying" => format!("copying to {to} while its tasks run"),
        "stopping" => format!("stopping its tasks and copying the rest to {to}"),
        "removing" => format!("moved to {to}; removing the old copy"),
        _ => format!("its move to {to} failed: {}", moving.error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;

    fn node_meant(rows: &[(&str, &str)]) -> Result<Option<String>, String> {
        let copy = |(node, role): &(&str, &str)| {
            VolumeCopyRow(decode_test_json(json!({"Name": "pg", "Node": node, "Copy": role})))
        };
        let all: Vec<VolumeCopyRow> = rows.iter().map(copy).collect();
        resolve_volume_copy(&all, "pg", "--node")
            .map(|found| found.map(VolumeCopyRow::node_name))
            .map_err(|failure| failure.to_string())
    }

    #[test]
    fn a_copy_that_a_service_uses_comes_before_that_of_a_previous_replica() {
        let copy = |node: &str, services: &[&str]| {
            VolumeCopyRow(decode_test_json(
                json!({"Name": "pg", "Node": node, "Copy": "current", "Services": services}),
            ))
        };
        let all = [copy("one", &[]), copy("two", &["db"])];
        assert_eq!(
            current_volume_copies(&all, "pg").into_iter().map(VolumeCopyRow::node_name).collect::<Vec<_>>(),
            ["two"]
        );
    }

    #[test]
    fn the_copy_of_a_database_comes_before_those_of_a_global_service() {
        let copy = |node: &str, pins_tasks: bool| {
            VolumeCopyRow(decode_test_json(
                json!({"Name": "pg", "Node": node, "Copy": "current", "Services": ["agent"], "PinsTasks": pins_tasks}),
            ))
        };
        let all = [copy("one", false), copy("two", true)];
        assert_eq!(
            current_volume_copies(&all, "pg").into_iter().map(VolumeCopyRow::node_name).collect::<Vec<_>>(),
            ["two"]
        );
    }

    #[test]
    fn a_name_means_the_current_copy_even_if_that_is_gone() {
        assert_eq!(node_meant(&[("one", "stale"), ("two", "current")]), Ok(Some("two".into())));
        assert_eq!(node_meant(&[("one", "stale"), ("two", "missing")]), Ok(Some("two".into())));
        assert_eq!(node_meant(&[("one", "unused"), ("two", "arriving")]), Ok(Some("one".into())));
        assert_eq!(node_meant(&[]), Ok(None));
        assert!(node_meant(&[("one", "current"), ("two", "current")]).unwrap_err().contains("name one with --node"));
    }
}

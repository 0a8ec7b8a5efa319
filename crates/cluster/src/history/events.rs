//! Derives the events of timelines from the store. Most carry the time at which they happened, so a manager that returns
//! finds those that it has missed, as long as their objects exist.

use super::living_stacks;
use crate::backups::volume_plan::FAILURE_TOPIC;
use crate::bind_mounts::stack_of;
use crate::node_status::node_display_name;
use crate::plan::describe_exit;
use crate::releases::{release_headers, releases_of};
use crate::store::Store;
use skep_model::Timestamp;
use skep_model::cluster::ObjectMeta;
use skep_model::history::TimelineEvent;
use skep_model::node::{Availability, Node, NodeState};
use skep_model::operation::{Journal, Subject};
use skep_model::release::{Release, ReleaseStatus};
use skep_model::service::{RestartCondition, Service, ServiceMode, UpdateState};
use skep_model::task::{CRASH_LOOP_FAILURES, ONE_OFF_LABEL, Task, TaskState};
use skep_model::volume::{Volume, VolumeMovePhase};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// A service in a crash loop gets one event for each cause in this time.
const CRASH_LOOP_PERIOD_SECONDS: i64 = 600;
/// What happens to a node concerns the stacks whose tasks have run there so recently.
const RECENT_TASKS: Duration = Duration::from_secs(600);

/// Returns the events, each with its stack, that the objects which have changed since `before` show. An event may be
/// found again later.
pub fn find_events(store: &Store, before: Option<&Store>) -> Vec<(String, TimelineEvent)> {
    let is_changed = |meta: &ObjectMeta| before.is_none_or(|before| meta.version > before.applied_index());
    let mut found = Vec::new();
    let mut add =
        |stack: &str, events: Vec<TimelineEvent>| found.extend(events.into_iter().map(|it| (stack.to_owned(), it)));
    for header in release_headers(store).filter(|release| is_changed(&release.meta)) {
        let release = releases_of(store, &header.stack).into_iter().find(|release| release.number == header.number);
        add(&header.stack, release.map(|release| release_events(&release)).unwrap_or_default());
    }
    for service in store.services().filter(|service| !stack_of(&service.spec).is_empty()) {
        let stack = stack_of(&service.spec);
        if is_changed(&service.meta) {
            let earlier = before.and_then(|before| before.service(service.id.as_str()));
            let scaled = earlier.and_then(|earlier| scaling_event(earlier, service));
            add(
                stack,
                [update_event(service), backup_event(service), team_backup_event(service), scaled]
                    .into_iter()
                    .flatten()
                    .collect(),
            );
        }
        let tasks = store.tasks_of_service(service.id.as_str()).filter(|task| is_changed(&task.meta));
        add(stack, tasks.filter_map(|task| crash_event(store, service, task)).collect());
    }
    for journal in store.journals().filter(|journal| is_changed(&journal.meta)) {
        restore_event(store, journal).into_iter().for_each(|(stack, event)| add(stack, vec![event]));
    }
    for volume in store.volumes().filter(|volume| is_changed(&volume.meta)) {
        stacks_of_volume(store, volume).into_iter().for_each(|stack| add(stack, volume_events(volume)));
    }
    for node in store.nodes().filter(|node| is_changed(&node.meta)) {
        for event in node_events(node, before.and_then(|before| before.node(node.id.as_str())).map(|it| &**it)) {
            stacks_on_node(store, node, event.at).into_iter().for_each(|stack| add(stack, vec![event.clone()]));
        }
        for moving in node.moves.iter().filter(|moving| moving.phase == VolumeMovePhase::Failed) {
            for volume in store.volumes_of_node(node.id.as_str()).filter(|it| moving.volumes.contains(&it.name)) {
                let message = format!("volume {} could not leave {}: {}", volume.name, volume.hostname, moving.error);
                let key = format!("{}/{}", volume.id, moving.failed_at.0);
                let event = TimelineEvent::new("move", &key, moving.failed_at, message).into_problem();
                stacks_of_volume(store, volume).into_iter().for_each(|stack| add(stack, vec![event.clone()]));
            }
        }
    }
    if !found.is_empty() {
        let living = living_stacks(store);
        found.retain(|(stack, event)| living.contains(stack.as_str()) && event.at.is_set());
    }
    found
}

fn release_events(release: &Release) -> Vec<TimelineEvent> {
    let Release { number, created_at, status, cause, .. } = release;
    let content: serde_json::Value = serde_json::from_str(&release.content.0).unwrap_or_default();
    let mut began = format!("release {number} began");
    began.extend(content["RollbackTo"].as_u64().map(|target| format!(" as a rollback to {target}")));
    for (field, words) in [("Author", ", by"), ("Commit", ", from commit")] {
        began.extend(content[field].as_str().filter(|text| !text.is_empty()).map(|text| format!("{words} {text}")));
    }
    let event =
        |step: &str, at, message| TimelineEvent::new("release", &format!("{}/{step}", created_at.0), at, message);
    let ended = |outcome: &str| {
        let cause = if cause.is_empty() { String::new() } else { format!(": {cause}") };
        event(status.as_str(), release.meta.updated_at, format!("release {number} {outcome}{cause}"))
    };
    let end = match status {
        ReleaseStatus::Unfinished => None,
        ReleaseStatus::Succeeded => Some(ended("succeeded")),
        ReleaseStatus::RolledBack => Some(ended("was rolled back").into_problem()),
        ReleaseStatus::Failed => Some(ended("failed").into_problem()),
    };
    [event("began", *created_at, began)].into_iter().chain(end).collect()
}

fn update_event(service: &Service) -> Option<TimelineEvent> {
    let status = service.update_status.as_ref()?;
    // Only a rollback that a user has requested leaves a previous spec.
    let is_automatic = service.previous_spec.is_none();
    let (outcome, at) = match status.state {
        UpdateState::Paused => ("failed, and is paused", service.meta.updated_at),
        UpdateState::RollbackPaused => ("failed, and so did its rollback", service.meta.updated_at),
        UpdateState::RollbackStarted | UpdateState::RollbackCompleted if is_automatic => {
            ("failed, and was rolled back", status.started_at)
        }
        _ => return None,
    };
    let name = &service.spec.name;
    let key = format!("{}/{}/{outcome}", service.id, status.started_at.0);
    Some(
        TimelineEvent::new("update", &key, at, format!("the update of {name} {outcome}"))
            .of_service(name)
            .into_problem(),
    )
}

/// The other changes of the replicas are recorded with the person who made them.
fn scaling_event(earlier: &Service, service: &Service) -> Option<TimelineEvent> {
    let (ServiceMode::Replicated { replicas: from }, ServiceMode::Replicated { replicas: to }) =
        (earlier.spec.mode, service.spec.mode)
    else {
        return None;
    };
    crate::autoscaling::active_policy(service).filter(|_| from != to)?;
    let name = &service.spec.name;
    let key = format!("{}/{}/{to}", service.id, service.meta.updated_at.as_secs());
    let message = format!("{name} was scaled from {from} to {to} replicas");
    Some(TimelineEvent::new("scale", &key, service.meta.updated_at, message).of_service(name))
}

fn backup_event(service: &Service) -> Option<TimelineEvent> {
    let status = service.backup.as_ref()?;
    let name = &service.spec.name;
    let event = |step: &str, at: Timestamp, message| {
        TimelineEvent::new("backup", &format!("{}/{step}/{}", service.id, at.0), at, message).of_service(name)
    };
    Some(match service.troubles.get(FAILURE_TOPIC) {
        Some(error) => event("failed", status.tried_at, format!("the backup of {name} failed: {error}")).into_problem(),
        None => event("made", status.succeeded_at, format!("{name} was backed up")),
    })
}

fn team_backup_event(service: &Service) -> Option<TimelineEvent> {
    let requests = &service.backup.as_ref()?.of_identities;
    let name = &service.spec.name;
    let event = |message| {
        let key = format!("{}/requested/{}", service.id, requests.served);
        TimelineEvent::new("backup", &key, requests.began_at, message).of_service(name)
    };
    Some(match requests.error.as_str() {
        "" => event(format!("{name} was backed up on request")),
        error => event(format!("the requested backup of {name} failed: {error}")).into_problem(),
    })
}

/// Returns the stack too.
fn restore_event<'a>(store: &'a Store, journal: &Journal) -> Option<(&'a str, TimelineEvent)> {
    let Subject::Restore(rest) = Subject::parse(&journal.id).filter(|_| journal.has_ended)? else { return None };
    let service = store.service(rest.split('/').next()?)?;
    let name = &service.spec.name;
    let event = |message| TimelineEvent::new("backup", &journal.id, journal.meta.updated_at, message).of_service(name);
    let event = match journal.error.lines().next() {
        None => event(format!("{name} was restored from a backup")),
        Some(error) => event(format!("the restore of {name} failed: {error}")).into_problem(),
    };
    Some((stack_of(&service.spec), event))
}

fn crash_event(store: &Store, service: &Service, task: &Task) -> Option<TimelineEvent> {
    let must_keep_running = !service.spec.mode.is_job() && task.spec.restart.condition == RestartCondition::Any;
    let has_crashed = match task.status.state {
        TaskState::Failed | TaskState::Rejected => true,
        TaskState::Complete => must_keep_running,
        _ => false,
    };
    // A person sees the result of `stack run`.
    if !has_crashed || task.spec.container.labels.contains_key(ONE_OFF_LABEL) {
        return None;
    }
    let node = store.node(task.node_id.as_str());
    // The reboot has an event of its own, and is the cause.
    let booted_at = node.map_or(Timestamp::NEVER, |node| node.description.booted_at);
    if task.running_at.is_set() && (task.running_at..=task.ended_at).contains(&booted_at) {
        return None;
    }
    let node = node.map_or(task.node_id.as_str(), |node| node_display_name(node));
    let how = describe_exit(task);
    let verb = if task.status.state == TaskState::Rejected { "could not start" } else { "ended" };
    let (key, title) = match task.earlier_failures.len() + 1 >= CRASH_LOOP_FAILURES {
        true => {
            let exit_code = task.status.container.as_ref().map(|container| container.exit_code);
            let period = task.ended_at.as_secs() / CRASH_LOOP_PERIOD_SECONDS;
            (format!("{}/{}/{period}/{exit_code:?}", service.id, task.spec_version), "crash loop: ")
        }
        false => (task.id.to_string(), ""),
    };
    let message = format!("{title}{} {verb} on {node} {how}", task.slot_name());
    // The swarm learns of it late if it has no leader. The node knows better, unless its clock is wrong.
    let reported_at = Some(task.status.timestamp).filter(|at| (task.meta.created_at..task.ended_at).contains(at));
    let at = reported_at.unwrap_or(task.ended_at);
    Some(TimelineEvent::new("crash", &key, at, message).of_service(&service.spec.name).into_problem())
}

fn volume_events(volume: &Volume) -> Vec<TimelineEvent> {
    let Volume { id, name, hostname, chosen_at, .. } = volume;
    let failover = volume.last_failover.as_ref().filter(|failover| failover.at >= *chosen_at).map(|failover| {
        let lost = Duration::from_millis(failover.lost_ms).as_secs_f64();
        let from = &failover.from_hostname;
        let message =
            format!("volume {name} failed over from {from} to {hostname}, and lost at most {lost:.0} s of writes");
        TimelineEvent::new("failover", &format!("{id}/{}", failover.at.0), failover.at, message).into_problem()
    });
    let change = match volume.moved.last() {
        _ if failover.is_some() || volume.superseded.is_empty() => None,
        Some(copy) if *copy == volume.copy => Some(format!("volume {name} moved to {hostname}")),
        _ if volume.copy.is_set() => Some(format!("volume {name} is now the copy on {hostname}")),
        _ => None,
    };
    let change =
        change.map(|message| TimelineEvent::new("move", &format!("{id}/{}", chosen_at.0), *chosen_at, message));
    failover.into_iter().chain(change).collect()
}

fn stacks_of_volume<'a>(store: &'a Store, volume: &Volume) -> BTreeSet<&'a str> {
    volume.users.keys().filter_map(|name| store.service_by_name(name)).map(|service| stack_of(&service.spec)).collect()
}

fn node_events(node: &Node, earlier: Option<&Node>) -> Vec<TimelineEvent> {
    let name = node_display_name(node);
    let event = |step: &str, when: i64, at, what: &str| {
        TimelineEvent::new("node", &format!("{}/{step}/{when}", node.id), at, format!("node {name} {what}"))
    };
    let (booted_at, since, changed_at) = (node.description.booted_at, node.status.since, node.meta.updated_at);
    // A daemon that restarts may find a slightly different time of the same boot.
    let boot = booted_at.as_secs() / 10;
    let mut events = Vec::new();
    if booted_at > node.meta.created_at {
        events.push(event("booted", boot, booted_at, "started again after a reboot").into_problem());
    }
    if node.description.shutting_down {
        events.push(event("shutdown", boot, changed_at, "was shut down"));
    } else if node.status.state == NodeState::Down {
        events.push(event("down", since.0, since, "went down: it sends no heartbeats").into_problem());
    }
    let Some(earlier) = earlier else { return events };
    if earlier.status.state == NodeState::Down && node.status.state == NodeState::Ready {
        events.push(event("ready", since.0, since, "is ready again"));
    }
    if earlier.spec.availability != node.spec.availability {
        let what = match node.spec.availability {
            Availability::Active => "was activated",
            Availability::Pause => "was paused",
            Availability::Drain => "was drained",
        };
        events.push(event("availability", changed_at.as_secs(), changed_at, what));
    }
    events
}

/// Lists the stacks that had a task or a volume on the node at about the time `at`.
pub fn stacks_on_node<'a>(store: &'a Store, node: &Node, at: Timestamp) -> BTreeSet<&'a str> {
    let was_there = |task: &&Arc<Task>| {
        task.meta.created_at <= at
            && (!task.status.state.is_terminal() || task.ended_at.saturating_add(RECENT_TASKS) >= at)
    };
    let tasks = store.tasks_of_node(node.id.as_str()).filter(was_there);
    let of_tasks = tasks.filter_map(|task| store.service(task.service_id.as_str())).map(|it| stack_of(&it.spec));
    let volumes = store.volumes_of_node(node.id.as_str()).filter(|volume| volume.meta.created_at <= at);
    of_tasks.chain(volumes.flat_map(|volume| stacks_of_volume(store, volume))).collect()
}

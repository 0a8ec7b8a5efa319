//! `stack rollback`: deploys an earlier release again, as a new one.

use super::earlier_nodes::find_data_on_earlier_node;
use super::hidden_data::{find_return_to_other_data, hidden_data_warnings};
use super::records::original_number;
use super::renamed_directories::follow_renamed_directories;
use super::report::Report;
use super::{Candidate, history, names_of_one_shot_services, records, rollback_variables, rollout, watch};
use crate::cmd::stack::list_objects::{self, DeployedService};
use crate::cmd::stack::server_directories::has_data_moved;
use crate::cmd::stack::stack_name;
use crate::cmd::volume::swarm_volumes::try_list_volume_copies;
use crate::cmd::{ask_confirmation, print_warnings, service};
use crate::flags::stack::RollbackFlags;
use crate::{Client, CommandError, CommandResult, terminal};
use anyhow::anyhow;
use skep_api_types::mount::Mount;
use skep_api_types::node::Node;
use skep_api_types::release::{Release, SUCCEEDED};
use skep_api_types::service::ServiceSpec;
use skep_compose::Stack;
use skep_rollout::specs::data_protection;
use skep_rollout::specs::images::image_id_in_tag;
use skep_rollout::specs::overlap::{share_single_writer_volume, share_written_directory};
use std::collections::{BTreeMap, BTreeSet};

pub(in crate::cmd::stack) async fn roll_back(client: &Client, flags: &RollbackFlags) -> CommandResult {
    let (name, number) = choose_stack_and_number(client, flags).await?;
    let name = name.as_str();
    let mut history = history::fetch_nonempty_history(client, name).await?;
    // Cancelling a colleague's rollback would bring back the release that both want to leave.
    let begun = history.last().filter(|last| last.is_in_progress && last.rollback_to.is_some());
    if let Some(begun) = begun.filter(|_| number.is_none() && !flags.rollout.diff && !flags.keep_variables) {
        println!("A rollback of stack {name} is in progress already");
        let timeout = flags.rollout.timeout.progress_timeout;
        return Box::pin(watch::watch(&client.quiet(flags.rollout.quiet), name, Some(begun.number), timeout)).await;
    }
    let is_its_target = |release: &&Release| {
        release.status == SUCCEEDED && begun.is_some_and(|begun| original_number(begun) == original_number(release))
    };
    let number = number.or_else(|| history.iter().find(is_its_target).map(|release| release.number));
    let mut target = choose_target(&history, number)
        .cloned()
        .map_err(|reason| anyhow!("cannot roll back stack {name}: {reason}; see skep stack history {name}"))?;
    if !flags.rollout.diff && history.iter().any(|release| release.is_in_progress) {
        match watch::cancel_and_follow(client, name, false).await {
            // It has just ended.
            Err(CommandError::Api(error)) if error.status == 409 => {}
            cancelled => drop(cancelled?),
        }
        history = watch::fetch_settled_releases(client, name).await?;
    }
    println!("Rolling back stack {name} to release {}", target.number);
    let mut deployed = list_objects::fetch_services_by_name(client, name).await?;
    rollback_variables::compare_with_present(client, name, &mut target, &history, &deployed, flags.keep_variables)
        .await?;
    let target = &target;
    let mut stack = records::release_to_stack(target)?;
    check_images_exist(client, &stack, target, &deployed).await?;
    let mut to_remove = services_added_since(&history, target)?;
    to_remove.retain(|name| deployed.contains_key(name));
    for service in &mut stack.services {
        let Some(present) = deployed.get(&service.name) else {
            let mut removed = to_remove.iter().map(|name| &deployed[name].spec);
            if let Some(renamed) = removed.find(|present| share_single_writer_volume(&service.spec, present)) {
                print_warnings(data_protection::keep_present_protection(&mut service.spec, renamed).as_slice());
            }
            let mut removed = to_remove.iter().map(|name| &deployed[name]);
            if let Some(renamed) = removed.find(|present| share_written_directory(&service.spec, &present.spec)) {
                print_warnings(data_protection::keep_present_node(&mut service.spec, renamed).as_slice());
            }
            continue;
        };
        print_warnings(data_protection::keep_present_volumes(&mut service.spec, &present.spec).as_slice());
        print_warnings(data_protection::keep_present_protection(&mut service.spec, &present.spec).as_slice());
        print_warnings(data_protection::keep_present_node(&mut service.spec, present).as_slice());
        print_warnings(find_data_on_earlier_node(client, &service.spec, present).await?.as_slice());
    }
    require_volumes_exist(client, &stack, target, &deployed).await?;
    if !flags.yes {
        require_directories_in_place(client, &stack, target, &deployed, &to_remove).await?;
    }
    let prunes = !to_remove.is_empty();
    if Box::pin(follow_renamed_directories(client, name, &stack, &flags.rollout, prunes, flags.yes)).await? {
        deployed = list_objects::fetch_services_by_name(client, name).await?;
    }
    print_warnings(&hidden_data_warnings(&stack, &deployed));
    let one_shot = names_of_one_shot_services(&stack.services);
    if let Some(question) = find_return_to_other_data(&stack, &deployed, &one_shot, &to_remove) {
        // Scripts that were written for 0.4 give no --yes.
        if flags.yes || flags.rollout.diff || !terminal::can_ask() {
            eprintln!("WARNING: {question}");
        } else if !ask_confirmation(false, &question) {
            return Err(anyhow!(
                "stack {name} is not rolled back: to keep its data, deploy the earlier code with the present volumes"
            )
            .into());
        }
    }
    let candidate = Candidate {
        name,
        stack,
        new_files: Vec::new(),
        build_origins: target.services.iter().map(|service| (service.key.clone(), service.built.clone())).collect(),
        commit: target.commit.clone(),
        compose_files: target.compose_files.clone(),
        rollback_to: Some(original_number(target)),
        recorded_services: Some(target.services.clone()),
        variables: target.variables.clone(),
        left_alone: BTreeSet::new(),
        variable_reverts: BTreeMap::new(),
        to_remove,
        deployed,
        history,
        flags: &flags.rollout,
    };
    rollout::roll_out(client, &candidate, &mut Report::default()).await
}

/// In a project's directory, a single number is that of a release, unless a stack has that name.
async fn choose_stack_and_number(client: &Client, flags: &RollbackFlags) -> CommandResult<(String, Option<u64>)> {
    if let (Some(word), None) = (&flags.stack, flags.release)
        && let Ok(number) = word.parse()
        && let Some(stack) = stack_name::find_project_unless_stack(client, word).await?
    {
        return Ok((stack, Some(number)));
    }
    Ok((stack_name::given_or_of_project(flags.stack.as_deref())?, flags.release))
}

/// Finds the release `number`. The default is the last successful one that is older than what the stack runs, so that
/// repeated rollbacks go further back instead of alternating between two releases.
fn choose_target(history: &[Release], number: Option<u64>) -> Result<&Release, String> {
    let Some(number) = number else {
        let running = records::running_release(history);
        let mut succeeded = history.iter().filter(|release| release.status == SUCCEEDED);
        let earlier = succeeded.rfind(|release| running.is_none_or(|running| is_older_and_different(release, running)));
        return earlier
            .ok_or_else(|| "it has no earlier release that succeeded and differs from the present one".to_owned());
    };
    match history.iter().find(|release| release.number == number) {
        Some(release) if release.status == SUCCEEDED => Ok(release),
        Some(_) => Err(format!("release {number} did not succeed")),
        None => Err(format!("it has no release {number}")),
    }
}

/// A release repeats the one before it if its deploy only undid a `service update`, or came from another version of skep.
fn is_older_and_different(release: &Release, running: &Release) -> bool {
    original_number(release) < original_number(running) && !records::have_same_specs(release, running)
}

/// Fails if the swarm has lost an image that was built for the release, before any service is changed.
async fn check_images_exist(
    client: &Client,
    stack: &Stack,
    release: &Release,
    deployed: &BTreeMap<String, DeployedService>,
) -> CommandResult {
    let one_shot = names_of_one_shot_services(&stack.services);
    for wanted in stack.services.iter().filter(|service| !one_shot.contains(&service.name)) {
        let image = wanted.spec.task_template.image();
        let is_built = image_id_in_tag(image).is_some() && image != wanted.image;
        let is_in_use = deployed.get(&wanted.name).is_some_and(|old| old.spec.task_template.image() == image);
        if is_built && !is_in_use && service::find_swarm_built_image(client, image, "").await?.image_id.is_none() {
            let nodes: Vec<Node> = client.get_decoded("/nodes").await?;
            let released = release.services.iter().find(|service| service.key == wanted.key);
            let builder = nodes.iter().find(|node| released.is_some_and(|service| service.built.node_id == node.id));
            let reason = match builder.filter(|node| node.status.state != "ready") {
                Some(node) if node.status.state != "down" => {
                    format!(
                        "is on manager {}, which has not reported yet. Try again, or check",
                        node.description.hostname
                    )
                }
                Some(node) => format!("is on manager {}, which is down. Start it, or check", node.description.hostname),
                None => "was removed. Check".to_owned(),
            };
            return Err(anyhow!(
                "cannot roll back to release {}: image {image} of service {} {reason} out the release's commit and run \
                 skep deploy",
                release.number,
                wanted.name
            )
            .into());
        }
    }
    Ok(())
}

/// Fails if a service would exchange the volume that it uses for an earlier one that has been removed since.
async fn require_volumes_exist(
    client: &Client,
    stack: &Stack,
    release: &Release,
    deployed: &BTreeMap<String, DeployedService>,
) -> CommandResult {
    for service in &stack.services {
        let Some(present) = deployed.get(&service.name) else { continue };
        for volume in returning_volumes(&service.spec, &present.spec) {
            let Some(copies) = try_list_volume_copies(client).await? else { return Ok(()) };
            if !copies.iter().any(|copy| copy.name() == volume && copy.exists()) {
                return Err(anyhow!(
                    "cannot roll back to release {}: volume {volume} of service {} has been removed. Restore it, or to \
                     start empty, run skep volume create {volume}",
                    release.number,
                    service.name
                )
                .into());
            }
        }
    }
    Ok(())
}

/// Lists the node-local volumes that `restored` mounts in the place of other volumes.
fn returning_volumes<'a>(restored: &'a ServiceSpec, present: &ServiceSpec) -> Vec<&'a str> {
    let is_cache = restored.labels.get(skep_settings::VOLUMES).is_some_and(|policy| policy.contains("anywhere"));
    if is_cache || restored.mode.replicated.as_ref().is_none_or(|mode| mode.replicas == Some(0)) {
        return Vec::new();
    }
    let is_listed = |mount: &&Mount| {
        let driver = mount.volume_options.as_ref().and_then(|options| options.driver_config.as_ref());
        mount.kind == "volume"
            && !mount.source.is_empty()
            && !mount.source.contains("{{")
            && driver.is_none_or(|driver| ["", "local"].contains(&driver.name.as_str()) && driver.options.is_empty())
    };
    let replaces_another = |mount: &&Mount| {
        let mut mounts = present.task_template.mounts().iter();
        mounts.any(|old| old.kind == "volume" && old.target == mount.target && old.source != mount.source)
    };
    let mounts = restored.task_template.mounts().iter();
    mounts.filter(is_listed).filter(replaces_another).map(|mount| mount.source.as_str()).collect()
}

/// Fails if a service would return to a server's directory whose files have since been moved to its present one.
async fn require_directories_in_place(
    client: &Client,
    stack: &Stack,
    release: &Release,
    deployed: &BTreeMap<String, DeployedService>,
    to_remove: &BTreeSet<String>,
) -> CommandResult {
    // A service that comes back may have been renamed to one that goes.
    let pairs = stack.services.iter().flat_map(|service| {
        let own = deployed.get(&service.name);
        let renamed = to_remove.iter().filter(move |_| own.is_none()).map(|name| &deployed[name]);
        own.into_iter().chain(renamed).map(move |present| (service, present))
    });
    for (service, present) in pairs {
        for earlier in service.spec.task_template.mounts().iter().filter(|mount| !mount.read_only) {
            let mut mounts = present.spec.task_template.mounts().iter();
            if let Some(now) = mounts.find(|now| now.target == earlier.target && now.source != earlier.source)
                && has_data_moved(client, present, earlier, now).await?
            {
                return Err(anyhow!(
                    "cannot roll back to release {}: service {} would start empty in {}, while its data is in {}. Move \
                     the data back, or deploy the earlier code with the present path. To start empty, add --yes",
                    release.number,
                    service.name,
                    earlier.source,
                    now.source
                )
                .into());
            }
        }
    }
    Ok(())
}

/// Returns the names of the services that later releases have and `target` did not run. Migrations are left out: they run
/// no more, and would run again in the next deploy if they were removed.
fn services_added_since(history: &[Release], target: &Release) -> CommandResult<BTreeSet<String>> {
    let mut added = BTreeSet::new();
    for release in history.iter().filter(|release| release.number > target.number) {
        let services = records::release_to_stack(release)?.services;
        let one_shot = names_of_one_shot_services(&services);
        let new = services.into_iter().filter(|service| target.services.iter().all(|old| old.key != service.key));
        added.extend(new.map(|service| service.name).filter(|name| !one_shot.contains(name)));
    }
    added.retain(|name| !target.left_in_place.contains(name));
    Ok(added)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;
    use serde_json::json;
    use skep_api_types::release::{FAILED, ROLLED_BACK, UNFINISHED};

    /// Numbers the releases from 1. Each has a status, and the release that it rolled back to or 0.
    fn target(releases: &[(&str, u64)], number: Option<u64>) -> Result<u64, String> {
        let release = |(&(status, to), number): (&(&str, u64), u64)| Release {
            number,
            status: status.into(),
            rollback_to: (to > 0).then_some(to),
            services: decode_test_json(json!([{"Spec": {"Name": format!("v{}", if to > 0 { to } else { number })}}])),
            ..Release::default()
        };
        choose_target(&releases.iter().zip(1..).map(release).collect::<Vec<_>>(), number).map(|release| release.number)
    }

    #[test]
    fn repeated_rollbacks_go_further_back() {
        let good = (SUCCEEDED, 0);
        assert_eq!(target(&[good, good, good], None), Ok(2));
        assert_eq!(target(&[good, good, good, (SUCCEEDED, 2)], None), Ok(1));
        assert!(target(&[good, good, (SUCCEEDED, 1)], None).is_err());
        assert_eq!(target(&[good, good, (SUCCEEDED, 1), good], None), Ok(3));
    }

    #[test]
    fn a_rollback_passes_over_a_release_with_the_same_specs() {
        let release = |number: u64, container| {
            let services = json!([{"Key": "web", "Spec": {"TaskTemplate": {"ContainerSpec": container}}}]);
            decode_test_json(json!({"Number": number, "Status": SUCCEEDED, "Services": services}))
        };
        let history: [Release; 3] = [
            release(1, json!({"Image": "old"})),
            release(2, json!({"Image": "new"})),
            release(3, json!({"Image": "new", "Env": [], "TTY": false})),
        ];
        assert_eq!(choose_target(&history, None).unwrap().number, 1);
        assert_eq!(choose_target(&history, Some(2)).unwrap().number, 2);
    }

    #[test]
    fn a_release_that_did_not_succeed_is_no_target() {
        let good = (SUCCEEDED, 0);
        assert_eq!(target(&[good, good, (ROLLED_BACK, 0)], None), Ok(1));
        assert_eq!(target(&[good, good, (UNFINISHED, 0)], None), Ok(2));
        assert_eq!(target(&[good, (FAILED, 0)], Some(2)), Err("release 2 did not succeed".into()));
        assert_eq!(target(&[good], Some(2)), Err("it has no release 2".into()));
    }

    #[test]
    fn a_rollback_removes_later_services_but_no_migration() {
        let service = |key: &str, mode: &str| json!({"Key": key, "Spec": {"Name": key, "Mode": {mode: {}}}});
        let later = [service("web", "Replicated"), service("cache", "Replicated"), service("migrate", "ReplicatedJob")];
        let history: Vec<Release> = decode_test_json(
            json!([{"Number": 1, "Services": [service("web", "Replicated")]}, {"Number": 2, "Services": later}]),
        );
        assert_eq!(services_added_since(&history, &history[0]).unwrap(), ["cache".to_owned()].into());
        let beside_cache = Release { left_in_place: vec!["cache".into()], ..history[0].clone() };
        assert!(services_added_since(&history, &beside_cache).unwrap().is_empty());
    }

    #[test]
    fn a_volume_must_exist_only_if_it_would_replace_one_with_data() {
        let spec = |source: &str, driver: &str| -> ServiceSpec {
            let mount = json!({"Type": "volume", "Source": source, "Target": "/data", "VolumeOptions": {"DriverConfig": {"Name": driver}}});
            decode_test_json(
                json!({"Mode": {"Replicated": {}}, "TaskTemplate": {"ContainerSpec": {"Mounts": [mount]}}}),
            )
        };
        let present = spec("new", "");
        assert_eq!(returning_volumes(&spec("old", "local"), &present), ["old"]);
        for restored in [spec("new", ""), spec("old", "nfs"), spec("old{{.Task.Slot}}", "")] {
            assert_eq!(returning_volumes(&restored, &present), [""; 0]);
        }
    }
}

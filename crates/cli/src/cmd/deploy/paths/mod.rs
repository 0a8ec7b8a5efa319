//! Gives the paths that a compose file mounts a meaning in a swarm.
//!
//! What no container can write to travels with the release. Everything else is in a volume, into which the node merges
//! the project's files. So a wrong opinion on whether a path holds files or data never discards a write.

mod anonymous;
mod archive;
mod carry_over;
mod checkout;
mod copy_in;
mod data_labels;
mod empty_starts;
mod journals;
mod layout;
mod mount_points;
mod moved_directories;
mod names;
mod placement;
mod project_path;
mod replaced_mounts;
mod set_permissions;
mod specs;
mod survey;
#[cfg(test)]
mod tests;
mod transfers;
mod untracked;
mod way_back;

use crate::cmd::stack::list_objects::{DeployedService, fetch_services_by_name};
use crate::cmd::stack::release::{
    ServiceImage, hidden_data_warnings, refuse_mistakes, require_same_volume_directories,
};
use crate::cmd::{ask_confirmation, print_warnings};
use crate::flags::stack::ProjectDeployFlags;
use crate::{Client, CommandResult, terminal};
use anyhow::anyhow;
use layout::Placed;
use skep_api_types::node::Node;
use skep_api_types::volume::VolumeCopy;
use skep_compose::{MountedPaths, Project, Reading, Refusals, Stack};
use skep_model::feature_level::FeatureLevel;
use skep_rollout::specs::data_protection::{keep_present_volumes, path_of_volume};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use transfers::Transfer;
pub(super) use way_back::keep_way_back;

type Deployed = BTreeMap<String, DeployedService>;

/// What remains to be done for a project's paths once its images are built.
#[derive(Default)]
pub(super) struct PathPlan {
    stack: String,
    reading: Reading,
    mounted: MountedPaths,
    placed: Vec<Placed>,
    /// Further lines for the plan.
    notes: Vec<String>,
    /// Why the older reading would start a service without its data.
    bypassed_volume: Option<String>,
    /// The names of the swarm's volumes.
    existing: BTreeSet<String>,
    /// The volumes that get the content of their path on this machine.
    to_copy: BTreeSet<String>,
}

/// Rewrites the mounts in `stack`, and adds the project's files to its secrets. Changes nothing in the swarm.
pub(super) async fn plan_paths(
    client: &Client,
    project: &Project,
    directory: &Path,
    stack: &mut Stack,
    deployed: &Deployed,
    refusals: &mut Refusals,
) -> CommandResult<PathPlan> {
    let name = project.name();
    let mounted = refusals.keep(project.mounted_paths(name)).unwrap_or_default();
    let mut plan = PathPlan { stack: name.into(), reading: project.reading(), mounted, ..PathPlan::default() };
    if plan.reading == Reading::Stack {
        carry_over::require_none_unfinished(deployed)?;
        for service in &mut stack.services {
            let Some(present) = deployed.get(&service.name) else { continue };
            print_warnings(keep_present_volumes(&mut service.spec, &present.spec).as_slice());
        }
        plan.bypassed_volume = empty_starts::find_bypassed_volume(client, name, stack, directory, deployed).await?;
        return Ok(plan);
    }
    let mut existing = mounted_volumes(deployed);
    if !plan.mounted.by_source.is_empty() {
        existing.extend(fetch_volumes(client).await?.into_iter().map(|copy| copy.name));
    }
    let earlier = earlier_paths(name, deployed, &existing);
    let mut paths = project_path::list_project_paths(project, directory, &plan.mounted, stack, &earlier);
    if !paths.is_empty() {
        require_current_nodes(client, name).await?;
    }
    project_path::note_writers_left_out(&mut paths, stack, deployed);
    plan.placed = layout::place_paths(name, paths, &existing);
    plan.existing = existing;
    plan.notes = specs::mount_project_paths(name, stack, &plan.placed, deployed, refusals);
    Ok(plan)
}

impl PathPlan {
    /// Says how each path is understood, keeps the services that share one together, and asks which data to copy.
    pub(super) async fn explain_and_ask(
        &mut self,
        client: &Client,
        stack: &mut Stack,
        deployed: &Deployed,
        flags: &ProjectDeployFlags,
    ) -> CommandResult {
        if self.reading == Reading::Stack {
            let question = self.bypassed_volume.as_ref().filter(|_| !flags.yes);
            return question.map_or(Ok(()), |question| self.ask(question, "--yes", flags));
        }
        let name = &self.stack;
        let mut lines: Vec<String> = self.placed.iter().map(Placed::describe).collect();
        lines.append(&mut self.notes);
        lines.extend(specs::mark_host_paths(stack, &self.mounted, deployed, client.endpoint().is_local()));
        lines.extend(placement::keep_sharers_together(name, stack, deployed)?);
        print_warnings(&placement::prepare_socket_readers(stack));
        for line in lines {
            println!("{line}");
        }
        for outside in self.placed.iter().filter(|one| one.may_be_another_projects()) {
            eprintln!(
                "WARNING: stack {name} gets its own {0}. To share that directory of the server with other stacks, write \
             x-skep: {{paths: {{{0}: host}}}}",
                outside.path.key
            );
        }
        for database in self.placed.iter().filter(|one| one.is_lone_database(&self.placed)) {
            eprintln!("WARNING: {}: {}", database.path.key, layout::LONE_DATABASE_ADVICE);
        }
        let lost = untracked::record_and_find_lost(stack, &self.placed, deployed).map_err(anyhow::Error::from)?;
        if !lost.is_empty() && !flags.yes {
            let question = format!(
                "Another checkout has deployed files that are neither here nor in Git, and they would be removed: {}. To \
                 keep them, copy them here.",
                lost.join(", ")
            );
            self.ask(&question, "--yes", flags)?;
        }
        journals::confirm_loss_of_journals(client, &self.placed, deployed, flags).await?;
        let transfers = transfers::find_transfers(client, stack, &self.placed, deployed).await?;
        let carried: BTreeSet<&str> = transfers.iter().map(|transfer| transfer.volume.as_str()).collect();
        self.to_copy =
            copy_in::choose_volumes(client, &self.placed, &self.existing, &mounted_volumes(deployed), &carried, flags)
                .await?;
        Ok(())
    }

    /// Lists the paths, on this machine or on nodes, whose data the release would copy to new volumes.
    pub(super) async fn find_data_to_copy(
        &self,
        client: &Client,
        stack: &Stack,
        deployed: &Deployed,
    ) -> CommandResult<Vec<String>> {
        let mut transfers = transfers::find_transfers(client, stack, &self.placed, deployed).await?;
        let mut filled = self.existing.clone();
        filled.extend(transfers.iter().map(|transfer| transfer.volume.clone()));
        let mut sources = Vec::new();
        for one in self.placed.iter().filter(|one| copy_in::has_local_data(one)) {
            if one.volume.as_ref().is_some_and(|volume| filled.insert(volume.name.clone())) {
                sources.push(one.path.key.clone());
            }
        }
        transfers.extend(empty_starts::find_data_on_nodes(client, &self.stack, &self.placed, &filled).await?);
        sources.extend(transfers.into_iter().map(|transfer| transfer.source));
        Ok(sources)
    }

    /// Names the anonymous volumes, which depend on the `images`, and brings existing data into the new volumes.
    pub(super) async fn carry_out(
        &self,
        client: &Client,
        stack: &mut Stack,
        images: &BTreeMap<String, ServiceImage>,
        flags: &ProjectDeployFlags,
    ) -> CommandResult {
        let deployed = fetch_services_by_name(client, &self.stack).await?;
        require_same_volume_directories(stack, &deployed)?;
        if self.reading == Reading::Stack {
            return self.agree_on_replaced_mounts(client, stack, &deployed, flags).await;
        }
        let of_images = anonymous::fetch_image_volumes(client, stack, images, &deployed, flags.pull).await?;
        for (index, targets) in of_images.into_iter().enumerate() {
            let (earlier, rest) = stack.services.split_at_mut(index);
            let service = &mut rest[0];
            anonymous::borrow_image_volumes(service, earlier, &self.mounted);
            for line in anonymous::name_anonymous_volumes(&self.stack, service, targets, &self.mounted) {
                println!("{line}");
            }
        }
        print_warnings(&hidden_data_warnings(stack, &deployed));
        self.agree_on_replaced_mounts(client, stack, &deployed, flags).await?;
        let specs = stack.services.iter().map(|new| &*new.spec).chain(deployed.values().map(|old| &old.spec));
        if specs.flat_map(|spec| spec.task_template.mounts()).all(|mount| path_of_volume(mount).is_none()) {
            return Ok(());
        }
        let transfers = self.agree_on_data(client, stack, &deployed, flags).await?;
        if flags.rollout.diff {
            return Ok(());
        }
        if !transfers.is_empty() {
            require_current_nodes(client, &self.stack).await?;
            // No service may be stopped for a release that is then refused.
            refuse_mistakes(&self.stack, &stack.services, &deployed, flags.prune)?;
            carry_over::carry_over(client, &self.stack, &transfers, &deployed).await?;
        }
        copy_in::copy_to_volumes(client, &self.placed, &self.to_copy).await
    }

    async fn agree_on_replaced_mounts(
        &self,
        client: &Client,
        stack: &Stack,
        deployed: &Deployed,
        flags: &ProjectDeployFlags,
    ) -> CommandResult {
        // No question, because the managers return a removed stack to its node.
        let uneven = moved_directories::find_directory_of_some_nodes(client, stack, deployed, flags.prune).await?;
        print_warnings(uneven.as_slice());
        let mut moved = Vec::from_iter(moved_directories::find_partner_left_behind(client, stack, deployed).await?);
        moved.extend(moved_directories::find_move_away_from_data(client, stack, deployed).await?);
        if flags.yes {
            print_warnings(&Vec::from_iter(moved.iter().map(|problem| format!("WARNING: {problem}"))));
            return Ok(());
        }
        let replaced = replaced_mounts::find_replaced_mount(client, stack, deployed, &self.to_copy).await?;
        for question in replaced.into_iter().chain(moved) {
            // Scripts that were written for 0.4 deploy with the older reading, and give no --yes.
            if self.reading == Reading::Stack && !terminal::can_ask() {
                eprintln!("WARNING: {question}");
            } else {
                self.ask(&question, "--yes", flags)?;
            }
        }
        Ok(())
    }

    /// Returns the data to carry over on the nodes, once the user has agreed to that and to what starts empty.
    async fn agree_on_data(
        &self,
        client: &Client,
        stack: &Stack,
        deployed: &Deployed,
        flags: &ProjectDeployFlags,
    ) -> CommandResult<Vec<Transfer>> {
        let ask = |question: &str, flag: &str| self.ask(question, flag, flags);
        let mut filled = mounted_volumes(deployed);
        filled.extend(fetch_volumes(client).await?.into_iter().map(|copy| copy.name));
        let mut transfers = transfers::find_transfers(client, stack, &self.placed, deployed).await?;
        let is_resumed = carry_over::require_none_unfinished(deployed).is_err();
        if flags.no_copy_data && !is_resumed {
            let existing: Vec<_> = transfers.extract_if(.., |transfer| filled.contains(&transfer.volume)).collect();
            for kept in existing.iter().filter(|_| !flags.yes) {
                ask(
                    &format!("Volume {} exists, and would be used in place of {}.", kept.volume, kept.source),
                    "--yes",
                )?;
            }
        }
        for transfer in &transfers {
            println!("{transfer}");
            if !filled.insert(transfer.volume.clone()) && !is_resumed && !flags.yes {
                let question = format!("Volume {} exists, and its content would be put aside.", transfer.volume);
                ask(&question, "--yes. --no-copy-data goes on with the volume instead")?;
            }
        }
        if !transfers.is_empty() && flags.read_as.is_none() && !flags.copy_data {
            ask("The services that use this data are stopped while it is copied.", "--copy-data")?;
        }
        filled.extend(self.to_copy.iter().cloned());
        if !flags.no_copy_data {
            for transfer in empty_starts::find_data_on_nodes(client, &self.stack, &self.placed, &filled).await? {
                if !flags.copy_data {
                    let question =
                        format!("A node has data in {}, with a copy of which the stack would start.", transfer.source);
                    ask(&question, "--copy-data. --no-copy-data starts empty, and --read-as stack uses it in place")?;
                }
                println!("{transfer}");
                filled.insert(transfer.volume.clone());
                transfers.push(transfer);
            }
        }
        let mut replaced = deployed.clone();
        replaced.retain(|_, old| flags.prune || empty_starts::has_successor(&old.spec, stack, deployed));
        if let Some(question) = empty_starts::find_hidden_writes(stack, deployed).filter(|_| !flags.yes) {
            ask(&question, "--yes")?;
        }
        let replaced = (!deployed.is_empty()).then_some(&replaced);
        if let Some(question) = empty_starts::find_abandoned_data(&self.stack, stack, replaced, &filled, &transfers)
            .or_else(|| empty_starts::find_exchanged_data(stack, deployed, &self.to_copy))
            .filter(|_| !flags.yes)
        {
            ask(&question, "--yes")?;
        }
        Ok(transfers)
    }

    /// `flag` is what agrees in a script.
    fn ask(&self, question: &str, flag: &str, flags: &ProjectDeployFlags) -> CommandResult {
        if flags.rollout.diff {
            eprintln!("WARNING: {question}");
        } else if !is_confirmed(question) {
            return Err(anyhow!("stack {} is not deployed. {question} To agree, add {flag}", self.stack).into());
        }
        Ok(())
    }
}

/// Returns the keys of the paths for which the stack has volumes.
fn earlier_paths(stack: &str, deployed: &Deployed, existing: &BTreeSet<String>) -> BTreeSet<String> {
    if deployed.is_empty() {
        return existing.iter().filter_map(|name| names::find_path_of_name(stack, name)).collect();
    }
    let mounts = deployed.values().flat_map(|old| old.spec.task_template.mounts());
    mounts.filter_map(path_of_volume).map(str::to_owned).collect()
}

fn mounted_volumes(deployed: &Deployed) -> BTreeSet<String> {
    let mounts = deployed.values().flat_map(|service| service.spec.task_template.mounts());
    mounts.filter(|mount| mount.kind == "volume").map(|mount| mount.source.clone()).collect()
}

async fn fetch_volumes(client: &Client) -> CommandResult<Vec<VolumeCopy>> {
    client.get_decoded("/skep/volumes?all=1").await
}

/// An older manager would accept the specs, and its tasks would run without their files.
async fn require_current_nodes(client: &Client, stack: &str) -> CommandResult {
    let level = FeatureLevel::PROJECT_PATHS;
    let mut versions = vec![client.fetch_system_info().await?.server_version];
    let nodes: Vec<Node> = client.get_decoded("/nodes").await?;
    versions.extend(nodes.into_iter().map(|node| node.description.engine.engine_version));
    let mut levels = versions.iter().filter_map(|version| FeatureLevel::parse(version.split_once("+skep-")?.1));
    if levels.any(|own| own < level) {
        return Err(anyhow!(
            "stack {stack} is not deployed, because its mounts need skep {level} on every node: run skep node upgrade, \
             or mount the server's own paths with --read-as stack"
        )
        .into());
    }
    Ok(())
}

fn is_confirmed(question: &str) -> bool {
    terminal::can_ask() && ask_confirmation(false, question)
}

//! `stack deploy --diff`: shows what a deployment would create, update and remove.

use super::json_diff::{self, DiffLine};
use super::{list_objects, resolve_ids_and_digests, run_once};
use crate::client::encode_path_segment;
use crate::flags::stack::DeployFlags;
use crate::{Client, CommandError, CommandResult};
use console::style;
use skep_api_types::Lossless;
use skep_api_types::secret::SecretOrConfig;
use skep_api_types::service::ServiceSpec;
use skep_compose::{SecretOrConfigSpec, Stack};
use skep_rollout::requests::fetch_network_ids;
use skep_rollout::specs::comparison;
use skep_rollout::wait::progress::paused_or_rolled_back_message;
use std::collections::{BTreeMap, BTreeSet};

pub(super) async fn print_diff(client: &Client, flags: &DeployFlags, name: &str, stack: &Stack) -> CommandResult {
    let mut changes = 0;
    let mut print = |title: String, lines: Vec<DiffLine>| {
        changes += 1;
        println!("{title}");
        print_diff_lines(&lines);
    };
    let present = list_objects::fetch_ids_by_name(client, "networks", name).await?;
    for (network, _) in stack.networks.iter().filter(|(network, _)| !present.contains_key(network)) {
        print(format!("Network {network} would be created"), Vec::new());
    }
    for (kind, wanted) in [("secret", &stack.secrets), ("config", &stack.configs)] {
        for object in wanted {
            if let Some((title, lines)) = diff_secret_or_config(client, kind, object).await? {
                print(title, lines);
            }
        }
    }
    let present = list_objects::fetch_services_by_name(client, name).await?;
    let networks = fetch_network_ids(client).await?;
    let names: BTreeMap<String, String> = networks.into_iter().map(|(name, id)| (id, name)).collect();
    for wanted in &stack.services {
        let old = present.get(&wanted.name);
        let to_come: Vec<&SecretOrConfigSpec> = stack.secrets.iter().chain(&stack.configs).collect();
        let spec = resolve_ids_and_digests::resolve_spec(client, flags, wanted, &present, &to_come).await?;
        let Some(old) = old else {
            print(format!("Service {} would be created", wanted.name), Vec::new());
            continue;
        };
        let comparable = |spec: &Lossless<ServiceSpec>| {
            comparison::normalize_spec(&comparison::replace_network_names_with_ids(spec, &names))
        };
        let mut lines = json_diff::diff_fields(&comparable(&old.editable_spec()), &comparable(&spec));
        if flags.hide_values {
            hide_variable_values(&mut lines, &BTreeSet::new());
        }
        if let Some(built) =
            resolve_ids_and_digests::find_newer_build_of_service_image(client, flags, old, &spec).await?
        {
            lines.extend([
                DiffLine::Removed(format!("ImageID: {}", old.pinned_image_id().unwrap_or_default())),
                DiffLine::Added(format!("ImageID: {built}")),
            ]);
        }
        if !lines.is_empty() {
            print(format!("Service {} would be updated", wanted.name), lines);
        } else if let Some(reason) = paused_or_rolled_back_message(old) {
            print(format!("Service {} would resume its update, which stopped: {reason}", wanted.name), Vec::new());
        } else if run_once::has_last_run_failed(client, old).await? {
            print(format!("Service {} would run again, because its last run failed", wanted.name), Vec::new());
        }
    }
    for old in present.keys().filter(|old| !stack.services.iter().any(|service| service.name == **old)) {
        let what = if flags.prune { "would be removed" } else { "is not in the files; --prune would remove it" };
        print(format!("Service {old} {what}"), Vec::new());
    }
    if changes == 0 {
        println!("Nothing would change");
    }
    if !stack.secrets.is_empty() {
        // The API does not return secret data, so it cannot be compared here.
        println!("The contents of secrets are compared when they are deployed");
    }
    Ok(())
}

/// Replaces the values of environment variables in the diff of a service spec, because they may be passwords.
pub(super) fn hide_variable_values(lines: &mut [DiffLine], stored: &BTreeSet<String>) {
    for DiffLine::Added(text) | DiffLine::Removed(text) in lines {
        if let Some((name, value)) =
            text.split_once('=').filter(|_| text.starts_with("TaskTemplate.ContainerSpec.Env: "))
        {
            *text = format!("{name}={}", skep_settings::variables::only_references(value, stored));
        }
    }
}

/// Prints the lines of a diff, indented below its title.
pub(super) fn print_diff_lines(lines: &[DiffLine]) {
    for line in lines {
        match line {
            DiffLine::Removed(text) => println!("{}", style(format!("  - {text}")).red()),
            DiffLine::Added(text) => println!("{}", style(format!("  + {text}")).green()),
        }
    }
}

/// Describes how a deployment would change a secret or config.
async fn diff_secret_or_config(
    client: &Client,
    kind: &str,
    wanted: &SecretOrConfigSpec,
) -> CommandResult<Option<(String, Vec<DiffLine>)>> {
    let name = &wanted.name;
    let title = |what: &str| format!("{}{} {name} {what}", kind[..1].to_uppercase(), &kind[1..]);
    let present = match client.get_lossless::<SecretOrConfig>(&format!("/{kind}s/{}", encode_path_segment(name))).await
    {
        Ok(present) if present.spec.name == *name => present,
        // The name only matched a prefix of another object's ID.
        Ok(_) => return Ok(Some((title("would be created"), Vec::new()))),
        Err(CommandError::Api(error)) if error.status == 404 => {
            return Ok(Some((title("would be created"), Vec::new())));
        }
        Err(failure) => return Err(failure),
    };
    let mut old = comparison::without_empty_fields(present.spec_json());
    let mut new = comparison::without_empty_fields(&serde_json::to_value(&wanted.body)?);
    let data = [&mut old, &mut new].map(|spec| spec.as_object_mut().and_then(|fields| fields.remove("Data")));
    let [before, after] = data.map(Option::unwrap_or_default);
    let mut lines = json_diff::diff_fields(&old, &new);
    if kind == "config" {
        lines.extend(json_diff::diff_config_content(&before, &after));
    }
    Ok((!lines.is_empty()).then(|| (title("would be updated"), lines)))
}

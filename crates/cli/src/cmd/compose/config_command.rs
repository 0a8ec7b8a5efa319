//! `compose config`: prints the resolved configuration.

use super::project_loader::{self, ComposeEnvSettings, LoadOptions, ProjectFiles, ProjectLoadScope};
use super::{dependency_order, labels};
use crate::client::{RequestPayload, encode_path_segment};
use crate::cmd::pull_push;
use crate::flags::compose::{ConfigFlags, ProjectFlags};
use crate::format::PrintableList;
use crate::response::decode;
use crate::{Client, CommandResult, list_format_templates};
use anyhow::{Context as _, anyhow};
use http::Method;
use serde_json::{Value, json};
use skep_api_types::image::DistributionInspect;
use skep_compose::LocalService;
use std::collections::BTreeMap;

pub(super) async fn print_config(
    client: &Client,
    files: &ProjectFlags,
    settings: &ComposeEnvSettings,
    flags: &ConfigFlags,
) -> CommandResult {
    let mut chosen = files.clone();
    if flags.profiles {
        // Listing all profiles requires loading all services.
        chosen.profile = vec!["*".into()];
    }
    let mut reading = LoadOptions {
        enabled: &flags.names,
        keep_variables: flags.no_interpolate,
        keep_paths: flags.no_path_resolution,
        keep_env_files: flags.no_env_resolution,
        unchecked: flags.no_consistency,
        overlay: None,
    };
    let load = |reading: &LoadOptions<'_>| {
        let loaded = project_loader::load_project(&chosen, settings, reading, ProjectLoadScope::Files)?;
        loaded.files.context("files were asked for")
    };
    let mut found = load(&reading)?;
    let mut shown = None;
    if flags.resolve_image_digests || flags.lock_image_digests {
        let overlay = build_digest_override_file(client, &found.local.services).await?;
        if flags.lock_image_digests {
            shown = Some(overlay);
        } else {
            reading.overlay = Some(overlay);
            found = load(&reading)?;
        }
    }
    let shown = match shown {
        Some(shown) => shown,
        None => render_config_output(&found, flags)?,
    };
    let shown = shown.trim_end();
    if flags.quiet {
        return Ok(());
    }
    match &flags.output {
        Some(path) => std::fs::write(path, format!("{shown}\n")).with_context(|| path.clone())?,
        None if shown.is_empty() => {}
        None => println!("{shown}"),
    }
    Ok(())
}

/// Renders the part of the configuration that the flags select, by default all of it.
fn render_config_output(found: &ProjectFiles, flags: &ConfigFlags) -> anyhow::Result<String> {
    let services = &found.local.services;
    let keys = dependency_order::select_services(services, &flags.names, true)?;
    let of_each =
        |line: fn(&LocalService) -> String| join_lines(services.iter().filter(|one| keys.contains(&one.key)).map(line));
    let section = |name: &str| {
        let all = found.project.to_compose_config_json();
        join_lines(all[name].as_object().into_iter().flatten().map(|(key, _)| key.clone()))
    };
    Ok(if let Some(which) = &flags.hash {
        let wanted: Vec<&str> = which.split(',').collect();
        let asked = services.iter().filter(|one| which == "*" || wanted.contains(&one.key.as_str()));
        join_lines(asked.map(|one| format!("{} {}", one.key, labels::config_hash(one))))
    } else if flags.services {
        of_each(|one| one.key.clone())
    } else if flags.images {
        of_each(|one| one.image.clone())
    } else if flags.volumes {
        join_lines(found.local.volumes.iter().map(|one| one.key.clone()))
    } else if flags.networks {
        join_lines(found.local.networks.iter().map(|one| one.key.clone()))
    } else if flags.models {
        section("models")
    } else if flags.profiles {
        join_lines(found.project.profiles())
    } else if flags.environment {
        join_lines(found.project.environment().iter().map(|(name, value)| format!("{name}={value}")))
    } else if flags.variables {
        render_variables(found, &flags.format)?
    } else {
        match (flags.format.as_str(), flags.no_normalize) {
            ("yaml", false) => found.project.to_compose_config_yaml(),
            ("yaml", true) => found.project.to_yaml(),
            ("json", _) => serde_json::to_string_pretty(&found.project.to_compose_config_json())?,
            (other, _) => return Err(anyhow!("unsupported format \"{other}\": yaml or json")),
        }
    })
}

fn join_lines(all: impl IntoIterator<Item = String>) -> String {
    all.into_iter().collect::<Vec<_>>().join("\n")
}

fn render_variables(found: &ProjectFiles, format: &str) -> anyhow::Result<String> {
    let rows: Vec<Value> = found
        .project
        .used_variables()
        .map(|one| {
            json!({"Name": one.name, "Required": one.required.to_string(), "DefaultValue": one.default,
                "PresenceValue": one.alternate})
        })
        .collect();
    if format == "json" {
        return Ok(serde_json::to_string_pretty(&rows)?);
    }
    let columns = [
        ("Name", "NAME"),
        ("Required", "REQUIRED"),
        ("DefaultValue", "DEFAULT VALUE"),
        ("PresenceValue", "ALTERNATE VALUE"),
    ];
    Ok(PrintableList { columns: &columns, rows, id: "Name", formats: list_format_templates::NONE }
        .render_default_table())
}

/// Returns a compose override file that pins the services' images to their current registry digests.
///
/// # Errors
/// An image is not found in its registry.
async fn build_digest_override_file(client: &Client, services: &[LocalService]) -> CommandResult<String> {
    let mut digests: BTreeMap<&str, String> = BTreeMap::new();
    let mut all = json!({});
    for service in services.iter().filter(|service| service.build.is_none()) {
        let image = service.image.as_str();
        let digest = match digests.get(image) {
            _ if image.contains('@') => continue,
            Some(known) => known.clone(),
            None => {
                let path = format!("/distribution/{}/json", encode_path_segment(image));
                let headers = pull_push::auth_header(image);
                let response = client.request_json(Method::GET, &path, &headers, RequestPayload::Empty).await?;
                decode::<DistributionInspect>(&response)?.descriptor.digest
            }
        };
        digests.insert(image, digest.clone());
        all["services"][&service.key] = json!({ "image": format!("{image}@{digest}") });
    }
    // JSON is valid YAML.
    Ok(serde_json::to_string_pretty(&all)?)
}

//! `/skep/stacks/NAME/variables`.

use crate::backend::ApiBackend;
use crate::error::{HandlerResult, ok_json};
use crate::extractors::{JsonBody, NameParam, decode_json_body};
use crate::json::service::ServiceSpec;
use axum::Router;
use axum::extract::State;
use axum::routing::get;
use serde::Deserialize;
use skep_api_types::release::Release;
use skep_api_types::variable::{Variable, VariableChanges, VariableRevert, Variables};
use skep_manager::ControlApi;
use skep_manager::control::{PinnedVersions, VariableChange};
use skep_model::access::Grant;
use skep_model::cluster::SecretBytes;
use skep_model::stack::Stack;
use skep_model::{Error, Result};
use skep_settings::variables::pinned_versions;
use std::collections::BTreeMap;

pub(crate) fn routes() -> Router<ApiBackend> {
    Router::new().route("/skep/stacks/{name}/variables", get(list).post(change))
}

async fn list(State(backend): State<ApiBackend>, NameParam(stack): NameParam) -> HandlerResult {
    let stack = backend.swarm.manager_handle()?.unredacted_stack(&stack).unwrap_or_default();
    let mut variables = describe_variables(&stack);
    let root = backend.swarm.without_limits().unwrap_or(backend.swarm).manager_handle()?;
    for (name, variable) in variables.iter_mut().filter(|(_, variable)| variable.overrides) {
        variable.source_value_in = skep_forks::find_source_value(&root, &stack.id, name);
    }
    ok_json(&variables)
}

async fn change(
    State(backend): State<ApiBackend>,
    NameParam(stack): NameParam,
    JsonBody(body): JsonBody<VariableChanges>,
) -> HandlerResult {
    let mut changes = BTreeMap::new();
    for (name, value) in body.set {
        changes.insert(name, VariableChange::Set(SecretBytes(value.0.into_bytes())));
    }
    for name in body.remove {
        changes.insert(name, VariableChange::Remove);
    }
    for (name, VariableRevert { from, to }) in body.revert {
        changes.insert(name, VariableChange::Revert { from, to });
    }
    let after = apply_changes(&backend.swarm.manager_handle()?, &stack, &changes, body.dry_run).await?;
    ok_json(&describe_variables(&after))
}

/// Drops the values that only expired releases used. After a failure, the next change of a variable does that.
pub(crate) async fn drop_unused_versions(control: &ControlApi, stack: &str) {
    if control.unredacted_stack(stack).is_some_and(|stack| !stack.variables.is_empty())
        && let Err(error) = apply_changes(control, stack, &BTreeMap::new(), false).await
    {
        tracing::warn!(stack, %error, "cannot drop the unused values of variables");
    }
}

/// Gives the services that `grant` may not change the templates that they had before its `release`. An administrator's
/// next change of a variable would otherwise write the identity's text into their environment.
pub(crate) fn keep_administrators_templates(
    control: &ControlApi,
    grant: &Grant,
    stack: &str,
    release: &mut Release,
) -> Result<()> {
    let Some(sources) = &mut release.variables else { return Ok(()) };
    let last = read_releases(control, stack)?.pop().unwrap_or_default();
    for service in &release.services {
        let present = control.service(service.name()).ok();
        let spec = decode_json_body::<ServiceSpec>(service.spec.to_string().as_bytes())?.into_model()?;
        let mut specs = std::iter::once(&spec).chain(present.as_ref().map(|present| &present.spec));
        if specs.any(|spec| control.require_allowed_service(grant, spec, present.as_deref()).is_err()) {
            let old = last.services.iter().find(|old| old.name() == service.name());
            let earlier = old.and_then(|old| last.variables.as_ref()?.services.get(&old.key));
            sources.services.insert(service.key.clone(), earlier.cloned().unwrap_or_default());
        }
    }
    Ok(())
}

async fn apply_changes(
    control: &ControlApi,
    stack: &str,
    changes: &BTreeMap<String, VariableChange>,
    is_dry_run: bool,
) -> Result<Stack> {
    control.catch_up_for_read().await;
    let mut released = PinnedVersions::new();
    for service in read_releases(control, stack)?.iter().flat_map(|release| &release.services) {
        let labels = &service.spec["TaskTemplate"]["ContainerSpec"]["Labels"];
        released.extend(pinned_versions(&BTreeMap::deserialize(labels).unwrap_or_default()));
    }
    control.change_variables(stack, changes, &released, is_dry_run).await
}

fn read_releases(control: &ControlApi, stack: &str) -> Result<Vec<Release>> {
    let mut releases = Vec::new();
    for stored in control.releases_of(stack) {
        // The parser's message is left out, because it may quote the content.
        let unreadable = |_| Error::internal(format!("release {} of stack {stack} cannot be read", stored.number));
        releases.push(serde_json::from_str(&stored.content.0).map_err(unreadable)?);
    }
    Ok(releases)
}

fn describe_variables(stack: &Stack) -> Variables {
    let mut described = Variables::new();
    for (name, variable) in stack.variables.iter().filter(|(_, variable)| variable.current != 0) {
        let empty = variable.versions.iter().filter(|version| version.value.0.is_empty());
        let empty_versions = empty.map(|version| version.number).collect();
        let updated_at = variable.updated_at.to_rfc3339();
        let overrides = stack.fork.as_ref().is_some_and(|fork| !fork.has_inherited(name, variable.current));
        described.insert(
            name.clone(),
            Variable { version: variable.current, empty_versions, updated_at, overrides, ..Variable::default() },
        );
    }
    described
}

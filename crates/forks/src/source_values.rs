//! Finds production's keys in a fork that has been given others. A client fills `.env` into many places, and the swarm
//! knows only the results.

use skep_manager::ControlApi;
use skep_model::service::ServiceSpec;
use skep_settings::STACK_LABEL;
use std::collections::BTreeSet;

/// A shorter value, such as `true`, is in many places by chance.
const VALUE_LENGTH_MIN: usize = 6;

/// Names the places in the fork `name` that contain the source's value of `variable`, unless that is the fork's own too.
/// `control` must have all rights.
pub fn find_source_value(control: &ControlApi, name: &str, variable: &str) -> BTreeSet<String> {
    let Some(fork) = control.fork(name) else { return BTreeSet::new() };
    let stored_value = |stack: &str| {
        let stack = control.unredacted_stack(stack)?;
        Some(stack.value(variable, stack.variables.get(variable)?.current)?.0.clone())
    };
    let services = control.services();
    let specs_of = |stack: &str| {
        let is_member = |spec: &&ServiceSpec| spec.labels.get(STACK_LABEL).is_some_and(|own| own == stack);
        Vec::from_iter(services.iter().map(|service| &service.spec).filter(is_member))
    };
    let entries = specs_of(&fork.source).into_iter().flat_map(|spec| &spec.task.container.env);
    let written = entries.filter_map(|entry| entry.strip_prefix(variable)?.strip_prefix('='));
    let references = format!("${{{variable}}}");
    let mut values = BTreeSet::from_iter(written.filter(|value| *value != references).map(Vec::from));
    values.extend(stored_value(&fork.source));
    let own = stored_value(name);
    values.retain(|value| value.len() >= VALUE_LENGTH_MIN && Some(value) != own.as_ref());
    let contains_value =
        |content: &[u8]| values.iter().any(|value| content.windows(value.len()).any(|part| part == value));
    let places =
        specs_of(name).into_iter().filter(|_| !values.is_empty()).flat_map(|spec| list_contents(control, spec));
    places.filter(|(_, content)| contains_value(content)).map(|(place, _)| place).collect()
}

/// Lists what the tasks of a service are given, each with the name of its place.
fn list_contents(control: &ControlApi, spec: &ServiceSpec) -> Vec<(String, Vec<u8>)> {
    let container = &spec.task.container;
    let command = [container.command.as_slice(), &container.args].concat().join(" ");
    let mut contents = vec![(format!("the command of {}", spec.name), command.into_bytes())];
    for (key, value) in container.env.iter().filter_map(|entry| entry.split_once('=')) {
        contents.push((format!("{key} of {}", spec.name), value.into()));
    }
    for secret in container.secrets.iter().filter_map(|it| control.unredacted_secret_of_spec(spec, &it.secret_name)) {
        contents.push((format!("secret {}", secret.spec.name), secret.spec.data));
    }
    for config in container.configs.iter().filter_map(|it| control.config(it.config_id.as_str()).ok()) {
        contents.push((format!("config {}", config.spec.name), config.spec.data.clone()));
    }
    contents
}

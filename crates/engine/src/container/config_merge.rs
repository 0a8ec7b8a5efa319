//! Merges the image's config and the user's config into the container's.

use skep_model::container::{ContainerConfig, HealthConfig};
use skep_model::{Error, Result};

/// Merges an image's config into the user's by Docker's rules. The user's values take precedence, collections such as
/// the environment are merged by key, and setting an entrypoint discards the image's command.
pub fn merge_with_image_config(mut user: ContainerConfig, image: &ContainerConfig) -> ContainerConfig {
    let or = |own: &mut String, theirs: &String| {
        if own.is_empty() {
            own.clone_from(theirs);
        }
    };
    or(&mut user.user, &image.user);
    or(&mut user.working_dir, &image.working_dir);
    or(&mut user.stop_signal, &image.stop_signal);
    user.exposed_ports.extend(image.exposed_ports.iter().copied());
    // An image may have `VOLUME data`, although a user's relative target is refused.
    let absolute = |path: &String| if path.starts_with('/') { path.clone() } else { format!("/{path}") };
    user.volumes.extend(image.volumes.iter().map(absolute));
    for (key, value) in &image.labels {
        user.labels.entry(key.clone()).or_insert_with(|| value.clone());
    }
    user.env = merge_env(&user.env, &image.env);
    if user.entrypoint.is_none() {
        if user.cmd.as_ref().is_none_or(Vec::is_empty) {
            user.cmd.clone_from(&image.cmd);
        }
        user.entrypoint.clone_from(&image.entrypoint);
    }
    // An empty list resets the image's entrypoint but keeps its command; `--entrypoint ""` resets both.
    if user.entrypoint.as_ref().is_some_and(Vec::is_empty) {
        if user.cmd.as_ref().is_none_or(Vec::is_empty) {
            user.cmd.clone_from(&image.cmd);
        }
        user.entrypoint = None;
    }
    if user.entrypoint.as_ref().is_some_and(|list| list.len() == 1 && list[0].is_empty()) {
        user.entrypoint = None;
    }
    if user.shell.is_none() {
        user.shell.clone_from(&image.shell);
    }
    if user.stop_timeout_s.is_none() {
        user.stop_timeout_s = image.stop_timeout_s;
    }
    user.healthcheck = merge_healthcheck(user.healthcheck.take(), image.healthcheck.as_ref());
    user
}

/// Returns the container's executable and arguments.
///
/// # Errors
/// The config has neither an entrypoint nor a command.
pub(crate) fn executable_and_args(config: &ContainerConfig) -> Result<(String, Vec<String>)> {
    let entrypoint = config.entrypoint.iter().flatten();
    let mut words = entrypoint.chain(config.cmd.iter().flatten()).cloned();
    let path = words.next().ok_or_else(|| Error::invalid("no command specified"))?;
    Ok((path, words.collect()))
}

fn env_entry_name(entry: &str) -> &str {
    entry.split_once('=').map_or(entry, |(key, _)| key)
}

/// Returns the user's environment variables, followed by those of the image that the user did not set.
///
/// A bare `NAME` without `=` means "unset this variable". Such an entry is kept in the result, so that it can later
/// also remove a default that the engine adds, such as `PATH`.
fn merge_env(user: &[String], image: &[String]) -> Vec<String> {
    let inherited = image.iter().filter(|entry| !user.iter().any(|own| env_entry_name(own) == env_entry_name(entry)));
    user.iter().chain(inherited).cloned().collect()
}

fn merge_healthcheck(user: Option<HealthConfig>, image: Option<&HealthConfig>) -> Option<HealthConfig> {
    let Some(mut own) = user else { return image.cloned() };
    let Some(image) = image else { return Some(own) };
    if own.test.is_empty() {
        own.test.clone_from(&image.test);
    }
    let zero = std::time::Duration::ZERO;
    for (own, theirs) in [
        (&mut own.interval, image.interval),
        (&mut own.timeout, image.timeout),
        (&mut own.start_period, image.start_period),
        (&mut own.start_interval, image.start_interval),
    ] {
        if *own == zero {
            *own = theirs;
        }
    }
    if own.retries == 0 {
        own.retries = image.retries;
    }
    Some(own)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Option<Vec<String>> {
        Some(text.split_whitespace().map(str::to_owned).collect())
    }

    fn check(user: (Option<&str>, Option<&str>), image: (Option<&str>, Option<&str>), expect: &str) {
        let config = |(entrypoint, cmd): (Option<&str>, Option<&str>)| ContainerConfig {
            entrypoint: entrypoint.and_then(|text| if text == "''" { Some(vec![String::new()]) } else { words(text) }),
            cmd: cmd.and_then(words),
            ..Default::default()
        };
        let (path, args) = executable_and_args(&merge_with_image_config(config(user), &config(image))).unwrap();
        assert_eq!([vec![path], args].concat().join(" "), expect);
    }

    #[test]
    fn command_and_entrypoint_merge() {
        check((None, None), (Some("/e"), Some("c")), "/e c");
        check((None, Some("x")), (Some("/e"), Some("c")), "/e x");
        check((Some("/u"), None), (Some("/e"), Some("c")), "/u");
        check((Some("/u"), Some("x")), (Some("/e"), Some("c")), "/u x");
        check((Some("''"), Some("x")), (Some("/e"), Some("c")), "x");
        check((Some(""), None), (Some("/e"), Some("c")), "c");
    }

    #[test]
    fn nothing_to_run_is_an_error() {
        assert_eq!(executable_and_args(&ContainerConfig::default()).unwrap_err().message, "no command specified");
    }

    #[test]
    fn environment_merges_by_key_and_bare_keys_remove() {
        let text = |list: &[&str]| list.iter().map(|&entry| entry.to_owned()).collect::<Vec<_>>();
        assert_eq!(merge_env(&text(&["A=1", "B"]), &text(&["A=0", "B=2", "C=3"])), text(&["A=1", "B", "C=3"]));
    }
}

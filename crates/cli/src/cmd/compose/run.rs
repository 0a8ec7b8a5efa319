//! `compose run` and `compose exec`: run a command in a new or an existing container of a service.

use super::create_request::{self, ComposeContainerKind};
use super::dependency_order::{self, check_services_supported};
use super::reconcile::{ReconcileOptions, reconcile_project};
use super::{ProjectContext, execute_plan, images, networks_volumes, progress, start_order};
use crate::cmd::container::create_request::publish_ports;
use crate::cmd::container::run_and_attach;
use crate::flags::compose::{AttachFlags, ContainerCreationFlags, ExecFlags, RunFlags};
use crate::flags::container as container_flags;
use crate::flags::container::ContainerConfigFlags;
use crate::{CommandError, CommandResult, parse, terminal};
use anyhow::{Context as _, anyhow};
use serde_json::Value;
use skep_api_types::container_config::{Config, ContainerCreateRequest, StringOrList};
use skep_api_types::host_config::ContainerRestartPolicy;
use skep_api_types::mount::Mount;
use std::collections::BTreeSet;
use std::io::Read;

/// Random bytes in the name of a one-off container.
const SLUG_BYTES: usize = 6;

pub(super) async fn exec_in_service(context: &ProjectContext<'_>, flags: ExecFlags) -> CommandResult {
    let one = context.find_service_container(&flags.words[0], flags.index).await?;
    if !one.is_running() {
        return Err(anyhow!("service \"{}\" is not running", flags.words[0]).into());
    }
    let tty = flags.tty && !flags.no_tty && !flags.detach && has_terminal();
    let words = std::iter::once(one.id).chain(flags.words.into_iter().skip(1)).collect();
    let flags = container_flags::ExecFlags {
        detach: flags.detach,
        detach_keys: String::new(),
        env: flags.env,
        env_file: Vec::new(),
        interactive: flags.interactive && !flags.detach,
        privileged: flags.privileged,
        tty,
        user: flags.user,
        workdir: flags.workdir,
        words,
    };
    run_and_attach::exec_in_container(context.client, flags).await
}

fn has_terminal() -> bool {
    terminal::input_is_terminal() && terminal::output_is_terminal()
}

pub(super) async fn attach_to_service(context: &ProjectContext<'_>, flags: AttachFlags) -> CommandResult {
    let one = context.find_service_container(&flags.service, flags.index).await?;
    let flags = container_flags::AttachFlags {
        container: one.id,
        detach_keys: flags.detach_keys,
        no_stdin: flags.no_stdin,
        sig_proxy: flags.sig_proxy,
    };
    run_and_attach::attach_to_container(context.client, &flags).await
}

pub(super) async fn run_one_off_container(context: &ProjectContext<'_>, flags: RunFlags) -> CommandResult {
    let key = &flags.words[0];
    let service = context.service(key).with_context(|| format!("no such service: {key}"))?;
    check_services_supported(&[service])?;
    if flags.quiet {
        progress::set_quiet();
    }
    let making = ContainerCreationFlags {
        build: flags.build,
        pull: flags.pull.clone(),
        quiet_build: flags.quiet_build || flags.quiet,
        quiet_pull: flags.quiet_pull || flags.quiet,
        remove_orphans: flags.remove_orphans,
        ..ContainerCreationFlags::default()
    };
    let images = images::ensure_images(context, &[service], &making).await?;
    if flags.no_deps || service.depends_on.is_empty() {
        networks_volumes::ensure_networks_and_volumes(context, service).await?;
    } else {
        start_dependencies(context, key, making).await?;
        super::wait_conditions::wait_for_dependencies(context, &service.depends_on).await?;
    }
    let slug = random_name_suffix()?;
    let name = flags.name.clone().unwrap_or_else(|| {
        let between = context.name_separator();
        format!("{}{between}{key}{between}run{between}{slug}", context.project_name())
    });
    let image_id = images.get(key).map(|image| image.id.as_str()).unwrap_or_default();
    let seen = context.list_containers().await?;
    let mut body = create_request::build_create_body(
        service,
        &execute_plan::project_labels(context)?,
        ComposeContainerKind::OneOff(&slug),
        image_id,
        &seen,
    )?;
    let tty = flags.tty && !flags.no_tty && !flags.detach && has_terminal();
    apply_run_flags(&mut body, &flags, tty)?;
    let id = execute_plan::create_container(context.client, &name, body, service).await?;
    progress::end_live_display();
    if flags.detach {
        context.client.post(&format!("/containers/{id}/start"), Value::Null).await?;
        println!("{id}");
        return Ok(());
    }
    let attached = container_flags::RunFlags {
        detach: false,
        rm: flags.rm,
        detach_keys: String::new(),
        sig_proxy: true,
        create: ContainerConfigFlags { interactive: flags.interactive, tty, ..ContainerConfigFlags::default() },
    };
    let ended = run_and_attach::run_attached(context.client, &attached, &id).await;
    if flags.rm && matches!(ended, Err(CommandError::Api(_))) {
        // Auto-remove does not apply to a container that never started. Ignore the error if it is already gone.
        let _ = context.client.delete(&format!("/containers/{id}?v=1&force=1")).await;
    }
    ended
}

/// Creates and starts a service's dependencies.
async fn start_dependencies(context: &ProjectContext<'_>, key: &str, making: ContainerCreationFlags) -> CommandResult {
    let mut needed = dependency_order::select_services(context.services(), &[key.to_owned()], true)?;
    needed.remove(key);
    let options = ReconcileOptions { named: needed.iter().cloned().collect(), making, ..ReconcileOptions::default() };
    let chosen: BTreeSet<String> = reconcile_project(context, &options).await?;
    start_order::start_services(context, &chosen, true).await
}

/// Applies the `run` flags to the service's create request.
fn apply_run_flags(body: &mut ContainerCreateRequest, flags: &RunFlags, tty: bool) -> anyhow::Result<()> {
    apply_process_flags(&mut body.config, flags, tty)?;
    body.config.labels.get_or_insert_default().extend(parse::parse_key_values(&flags.label));
    let host = &mut body.host_config;
    host.auto_remove = flags.rm;
    host.restart_policy = ContainerRestartPolicy::named("no");
    host.cap_add.get_or_insert_default().extend_from_slice(&flags.cap_add);
    host.cap_drop.get_or_insert_default().extend_from_slice(&flags.cap_drop);
    let (binds, anonymous): (Vec<String>, Vec<String>) =
        flags.volume.iter().cloned().partition(|text| text.contains(':'));
    host.binds.get_or_insert_default().extend(resolve_bind_sources(binds)?);
    for target in anonymous {
        host.mounts.push(Mount::new("volume", "", &target));
    }
    if !flags.service_ports {
        host.port_bindings.clear();
    }
    publish_ports(body, &flags.publish)?;
    if !flags.use_aliases {
        for endpoint in body.networking.endpoints_config.values_mut().flatten() {
            endpoint.aliases = Some(Vec::new());
        }
    }
    Ok(())
}

fn apply_process_flags(config: &mut Config, flags: &RunFlags, tty: bool) -> anyhow::Result<()> {
    let interactive = flags.interactive && !flags.detach;
    config.tty = tty;
    config.open_stdin = interactive;
    config.stdin_once = interactive;
    config.attach_stdin = interactive;
    config.attach_stdout = !flags.detach;
    config.attach_stderr = !flags.detach;
    if let Some(entrypoint) = &flags.entrypoint {
        config.entrypoint = Some(split_shell_words(entrypoint)?);
        config.cmd = Some(StringOrList::default());
    }
    if flags.words.len() > 1 {
        config.cmd = Some(StringOrList(flags.words[1..].to_vec()));
    }
    if let Some(user) = &flags.user {
        config.user.clone_from(user);
    }
    if let Some(directory) = &flags.workdir {
        config.working_dir.clone_from(directory);
    }
    config.env.get_or_insert_default().extend(parse::collect_env_vars(&flags.env, &flags.env_from_file)?);
    Ok(())
}

/// Splits a command line into words like a shell.
fn split_shell_words(line: &str) -> anyhow::Result<StringOrList> {
    let words = shlex::split(line).ok_or_else(|| anyhow!("--entrypoint: a quote is opened and never closed"))?;
    Ok(StringOrList(words))
}

/// Resolves relative bind sources such as `./here:/there` against the working directory.
fn resolve_bind_sources(binds: Vec<String>) -> anyhow::Result<Vec<String>> {
    let here = std::env::current_dir().context("the working directory is gone")?;
    let one = |bind: String| match bind.split_once(':') {
        Some((source, rest)) if source.starts_with('.') => format!("{}:{rest}", here.join(source).display()),
        _ => bind,
    };
    Ok(binds.into_iter().map(one).collect())
}

/// Generates the random suffix for a one-off container's name.
fn random_name_suffix() -> anyhow::Result<String> {
    let mut bytes = [0; SLUG_BYTES];
    std::fs::File::open("/dev/urandom").and_then(|mut file| file.read_exact(&mut bytes)).context("/dev/urandom")?;
    Ok(hex::encode(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags::{SkepCli, TopLevelCommand, compose};
    use crate::response::edit_test_json;
    use serde_json::json;

    fn flags(words: &[&str]) -> RunFlags {
        let words = ["skep", "compose", "run"].iter().chain(words);
        match SkepCli::parse_command_line(words).unwrap().verb {
            TopLevelCommand::Compose(flags) => match flags.verb {
                compose::ComposeCommand::Run(flags) => *flags,
                other => panic!("{other:?}"),
            },
            other => panic!("{other:?}"),
        }
    }

    fn changed(words: &[&str]) -> Value {
        let mut body = json!({"Cmd": ["serve"], "Entrypoint": ["/e"], "Env": ["A=b"], "HostConfig": {
            "PortBindings": {"80/tcp": [{"HostPort": "80"}]}, "RestartPolicy": {"Name": "always"}, "Mounts": []},
            "NetworkingConfig": {"EndpointsConfig": {"n": {"Aliases": ["web"]}}}});
        edit_test_json(&mut body, |body| apply_run_flags(body, &flags(words), false)).unwrap();
        body
    }

    #[test]
    fn a_run_publishes_nothing_and_has_no_aliases() {
        let body = changed(&["--rm", "web", "echo", "-n", "hi"]);
        assert_eq!(body["Cmd"], json!(["echo", "-n", "hi"]));
        assert_eq!(body["HostConfig"]["PortBindings"], json!({}));
        assert_eq!(
            (&body["HostConfig"]["AutoRemove"], &body["HostConfig"]["RestartPolicy"]),
            (&json!(true), &json!({"Name": "no"}))
        );
        assert_eq!(body["NetworkingConfig"]["EndpointsConfig"]["n"]["Aliases"], json!([]));
    }

    #[test]
    fn flags_add_to_the_service() {
        let body =
            changed(&["-P", "--use-aliases", "-e", "C=d", "-p", "8080:90", "-v", "/x", "--entrypoint", "sh -c", "web"]);
        assert_eq!(
            (&body["Env"], &body["Entrypoint"], &body["Cmd"]),
            (&json!(["A=b", "C=d"]), &json!(["sh", "-c"]), &json!([]))
        );
        let ports = &body["HostConfig"]["PortBindings"];
        assert_eq!((&ports["80/tcp"][0]["HostPort"], &ports["90/tcp"][0]["HostPort"]), (&json!("80"), &json!("8080")));
        assert_eq!(body["HostConfig"]["Mounts"][0]["Target"], "/x");
        assert_eq!(body["NetworkingConfig"]["EndpointsConfig"]["n"]["Aliases"], json!(["web"]));
    }
}

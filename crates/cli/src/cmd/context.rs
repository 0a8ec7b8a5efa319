//! The `context` subcommands, none of which contacts a daemon.

use super::run_for_each_name;
use crate::context::{
    ConnectionSettings, ContextStore, DEFAULT, DockerContext, SwarmServers, TlsFile, read_context_tar,
    validate_context_name, write_context_tar,
};
use crate::flags::context::{
    ContextCommand, ContextCreateFlags, ContextInspectFlags, ContextSettingsFlags, ExportFlags, ImportFlags, LsFlags,
    RmFlags, UpdateFlags,
};
use crate::format::{PrintableList, effective_format, print_inspect_output};
use crate::{Client, CommandError, CommandResult, list_format_templates, parse, terminal};
use anyhow::{Context as _, Result, anyhow, bail};
use serde_json::json;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;

/// The default format of `context ls`, which marks the current context with `*`.
const TABLE: &str = "table {{.Name}}{{if .Current}} *{{end}}\t{{.Description}}\t{{.DockerEndpoint}}\t{{.Error}}";
const DEFAULT_DESCRIPTION: &str = "Current DOCKER_HOST based configuration";

pub(crate) async fn dispatch(connection: &ConnectionSettings, verb: ContextCommand) -> CommandResult {
    match verb {
        ContextCommand::Create(flags) => Ok(create(connection, &flags)?),
        ContextCommand::Export(flags) => Ok(export(connection, &flags)?),
        ContextCommand::Import(flags) => Ok(import(&flags)?),
        ContextCommand::Inspect(flags) => inspect(connection, &flags),
        ContextCommand::Ls(flags) => list(connection, &flags),
        ContextCommand::Rm(flags) => remove(connection, &flags).await,
        ContextCommand::Show => {
            println!("{}", connection.current_context_name());
            Ok(())
        }
        ContextCommand::Update(flags) => Ok(update(&flags)?),
        ContextCommand::Use(flags) => Ok(use_context(connection, &flags.name)?),
    }
}

/// Looks up a Docker context by name. The `default` context is not stored, but derived from `--host` and the
/// environment.
fn find_context(connection: &ConnectionSettings, store: &ContextStore, name: &str) -> Result<DockerContext> {
    if name != DEFAULT {
        return store.get(name);
    }
    let host = Client::new(Some(connection.host.as_str()).filter(|host| !host.is_empty()), None)?.host().to_owned();
    let endpoints = json!({"docker": {"Host": host, "SkipTLSVerify": false}});
    Ok(DockerContext { name: DEFAULT.into(), endpoints, ..DockerContext::default() })
}

fn list(connection: &ConnectionSettings, flags: &LsFlags) -> CommandResult {
    let store = ContextStore::open()?;
    let default = find_context(connection, &store, DEFAULT)?;
    let mut contexts = store.list()?;
    contexts.push(DockerContext { metadata: json!({"Description": DEFAULT_DESCRIPTION}), ..default });
    contexts.sort_by(|a, b| a.name.cmp(&b.name));
    let row = |context: &DockerContext| {
        json!({
            "Name": context.name, "Current": context.name == connection.current_context_name(), "Description": context.description(),
            "DockerEndpoint": context.host().unwrap_or_default(), "Error": "",
        })
    };
    let columns = [
        ("Name", "NAME"),
        ("Description", "DESCRIPTION"),
        ("DockerEndpoint", "DOCKER ENDPOINT"),
        ("Error", "ERROR"),
        // Has no column: it only controls the `*` after the name.
        ("Current", ""),
    ];
    let format = match effective_format(&flags.format, &list_format_templates::NONE, flags.quiet).as_str() {
        "" | "table" if !flags.quiet => TABLE.to_owned(),
        other => other.to_owned(),
    };
    let rows = contexts.iter().map(row).collect();
    PrintableList { columns: &columns, rows, id: "Name", formats: list_format_templates::NONE }
        .print(&format, flags.quiet)?;
    if !connection.host_variable.is_empty() && connection.context.is_empty() {
        eprintln!(
            "Warning: DOCKER_HOST environment variable overrides the active context. To use a context, either set \
             the global --context flag, or unset DOCKER_HOST environment variable."
        );
    }
    Ok(())
}

fn inspect(connection: &ConnectionSettings, flags: &ContextInspectFlags) -> CommandResult {
    let store = ContextStore::open()?;
    let names =
        if flags.names.is_empty() { vec![connection.current_context_name().to_owned()] } else { flags.names.clone() };
    let mut found = Vec::new();
    let mut missing = Vec::new();
    for name in &names {
        match find_context(connection, &store, name) {
            Ok(context) => found.push(("context", format_inspect_json(&store, &context).into())),
            Err(error) => missing.push(error),
        }
    }
    print_inspect_output(&found, &flags.format)?;
    missing.iter().for_each(|error| eprintln!("{error:#}"));
    if missing.is_empty() { Ok(()) } else { Err(CommandError::Code(1)) }
}

/// Builds the `context inspect` JSON: the context's metadata, TLS files and storage paths.
fn format_inspect_json(store: &ContextStore, context: &DockerContext) -> String {
    let place = |part: &str| match context.name.as_str() {
        DEFAULT => "<IN MEMORY>".to_owned(),
        name => store.directory_for(part, name).display().to_string(),
    };
    let keys: Vec<&str> = context.tls.iter().map(|file| file.name.as_str()).collect();
    let keys = if keys.is_empty() { json!({}) } else { json!({"docker": keys}) };
    let storage = json!({"MetadataPath": place("meta"), "TLSPath": place("tls")});
    let meta = context.to_meta_json();
    format!("{},\"TLSMaterial\":{keys},\"Storage\":{storage}}}", meta.strip_suffix('}').unwrap_or(&meta))
}

fn create(connection: &ConnectionSettings, flags: &ContextCreateFlags) -> Result<()> {
    let store = ContextStore::open()?;
    validate_context_name(&flags.name)?;
    check_name_unused(&store, &flags.name)?;
    let from = match (flags.from.as_str(), flags.settings.docker.is_empty()) {
        ("", true) => DEFAULT,
        ("", false) => "",
        (from, _) => from,
    };
    let begun = if from.is_empty() { DockerContext::default() } else { find_context(connection, &store, from)? };
    let context =
        apply_settings(connection, &store, DockerContext { name: flags.name.clone(), ..begun }, &flags.settings)?;
    store.save(&context)?;
    println!("{}", flags.name);
    eprintln!("Successfully created context \"{}\"", flags.name);
    Ok(())
}

fn check_name_unused(store: &ContextStore, name: &str) -> Result<()> {
    if store.contains(name) { Err(anyhow!("context \"{name}\" already exists")) } else { Ok(()) }
}

fn update(flags: &UpdateFlags) -> Result<()> {
    let store = ContextStore::open()?;
    validate_context_name(&flags.name)?;
    let context = apply_settings(&ConnectionSettings::default(), &store, store.get(&flags.name)?, &flags.settings)?;
    store.save(&context)?;
    println!("{}", flags.name);
    eprintln!("Successfully updated context \"{}\"", flags.name);
    Ok(())
}

/// Applies `--description`, `--docker` and `--manager` to a context.
fn apply_settings(
    connection: &ConnectionSettings,
    store: &ContextStore,
    mut context: DockerContext,
    settings: &ContextSettingsFlags,
) -> Result<DockerContext> {
    if let Some(description) = &settings.description {
        context.metadata = json!({"Description": description});
    }
    if !settings.docker.is_empty() {
        replace_endpoint(connection, store, &mut context, &settings.docker)?;
    }
    if !settings.manager.is_empty() {
        let host = context.host().context("--manager needs an endpoint: add --docker host=ADDRESS")?;
        let others = settings.manager.iter().map(|host| validate_host(host)).collect::<Result<Vec<_>>>()?;
        let mut swarm = SwarmServers::from_context(&context).unwrap_or_default();
        swarm.set_managers(std::iter::once(host).chain(others));
        swarm.write_to_context(&mut context);
    }
    Ok(context)
}

/// Applies `--docker`, which replaces all of the context's endpoint settings instead of being merged with them.
fn replace_endpoint(
    connection: &ConnectionSettings,
    store: &ContextStore,
    context: &mut DockerContext,
    docker_flags: &[String],
) -> Result<()> {
    context.tls = Vec::new();
    let mut endpoint = json!({"SkipTLSVerify": false});
    for text in docker_flags {
        for (key, value) in parse::split_key_value_fields(text)? {
            let file = |name: &str| -> Result<TlsFile> {
                let content =
                    fs::read(&value).with_context(|| format!("unable to create docker endpoint config: {value}"))?;
                let is_pem = String::from_utf8_lossy(&content).contains("-----BEGIN ");
                if !is_pem {
                    bail!("unable to create docker endpoint config: {value} is no PEM file");
                }
                Ok(TlsFile { name: name.to_owned(), content })
            };
            match key.as_str() {
                "host" => endpoint["Host"] = validate_host(&value)?.into(),
                "skip-tls-verify" => endpoint["SkipTLSVerify"] = parse::parse_go_bool(&value)?.into(),
                "ca" | "cert" | "key" => context.tls.push(file(&format!("{key}.pem"))?),
                "from" => {
                    let from = find_context(connection, store, &value)?;
                    endpoint = from.endpoints["docker"].clone();
                    context.tls = from.tls;
                }
                _ => bail!("unable to create docker endpoint config: {key}: unrecognized config key"),
            }
        }
    }
    context.endpoints["docker"] = endpoint;
    Ok(())
}

/// Checks that a context's daemon address has a scheme that Docker clients support. Such an address is accepted even if
/// skep itself cannot connect to it.
fn validate_host(host: &str) -> Result<String> {
    match host.split_once("://") {
        Some(("unix" | "tcp" | "http" | "https" | "ssh" | "npipe" | "fd", rest)) if !rest.is_empty() => {
            Ok(host.to_owned())
        }
        _ => bail!("unable to create docker endpoint config: unable to parse docker host `{host}`"),
    }
}

async fn remove(connection: &ConnectionSettings, flags: &RmFlags) -> CommandResult {
    let store = ContextStore::open()?;
    let store = &store;
    run_for_each_name(&flags.names, |name| async move {
        if name == DEFAULT {
            return Err(anyhow!("context \"{DEFAULT}\" cannot be removed").into());
        }
        if !store.contains(name) && !flags.force {
            return Err(anyhow!("context \"{name}\" does not exist").into());
        }
        if name == connection.used {
            if !flags.force {
                return Err(anyhow!("context \"{name}\" is in use, set -f flag to force remove").into());
            }
            store.set_current_context(None)?;
        }
        store.remove(name)?;
        Ok(Some(name.to_owned()))
    })
    .await
}

fn use_context(connection: &ConnectionSettings, name: &str) -> Result<()> {
    let store = ContextStore::open()?;
    if name != DEFAULT {
        store.get(name)?;
    }
    store.set_current_context(Some(name).filter(|name| *name != DEFAULT))?;
    println!("{name}");
    eprintln!("Current context is now \"{name}\"");
    if !connection.host_variable.is_empty() && name != DEFAULT {
        eprintln!(
            "Warning: DOCKER_HOST environment variable overrides the active context. To use \"{name}\", either set \
             the global --context flag, or unset DOCKER_HOST environment variable."
        );
    }
    Ok(())
}

fn export(connection: &ConnectionSettings, flags: &ExportFlags) -> Result<()> {
    let context = find_context(connection, &ContextStore::open()?, &flags.name)?;
    let own = format!("{}.dockercontext", flags.name);
    let path = flags.file.as_deref().unwrap_or(&own);
    if path == "-" {
        if terminal::output_is_terminal() {
            bail!("cowardly refusing to export to a terminal, specify a file path");
        }
        return write_context_tar(&context, io::stdout().lock());
    }
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    let mut file = file.with_context(|| format!("open {path}"))?;
    write_context_tar(&context, &mut file)?;
    file.flush()?;
    println!("Written file \"{path}\"");
    Ok(())
}

fn import(flags: &ImportFlags) -> Result<()> {
    let store = ContextStore::open()?;
    validate_context_name(&flags.name)?;
    check_name_unused(&store, &flags.name)?;
    let from: Box<dyn Read> = match flags.file.as_str() {
        "-" => Box::new(io::stdin().lock()),
        path => Box::new(File::open(path).with_context(|| format!("open {path}"))?),
    };
    store.save(&read_context_tar(&flags.name, from)?)?;
    println!("{}", flags.name);
    eprintln!("Successfully imported context \"{}\"", flags.name);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_daemon_that_is_given_takes_the_place_of_the_old_one() {
        let store = ContextStore::open().unwrap();
        let old = DockerContext {
            name: "aa".into(),
            metadata: json!({"Description": "old"}),
            endpoints: json!({"docker": {"Host": "tcp://10.0.0.1:1", "SkipTLSVerify": true}}),
            tls: vec![TlsFile { name: "ca.pem".into(), content: Vec::new() }],
        };
        let change = |description: Option<&str>, docker: &[&str]| {
            let docker = docker.iter().map(|&text| text.to_owned()).collect();
            let settings =
                ContextSettingsFlags { description: description.map(str::to_owned), docker, manager: Vec::new() };
            apply_settings(&ConnectionSettings::default(), &store, old.clone(), &settings)
        };
        let renamed = change(Some("new"), &[]).unwrap();
        assert_eq!((renamed.description(), renamed.tls.len()), ("new", 1));
        let moved = change(None, &["host=unix:///run/x.sock"]).unwrap();
        assert_eq!(moved.endpoints["docker"], json!({"Host": "unix:///run/x.sock", "SkipTLSVerify": false}));
        assert!(moved.tls.is_empty() && moved.description() == "old");
        assert!(change(None, &["host=nonsense"]).is_err() && change(None, &["colour=red"]).is_err());
    }
}

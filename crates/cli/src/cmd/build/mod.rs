//! `build`: uploads the build context and shows the progress.

mod chunked_upload;
mod context;
mod lint;
mod output;
mod progress;

pub(crate) use context::hash_directory_context;

use super::pull_push::{push_images, with_default_tag};
use crate::client::{RequestPayload, append_query_parameter, build_query_string};
use crate::docker_config::DockerConfig;
use crate::flags::build_limits::BuildLimitFlags;
use crate::flags::builder::{BuilderCommand, BuilderPruneFlags};
use crate::flags::image::ImageBuildFlags;
use crate::{Client, CommandResult, humanize, parse, stream};
use anyhow::{Context, anyhow};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use hyper::Method;
use output::{BuildOutput, OutputRequest};
use progress::{PlainProgress, TtyProgress, failure_summary};
use serde_json::{Map, Value, json};
use skep_api_types::system::{PruneReport, VersionInfo};
use skep_units::size;
use std::collections::{BTreeMap, VecDeque};
use std::slice;

/// Maximum total size of the encoded build secrets, which are sent in a header.
const SECRETS_BYTES_MAX: usize = 160 << 10;
/// How many of the last messages a quiet build keeps, to show them after a failure.
const HELD_MESSAGES_MAX: usize = 1000;

pub(crate) async fn dispatch(client: &Client, verb: BuilderCommand) -> CommandResult {
    match verb {
        BuilderCommand::Build(flags) => build_image(client, *flags).await,
        BuilderCommand::Prune(flags) => prune_build_cache(client, &flags).await,
        BuilderCommand::Inspect(_) => {
            let platform = daemon_platform(client).await?;
            println!("Name:   default\nDriver: docker\n\nNodes:\nName:      default\nEndpoint:  default");
            println!("Status:    running\nPlatforms: {platform}");
            Ok(())
        }
        BuilderCommand::Ls => {
            let platform = daemon_platform(client).await?;
            println!("NAME/NODE     DRIVER/ENDPOINT   STATUS    PLATFORMS\ndefault*      docker");
            println!(" \\_ default    \\_ default       running   {platform}");
            Ok(())
        }
        BuilderCommand::Use { .. } => Ok(()),
        BuilderCommand::Bake(_) => {
            Err(anyhow!("bake needs Docker's client with its plugin buildx; for a compose file, use 'compose build'")
                .into())
        }
        BuilderCommand::Create(_) => {
            Err(anyhow!("skep has one builder, which is always ready: leave this command out").into())
        }
        BuilderCommand::Version => {
            println!("{}", crate::docker_link::buildx_version_line());
            Ok(())
        }
    }
}

async fn daemon_platform(client: &Client) -> CommandResult<String> {
    let server: VersionInfo = crate::response::decode(&client.get("/version").await?)?;
    Ok(format!("{}/{}", server.os, server.arch))
}

/// The style of progress output.
enum ProgressDisplay {
    Nothing,
    /// Prints the classic builder's output lines as they arrive.
    Classic,
    /// Holds those lines, and prints them only if the build fails. The daemon's own quiet mode is not used, because it
    /// also leaves out the IDs of the built images.
    Quiet(VecDeque<String>),
    Plain(PlainProgress),
    Live(Box<TtyProgress>),
}

impl ProgressDisplay {
    fn from_flags(flags: &ImageBuildFlags) -> anyhow::Result<Self> {
        let is_terminal = crate::terminal::output_is_terminal();
        Ok(match flags.progress.as_str() {
            _ if flags.quiet => Self::Quiet(VecDeque::new()),
            "auto" if is_terminal => Self::Live(Box::default()),
            "auto" | "classic" => Self::Classic,
            "none" => Self::Nothing,
            "plain" => Self::Plain(PlainProgress::default()),
            "tty" if is_terminal => Self::Live(Box::default()),
            "tty" => return Err(anyhow!("the output is not a terminal: use --progress plain")),
            other => return Err(anyhow!("invalid progress mode {other}: use auto, plain, tty, none or classic")),
        })
    }
}

pub(crate) async fn build_image(client: &Client, mut flags: ImageBuildFlags) -> CommandResult {
    if flags.check {
        return lint::lint_dockerfile(client, &flags).await;
    }
    flags.quiet |= flags.progress == "quiet";
    let requests = flags.output.iter().map(|text| OutputRequest::parse(text)).collect::<anyhow::Result<Vec<_>>>()?;
    flags.tag.extend(requests.iter().flat_map(|request| request.names.clone()));
    flags.push |= requests.iter().any(|request| request.push);
    let is_tagged = flags.load || flags.push || requests.is_empty() || requests.iter().any(|request| request.is_stored);
    let outputs: Vec<BuildOutput> = requests.into_iter().filter_map(|request| request.files).collect();
    if flags.push && flags.tag.is_empty() {
        return Err(anyhow!("tag is needed when pushing to registry: give --tag REGISTRY/NAME").into());
    }
    flags.buildx.ignored().for_each(|flag| eprintln!("WARNING: {flag} is not supported, and is ignored"));
    // Progress output would corrupt an archive on stdout.
    let is_stdout_taken = outputs.iter().any(BuildOutput::is_stdout);
    let mut shown = if is_stdout_taken { ProgressDisplay::Nothing } else { ProgressDisplay::from_flags(&flags)? };
    let is_classic = matches!(shown, ProgressDisplay::Classic | ProgressDisplay::Quiet(_));
    let headers = build_request_headers(&flags)?;
    let context = context::prepare_context(&flags).await?;
    let mut options = build_request_query(client, &flags, &context.dockerfile, !is_classic)?;
    if is_tagged {
        for tag in &flags.tag {
            append_query_parameter(&mut options, "t", tag);
        }
    }
    if !context.named.is_empty() {
        append_query_parameter(&mut options, "contexts", &Value::Object(context.named).to_string());
    }
    if !context.address.is_empty() {
        append_query_parameter(&mut options, "remote", &context.address);
    }
    let payload = match flags.context_cache.as_deref().filter(|_| context.address.is_empty()) {
        Some(name) => {
            append_query_parameter(&mut options, chunked_upload::CACHE_PARAMETER, name);
            chunked_upload::leave_out_cached_chunks(client, name, context.reader).await?
        }
        None => RequestPayload::Stream { reader: context.reader, content_type: "application/x-tar" },
    };
    let sent = client.send(Method::POST, &format!("/build{options}"), &headers, payload).await;
    let response = context.packing.replace_error_if_packing_failed(sent)?;
    let mut image_id = String::new();
    let mut images = Vec::new();
    let streamed = stream::for_each_json_line(response, |line| {
        stream::fail_if_progress_reports_error(&line)?;
        if let Some(id) = line["aux"]["ID"].as_str() {
            id.clone_into(&mut image_id);
        }
        if let Some(ids) = line["aux"]["Images"].as_array() {
            images = ids.iter().filter_map(Value::as_str).map(str::to_owned).collect();
            return Ok(());
        }
        match &mut shown {
            ProgressDisplay::Nothing => {}
            ProgressDisplay::Classic => print_classic_progress(&line),
            ProgressDisplay::Quiet(held) => {
                held.extend(line["stream"].as_str().map(str::to_owned));
                held.drain(..held.len().saturating_sub(HELD_MESSAGES_MAX));
            }
            ProgressDisplay::Plain(plain) => print!("{}", plain.format_event(&progress::step_event(&line))),
            ProgressDisplay::Live(live) => live.show_event(&progress::step_event(&line)),
        }
        Ok(())
    })
    .await;
    let failed = match &shown {
        ProgressDisplay::Nothing | ProgressDisplay::Classic => None,
        ProgressDisplay::Quiet(held) => Some(held.iter().map(String::as_str).collect()),
        ProgressDisplay::Plain(plain) => failure_summary(plain),
        ProgressDisplay::Live(live) => live.finish(),
    };
    if let (Err(_), Some(text)) = (&streamed, failed) {
        eprint!("{text}");
    }
    context.packing.replace_error_if_packing_failed(streamed)?;
    for output in &outputs {
        output
            .download(client, if images.is_empty() { slice::from_ref(&image_id) } else { &images }, &flags.tag)
            .await?;
    }
    let is_reported = is_tagged && !is_stdout_taken;
    if is_reported && flags.quiet {
        println!("{image_id}");
    } else if is_reported && !is_classic {
        println!("Successfully built {}", humanize::short_id(&image_id));
        flags.tag.iter().for_each(|tag| println!("Successfully tagged {tag}"));
    }
    let names: Vec<String> = flags.tag.iter().map(|tag| with_default_tag(tag)).collect();
    let mut digest = None;
    for name in names.iter().filter(|_| flags.push) {
        digest = push_images(client, name, &images, flags.quiet || is_stdout_taken).await?;
    }
    if let Some(path) = &flags.buildx.metadata_file {
        // As with buildx and Docker's own builder, an image that was not pushed has its ID as the digest.
        let metadata = json!({
            "containerimage.config.digest": image_id,
            "containerimage.digest": digest.as_ref().unwrap_or(&image_id),
            "image.name": names.join(","),
        });
        std::fs::write(path, format!("{metadata:#}\n")).with_context(|| path.clone())?;
    }
    if let Some(path) = &flags.iidfile {
        std::fs::write(path, image_id).with_context(|| path.clone())?;
    }
    Ok(())
}

fn print_classic_progress(line: &Value) {
    if let Some(text) = line["stream"].as_str() {
        print!("{text}");
    } else if let Some(status) = line["status"].as_str()
        // A pull sends such a line for each step of each layer's progress bar.
        && line["progressDetail"]["current"].is_null()
    {
        println!("{status}");
    }
}

fn build_request_query(
    client: &Client,
    flags: &ImageBuildFlags,
    dockerfile: &str,
    steps: bool,
) -> anyhow::Result<String> {
    let mut arguments: Map<String, Value> = flags
        .build_arg
        .iter()
        .map(|arg| match arg.split_once('=') {
            Some((key, value)) => (key.to_owned(), value.into()),
            None => (arg.clone(), std::env::var(arg).map_or(Value::Null, Value::String)),
        })
        .collect();
    for (name, value) in DockerConfig::read_or_default_with_warning().proxy_variables(client.host()) {
        arguments.entry(name).or_insert(value.into());
    }
    let memory = flags.memory.as_deref().map(parse::parse_byte_size).transpose()?.unwrap_or(0).to_string();
    let shm = flags.shm_size.as_deref().map(parse::parse_byte_size).transpose()?.unwrap_or(0).to_string();
    let one = |on: bool| if on { "1" } else { "" };
    let agents = parse_ssh_agents(client, &flags.ssh)?;
    let mut options = build_query_string(&[
        ("dockerfile", dockerfile),
        ("buildargs", &Value::Object(arguments).to_string()),
        ("labels", &serde_json::to_string(&parse::parse_key_values(&flags.label))?),
        ("target", &flags.target),
        ("nocache", one(flags.no_cache || !flags.buildx.no_cache_filter.is_empty())),
        ("cachefrom", &json!(parse_cache_sources(&flags.cache_from)?).to_string()),
        ("pull", one(flags.pull)),
        ("steps", one(steps)),
        ("rules", "buildkit"),
        ("ssh", &agents),
        ("networkmode", &flags.network),
        ("platform", &flags.platform),
        ("memory", &memory),
        ("shmsize", &shm),
        ("cpushares", &flags.cpu_shares.to_string()),
        ("rm", one(flags.rm)),
        ("forcerm", one(flags.force_rm)),
    ]);
    for (name, value) in resource_limit_parameters(&flags.limits)? {
        append_query_parameter(&mut options, name, &value);
    }
    for host in &flags.add_host {
        append_query_parameter(&mut options, "extrahosts", host);
    }
    Ok(options)
}

/// Returns query parameters for the limits that were set. The others are omitted, because a daemon may reject
/// parameters it does not know.
fn resource_limit_parameters(flags: &BuildLimitFlags) -> anyhow::Result<Vec<(&'static str, String)>> {
    let swap = flags.memory_swap.as_deref().map(parse::parse_swap_limit).transpose()?.unwrap_or(0);
    let ulimits = flags.ulimit.iter().map(|limit| parse::parse_ulimit(limit)).collect::<anyhow::Result<Vec<_>>>()?;
    let given = [
        ("memswap", swap.to_string()),
        ("cpuperiod", flags.cpu_period.to_string()),
        ("cpuquota", flags.cpu_quota.to_string()),
        ("cpusetcpus", flags.cpuset_cpus.clone()),
        ("cpusetmems", flags.cpuset_mems.clone()),
        ("cgroupparent", flags.cgroup_parent.clone()),
        ("ulimits", json!(ulimits).to_string()),
        ("securityopt", json!(flags.security_opt).to_string()),
        ("squash", if flags.squash { "1".into() } else { String::new() }),
        ("isolation", flags.isolation.clone()),
    ];
    Ok(given.into_iter().filter(|(_, value)| !matches!(value.as_str(), "" | "0" | "[]")).collect())
}

/// Parses `--cache-from` values (`name` or `type=registry,ref=name`) into image names.
fn parse_cache_sources(given: &[String]) -> anyhow::Result<Vec<String>> {
    given
        .iter()
        .map(|text| {
            if !text.contains('=') {
                return Ok(text.clone());
            }
            let pairs: BTreeMap<&str, &str> = text.split(',').filter_map(|pair| pair.split_once('=')).collect();
            match (pairs.get("type"), pairs.get("ref")) {
                (Some(&"registry") | None, Some(name)) => Ok((*name).to_owned()),
                _ => Err(anyhow!("--cache-from {text}: only images are used (type=registry,ref=NAME)")),
            }
        })
        .collect()
}

/// Parses `--ssh` values into a JSON map from ID to SSH agent socket path. Only paths are sent, because the daemon
/// connects to the sockets itself.
fn parse_ssh_agents(client: &Client, given: &[String]) -> anyhow::Result<String> {
    if given.is_empty() {
        return Ok(String::new());
    }
    if !client.host().starts_with("unix://") {
        return Err(anyhow!("--ssh needs a daemon on this machine"));
    }
    let mut agents = Map::new();
    for text in given {
        let (id, path) = match text.split_once('=') {
            Some((id, path)) => (id, path.to_owned()),
            None => {
                let path = std::env::var("SSH_AUTH_SOCK");
                (text.as_str(), path.map_err(|_| anyhow!("--ssh {text}: no agent runs (SSH_AUTH_SOCK is not set)"))?)
            }
        };
        let kind = std::fs::metadata(&path).with_context(|| path.clone())?.file_type();
        if !std::os::unix::fs::FileTypeExt::is_socket(&kind) {
            return Err(anyhow!("--ssh {text}: {path} is no agent's socket; add the key to an agent"));
        }
        agents.insert(id.to_owned(), path.into());
    }
    Ok(Value::Object(agents).to_string())
}

fn build_request_headers(flags: &ImageBuildFlags) -> anyhow::Result<Vec<(&'static str, String)>> {
    let mut headers = Vec::new();
    let auths = DockerConfig::read_or_default_with_warning().all_credentials();
    if !auths.is_empty() {
        headers.push(("X-Registry-Config", URL_SAFE.encode(Value::Object(auths).to_string())));
    }
    if !flags.secret.is_empty() {
        let mut secrets = Map::new();
        for text in &flags.secret {
            let (id, content) = read_secret(text)?;
            secrets.insert(id, STANDARD.encode(content).into());
        }
        let encoded = STANDARD.encode(Value::Object(secrets).to_string());
        if encoded.len() > SECRETS_BYTES_MAX {
            return Err(anyhow!("the secrets are too large: {} KiB are allowed", SECRETS_BYTES_MAX * 9 / 16 / 1024));
        }
        headers.push(("X-Skep-Build-Secrets", encoded));
    }
    Ok(headers)
}

/// Reads a secret given as `id=x[,src=file|,env=NAME]`. Without a source, uses the environment variable or file named
/// like the ID.
fn read_secret(text: &str) -> anyhow::Result<(String, Vec<u8>)> {
    let mut id = "";
    let mut file = None;
    let mut variable = None;
    for pair in text.split(',') {
        match pair.split_once('=') {
            Some(("id", value)) => id = value,
            Some(("src" | "source", value)) => file = Some(value),
            Some(("env", value)) => variable = Some(value),
            Some(("type", "file" | "env")) => {}
            _ => {
                return Err(anyhow!("--secret {text}: unexpected {pair:?} (id=NAME,src=FILE or id=NAME,env=VARIABLE)"));
            }
        }
    }
    if id.is_empty() {
        return Err(anyhow!("--secret {text}: an id is required"));
    }
    if variable.is_none() && file.is_none() && std::env::var_os(id).is_some() {
        variable = Some(id);
    }
    let content = match variable {
        Some(name) => std::env::var(name).with_context(|| format!("--secret {id}: variable {name}"))?.into_bytes(),
        None => {
            let path = file.unwrap_or(id);
            std::fs::read(path).with_context(|| format!("--secret {id}: {path}"))?
        }
    };
    Ok((id.to_owned(), content))
}

pub(crate) async fn prune_build_cache(client: &Client, flags: &BuilderPruneFlags) -> CommandResult {
    let warning = match flags.all {
        true => "This will remove all build cache.",
        false => "This will remove all build caches that no build uses.",
    };
    if !super::ask_confirmation(flags.force, warning) {
        return Ok(());
    }
    let keep =
        flags.keep_storage.as_deref().map(parse::parse_byte_size).transpose()?.map_or(String::new(), |n| n.to_string());
    let options = build_query_string(&[
        ("all", if flags.all { "1" } else { "" }),
        ("keep-storage", &keep),
        ("filters", &crate::client::encode_filters(&flags.filter)?),
    ]);
    let report: PruneReport = client.post_decoded(&format!("/build/prune{options}"), Value::Null).await?;
    for id in &report.caches_deleted {
        println!("{id}");
    }
    println!("Total reclaimed space: {}", size::format_decimal(report.space_reclaimed));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_come_from_files_and_variables() {
        let dir = std::env::temp_dir().join(format!("skep-cli-secret-{}", std::process::id()));
        std::fs::write(&dir, "content").unwrap();
        let path = dir.to_string_lossy();
        assert_eq!(read_secret(&format!("id=a,src={path}")).unwrap(), ("a".into(), b"content".to_vec()));
        std::fs::remove_file(&dir).unwrap();
        assert!(!read_secret("id=PATH").unwrap().1.is_empty());
        assert!(
            read_secret("src=x").is_err()
                && read_secret("id=a,nope=b").is_err()
                && read_secret("id=a,src=/nope/x").is_err()
        );
    }

    #[test]
    fn cache_sources_are_images() {
        let given = ["a:1".to_owned(), "type=registry,ref=b".to_owned()];
        assert_eq!(parse_cache_sources(&given).unwrap(), ["a:1", "b"]);
        assert!(parse_cache_sources(&["type=gha".to_owned()]).is_err());
    }
}

//! The `service` subcommands.

mod access_log;
pub(crate) mod api_requests;
pub(crate) mod backup;
mod inspect_pretty;
mod job_runs;
pub(crate) mod logs;
mod progress_display;
mod rebalance_and_explain;
mod restore;
pub(crate) mod route_ports;
mod scale;
pub(crate) mod skep_label_flags;
pub(crate) mod spec_from_flags;
mod update;
pub(crate) mod wait_for_tasks;

use super::conflict_retry::retry_on_conflict;
use super::inspect::{SERVICE, inspect_objects_of_kind};
use super::{run_for_each_name, task_table};
use crate::client::{RequestPayload, build_query_string, encode_filters, encode_path_segment};
use crate::flags::ListFlags;
use crate::flags::service::{ServiceCommand, ServiceCreateFlags, ServiceNameAndWaitFlags};
use crate::flags::service_settings::WaitForTasksFlags;
use crate::flags::service_update::ServiceUpdateFlags;
use crate::format::PrintableList;
use crate::response::decode;
use crate::{Client, CommandError, CommandResult, humanize, list_format_templates};
use api_requests::{fetch_spec, post_service_spec, service_mode_name};
use hyper::Method;
use serde_json::{Value, json};
use skep_api_types::Lossless;
use skep_api_types::image::{BuiltImage, DistributionInspect, ImagePlatform};
use skep_api_types::service::{Platform, PortConfig, Service, ServiceSpec, ServiceStatus};
use wait_for_tasks::wait_until_converged;

pub(crate) async fn dispatch(client: &Client, verb: ServiceCommand) -> CommandResult {
    match verb {
        ServiceCommand::AccessLog(flags) => access_log::show_access_log(client, &flags).await,
        ServiceCommand::Backup(flags) => backup::back_up_service(client, &flags).await,
        ServiceCommand::Backups(flags) => backup::list_backups(client, &flags).await,
        ServiceCommand::Create(flags) => create(client, &flags).await,
        ServiceCommand::Inspect(flags) if flags.pretty => {
            for name in &flags.names {
                let path = format!("/services/{}?insertDefaults=true", encode_path_segment(name));
                let service: Box<Service> = client.get_decoded(&path).await?;
                inspect_pretty::print_service(client, &service).await?;
            }
            Ok(())
        }
        ServiceCommand::Inspect(flags) => inspect_objects_of_kind(client, &flags.names, &flags.format, &SERVICE).await,
        ServiceCommand::Logs(flags) => logs::show_logs(client, &flags).await,
        ServiceCommand::Ls(flags) => list(client, &flags).await,
        ServiceCommand::Ps(mut flags) => {
            // Only `service ps -q` prints full IDs. `node ps` and `stack ps` truncate them.
            flags.list.no_trunc |= flags.list.quiet;
            task_table::print_service_or_node_tasks(client, &flags.services, "service", &flags.list, !flags.no_resolve)
                .await
        }
        ServiceCommand::Rebalance(flags) => rebalance_and_explain::rebalance_services(client, &flags).await,
        ServiceCommand::Rm(names) => {
            run_for_each_name(&names.names, |name| async move {
                client.delete(&format!("/services/{}", encode_path_segment(name))).await?;
                Ok(Some(name.to_owned()))
            })
            .await
        }
        ServiceCommand::Rollback(flags) => rollback(client, &flags).await,
        ServiceCommand::Run(flags) => job_runs::run_job(client, &flags).await,
        ServiceCommand::Runs(flags) => job_runs::list_job_runs(client, &flags).await,
        ServiceCommand::Restart(flags) => scale::restart_services(client, &flags).await,
        ServiceCommand::Restore(flags) => restore::restore_service(client, &flags).await,
        ServiceCommand::Scale(flags) => scale::scale(client, &flags).await,
        ServiceCommand::Start(flags) => scale::start_services(client, &flags).await,
        ServiceCommand::Stop(flags) => scale::stop_services(client, &flags).await,
        ServiceCommand::Update(flags) => update(client, &flags).await,
        ServiceCommand::Wait(flags) => wait_for_tasks::wait_for_services(client, &flags).await,
        ServiceCommand::Why(flags) => rebalance_and_explain::explain_service_state(client, &flags).await,
    }
}

async fn create(client: &Client, flags: &ServiceCreateFlags) -> CommandResult {
    let mut spec = Lossless::from(spec_from_flags::build_spec(flags)?);
    spec.container_mut().secrets = spec_from_flags::resolve_secrets(client, &flags.secret).await?;
    spec.container_mut().configs = spec_from_flags::resolve_configs(client, &flags.config).await?;
    if !flags.no_resolve_image {
        pin_image_digest(client, &mut spec, None).await?;
    }
    let headers = registry_auth_header(&spec, flags.with_registry_auth);
    let id = post_service_spec(client, "/services/create", &headers, spec).await?.id;
    println!("{id}");
    wait_for_convergence(client, &id, &flags.convergence).await
}

/// Returns the header with the credentials that nodes use to pull the image. Empty unless `wanted` is set.
fn registry_auth_header(spec: &ServiceSpec, wanted: bool) -> Vec<(&'static str, String)> {
    if wanted { super::pull_push::auth_header(spec.task_template.image()) } else { Vec::new() }
}

pub(crate) enum Pin {
    Renewed,
    /// The registry has failed for this reason.
    Kept(String),
}

/// Pins the spec's image to its registry digest, so that all nodes run the same image.
///
/// If the registry fails, the digest that `deployed` has for the same name stays, with a warning.
pub(crate) async fn pin_image_digest(
    client: &Client,
    spec: &mut ServiceSpec,
    deployed: Option<&ServiceSpec>,
) -> CommandResult {
    let image = super::pull_push::with_default_tag(spec.task_template.image());
    if let Pin::Kept(reason) = pin_or_keep_digest(client, spec, deployed).await? {
        eprintln!("WARNING: image {image} keeps its deployed digest, because its registry fails: {reason}");
    }
    Ok(())
}

/// Like [`pin_image_digest`], but leaves it to the caller to report a kept digest.
pub(crate) async fn pin_or_keep_digest(
    client: &Client,
    spec: &mut ServiceSpec,
    deployed: Option<&ServiceSpec>,
) -> CommandResult<Pin> {
    let image = super::pull_push::with_default_tag(spec.task_template.image());
    if image.contains('@') {
        return Ok(Pin::Renewed);
    }
    spec.container_mut().image = image.clone();
    let path =
        format!("/distribution/{}/json", image.split('/').map(encode_path_segment).collect::<Vec<_>>().join("/"));
    match client.request_json(Method::GET, &path, &super::pull_push::auth_header(&image), RequestPayload::Empty).await {
        Ok(response) => {
            let distribution: DistributionInspect = decode(&response)?;
            let digest = &distribution.descriptor.digest;
            spec.container_mut().image = format!("{image}@{digest}");
            let platforms = image_platforms(&distribution);
            if !platforms.is_empty() {
                spec.placement_mut().platforms = platforms;
            }
        }
        // The image was built on a node, so the managers pin it by its content.
        Err(CommandError::Api(_))
            if find_swarm_built_image(client, &image, "").await.is_ok_and(|built| built.image_id.is_some()) => {}
        Err(CommandError::Api(error)) => {
            let reason = error.message;
            let old = deployed.map(|old| &old.task_template);
            if let Some(old) = old.filter(|old| old.image().starts_with(&format!("{image}@"))) {
                spec.container_mut().image = old.image().into();
                if !old.platforms().is_empty() {
                    spec.placement_mut().platforms = old.platforms().to_vec();
                }
                return Ok(Pin::Kept(reason));
            }
            eprintln!(
                "image {image} could not be accessed on a registry to record\nits digest. Each node will access {image} independently,\npossibly leading to different nodes running different\nversions of the image.\nThe reason: {reason}\n"
            );
        }
        Err(failure) => return Err(failure),
    }
    Ok(Pin::Renewed)
}

/// Asks the daemon whether the tag `image` refers to an image that was built on a swarm node, and returns that image's
/// ID and the worker node that built it. The result is empty for a daemon without this endpoint, such as Docker's.
///
/// If `service` names an existing service, the daemon chooses the image that an update of that service would use.
pub(crate) async fn find_swarm_built_image(client: &Client, image: &str, service: &str) -> CommandResult<BuiltImage> {
    match client
        .get_decoded(&format!("/skep/images/pin{}", build_query_string(&[("image", image), ("service", service)])))
        .await
    {
        // Docker and older versions lack this endpoint, and a proxy in front of the daemon may refuse it.
        Err(CommandError::Api(error)) if error.status < 500 || error.status == 501 => Ok(BuiltImage::default()),
        response => response,
    }
}

/// Returns the platforms that an image supports, for restricting which nodes its tasks can run on. As in Docker, the
/// architecture `arm` is replaced by an empty string, which matches any node, because nodes name ARM variants
/// inconsistently.
fn image_platforms(distribution: &DistributionInspect) -> Vec<Platform> {
    let convert = |platform: &ImagePlatform| {
        let architecture = if platform.architecture == "arm" { "" } else { &platform.architecture };
        Platform { architecture: architecture.into(), os: platform.os.clone() }
    };
    distribution.platforms.iter().map(convert).collect()
}

async fn wait_for_convergence(client: &Client, id: &str, convergence: &WaitForTasksFlags) -> CommandResult {
    if convergence.detach { Ok(()) } else { wait_until_converged(client, id, convergence).await }
}

async fn update(client: &Client, flags: &ServiceUpdateFlags) -> CommandResult {
    let id = retry_on_conflict(|| async {
        let (id, version, mut spec) = fetch_spec(client, &flags.service).await?;
        let old = spec.clone();
        update::apply_update_flags(client, &mut spec, flags).await?;
        if !flags.rollback {
            job_runs::require_present_files(client, &spec).await?;
        }
        route_ports::force_update_for_changed_port(&old, &mut spec);
        if flags.image.is_some() && !flags.no_resolve_image {
            pin_image_digest(client, &mut spec, Some(&old)).await?;
        }
        let rollback = if flags.rollback { "previous" } else { "" };
        let resolve = if flags.image.is_some() && !flags.no_resolve_image { "1" } else { "" };
        let options = build_query_string(&[("version", &version), ("rollback", rollback), ("resolveImage", resolve)]);
        let path = format!("/services/{id}/update{options}");
        let headers = registry_auth_header(&spec, flags.with_registry_auth);
        post_service_spec(client, &path, &headers, spec).await?;
        Ok(id)
    })
    .await?;
    println!("{}", flags.service);
    wait_for_convergence(client, &id, &flags.convergence).await
}

async fn rollback(client: &Client, flags: &ServiceNameAndWaitFlags) -> CommandResult {
    let (id, version, spec) = fetch_spec(client, &flags.service).await?;
    let path =
        format!("/services/{id}/update{}", build_query_string(&[("version", &version), ("rollback", "previous")]));
    post_service_spec(client, &path, &[], spec).await?;
    println!("{}", flags.service);
    wait_for_convergence(client, &id, &flags.convergence).await
}

async fn list(client: &Client, flags: &ListFlags) -> CommandResult {
    let options = build_query_string(&[("status", "true"), ("filters", &encode_filters(&flags.filter)?)]);
    print_services(client.get_decoded(&format!("/services{options}")).await?, flags)
}

/// Prints services sorted by name, for `service ls` and `stack services`.
///
/// # Errors
/// The format template is malformed.
pub(crate) fn print_services(mut services: Vec<Service>, flags: &ListFlags) -> CommandResult {
    services.sort_by(|a, b| task_table::natural_cmp(&a.spec.name, &b.spec.name));
    let rows = services.iter().map(|service| service_row(service, flags.no_trunc)).collect();
    let columns = [
        ("ID", "ID"),
        ("Name", "NAME"),
        ("Mode", "MODE"),
        ("Replicas", "REPLICAS"),
        ("Image", "IMAGE"),
        ("Ports", "PORTS"),
    ];
    PrintableList { columns: &columns, rows, id: "ID", formats: list_format_templates::SERVICES }
        .print(&flags.format, flags.quiet)
}

fn service_row(service: &Service, no_trunc: bool) -> Value {
    let spec = &service.spec;
    let id = if no_trunc { service.id.clone() } else { humanize::short_id(&service.id) };
    let image = spec.task_template.image().split('@').next().unwrap_or_default();
    let mut published = skep_label_flags::format_https_routes(spec);
    published.extend(Some(format_ingress_ports(&service.endpoint.ports)).filter(|ports| !ports.is_empty()));
    json!({
        "ID": id, "Name": spec.name, "Mode": service_mode_name(&spec.mode), "Replicas": format_replicas(service), "Image": image,
        "Ports": published.join(", "),
    })
}

/// Formats the replicas column, such as `2/3` or `1/2 (3/5 completed)`.
fn format_replicas(service: &Service) -> String {
    let spec = &service.spec;
    let ServiceStatus { running_tasks, desired_tasks, completed_tasks, .. } =
        service.status.clone().unwrap_or_default();
    let max_per_node = spec.task_template.placement.as_ref().map_or(0, |placement| placement.max_replicas);
    let detail = if let Some(schedule) = service.schedule() {
        schedule.next.as_ref().map(|next| format!(" (next at {next})")).unwrap_or_default()
    } else if let Some(total) = spec.mode.replicated_job.as_ref().and_then(|job| job.total_completions) {
        format!(" ({completed_tasks}/{total} completed)")
    } else if spec.mode.global_job.is_some() {
        format!(" ({completed_tasks}/{} completed)", desired_tasks + completed_tasks)
    } else if max_per_node > 0 {
        format!(" (max {max_per_node} per node)")
    } else {
        String::new()
    };
    format!("{running_tasks}/{desired_tasks}{detail}")
}

/// Formats the ports published by the routing mesh, merging consecutive ones into ranges such as
/// `*:8080-8082->80-82/tcp`.
fn format_ingress_ports(list: &[PortConfig]) -> String {
    struct PortRange {
        address: &'static str,
        protocol: String,
        published: (u64, u64),
        target: (u64, u64),
    }
    impl PortRange {
        /// Whether the mapping from the port `published` to the container port `target` extends this range. It must
        /// have the same protocol and the next published port. The container ports must either be consecutive too
        /// (`8080-8081->80-81`) or all be the same (`8080-8081->80`).
        fn is_next_port_in_range(&self, protocol: &str, published: u64, target: u64) -> bool {
            let moves_along = target == self.target.1 + 1 && target - self.target.0 == published - self.published.0;
            let stays = self.target == (target, target);
            self.protocol == protocol && published == self.published.1 + 1 && (moves_along || stays)
        }
    }
    let port = |port: &PortConfig| {
        (port.shown_address(), port.protocol.clone(), u64::from(port.published_port), u64::from(port.target_port))
    };
    let ingress = list.iter().filter(|port| !port.is_host_mode());
    let mut ports: Vec<_> = ingress.map(port).collect();
    ports.sort();
    let mut runs: Vec<PortRange> = Vec::new();
    for (address, protocol, published, target) in ports {
        match runs.last_mut() {
            Some(run) if run.address == address && run.is_next_port_in_range(&protocol, published, target) => {
                run.published.1 = published;
                run.target.1 = target;
            }
            _ => {
                runs.push(PortRange { address, protocol, published: (published, published), target: (target, target) })
            }
        }
    }
    let range = |(first, last): (u64, u64)| if first == last { first.to_string() } else { format!("{first}-{last}") };
    let shown = runs
        .iter()
        .map(|run| format!("{}:{}->{}/{}", run.address, range(run.published), range(run.target), run.protocol));
    shown.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;

    #[test]
    fn a_row_shows_mode_replicas_and_ports() {
        let service = json!({"ID": "0123456789abcdef", "Spec": {"Name": "web", "Mode": {"Replicated": {"Replicas": 3}},
            "TaskTemplate": {"ContainerSpec": {"Image": "whoami:latest@sha256:1"}}}, "ServiceStatus": {"RunningTasks": 2, "DesiredTasks": 3},
            "Endpoint": {"Ports": [{"PublishedPort": 8080, "TargetPort": 80, "Protocol": "tcp", "PublishMode": "ingress"}]}});
        let row = service_row(&decode_test_json(service), false);
        assert_eq!(
            (&row["Replicas"], &row["Ports"], &row["Image"]),
            (&json!("2/3"), &json!("*:8080->80/tcp"), &json!("whoami:latest"))
        );
        assert_eq!(service_mode_name(&decode_test_json(json!({"Global": {}}))), "global");
    }

    #[test]
    fn ports_in_a_row_are_shown_as_a_range() {
        let check = |published: &[&str], expect: &str| {
            let given: Vec<String> = published.iter().map(|&text| text.to_owned()).collect();
            assert_eq!(format_ingress_ports(&spec_from_flags::parse_published_ports(&given).unwrap()), expect);
        };
        check(&["8082:82", "8080-8081:80-81"], "*:8080-8082->80-82/tcp");
        check(&["80:80", "81:80", "82:81", "83:82/udp"], "*:80-81->80/tcp, *:82->81/tcp, *:83->82/udp");
        check(&["published=80,target=80,mode=host"], "");
    }

    #[test]
    fn a_jobs_row_shows_what_is_completed() {
        let service = |mode: Value| {
            json!({"Spec": {"Mode": mode, "TaskTemplate": {"Placement": {"MaxReplicas": 1}}},
                   "ServiceStatus": {"RunningTasks": 1, "DesiredTasks": 2, "CompletedTasks": 3}})
        };
        let job = service(json!({"ReplicatedJob": {"MaxConcurrent": 2, "TotalCompletions": 5}}));
        assert_eq!(service_row(&decode_test_json(job), false)["Replicas"], "1/2 (3/5 completed)");
        assert_eq!(
            service_row(&decode_test_json(service(json!({"GlobalJob": {}}))), false)["Replicas"],
            "1/2 (3/5 completed)"
        );
    }
}

//! The last lines of a deploy: where each service is reached, and the state of its certificate.

use super::names_of_one_shot_services;
use crate::client::encode_path_segment;
use crate::cmd::forks;
use crate::cmd::port_reports::fetch_port_conflicts;
use crate::cmd::stack::list_objects;
use crate::{Client, CommandError, CommandResult};
use anyhow::anyhow;
use chrono::{DateTime, Utc};
use skep_api_types::certificate::Certificate;
use skep_api_types::fork::{CLOSED_DOMAIN, Fork};
use skep_api_types::node::Node;
use skep_api_types::release::Release;
use skep_api_types::secret::SecretOrConfig;
use skep_api_types::service::{PortConfig, Service};
use skep_api_types::task::Task;
use skep_compose::StackService;
use skep_model::https_routing::{HttpsRoute, ROUTES_LABEL, certificate_secret_name};
use skep_model::route_labels::{CertificateSource, PLAIN, find_setting};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// How long a deploy waits for certificates that are being ordered.
const CERTIFICATE_WAIT_MAX: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The label on a certificate's secret that holds its expiry time.
const EXPIRY_LABEL: &str = "skep.expires";

/// Names those of the `services` that lack tasks, or are still being updated or running as a job.
pub(super) async fn find_unsettled_services(
    client: &Client,
    stack: &str,
    services: &[StackService],
) -> CommandResult<Vec<String>> {
    let deployed = list_objects::fetch_services_by_name(client, stack).await?;
    let is_unsettled = |service: &Service| {
        let counts = service.status.clone().unwrap_or_default();
        match service.job_status {
            Some(_) => counts.running_tasks + counts.desired_tasks > 0,
            None => {
                counts.running_tasks < counts.desired_tasks
                    || matches!(service.update_state(), "updating" | "rollback_started")
            }
        }
    };
    Ok(services
        .iter()
        .filter(|service| deployed.get(&service.name).is_some_and(|one| is_unsettled(one)))
        .map(|service| service.name.clone())
        .collect())
}

/// Whether a service that is no job has all its tasks, and no update that is under way or has failed.
pub(super) fn runs_steadily(service: &Service) -> bool {
    let counts = service.status.clone().unwrap_or_default();
    service.job_status.is_none()
        && (1..=counts.running_tasks).contains(&counts.desired_tasks)
        && matches!(service.update_state(), "" | "completed")
}

/// Whether a service that is no job has a running task, and no update or rollback that is unfinished.
pub(super) fn runs_one_version(service: &Service) -> bool {
    service.job_status.is_none()
        && service.status.as_ref().is_some_and(|counts| counts.running_tasks > 0)
        && matches!(service.update_state(), "" | "completed" | "rollback_completed")
}

/// After a rollback, warns of each migration that an interrupted deploy has left running.
pub(super) async fn warn_of_running_jobs(client: &Client, stack: &str, history: &[Release]) -> CommandResult {
    let mut one_shot = BTreeSet::new();
    for release in history {
        one_shot.extend(names_of_one_shot_services(&super::records::release_to_stack(release)?.services));
    }
    for (name, service) in list_objects::fetch_services_by_name(client, stack).await? {
        if one_shot.contains(&name) && service.status.as_ref().is_some_and(|counts| counts.running_tasks > 0) {
            eprintln!("WARNING: {name} of an earlier deploy still runs. To stop it: skep service rm {name}");
        }
    }
    Ok(())
}

/// Warns of each node that is down and had tasks of the stack. If only its daemon has stopped, they still run.
pub(super) async fn warn_of_down_nodes(client: &Client, stack: &str) -> CommandResult {
    let nodes: Vec<Node> = client.get_decoded("/nodes").await?;
    let down: Vec<&Node> = nodes.iter().filter(|node| node.status.state == "down").collect();
    if down.is_empty() {
        return Ok(());
    }
    let tasks: Vec<Task> = list_objects::list_stack_objects(client, "tasks", stack, &[]).await?;
    for node in down {
        if tasks.iter().any(|task| task.node_id == node.id && task.status.state == "running") {
            eprintln!(
                "WARNING: node {} is down. If its machine is up, it still runs its earlier tasks of stack {stack}, and \
                 serves requests with them. Start skep there, or shut the machine down",
                node.description.hostname
            );
        }
    }
    Ok(())
}

/// Prints one line for each HTTPS route and each published port of the `services`. Returns the URLs.
///
/// # Errors
/// Another program has a port of a service that was read as Compose reads it.
pub(super) async fn print_summary(
    client: &Client,
    stack: &str,
    number: u64,
    services: &[StackService],
) -> CommandResult<Vec<String>> {
    let deadline = Instant::now() + CERTIFICATE_WAIT_MAX;
    let deployed = list_objects::fetch_services_by_name(client, stack).await?;
    let fork = forks::find_fork(client, stack).await?.map(|fork| forks::describe(&fork, Utc::now()));
    let mut lines = Vec::new();
    let mut urls = Vec::new();
    let has_ports = deployed
        .values()
        .any(|service| !service.endpoint.ports.is_empty() || service.spec.labels.contains_key(ROUTES_LABEL));
    let conflicts = if has_ports { fetch_port_conflicts(client).await? } else { Vec::new() };
    let mut failures = Vec::new();
    for wanted in services {
        let Some(service) = deployed.get(&wanted.name) else { continue };
        let counts = service.status.clone().unwrap_or_default();
        if service.spec.mode.global.is_some() && counts.desired_tasks == 0 {
            eprintln!("WARNING: global service {0} runs on no node: see skep service why {0}", wanted.name);
        }
        // A replaced task may still be finishing its requests.
        let running = counts.running_tasks.min(counts.desired_tasks);
        let word = if wanted.has_health_check { "healthy" } else { "running" };
        let starts_on_demand =
            service.spec.labels.get(skep_settings::AUTOSCALE_MIN).is_some_and(|min| min.trim() == "0");
        let state = match counts.desired_tasks {
            0 if service.spec.labels.contains_key(skep_settings::STOPPED_REPLICAS) => {
                format!("release {number}, stopped until skep service start {}", wanted.name)
            }
            0 if starts_on_demand => format!("release {number}, idle until the next request"),
            desired => match &fork {
                Some(fork) => format!("release {number}, {fork}"),
                None => format!("release {number}, {running} of {desired} {word}"),
            },
        };
        if wanted.spec.task_template.networks.iter().any(|network| network.target == "host") {
            lines.push(format!("{0} on the network of the node that skep service ps {0} shows  {state}", wanted.name));
        }
        let own_conflicts = || conflicts.iter().filter(|conflict| conflict.service == wanted.name);
        for conflict in own_conflicts() {
            let problem = format!("{}: {}", conflict.describe(), conflict.remedy());
            if service.spec.labels.contains_key(skep_settings::COMPOSE_READING_LABEL) {
                failures.push(problem);
            } else {
                // Such a stack may have lived with the conflict since an earlier version.
                eprintln!("WARNING: {problem}");
            }
        }
        for port in &service.endpoint.ports {
            let published = format!("{}/{}", port.published_port, port.protocol);
            if own_conflicts().all(|conflict| conflict.port != published) {
                lines.push(describe_port(&wanted.name, port, &state));
            }
        }
        for (url, line) in describe_routes(client, service, &state, deadline).await? {
            urls.push(url);
            lines.push(line);
        }
    }
    if lines.is_empty() && failures.is_empty() {
        println!("Stack {stack} runs release {number}{}", fork.map(|fork| format!(", {fork}")).unwrap_or_default());
    }
    lines.iter().for_each(|line| println!("{line}"));
    if !failures.is_empty() {
        let failures = failures.join("\n  ");
        return Err(anyhow!(
            "release {number} of stack {stack} is deployed, but not all of it can be reached:\n  {failures}"
        )
        .into());
    }
    Ok(urls)
}

/// Prints the last lines for a fork that runs the services of its source. Returns the URLs.
pub(crate) async fn print_fork_summary(client: &Client, fork: &Fork) -> CommandResult<Vec<String>> {
    let deadline = Instant::now() + CERTIFICATE_WAIT_MAX;
    let state = forks::describe(fork, Utc::now());
    let mut urls = Vec::new();
    for service in list_objects::fetch_services_by_name(client, &fork.name).await?.values() {
        for (url, line) in describe_routes(client, service, &state, deadline).await? {
            println!("{line}");
            urls.push(url);
        }
    }
    if urls.is_empty() {
        println!("Fork {0} has the {state}; reach it with: skep forward {0}_SERVICE PORT", fork.name);
    }
    Ok(urls)
}

/// Returns the URL and the line of each route.
async fn describe_routes(
    client: &Client,
    service: &Service,
    state: &str,
    deadline: Instant,
) -> CommandResult<Vec<(String, String)>> {
    let mut described = Vec::new();
    for route in HttpsRoute::from_labels(&service.spec.labels).map_err(anyhow::Error::from)? {
        if route.host.ends_with(CLOSED_DOMAIN) {
            continue;
        }
        let place = format!("{}{}", route.host, route.path);
        if find_setting(&service.spec.labels, &route, PLAIN).is_some_and(|label| label.value == "only") {
            described.push((format!("http://{place}"), format!("http://{place}  {state}")));
            continue;
        }
        let certificate = wait_for_certificate(client, &service.id, &route, deadline).await?;
        described.push((format!("https://{place}"), format!("https://{place}  {state}, {certificate}")));
    }
    Ok(described)
}

fn describe_port(service: &str, port: &PortConfig, state: &str) -> String {
    let PortConfig { published_port, target_port, protocol, .. } = port;
    if *published_port == 0 {
        return format!("{service} on a port of its node, which skep service ps shows  {state}");
    }
    if !port.is_loopback() {
        return format!("{service} on port {published_port}/{protocol}  {state}");
    }
    let line = format!("{service} on the nodes' 127.0.0.1:{published_port}/{protocol}  {state}");
    if protocol != "tcp" {
        return line;
    }
    // Only root may listen on a port below 1024.
    let local = if (1..1024).contains(published_port) { published_port + 10_000 } else { *published_port };
    let ports = if local == *target_port { local.to_string() } else { format!("{local}:{target_port}") };
    format!("{line}; reach it with: skep forward {service} {ports}")
}

/// Describes the certificate of `route`, waiting until `deadline` while it is being ordered.
async fn wait_for_certificate(
    client: &Client,
    id: &str,
    route: &HttpsRoute,
    deadline: Instant,
) -> CommandResult<String> {
    let host = &route.host;
    let mut is_announced = false;
    loop {
        let service: Box<Service> = client.get_decoded(&format!("/services/{id}")).await?;
        let certificate = fetch_certificate(client, &service, host).await?;
        if let Some(state) = describe_certificate(&service, route, &certificate, Utc::now()) {
            return Ok(state);
        }
        if Instant::now() >= deadline {
            return Ok(format!("certificate not issued yet: see skep service why {}", service.spec.name));
        }
        if !std::mem::replace(&mut is_announced, true) {
            println!("Waiting for the certificate of {host}");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the state of the certificate of `host`. With a manager of skep 0.3, it has only the expiry and the error.
async fn fetch_certificate(client: &Client, service: &Service, host: &str) -> CommandResult<Certificate> {
    match client.get_decoded::<Vec<Certificate>>("/skep/certificates").await {
        Err(CommandError::Api(error)) if error.status == 404 => {}
        listed => return Ok(listed?.into_iter().find(|one| one.host == host).unwrap_or_default()),
    }
    let path = format!("/secrets/{}", encode_path_segment(&certificate_secret_name(host)));
    let secret: SecretOrConfig = match client.get_decoded(&path).await {
        Err(CommandError::Api(error)) if error.status == 404 => SecretOrConfig::default(),
        found => found?,
    };
    let trouble = |topic: &str| service.extensions.as_ref()?.troubles.get(topic).cloned();
    Ok(Certificate {
        expires_at: secret.spec.labels.get(EXPIRY_LABEL).cloned().unwrap_or_default(),
        error: trouble(&format!("certificate of {host}")).or_else(|| trouble("own certificate")).unwrap_or_default(),
        ..Certificate::default()
    })
}

/// Describes the `certificate` of `route`, or returns `None` while its first order is in progress.
fn describe_certificate(
    service: &Service,
    route: &HttpsRoute,
    certificate: &Certificate,
    now: DateTime<Utc>,
) -> Option<String> {
    let problem = Some(&certificate.error).filter(|error| !error.is_empty());
    match CertificateSource::of_route(&service.spec.labels, route) {
        CertificateSource::Secret(secret) => {
            let problem = problem.map(|problem| format!(": {problem}")).unwrap_or_default();
            return Some(format!("certificate from secret {secret}{problem}"));
        }
        CertificateSource::None => return Some("no certificate is ordered".to_owned()),
        CertificateSource::Acme(_) => {}
    }
    let expiry = certificate.expires_at.parse::<DateTime<Utc>>().ok();
    match (expiry.filter(|expiry| *expiry > now && certificate.state != "invalid"), problem) {
        (Some(_), None) => Some("certificate valid".to_owned()),
        (Some(expiry), Some(problem)) => {
            Some(format!("certificate valid until {}, but its renewal failed: {problem}", expiry.date_naive()))
        }
        (None, Some(problem)) => Some(format!("no valid certificate: {problem}")),
        (None, None) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::decode_test_json;
    use serde_json::{Value, json};

    #[test]
    fn a_certificate_is_called_valid_only_if_it_exists_and_has_not_expired() {
        let at = |seconds| DateTime::from_timestamp(seconds, 0).unwrap();
        let route = HttpsRoute::parse("a.test:80").unwrap();
        let describe = |labels: Value, expiry: Option<i64>, error: &str| {
            let expires_at = expiry.map(|seconds| at(seconds).to_rfc3339()).unwrap_or_default();
            let certificate = Certificate { expires_at, error: error.into(), ..Certificate::default() };
            let service = decode_test_json(json!({"Spec": {"Labels": labels}}));
            describe_certificate(&service, &route, &certificate, at(5)).unwrap_or_default()
        };
        assert_eq!(describe(json!({}), Some(9), ""), "certificate valid");
        assert_eq!([describe(json!({}), None, ""), describe(json!({}), Some(1), "")], ["", ""]);
        assert_eq!(describe(json!({}), Some(1), "no DNS record"), "no valid certificate: no DNS record");
        assert!(describe(json!({}), Some(9), "no DNS record").ends_with("its renewal failed: no DNS record"));
        assert_eq!(describe(json!({"skep.https-secret": "own"}), None, ""), "certificate from secret own");
        assert_eq!(describe(json!({"skep.https-challenge": "none"}), None, ""), "no certificate is ordered");
    }
}

//! Background jobs that talk to registries, certificate authorities, S3 buckets and nodes' disks, and therefore cannot
//! be part of the I/O-free orchestration logic.
//!
//! The leader runs one job for each HTTPS host name, each image tag that a service follows, each backup schedule and
//! each volume move, and several for each standby. A job keeps its essential state in the Raft store, so the next leader resumes it. Any node may
//! also run [`auto_prune_images`].

mod alerts;
mod autoscaling;
mod backups;
mod bucket;
mod certificates;
mod follow_image_tags;
mod image_pruning;
mod job_context;
mod mirror;
mod node_requests;
mod stale_volume_copies;
mod standbys;
mod volume_moves;

pub use backups::{BackupRequestHandler, fetch_swarm_backup};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
pub use image_pruning::auto_prune_images;
use job_context::JobContext;
pub use job_context::{AcmeSettings, ExternalAccount};
use skep_engine::Engine;
use skep_identity::Identity;
use skep_manager::control::autoscaling::active_policy;
use skep_manager::volumes::MarkVolumeStaleRequest;
use skep_manager::{ControlApi, backup_plan, parse_tag_poll_interval, service_https_routes};
use skep_model::id::{NodeId, ServiceId};
use skep_model::service::Service;
use skep_operations::alerts::settings::AlertSettings;
use skep_operations::certificates::hosts::Challenge;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;

/// Interval at which the store is checked for new jobs.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum UpkeepJob {
    Alerts,
    Autoscaling,
    PeerCertificate,
    Certificate {
        host: String,
        challenge: Challenge,
    },
    CertificateReports,
    CertificateCleanup,
    Tag(ServiceId),
    Backups(ServiceId),
    SwarmBackups,
    /// The job that runs one phase of moving volumes to another node. Holds the source node, the move's ID and the
    /// phase's number.
    Move(NodeId, String, u8),
    Mark(MarkVolumeStaleRequest),
    Standby(standbys::StandbyJob),
}

/// Runs the swarm's background jobs, such as backups, certificate renewals and volume moves, whenever this manager is
/// the leader. Runs until the future is dropped.
pub async fn run_leader_jobs(
    engine: Engine,
    control: ControlApi,
    identity: Identity,
    acme: AcmeSettings,
) -> Infallible {
    let control = control.writing_only_as_leader();
    let context = Arc::new(JobContext::new(engine, control.clone(), acme));
    let mut running = BTreeMap::<UpkeepJob, AbortOnDropHandle<()>>::new();
    let mut seen = None;
    loop {
        let now = control.is_leader().then(|| *control.watch_store_version().borrow());
        if now != seen || running.values().any(|job| job.is_finished()) {
            seen = now;
            let desired_jobs = if now.is_some() { desired_jobs(&control).await } else { BTreeSet::new() };
            for job in running.keys().filter(|job| !desired_jobs.contains(job)) {
                tracing::debug!(?job, "stopping an upkeep job that is no longer needed on this manager");
            }
            running.retain(|job, handle| desired_jobs.contains(job) && !handle.is_finished());
            for job in desired_jobs {
                let work = run_job_in_span(context.clone(), identity.clone(), job.clone());
                running.entry(job).or_insert_with(|| AbortOnDropHandle::new(tokio::spawn(work)));
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Lists the jobs that should be running, and clears the recorded failures of jobs that no longer exist.
async fn desired_jobs(control: &ControlApi) -> BTreeSet<UpkeepJob> {
    let mut desired_jobs = BTreeSet::from([UpkeepJob::CertificateReports, UpkeepJob::CertificateCleanup]);
    desired_jobs.insert(UpkeepJob::SwarmBackups);
    desired_jobs.extend(AlertSettings::read(control).has_receiver().then_some(UpkeepJob::Alerts));
    let services = job_context::supported_services(control);
    let hosts = certificates::hosts_to_order(control, &services);
    desired_jobs.extend(hosts.into_iter().map(|(host, challenge)| UpkeepJob::Certificate { host, challenge }));
    for service in &services {
        let jobs = jobs_for_service(service);
        let topics: Vec<String> = jobs.iter().flat_map(status_keys_for_job_errors).collect();
        let is_kept = |topic: &String| topics.contains(topic) || certificates::is_certificate_topic(topic);
        if !service.troubles.keys().all(is_kept) {
            let clear = |service: &mut Service| service.troubles.retain(|topic, _| is_kept(topic));
            if let Err(error) = control.update_service_status(&service.id, &clear).await {
                // The next change in the store triggers a retry.
                tracing::debug!(service = service.spec.name, %error, "cannot clear the failures of removed jobs");
            }
        }
        desired_jobs.extend(jobs);
    }
    for node in control.nodes() {
        desired_jobs.extend(
            node.moves.iter().map(|moving| UpkeepJob::Move(node.id.clone(), moving.id.clone(), moving.phase as u8)),
        );
    }
    desired_jobs.extend(control.pending_volume_stale_flag_updates().into_iter().map(UpkeepJob::Mark));
    desired_jobs.extend(standbys::desired_jobs(control).into_iter().map(UpkeepJob::Standby));
    desired_jobs
}

fn jobs_for_service(service: &Service) -> Vec<UpkeepJob> {
    let labels = &service.spec.labels;
    let routes = service_https_routes(service);
    let id = || service.id.clone();
    let mut jobs = Vec::new();
    if !routes.is_empty() {
        jobs.push(UpkeepJob::PeerCertificate);
    }
    jobs.extend(active_policy(service).map(|_| UpkeepJob::Autoscaling));
    jobs.extend(parse_tag_poll_interval(labels).ok().flatten().map(|_| UpkeepJob::Tag(id())));
    jobs.extend(backup_plan(labels).ok().flatten().map(|_| UpkeepJob::Backups(id())));
    jobs
}

/// Returns the keys under which a job's failures are recorded on its service.
fn status_keys_for_job_errors(job: &UpkeepJob) -> Vec<String> {
    match job {
        UpkeepJob::Tag(_) => vec![follow_image_tags::TOPIC.into()],
        UpkeepJob::Backups(_) => backups::TOPICS.map(str::to_owned).into(),
        UpkeepJob::Alerts
        | UpkeepJob::Autoscaling
        | UpkeepJob::PeerCertificate
        | UpkeepJob::Certificate { .. }
        | UpkeepJob::CertificateReports
        | UpkeepJob::CertificateCleanup
        | UpkeepJob::SwarmBackups
        | UpkeepJob::Move(..)
        | UpkeepJob::Standby(_)
        | UpkeepJob::Mark(_) => Vec::new(),
    }
}

/// Runs a job inside a span that names it.
#[tracing::instrument(name = "upkeep", level = "debug", skip(context, identity))]
async fn run_job_in_span(context: Arc<JobContext>, identity: Identity, job: UpkeepJob) {
    // These jobs replace or remove data, which the store of a restored manager must not decide.
    if matches!(job, UpkeepJob::Backups(_) | UpkeepJob::SwarmBackups | UpkeepJob::Move(..)) {
        while !context.control.has_heard_all_nodes() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    tracing::debug!("job started");
    run_job(context, identity, job).await;
    tracing::debug!("job finished");
}

/// Returns the future that runs a background job. If the future finishes while the job is still needed, the caller
/// starts the job again.
fn run_job(context: Arc<JobContext>, identity: Identity, job: UpkeepJob) -> BoxFuture<'static, ()> {
    match job {
        UpkeepJob::Alerts => async move { alerts::run(&context.control).await }.boxed(),
        UpkeepJob::Autoscaling => async move { autoscaling::run(&context.control).await }.boxed(),
        UpkeepJob::PeerCertificate => {
            async move { certificates::ensure_proxy_peer_certificate(&context).await }.boxed()
        }
        UpkeepJob::Certificate { host, challenge } => {
            async move { certificates::keep_certificate_renewed(&context, &host, &challenge).await }.boxed()
        }
        UpkeepJob::CertificateReports => {
            async move { certificates::report_certificate_problems(&context).await }.boxed()
        }
        UpkeepJob::CertificateCleanup => async move { certificates::clean_up_certificates(&context).await }.boxed(),
        UpkeepJob::Tag(service) => async move { follow_image_tags::follow_image_tag(&context, &service).await }.boxed(),
        UpkeepJob::Backups(service) => async move { backups::run_backup_schedule(&context, &service).await }.boxed(),
        UpkeepJob::SwarmBackups => async move { backups::run_swarm_backup_schedule(&context).await }.boxed(),
        UpkeepJob::Move(from, id, _) => async move { volume_moves::run_move_phase(&context, &from, &id).await }.boxed(),
        UpkeepJob::Standby(job) => async move { standbys::run_job(&context.control, &identity, job).await }.boxed(),
        UpkeepJob::Mark(mark) => {
            async move { stale_volume_copies::update_volume_stale_flag(&context, &mark).await }.boxed()
        }
    }
}

//! Runs the leader's background jobs, which talk to registries, certificate authorities, buckets and nodes.
//!
//! There is one job for each HTTPS host name, followed image tag, backup schedule and volume move, and several for each
//! standby. A job keeps its essential state in the Raft store, so the next leader resumes it.

use skep_alerts::settings::read_settings;
use skep_backup::BackupContext;
use skep_certificates::AcmeSettings;
use skep_certificates::hosts::Challenge;
use skep_certificates::orders::{self, OrderContext};
use skep_engine::Engine;
use skep_history::timeline::{TimelineFiles, record_alerts};
use skep_identity::Identity;
use skep_manager::control::autoscaling::active_policy;
use skep_manager::volumes::MarkVolumeStaleRequest;
use skep_manager::{ControlApi, backup_plan, parse_tag_poll_interval, service_https_routes};
use skep_model::address_records::{self, requested_records};
use skep_model::id::{NodeId, ServiceId};
use skep_model::service::Service;
use skep_replication::standbys;
use skep_swarm_images::{UpdateDownload, followed_tags};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;

/// Interval at which the store is checked for new jobs.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum LeaderJob {
    AddressRecords,
    Alerts,
    AlertTimeline,
    Autoscaling,
    PeerCertificate,
    Certificate {
        host: String,
        challenge: Challenge,
    },
    CertificateReports,
    CertificateCleanup,
    HistoryCleanup,
    RecordMigration,
    RequestWatches,
    Tag(ServiceId),
    Download(UpdateDownload),
    Backups(ServiceId),
    SwarmBackups,
    /// The job that runs one phase of moving volumes to another node. Holds the source node, the move's ID and the
    /// phase's number.
    Move(NodeId, String, u8),
    Mark(MarkVolumeStaleRequest),
    Standby(standbys::StandbyJob),
}

/// The daemon's settings that the jobs need.
#[derive(Clone)]
pub(crate) struct JobSettings {
    pub(crate) acme: AcmeSettings,
    /// The address on which this manager's console listens.
    pub(crate) console: Option<String>,
}

struct JobContext {
    engine: Engine,
    control: ControlApi,
    identity: Identity,
    backups: BackupContext,
    certificates: OrderContext,
    console: Option<String>,
}

/// Runs the swarm's background jobs, such as backups, certificate renewals and volume moves, whenever this manager is
/// the leader. Runs until the future is dropped.
pub(crate) async fn run_leader_jobs(
    engine: Engine,
    control: ControlApi,
    identity: Identity,
    JobSettings { acme, console }: JobSettings,
) -> Infallible {
    let control = control.writing_only_as_leader();
    let context = Arc::new(JobContext {
        backups: BackupContext { engine: engine.clone(), control: control.clone() },
        certificates: OrderContext::new(control.clone(), acme),
        control: control.clone(),
        engine,
        identity,
        console,
    });
    let mut running = BTreeMap::<LeaderJob, AbortOnDropHandle<()>>::new();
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
                let work = run_job_in_span(context.clone(), job.clone());
                running.entry(job).or_insert_with(|| AbortOnDropHandle::new(tokio::spawn(work)));
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Lists the jobs that should be running, and clears the recorded failures of jobs that no longer exist.
async fn desired_jobs(control: &ControlApi) -> BTreeSet<LeaderJob> {
    let mut desired_jobs = BTreeSet::from([LeaderJob::CertificateReports, LeaderJob::CertificateCleanup]);
    desired_jobs.extend([LeaderJob::SwarmBackups, LeaderJob::HistoryCleanup]);
    desired_jobs.extend(read_settings(control).has_receiver().then_some(LeaderJob::Alerts));
    let has_stack = !control.history_owners().stacks.is_empty();
    desired_jobs.extend(has_stack.then_some(LeaderJob::AlertTimeline));
    desired_jobs.extend(control.has_job_records_to_migrate().then_some(LeaderJob::RecordMigration));
    desired_jobs.extend((!control.forks().is_empty()).then_some(LeaderJob::Autoscaling));
    let services = skep_jobs::supported_services(control);
    let hosts = orders::hosts_to_order(control, &services);
    desired_jobs.extend(hosts.into_iter().map(|(host, challenge)| LeaderJob::Certificate { host, challenge }));
    for service in &services {
        let jobs = jobs_for_service(service);
        let topics: Vec<String> = jobs.iter().flat_map(status_keys_for_job_errors).collect();
        let is_kept = |topic: &String| topics.contains(topic) || orders::is_certificate_topic(topic);
        if !service.troubles.keys().all(is_kept) {
            let clear = |service: &mut Service| service.troubles.retain(|topic, _| is_kept(topic));
            if let Err(error) = control.update_service_status(&service.id, &clear).await {
                // The next change in the store triggers a retry.
                tracing::debug!(service = service.spec.name, %error, "cannot clear the failures of removed jobs");
            }
        }
        desired_jobs.extend(jobs);
    }
    desired_jobs
        .extend(control.services().iter().filter_map(|it| UpdateDownload::pending_for(it)).map(LeaderJob::Download));
    for node in control.nodes() {
        desired_jobs.extend(
            node.moves.iter().map(|moving| LeaderJob::Move(node.id.clone(), moving.id.clone(), moving.phase as u8)),
        );
    }
    desired_jobs.extend(control.pending_volume_stale_flag_updates().into_iter().map(LeaderJob::Mark));
    desired_jobs.extend(standbys::desired_jobs(control).into_iter().map(LeaderJob::Standby));
    desired_jobs
}

fn jobs_for_service(service: &Service) -> Vec<LeaderJob> {
    let labels = &service.spec.labels;
    let routes = service_https_routes(service);
    let id = || service.id.clone();
    let mut jobs = Vec::new();
    if !routes.is_empty() {
        jobs.push(LeaderJob::RequestWatches);
        jobs.push(LeaderJob::PeerCertificate);
        jobs.extend(requested_records(labels).first().map(|_| LeaderJob::AddressRecords));
    }
    jobs.extend(active_policy(service).map(|_| LeaderJob::Autoscaling));
    jobs.extend(parse_tag_poll_interval(labels).ok().flatten().map(|_| LeaderJob::Tag(id())));
    jobs.extend(backup_plan(labels).ok().flatten().map(|_| LeaderJob::Backups(id())));
    jobs
}

/// Returns the keys under which a job's failures are recorded on its service.
fn status_keys_for_job_errors(job: &LeaderJob) -> Vec<String> {
    match job {
        LeaderJob::AddressRecords => vec![address_records::TOPIC.into()],
        LeaderJob::Tag(_) => vec![followed_tags::TOPIC.into()],
        LeaderJob::Backups(_) => skep_backup::TOPICS.map(str::to_owned).into(),
        LeaderJob::Alerts
        | LeaderJob::AlertTimeline
        | LeaderJob::Autoscaling
        | LeaderJob::PeerCertificate
        | LeaderJob::Certificate { .. }
        | LeaderJob::CertificateReports
        | LeaderJob::CertificateCleanup
        | LeaderJob::HistoryCleanup
        | LeaderJob::RecordMigration
        | LeaderJob::RequestWatches
        | LeaderJob::Download(_)
        | LeaderJob::SwarmBackups
        | LeaderJob::Move(..)
        | LeaderJob::Standby(_)
        | LeaderJob::Mark(_) => Vec::new(),
    }
}

/// Runs a job inside a span that names it.
#[tracing::instrument(name = "upkeep", level = "debug", skip(context))]
async fn run_job_in_span(context: Arc<JobContext>, job: LeaderJob) {
    // These jobs replace or remove data, which the store of a restored manager must not decide.
    if matches!(job, LeaderJob::Backups(_) | LeaderJob::SwarmBackups | LeaderJob::Move(..)) {
        while !context.control.has_heard_all_nodes() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    tracing::debug!("job started");
    run_job(&context, job).await;
    tracing::debug!("job finished");
}

/// If this returns while the job is still needed, the caller starts the job again.
async fn run_job(context: &JobContext, job: LeaderJob) {
    let JobContext { engine, control, identity, backups, certificates, console } = context;
    match job {
        LeaderJob::AddressRecords => Box::pin(skep_certificates::address_records::run(control)).await,
        LeaderJob::Alerts => Box::pin(skep_alerts::notifications::run(control, console.as_deref())).await,
        LeaderJob::AlertTimeline => Box::pin(record_alerts(control, TimelineFiles::new(engine.data_root()))).await,
        LeaderJob::Autoscaling => Box::pin(skep_autoscaling::run(control)).await,
        LeaderJob::PeerCertificate => Box::pin(orders::ensure_proxy_peer_certificate(certificates)).await,
        LeaderJob::Certificate { host, challenge } => {
            Box::pin(orders::keep_certificate_renewed(certificates, &host, &challenge)).await;
        }
        LeaderJob::CertificateReports => Box::pin(orders::report_certificate_problems(certificates)).await,
        LeaderJob::CertificateCleanup => Box::pin(orders::clean_up_certificates(certificates)).await,
        LeaderJob::HistoryCleanup => Box::pin(skep_history::cleanup::run(control)).await,
        LeaderJob::RecordMigration => Box::pin(skep_jobs::migrate_records_of_0_4(control)).await,
        LeaderJob::RequestWatches => Box::pin(skep_request_watch::run(control)).await,
        LeaderJob::Tag(service) => Box::pin(followed_tags::follow_image_tag(engine, control, &service)).await,
        LeaderJob::Download(download) => Box::pin(download.run(control)).await,
        LeaderJob::Backups(service) => Box::pin(skep_backup::run_backup_schedule(backups, &service)).await,
        LeaderJob::SwarmBackups => Box::pin(skep_backup::run_swarm_backup_schedule(backups)).await,
        LeaderJob::Move(from, id, _) => Box::pin(skep_replication::run_move_phase(control, &from, &id)).await,
        LeaderJob::Standby(job) => Box::pin(standbys::run_job(control, identity, job)).await,
        LeaderJob::Mark(mark) => Box::pin(skep_replication::update_volume_stale_flag(control, &mark)).await,
    }
}

//! Background jobs that run separately from the planners because they talk to registries, certificate authorities,
//! buckets and nodes' disks.
//!
//! The leader runs one job for each host name, followed tag, backup plan and volume move. A job keeps its essential
//! state in the store, so the next leader resumes it. Any node may also run [`keep_room`].

mod acme;
mod backups;
mod bucket;
mod certificates;
mod context;
mod disk;
mod moves;
mod nodes;
mod stale_copies;
mod tags;

pub use backups::Backups;
pub use context::AcmeSettings;
use context::Context;
pub use disk::keep_room;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use skep_engine::Engine;
use skep_manager::volumes::StaleMark;
use skep_manager::{Control, backup_plan, follow_period, routes};
use skep_model::https::SECRET_LABEL;
use skep_model::id::{NodeId, ServiceId};
use skep_model::level::Level;
use skep_model::service::Service;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;

/// Interval at which the store is checked for new jobs.
const LOOK_PERIOD: Duration = Duration::from_millis(250);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Chore {
    PeerCertificate,
    Certificate {
        host: String,
    },
    OwnCertificate(ServiceId),
    Tag(ServiceId),
    Backups(ServiceId),
    /// One phase of a volume move: the source node, the move's ID, and the phase as a number.
    Move(NodeId, String, u8),
    Mark(StaleMark),
}

/// Runs the upkeep jobs while this manager is the leader, until the future is dropped.
pub async fn run(engine: Engine, control: Control, acme: AcmeSettings) -> Infallible {
    let context = Arc::new(Context::new(engine, control.clone(), acme));
    let (mut running, mut seen) = (BTreeMap::<Chore, AbortOnDropHandle<()>>::new(), None);
    loop {
        let now = control.is_leader().then(|| *control.version().borrow());
        if now != seen || running.values().any(|chore| chore.is_finished()) {
            seen = now;
            let wanted = if now.is_some() { wanted(&control).await } else { BTreeSet::new() };
            running.retain(|chore, handle| wanted.contains(chore) && !handle.is_finished());
            for chore in wanted {
                running
                    .entry(chore.clone())
                    .or_insert_with(|| AbortOnDropHandle::new(tokio::spawn(work(context.clone(), chore))));
            }
        }
        tokio::time::sleep(LOOK_PERIOD).await;
    }
}

/// Lists the jobs that should be running, and clears the recorded failures of jobs that no longer exist.
async fn wanted(control: &Control) -> BTreeSet<Chore> {
    let mut wanted = BTreeSet::new();
    for service in
        control.services().iter().filter(|service| (Level::INVENTORIES..=Level::OWN).contains(&service.level))
    {
        let chores = chores_of(service);
        let topics: Vec<String> = chores.iter().flat_map(topics).collect();
        if !service.troubles.keys().all(|topic| topics.contains(topic)) {
            // If this fails, the next change in the store triggers a retry.
            drop(
                control
                    .note_service(&service.id, &|service| service.troubles.retain(|topic, _| topics.contains(topic)))
                    .await,
            );
        }
        wanted.extend(chores);
    }
    for node in control.nodes() {
        wanted.extend(
            node.moves.iter().map(|moving| Chore::Move(node.id.clone(), moving.id.clone(), moving.phase as u8)),
        );
    }
    wanted.extend(control.stale_marks().into_iter().map(Chore::Mark));
    wanted
}

fn chores_of(service: &Service) -> Vec<Chore> {
    let (labels, routes, id) = (&service.spec.labels, routes(service), || service.id.clone());
    let mut chores = Vec::new();
    if !routes.is_empty() {
        chores.push(Chore::PeerCertificate);
        match labels.get(SECRET_LABEL).is_some_and(|name| !name.trim().is_empty()) {
            true => chores.push(Chore::OwnCertificate(id())),
            false => chores.extend(routes.into_iter().map(|route| Chore::Certificate { host: route.host })),
        }
    }
    chores.extend(follow_period(labels).ok().flatten().map(|_| Chore::Tag(id())));
    chores.extend(backup_plan(labels).ok().flatten().map(|_| Chore::Backups(id())));
    chores
}

/// Returns the keys under which a job's failures are stored in a service's `troubles`.
fn topics(chore: &Chore) -> Vec<String> {
    match chore {
        Chore::Certificate { host } => vec![certificates::topic(host)],
        Chore::OwnCertificate(_) => vec![certificates::OWN_TOPIC.into()],
        Chore::Tag(_) => vec![tags::TOPIC.into()],
        Chore::Backups(_) => backups::TOPICS.map(str::to_owned).into(),
        Chore::PeerCertificate | Chore::Move(..) | Chore::Mark(_) => Vec::new(),
    }
}

/// Returns the future that runs a job. It is restarted if it returns while the job is still needed.
fn work(context: Arc<Context>, chore: Chore) -> BoxFuture<'static, ()> {
    match chore {
        Chore::PeerCertificate => async move { certificates::keep_peers(&context).await }.boxed(),
        Chore::Certificate { host } => async move { certificates::keep(&context, &host).await }.boxed(),
        Chore::OwnCertificate(service) => async move { certificates::watch_own(&context, &service).await }.boxed(),
        Chore::Tag(service) => async move { tags::follow(&context, &service).await }.boxed(),
        Chore::Backups(service) => async move { backups::keep(&context, &service).await }.boxed(),
        Chore::Move(from, id, _) => async move { moves::advance(&context, &from, &id).await }.boxed(),
        Chore::Mark(mark) => async move { stale_copies::mark(&context, &mark).await }.boxed(),
    }
}

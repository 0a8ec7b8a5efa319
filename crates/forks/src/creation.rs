//! Plans a new fork, and stores it for the leader to prepare.

use crate::removal::down_nodes;
use async_trait::async_trait;
use skep_api_types::fork::{self as api, ForkRequest};
use skep_api_types::operation::LineKind;
use skep_manager::ControlApi;
use skep_manager::control::NewFork;
use skep_manager::control::operations::NewOperation;
use skep_model::fork::{Fork, ForkPhase, ForkPurpose, temporary_fork_name};
use skep_model::operation::Submitter;
use skep_model::release::ConfidentialJson;
use skep_model::{Error, Result};
use skep_releases::{LeaderApi, SubmitterApi};
use skep_rollout::fork::{Options, fetch_source, make_plan, require_no_anonymous_volume};
use skep_rollout::{Request, Session};
use std::time::Duration;

const PREVIEW_LIFETIME: Duration = Duration::from_secs(7 * 24 * 3600);
/// Ends a drill that hangs, and a rehearsal whose client was killed.
const TEMPORARY_LIFETIME: Duration = Duration::from_secs(12 * 3600);
const IDLE_TIMEOUT: Duration = Duration::from_secs(15 * 60);
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// An htpasswd file whose hash is all zeros, for which no password is known.
const NO_USERS: &str = "nobody:{SHA}AAAAAAAAAAAAAAAAAAAAAAAAAAA=\n";
/// Keeps sums of times from overflowing.
const SECONDS_MAX: u64 = 100 * 365 * 24 * 3600;

/// Returns the number of the fork's preparation. That runs with root's rights, because an `author` who `is_limited`
/// may not be allowed to read the source. So nothing in the request may decide what runs.
///
/// # Errors
/// The name is taken, or the source cannot be forked.
pub async fn create_fork(
    api: &dyn LeaderApi,
    control: &ControlApi,
    name: &str,
    request: &ForkRequest,
    author: &str,
    is_limited: bool,
) -> Result<u64> {
    // A dry run comes before the removal of the fork that has the name.
    let unused_name = temporary_fork_name(name, "check", rand::random());
    control.require_forkable(if request.dry_run { &unused_name } else { name }, &request.source)?;
    let (purpose, lifetime) = match request.purpose.as_str() {
        "" => (ForkPurpose::Preview, PREVIEW_LIFETIME),
        api::REHEARSAL => (ForkPurpose::Rehearsal, TEMPORARY_LIFETIME),
        api::DRILL => (ForkPurpose::Drill, TEMPORARY_LIFETIME),
        other => return Err(Error::invalid(format!("the purpose {other:?} of a fork is not rehearsal or drill"))),
    };
    let is_drill = purpose == ForkPurpose::Drill;
    let domain = control.fork_domain().filter(|_| purpose == ForkPurpose::Preview && !request.users.0.is_empty());
    // Scrubbing can repair the very rows on which a migration would fail, so a rehearsal avoids it if it can.
    let is_rehearsal = purpose == ForkPurpose::Rehearsal;
    let outsider = control.find_grant(|grant| is_rehearsal && grant.sees(name) && !grant.sees(&request.source));
    let mut options = Options {
        skips_scrub: is_rehearsal && outsider.is_none(),
        scrub_notice: outsider.map(|grant| {
            format!(
                "WARNING: the data is scrubbed, because identity {} can see this fork and not its source. A migration \
                 may still fail on the real rows",
                grant.id
            )
        }),
        starts: request.starts || is_drill,
        copy_notice: None,
        is_drill,
        requires_repositories: request.dry_run && request.from_backup,
        is_for_identity: is_limited && !request.starts,
        progress_timeout: seconds_or(request.progress_timeout_seconds, PROGRESS_TIMEOUT),
        users: if domain.is_some() { request.users.0.clone() } else { NO_USERS.into() },
        own_variables: control.own_variable_versions(name, &request.source),
    };
    let submitter = Submitter { name: author.into(), from: format!("fork by {author}"), ..Submitter::default() };
    let reader = Reader(api.acting_as(&submitter));
    let mut source = fetch_source(&reader, &request.source).await.map_err(|error| Error::unavailable(error.report))?;
    if request.requires_scrub && !source.has_scrub() {
        return Err(Error::invalid(format!(
            "the compose file has fork-scrub, but stack {0} does not, so the fork would get its personal data: deploy \
             that setting to {0} first",
            request.source
        )));
    }
    if is_drill {
        source.keep_backed_up_volumes();
        require_no_anonymous_volume(&reader, &source).await.map_err(|error| Error::invalid(error.report))?;
    } else if let Err(error) = require_no_anonymous_volume(&reader, &source).await {
        // Such a volume is also empty in each new task of the source, so it is often a cache.
        options.copy_notice =
            Some(Vec::from_iter(error.report.lines().map(|line| format!("WARNING: {line}"))).join("\n"));
    }
    let fork = Fork {
        allowed: match purpose {
            ForkPurpose::Preview => source.allowed_destinations().map_err(|error| Error::invalid(error.report))?,
            // These have production's keys, since nobody knows their names in time to give them others.
            ForkPurpose::Rehearsal | ForkPurpose::Drill => Vec::new(),
        },
        id: format!("{:032x}", rand::random::<u128>()),
        source: request.source.clone(),
        purpose,
        has_scrub: source.has_scrub(),
        is_from_backup: request.from_backup || is_drill,
        expires_at: skep_os::now().saturating_add(seconds_or(request.lifetime_seconds, lifetime)),
        domain: domain.unwrap_or_else(|| api::CLOSED_DOMAIN.into()),
        idle_timeout: seconds_or(
            request.idle_seconds,
            if purpose == ForkPurpose::Preview { IDLE_TIMEOUT } else { lifetime },
        ),
        ..Fork::default()
    };
    let plan = make_plan(&describe_fork(control, name, &fork), &source, &options);
    let plan = plan.map_err(|error| Error::invalid(error.report))?;
    if request.dry_run {
        return Ok(0);
    }
    let plan = ConfidentialJson(serde_json::to_string(&plan).map_err(|error| Error::internal(error.to_string()))?);
    control.begin_fork(NewFork { name: name.into(), fork, preparation: NewOperation { submitter, plan } }).await
}

fn seconds_or(seconds: u64, default: Duration) -> Duration {
    if seconds == 0 { default } else { Duration::from_secs(seconds.min(SECONDS_MAX)) }
}

/// Gives a fork those times of `request` that are set.
pub fn set_times(fork: &mut Fork, request: &ForkRequest) {
    fork.idle_timeout = seconds_or(request.idle_seconds, fork.idle_timeout);
    if request.lifetime_seconds > 0 {
        fork.expires_at = skep_os::now().saturating_add(seconds_or(request.lifetime_seconds, Duration::ZERO));
    }
}

/// Returns a fork as the API shows it.
pub fn describe_fork(control: &ControlApi, name: &str, fork: &Fork) -> api::Fork {
    let state = match fork.phase {
        ForkPhase::Preparing => api::PREPARING,
        ForkPhase::Removing => api::REMOVING,
        ForkPhase::Ready if fork.is_waking || control.is_fork_asleep(name) => api::ASLEEP,
        ForkPhase::Ready => api::AWAKE,
    };
    let purpose = match fork.purpose {
        ForkPurpose::Preview => "",
        ForkPurpose::Rehearsal => api::REHEARSAL,
        ForkPurpose::Drill => api::DRILL,
    };
    api::Fork {
        name: name.into(),
        id: fork.id.clone(),
        source: fork.source.clone(),
        purpose: purpose.into(),
        state: state.into(),
        from_backup: fork.is_from_backup,
        data_at: if fork.data_at.is_set() { fork.data_at.to_rfc3339() } else { String::new() },
        expires_at: fork.expires_at.to_rfc3339(),
        idle_seconds: fork.idle_timeout.as_secs(),
        domain: if fork.domain == api::CLOSED_DOMAIN { String::new() } else { fork.domain.clone() },
        allowed: fork.allowed.clone(),
        skipped: control.services_skipped_in_forks(&fork.source),
        servers: control.servers_required_in_fork(fork),
        completed: control.completed_services_of_fork_source(fork),
        misses_scrub: control.fork_misses_scrub(fork),
        down_nodes: down_nodes(control, name, fork),
    }
}

/// A session that only reads, and so has no output.
struct Reader(Box<dyn SubmitterApi>);

#[async_trait]
impl Session for Reader {
    async fn request(&self, request: Request<'_>) -> skep_rollout::Result<Vec<u8>> {
        self.0.request(request).await
    }

    fn print(&self, _: LineKind, _: String) {}
}

//! Reports what real requests have said about the services of a release. The managers do the judging.

use super::Plan;
use crate::requests::list_of_stack;
use crate::{Error, Result, Session};
use skep_api_types::service::{RequestVerdict, Service};

/// Replaces the error of a wait with the figures, if requests are why it has failed. The rollback clears those.
pub(super) async fn explain_failure(session: &dyn Session, plan: &Plan, waited: Result) -> Result {
    let Err(error) = waited else { return Ok(()) };
    // The wait's own error must not be hidden by another.
    let verdicts = fetch_verdicts(session, plan).await.unwrap_or_default();
    Err(verdicts.into_iter().find(|(verdict, _)| verdict.is_worse()).map_or(error, |(_, line)| Error::new(line)))
}

pub(super) async fn print_verdicts(session: &dyn Session, plan: &Plan) -> Result {
    for (verdict, line) in fetch_verdicts(session, plan).await? {
        if verdict.is_warning() {
            session.notify(format!("WARNING: {line}"));
        } else {
            session.announce(line);
        }
    }
    Ok(())
}

/// Returns the verdicts on this release's updates, each with its description.
async fn fetch_verdicts(session: &dyn Session, plan: &Plan) -> Result<Vec<(RequestVerdict, String)>> {
    let mut verdicts = Vec::new();
    if !plan.watches_requests || plan.routed.is_empty() {
        return Ok(verdicts);
    }
    let new = format!("release {}", plan.number);
    let old = plan.previous.map_or_else(|| "the previous version".to_owned(), |number| format!("release {number}"));
    for service in list_of_stack::<Service>(session, "services", &plan.stack).await? {
        let name = &service.spec.name;
        let is_updated = plan.before.get(name).is_some_and(|before| before.update_status != service.update_status);
        if let Some(verdict) = service.request_verdict().filter(|_| is_updated) {
            verdicts.push((verdict.clone(), format!("service {name}: {}", verdict.describe(&new, &old))));
        }
    }
    Ok(verdicts)
}

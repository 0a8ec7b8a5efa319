//! Chooses a backend for a request, and another if that is safe after a failure.

use crate::backend::{Backend, BackendAddress, BackendLease, FailureKind, SendOptions};
use crate::budget::RequestClaim;
use crate::error_response::{AMBIGUOUS, NO_RESPONSE, NO_ROUTE, NO_TASK, ProxyError, TOO_SLOW};
use crate::headers::{self, NO_LOCAL_TASK, RequestRoutingInfo};
use crate::proxy_state::ProxyState;
use crate::request_body::RequestBody;
use crate::request_samples::RequestSamples;
use crate::route_entry::RouteEntry;
use crate::route_policy::RoutePolicy;
use crate::service_load::HeldRequest;
use crate::sticky_cookie;
use crate::task_use::{StopDelay, TaskUse};
use http::{HeaderMap, HeaderValue, Method, Request, Response};
use hyper::body::Incoming;
use siphasher::sip::SipHasher13;
use skep_model::request_watch::{RequestSample, printable_path};
use std::hash::{BuildHasher, BuildHasherDefault};
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// How long a request is held while its service has no running task, for example while the only replica is being
/// updated.
const TASK_WAIT_MAX: Duration = Duration::from_secs(5);
/// The same for a service that stops when it is idle, unless its route has a shorter timeout.
const START_WAIT_MAX: Duration = Duration::from_secs(120);
/// How long a request that was held keeps the next one waiting, unless it gets its response sooner.
const RELEASE_INTERVAL_MAX: Duration = Duration::from_millis(20);
/// Maximum number of backends to try for one request.
const ATTEMPTS_MAX: usize = 4;
/// The nodes receive a new peer certificate at slightly different times. A request waits for that with this pause, up
/// to this many times.
const CERTIFICATE_PAUSE: Duration = Duration::from_millis(100);
const CERTIFICATE_PAUSES_MAX: usize = 20;

/// A request's way to its service.
pub(crate) struct Forwarding<'a> {
    pub(crate) state: &'a ProxyState,
    pub(crate) claim: &'a Arc<RequestClaim>,
    pub(crate) host: &'a str,
    /// The normalised path.
    pub(crate) path: &'a str,
    pub(crate) facts: &'a RequestRoutingInfo,
    pub(crate) policy: &'a RoutePolicy,
    /// The key of the task that the request's sticky cookie names.
    pub(crate) sticky_task: Option<u64>,
    /// Whether the request is idempotent and has no body.
    pub(crate) is_repeatable: bool,
    pub(crate) last_backend: Mutex<Option<Arc<Backend>>>,
}

/// A backend, and the mark that keeps its task from being stopped.
type Choice = (Arc<Backend>, Option<Arc<TaskUse>>);

type Outcome = Result<(Response<Incoming>, BackendLease), ProxyError>;

impl Forwarding<'_> {
    /// Sends a request to the route's service.
    pub(crate) async fn send(&self, request: Request<RequestBody>) -> Outcome {
        if self.policy.is_autoscaled {
            Box::pin(self.send_to_autoscaled_service(request)).await
        } else {
            self.try_backends(request).await
        }
    }

    /// Holds the request while an idle service starts, and counts it as load from then on.
    async fn send_to_autoscaled_service(&self, request: Request<RequestBody>) -> Outcome {
        let load = self.with_route(|route| route.counts.load.clone())?;
        let mut permit = None;
        if self.policy.starts_on_demand && !self.with_route(RouteEntry::has_running_task)? {
            let _held = HeldRequest::new(&self.state.held, self.with_route(|route| route.site.service.clone())?);
            self.wait_for_running_task().await?;
            let turn = load.release_turns.wait(self.claim.client).await;
            // The semaphore is never closed.
            permit = Some((turn, load.release_permits.acquire().await.ok()));
        }
        let open = (self.facts.hops == 0).then(|| load.begin_request());
        let mut sent = pin!(self.try_backends(request));
        let early = match permit {
            Some(_permit) => timeout(RELEASE_INTERVAL_MAX, &mut sent).await.ok(),
            None => None,
        };
        let (response, mut lease) = match early {
            Some(outcome) => outcome?,
            None => sent.await?,
        };
        lease.load = open;
        Ok((response, lease))
    }

    async fn wait_for_running_task(&self) -> Result<(), ProxyError> {
        let mut changes = self.state.table.subscribe();
        let until = Instant::now() + START_WAIT_MAX;
        while !self.with_route(RouteEntry::has_running_task)? {
            let changed = timeout_at(until, changes.changed()).await;
            changed.map_err(|_| NO_TASK.because("it has not started in time"))?.map_err(|_| NO_TASK)?;
        }
        Ok(())
    }

    /// Tries a request on one backend after another, as long as that is safe.
    ///
    /// A request that a task may have read goes to no other task, because it may be the reason why that task crashed.
    async fn try_backends(&self, mut request: Request<RequestBody>) -> Outcome {
        let mut tried = Vec::new();
        let mut causes = Vec::new();
        let mut pauses = 0;
        // The task whose idle connection was closed under the request. It gets the request again, on a new connection.
        let mut same_task: Option<Choice> = None;
        while causes.len() < ATTEMPTS_MAX {
            let is_last_attempt = same_task.is_some();
            let Some((backend, task)) = self.choose_backend(same_task.take(), &tried).await? else { break };
            *self.last_backend.lock().unwrap_or_else(PoisonError::into_inner) = Some(backend.clone());
            headers::address_to_backend(request.headers_mut(), self.facts, backend.place.is_node());
            let copy = self.is_repeatable.then(|| copy_without_body(&request));
            let original = (self.policy.rewrites_for_task() && !backend.place.is_node())
                .then(|| (request.uri().clone(), request.headers().clone()));
            if original.is_some() {
                self.policy.rewrite_for_task(&mut request)?;
            }
            let has_alternative = || self.with_route(|route| route.has_alternative(&backend.place, &tried)) == Ok(true);
            let options = SendOptions {
                claim: self.claim.clone(),
                is_http2: self.facts.is_http2,
                is_repeatable: self.is_repeatable,
                needs_new_connection: is_last_attempt,
                stop_delay: StopDelay::for_request(task.clone(), self.facts.is_grpc),
                has_alternative,
            };
            // Only a repeatable request can need the task again, and it must not outlast a gRPC call's limited delay.
            let task = task.filter(|_| self.is_repeatable && !self.facts.is_grpc);
            let failure = match backend.clone().send_request(request, options).await {
                Ok((mut response, lease)) => {
                    self.note_missing_task(&backend.place, &mut response);
                    self.name_task_in_response(&backend.place, response.headers_mut());
                    return Ok((response, lease));
                }
                Err(failure) => *failure,
            };
            let may_have_been_read = failure.unsent.is_none() && !backend.place.is_node();
            let is_final = is_last_attempt || (may_have_been_read && failure.kind != FailureKind::ReusedConnection);
            let Some(again) = failure.unsent.or(copy).filter(|_| !is_final) else {
                causes.push(format!("{}: {}", backend.place, failure.reason));
                break;
            };
            request = again;
            if let Some((uri, headers)) = original {
                *request.uri_mut() = uri;
                *request.headers_mut() = headers;
            }
            let awaits_certificate = failure.kind == FailureKind::PeerCertificate && pauses < CERTIFICATE_PAUSES_MAX;
            if awaits_certificate && !has_alternative() {
                pauses += 1;
                sleep(CERTIFICATE_PAUSE).await;
                continue;
            }
            causes.push(format!("{}: {}", backend.place, failure.reason));
            if may_have_been_read {
                same_task = Some((backend, task));
            } else if failure.kind != FailureKind::ReusedConnection && !backend.process.check_exited() {
                // A task that has exited is never chosen again, and the request may wait for its replacement.
                tried.push(backend.place.clone());
            }
        }
        Err(NO_RESPONSE.because(causes.join("; ")))
    }

    /// Adds the backend that had the request to the cause of `error`.
    pub(crate) fn blame_last_backend(&self, error: ProxyError) -> ProxyError {
        let Some(backend) = self.last_backend.lock().unwrap_or_else(PoisonError::into_inner).clone() else {
            return error;
        };
        let cause = format!("{}: {}", backend.place, error.cause);
        error.because(cause)
    }

    /// Remembers how the request has ended, if it went to a task of this node. Other nodes do that for their tasks.
    pub(crate) fn record_sample(&self, samples: &RequestSamples, method: &Method, outcome: &Outcome) {
        let has_failed = match outcome {
            Ok((response, _)) => response.status().as_u16() >= 500,
            Err(error) if [NO_RESPONSE.status, TOO_SLOW.status].contains(&error.status) => true,
            Err(_) => return,
        };
        let backend = self.last_backend.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(BackendAddress::Task(task, _)) = backend.as_ref().map(|backend| &backend.place) else { return };
        // The hashes must be the same on all nodes.
        let hasher = BuildHasherDefault::<SipHasher13>::default();
        samples.record(std::time::Instant::now(), || RequestSample {
            task: task.clone(),
            visitor: hasher.hash_one((self.facts.origin.client.to_canonical(), self.sticky_task)),
            url: hasher.hash_one((method.as_str(), self.host, self.path)),
            failed_path: has_failed.then(|| printable_path(self.path)),
            ..RequestSample::default()
        });
    }

    /// Returns `required` if there is one, and otherwise the next backend. Returns `None` if all have been tried.
    async fn choose_backend(
        &self,
        required: Option<Choice>,
        tried: &[BackendAddress],
    ) -> Result<Option<Choice>, ProxyError> {
        if required.is_some() {
            return Ok(required);
        }
        let choose = |route: &RouteEntry| {
            let RequestRoutingInfo { origin, hops, .. } = *self.facts;
            let sticky = self.sticky_task.and_then(|key| route.sticky_backend(key, hops, tried));
            let backend = sticky.or_else(|| route.choose_backend(origin.client, hops, tried))?;
            // The table still exists here, so the task is still marked as in use.
            let task = backend.task_use.upgrade();
            Some((backend, task))
        };
        let choice = self.with_route(choose)?;
        if choice.is_some() || !tried.is_empty() {
            return Ok(choice);
        }
        let mut changes = self.state.table.subscribe();
        let until = Instant::now() + TASK_WAIT_MAX;
        loop {
            if let Some(choice) = self.with_route(choose)? {
                return Ok(Some(choice));
            }
            timeout_at(until, changes.changed()).await.map_err(|_| NO_TASK)?.map_err(|_| NO_TASK)?;
        }
    }

    /// Records whether another node's proxy said that it has no task for the route, and tells the previous proxy that
    /// this node has none.
    fn note_missing_task(&self, place: &BackendAddress, response: &mut Response<Incoming>) {
        let lacks_task = response.headers_mut().remove(NO_LOCAL_TASK).is_some();
        if let BackendAddress::Node(node, _) = *place {
            // The response is valid even if its route has been removed meanwhile.
            let _no_route = self.with_route(|route| route.record_whether_node_lacks_task(node, lacks_task));
            if self.facts.hops > 0 {
                response.headers_mut().insert(NO_LOCAL_TASK, HeaderValue::from_static("1"));
            }
        }
    }

    /// Tells the client's cookie and the access log which task of this node has responded.
    fn name_task_in_response(&self, place: &BackendAddress, headers: &mut HeaderMap) {
        let BackendAddress::Task(task, _) = place else { return };
        let RoutePolicy { sticky_cookie: name, path, access_log, .. } = self.policy;
        let key = (!name.is_empty()).then(|| sticky_cookie::task_key(task));
        if let Some(key) = key.filter(|key| self.sticky_task != Some(*key)) {
            sticky_cookie::set_in_response(headers, name, key, path, self.facts.origin.is_https);
        }
        if access_log.is_some()
            && let Ok(id) = HeaderValue::from_str(task.as_str())
        {
            headers::report_task(headers, &id);
        }
    }

    /// Looks up the request's route in the current routing table, and returns the result of calling `read` on it.
    fn with_route<T>(&self, read: impl FnOnce(&RouteEntry) -> T) -> Result<T, ProxyError> {
        let table = self.state.routing_table().ok_or(NO_ROUTE)?;
        match table.find_route(self.host, self.path)? {
            (route, sent) if sent == self.path && route.policy.path == self.policy.path => Ok(read(route)),
            // The host's routes have changed. The request was admitted to one route, and goes to no protected other.
            (route, sent) if sent == self.path && !route.policy.is_protected() => Ok(read(route)),
            (_, sent) if sent == self.path => Err(NO_TASK),
            // The host's routes have changed since the path was normalised for them.
            _ => Err(AMBIGUOUS),
        }
    }
}

fn copy_without_body(request: &Request<RequestBody>) -> Request<RequestBody> {
    let mut copy = Request::new(RequestBody::default());
    *copy.method_mut() = request.method().clone();
    *copy.uri_mut() = request.uri().clone();
    *copy.version_mut() = request.version();
    *copy.headers_mut() = request.headers().clone();
    // The extensions hold the spelling of the header names.
    *copy.extensions_mut() = request.extensions().clone();
    copy
}

//! Takes a request from its arrival to its response.
//!
//! The first proxy, to which the client is connected, admits the request and logs it. The last proxy, on the task's
//! node, adapts it to the task. They are the same if the task is local.
//!
//! So only ingress nodes need passwords, and proxies must trust each other.

use crate::access_log::entry::AccessEntry;
use crate::backend::BackendLease;
use crate::basic_auth::BasicAuth;
use crate::budget::{EncoderSlot, RequestClaim};
use crate::error_response::{
    BAD_RESPONSE, BROKEN_BODY, MALFORMED, NO_ROUTE, ProxyError, ProxyResponse, TOO_LARGE, TOO_MANY_HEADERS, TOO_SLOW,
    UNKNOWN_CODING,
};
use crate::forward_auth::{self, Verdict};
use crate::fronts::{self, RemotePeer};
use crate::headers::{self, HEADERS_MAX, Origin, RequestRoutingInfo};
use crate::own_responses;
use crate::path_routing::RouteError;
use crate::proxy_state::ProxyState;
use crate::request_body::{RequestBody, UploadProgress};
use crate::request_counters::RequestCounters;
use crate::response_body::ResponseBody;
use crate::retries::Forwarding;
use crate::route_policy::RoutePolicy;
use crate::{compression, entity_tags, stripped_prefix, upgrade};
use http::request::Parts;
use http::uri::Authority;
use http::{HeaderValue, Method, Request, Response, StatusCode, Uri, header};
use hyper::body::{Body, Incoming};
use hyper::upgrade::OnUpgrade;
use std::borrow::Cow;
use std::ops::ControlFlow;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// A request whose route has been found.
struct RoutedRequest<'a> {
    state: &'a ProxyState,
    claim: &'a Arc<RequestClaim>,
    is_from_peer: bool,
    origin: Origin,
    authority: Authority,
    host: String,
    policy: Arc<RoutePolicy>,
    counters: Arc<RequestCounters>,
    /// The task that the request's sticky cookie names.
    sticky_task: Option<u64>,
}

pub(crate) async fn handle_request(
    state: &ProxyState,
    caller: RemotePeer,
    request: Request<Incoming>,
    claim: &Arc<RequestClaim>,
) -> ProxyResponse {
    let began = Instant::now();
    let (mut head, body) = request.into_parts();
    let body = RequestBody::new(body, claim);
    let is_head = head.method == Method::HEAD;
    let routed = match find_route(state, claim, caller, &mut head) {
        Ok(ControlFlow::Continue(routed)) => routed,
        Ok(ControlFlow::Break(response)) => return without_body_if(is_head, response),
        Err(error) => return without_body_if(is_head, error.into_response()),
    };
    let policy = &routed.policy;
    let is_first = !caller.is_peer;
    let log = policy.access_log.as_ref().filter(|_| is_first);
    let mut entry = log.map(|log| AccessEntry::begin(log, &head, routed.origin, &routed.host));
    let encoding = if is_first && policy.compresses { compression::choose_encoding(&head) } else { None };
    // Clients keep their tags after compression has been turned off.
    let cached_encoding = entity_tags::unmark_conditions(&mut head.headers);
    let mut cookies = Vec::new();
    let wants_page = !policy.error_page.is_empty() && !headers::is_grpc(&head);
    let pending = is_first.then(|| routed.counters.outages.begin(&policy.place, &head.uri, began.into_std()));
    let response = match routed.respond(head, body, entry.as_deref_mut(), &mut cookies).await {
        Ok(response) => response,
        Err(error) => routed.error_response(error, wants_page),
    };
    let mut response = without_body_if(is_head, response);
    for cookie in cookies {
        response.headers_mut().append(header::SET_COOKIE, cookie);
    }
    if let Some(pending) = pending {
        routed.counters.record_response(response.status(), began.elapsed());
        pending.record(response.status(), routed.origin.is_https);
        let report = headers::take_report(response.headers_mut());
        policy.rewrite_response(response.headers_mut(), routed.origin);
        if let Some(cached) = cached_encoding.filter(|_| response.status() == StatusCode::NOT_MODIFIED) {
            entity_tags::mark(response.headers_mut(), cached);
        }
        if policy.compresses {
            response = compression::compress(encoding, response, || EncoderSlot::take(claim));
        }
        if let Some(mut entry) = entry {
            entry.record_response(response.status(), report);
            response.body_mut().log_when_dropped(entry);
        }
    }
    response
}

/// hyper sends a body in response to `HEAD` over HTTP/2, and clients then reset the stream.
fn without_body_if(is_head: bool, mut response: ProxyResponse) -> ProxyResponse {
    if is_head && !response.body().is_end_stream() {
        if let Some(bytes) = response.body().size_hint().exact() {
            response.headers_mut().insert(header::CONTENT_LENGTH, bytes.into());
        }
        *response.body_mut() = ResponseBody::default();
    }
    response
}

/// Finds the request's route and normalises its path, or breaks with a response that needs no route.
fn find_route<'a>(
    state: &'a ProxyState,
    claim: &'a Arc<RequestClaim>,
    caller: RemotePeer,
    head: &mut Parts,
) -> Result<ControlFlow<ProxyResponse, RoutedRequest<'a>>, ProxyError> {
    let table = state.routing_table().filter(|table| caller.is_peer || !table.is_relay).ok_or(NO_ROUTE)?;
    // A load balancer's health check may name no host.
    if let Some(response) = own_responses::answer_health_check(head) {
        return Ok(ControlFlow::Break(response));
    }
    if !caller.is_peer && head.headers.len() > HEADERS_MAX {
        return Err(TOO_MANY_HEADERS);
    }
    if headers::has_unknown_transfer_coding(&head.headers) {
        return Err(UNKNOWN_CODING);
    }
    let authority = headers::request_authority(head).filter(|_| head.method != Method::CONNECT).ok_or(MALFORMED)?;
    let host = headers::normalize_host_name(authority.host());
    let origin = fronts::find_origin(caller, &head.headers, &table.fronts).ok_or(MALFORMED)?;
    if !origin.is_https && !caller.is_peer && fronts::is_untrusted_claim_of_https(caller, &head.headers, &table.fronts)
    {
        state.warn_of_untrusted_front(caller.address, "X-Forwarded-Proto: https");
    }
    // A CDN in front may redirect the certificate authority to HTTPS (RFC 8555, 8.3), so both ports answer.
    if let Some(response) = own_responses::answer_acme_challenge(&table.thumbprint, head.uri.path())
        && table.has_host(&host)
    {
        return Ok(ControlFlow::Break(response));
    }
    let (route, path) = match table.find_route(&host, head.uri.path()) {
        Ok((route, _)) if route.policy.is_internal && !caller.is_peer => return Err(NO_ROUTE),
        Err(RouteError::NoRoute) if !origin.is_https && table.redirects_to_https(&host) => {
            return own_responses::redirect_to_https(&host, &head.uri).map(ControlFlow::Break);
        }
        found => found?,
    };
    if let Cow::Owned(path) = path {
        head.uri = headers::replace_uri_path(&head.uri, path).ok_or(MALFORMED)?;
    }
    Ok(ControlFlow::Continue(RoutedRequest {
        state,
        claim,
        is_from_peer: caller.is_peer,
        origin,
        authority,
        host,
        policy: route.policy.clone(),
        counters: route.counts.clone(),
        sticky_task: route.find_sticky_task(&head.headers),
    }))
}

impl RoutedRequest<'_> {
    /// Leaves the authentication's cookies in `cookies`. They go with an error too, as the old ones may be spent.
    async fn respond(
        &self,
        mut head: Parts,
        body: RequestBody,
        entry: Option<&mut AccessEntry>,
        cookies: &mut Vec<HeaderValue>,
    ) -> Result<ProxyResponse, ProxyError> {
        let policy = &*self.policy;
        let is_first = !self.is_from_peer;
        if is_first && let Some(response) = policy.admit(&head, self.origin, &self.host)? {
            return Ok(response);
        }
        let is_exempt = policy.has_open_preflight && headers::is_preflight(&head) && body.is_end_stream();
        if is_exempt {
            // The task may trust the name in it, which nobody has checked.
            head.headers.remove(header::AUTHORIZATION);
        }
        let needs_login = is_first && !is_exempt;
        let user = match policy.basic_auth.as_ref().filter(|_| needs_login) {
            Some(users) => Box::pin(self.log_in(users, &mut head.headers, cookies)).await?,
            None => None,
        };
        let hop = headers::Hop { origin: self.origin, is_from_peer: self.is_from_peer, wants_http2: policy.is_h2c() };
        let facts = headers::rewrite_request_head(&mut head, self.authority.clone(), hop).ok_or(MALFORMED)?;
        for name in policy.forward_auth.iter().filter(|_| is_first).flat_map(|auth| &auth.headers) {
            headers::remove_every_spelling(&mut head.headers, name.as_str());
        }
        if let Some(auth) = policy.forward_auth.as_ref().filter(|_| needs_login) {
            let mut asked = Box::pin(forward_auth::ask(self.state, self.claim, auth, &mut head, facts.origin));
            match with_idle_timeout(policy.timeout, None, asked.as_mut()).await.map_err(forward_auth::blame)? {
                Verdict::Pass { set_cookies } => *cookies = set_cookies,
                Verdict::Deny(response, lease) => return forward_response(self.state, *response, lease, None),
            }
        }
        if let Some(user) = user {
            head.headers.insert(headers::FORWARDED_USER, user);
        }
        if let Some(entry) = entry.filter(|_| policy.basic_auth.is_some() || policy.forward_auth.is_some()) {
            entry.record_user(policy.authenticated_user(&head.headers));
        }
        if is_first && policy.strips_prefix {
            return Box::pin(self.send_within_prefix(head, body, &facts)).await;
        }
        self.send_to_backend(head, body, &facts).await
    }

    /// Checks the route's password. Returns the user's name if the task is to get it.
    async fn log_in(
        &self,
        users: &BasicAuth,
        headers: &mut http::HeaderMap,
        cookies: &mut Vec<HeaderValue>,
    ) -> Result<Option<HeaderValue>, ProxyError> {
        let notices = &self.state.budget.notices;
        let Some(login) = &self.policy.fork_login else {
            return users.authenticate(headers, self.claim.client, notices).await.map(Some);
        };
        if !login.has_cookie(headers) {
            users.authenticate(headers, self.claim.client, notices).await?;
            cookies.extend(login.cookie(self.origin.is_https));
        }
        crate::fork_login::remove_credentials(users, headers);
        Ok(None)
    }

    /// Keeps the client inside a route whose prefix is stripped. A page at the bare prefix is redirected, because its
    /// relative links would lead outside. An API's clients may follow no redirect, and get none.
    async fn send_within_prefix(
        &self,
        head: Parts,
        body: RequestBody,
        facts: &RequestRoutingInfo,
    ) -> Result<ProxyResponse, ProxyError> {
        let uri = head.uri.clone();
        let reads_bare_prefix =
            matches!(head.method, Method::GET | Method::HEAD) && uri.path() == self.policy.path && !facts.is_upgrade;
        let add_slash = || own_responses::redirect(StatusCode::FOUND, &stripped_prefix::with_final_slash(&uri));
        if reads_bare_prefix && stripped_prefix::is_html(head.headers.get(header::ACCEPT)) {
            return add_slash();
        }
        let mut response = self.send_to_backend(head, body, facts).await?;
        let is_page = response.status() == StatusCode::OK
            && stripped_prefix::is_html(response.headers().get(header::CONTENT_TYPE));
        if reads_bare_prefix && is_page {
            return add_slash();
        }
        if let Some(location) = response.headers_mut().get_mut(header::LOCATION)
            && let Some(restored) = self.restore_prefix(location, &uri)
        {
            *location = restored;
        }
        Ok(response)
    }

    fn restore_prefix(&self, location: &HeaderValue, asked: &Uri) -> Option<HeaderValue> {
        let table = self.state.routing_table()?;
        let is_routed = |path: &str| table.find_route(&self.host, path).is_ok();
        let location = location.to_str().ok()?;
        stripped_prefix::restore_in_location(location, &self.policy.path, (&self.host, asked.path()), is_routed)?
            .parse()
            .ok()
    }

    async fn send_to_backend(
        &self,
        mut head: Parts,
        mut body: RequestBody,
        facts: &RequestRoutingInfo,
    ) -> Result<ProxyResponse, ProxyError> {
        let Self { state, claim, host, policy, sticky_task, .. } = self;
        let upgrade = head.extensions.remove::<OnUpgrade>().filter(|_| facts.is_upgrade);
        let bytes_max = policy.body_bytes_max;
        if bytes_max > 0 && body.size_hint().lower() > bytes_max {
            return Err(TOO_LARGE);
        }
        let upload = body.set_size_limit(bytes_max);
        if upload.is_some() && !facts.is_http2 && body.size_hint().exact().is_none() {
            // Without this header, hyper would drop the body of a GET.
            head.headers.insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        }
        let uri = head.uri.clone();
        let method = head.method.clone();
        let is_repeatable = upload.is_none() && head.method.is_idempotent();
        let forwarding = Forwarding {
            state,
            claim,
            host,
            path: uri.path(),
            facts,
            policy,
            sticky_task: *sticky_task,
            is_repeatable,
            last_backend: Default::default(),
        };
        // Pin the future here. Otherwise each function that takes it would store and copy its several kilobytes again.
        let sent = pin!(forwarding.send(Request::from_parts(head, body)));
        // A gRPC stream may be idle for hours, and its client sets its own deadlines.
        let outcome =
            if facts.is_grpc { sent.await } else { with_idle_timeout(policy.timeout, upload.as_deref(), sent).await };
        let outcome = outcome.map_err(|error| match upload {
            Some(upload) if upload.exceeds_limit() => TOO_LARGE,
            Some(upload) if upload.is_broken() => BROKEN_BODY,
            _ if error.status == TOO_SLOW.status => forwarding.blame_last_backend(error),
            _ => error,
        });
        forwarding.record_sample(&self.counters.samples, &method, &outcome);
        let (response, lease) = outcome?;
        forward_response(state, response, lease, upgrade)
    }

    fn error_response(&self, error: ProxyError, wants_page: bool) -> ProxyResponse {
        self.counters.record_error(&error);
        let explanation = self.policy.access_log.is_some().then(|| error.explanation());
        let mut response = match wants_page && error.is_gateway_error() {
            true => error.into_page(self.policy.error_page.clone()),
            false => error.into_response(),
        };
        if let Some(explanation) = explanation {
            headers::report_error(response.headers_mut(), &explanation);
        }
        response
    }
}

/// Waits for `response` until `silence_max` has passed since the start, and since the last progress of `upload`.
async fn with_idle_timeout<T>(
    silence_max: Duration,
    upload: Option<&UploadProgress>,
    mut response: Pin<&mut impl Future<Output = Result<T, ProxyError>>>,
) -> Result<T, ProxyError> {
    let mut since = Instant::now();
    loop {
        let Some(deadline) = since.checked_add(silence_max) else { return response.await };
        if let Ok(outcome) = timeout_at(deadline, &mut response).await {
            return outcome;
        }
        match upload.map(UploadProgress::last_progress) {
            Some(progress) if progress > since => since = progress,
            _ => return Err(TOO_SLOW.because(format!("no response within the https-timeout of {silence_max:?}"))),
        }
    }
}

/// Prepares a backend's response for the client. `upgrade` is the client's connection, if it asked to switch protocols.
fn forward_response(
    state: &ProxyState,
    mut response: Response<Incoming>,
    mut lease: BackendLease,
    upgrade: Option<OnUpgrade>,
) -> Result<ProxyResponse, ProxyError> {
    if headers::has_unknown_transfer_coding(response.headers()) {
        return Err(BAD_RESPONSE.because("its Transfer-Encoding is not just chunked; use Content-Encoding"));
    }
    let is_switch = response.status() == StatusCode::SWITCHING_PROTOCOLS;
    headers::remove_hop_by_hop_headers(response.headers_mut(), is_switch);
    *response.version_mut() = http::Version::HTTP_11;
    if is_switch || headers::is_stream(response.headers()) {
        lease.let_task_stop();
    }
    if !is_switch {
        return Ok(response.map(|body| ResponseBody::from_backend(body, lease)));
    }
    let client = upgrade.ok_or_else(|| BAD_RESPONSE.because("it switches protocols without having been asked to"))?;
    let backend = hyper::upgrade::on(&mut response);
    let claim = lease.claim.clone();
    let relay = state.connections.spawn(async move {
        if let Err(error) = upgrade::relay(client, backend, &lease.claim).await {
            tracing::debug!(%error, "an upgraded connection ended early");
        }
        drop(lease);
    });
    claim.set_task(relay.abort_handle());
    Ok(response.map(|_| ResponseBody::default()))
}

//! A route's settings in the form that requests need, and the steps that depend on nothing else.

use crate::access_log::writer::{RouteLog, ServiceLog};
use crate::basic_auth::BasicAuth;
use crate::error_response::{FORBIDDEN, MAINTENANCE, MALFORMED, NO_ROUTE, ProxyError, ProxyResponse};
use crate::fork_login::ForkLogin;
use crate::fronts::is_in_ranges;
use crate::headers::{self, Origin};
use crate::own_responses::{redirect, redirect_to_https};
use bytes::Bytes;
use http::request::Parts;
use http::uri::{Authority, Scheme};
use http::{HeaderMap, HeaderName, HeaderValue, Request, StatusCode, Uri, Version, header};
use ipnet::IpNet;
use skep_model::https_routing::RouteWithBackends;
use skep_model::route_settings::{AccessLogging, ForwardAuth, HeaderRule, PlainHttp, Redirect, TaskProtocol};
use std::sync::Arc;

/// The headers in which authentication services name the user, in the order in which the access log prefers them.
const USER_HEADERS: [&str; 4] = ["x-forwarded-user", "remote-user", "x-auth-request-user", "x-authentik-username"];

#[derive(Default)]
pub(crate) struct RoutePolicy {
    /// The route's path prefix.
    pub(crate) path: String,
    /// The route's host name and path prefix.
    pub(crate) place: String,
    allow: Vec<IpNet>,
    pub(crate) plain: PlainHttp,
    redirect: Option<Redirect>,
    is_in_maintenance: bool,
    pub(crate) basic_auth: Option<BasicAuth>,
    pub(crate) fork_login: Option<ForkLogin>,
    pub(crate) forward_auth: Option<AuthService>,
    pub(crate) has_open_preflight: bool,
    pub(crate) body_bytes_max: u64,
    pub(crate) timeout: std::time::Duration,
    pub(crate) strips_prefix: bool,
    request_headers: HeaderRules,
    response_headers: HeaderRules,
    hsts: Option<HeaderValue>,
    pub(crate) task_protocol: TaskProtocol,
    pub(crate) compresses: bool,
    pub(crate) sticky_cookie: String,
    pub(crate) error_page: Bytes,
    pub(crate) access_log: Option<RouteLog>,
    pub(crate) is_internal: bool,
    pub(crate) is_autoscaled: bool,
    pub(crate) starts_on_demand: bool,
}

pub(crate) struct AuthService {
    /// The host of the internal route to the service.
    pub(crate) host: String,
    pub(crate) target: Uri,
    pub(crate) headers: Vec<HeaderName>,
}

/// Headers to set. An empty value only removes the header.
#[derive(Default)]
struct HeaderRules(Vec<(HeaderName, HeaderValue)>);

impl RoutePolicy {
    /// # Errors
    /// A setting has text that HTTP does not allow, which the managers should have refused.
    pub(crate) fn new(site: &RouteWithBackends, open_log: impl FnOnce() -> Arc<ServiceLog>) -> http::Result<Self> {
        let settings = &site.settings;
        let has_queries = settings.access_log == AccessLogging::PathAndQuery;
        Ok(Self {
            path: site.route.path.clone(),
            place: format!("{}{}", site.route.host, site.route.path),
            allow: settings.allow.clone(),
            plain: settings.plain,
            redirect: settings.redirect.clone(),
            is_in_maintenance: settings.maintenance,
            basic_auth: settings.basic_auth.as_ref().map(|file| BasicAuth::new(&file.0, &site.service)),
            fork_login: settings.basic_auth.iter().find(|_| settings.is_in_fork).and_then(|it| ForkLogin::new(&it.0)),
            forward_auth: settings.forward_auth.as_ref().map(AuthService::new).transpose()?,
            has_open_preflight: settings.open_preflight,
            body_bytes_max: site.body_bytes_max,
            timeout: site.timeout,
            is_autoscaled: site.is_autoscaled,
            starts_on_demand: site.starts_on_demand,
            strips_prefix: settings.strip_prefix && !site.route.path.is_empty(),
            request_headers: HeaderRules::new(&settings.request_headers)?,
            response_headers: HeaderRules::new(&settings.response_headers)?,
            hsts: Some(HeaderValue::from_str(&settings.hsts)?).filter(|value| !value.is_empty()),
            task_protocol: settings.task_protocol,
            compresses: settings.compress,
            sticky_cookie: settings.sticky_cookie.clone(),
            error_page: Bytes::from(settings.error_page.clone()),
            access_log: (settings.access_log != AccessLogging::Off).then(|| RouteLog { log: open_log(), has_queries }),
            is_internal: settings.is_internal,
        })
    }

    /// Returns a policy that responds to every request with 503.
    pub(crate) fn closed(site: &RouteWithBackends) -> Self {
        Self { path: site.route.path.clone(), is_in_maintenance: true, ..Self::default() }
    }

    /// Whether the route is closed to some clients.
    pub(crate) fn is_protected(&self) -> bool {
        !self.allow.is_empty() || self.basic_auth.is_some() || self.forward_auth.is_some()
    }

    pub(crate) fn is_h2c(&self) -> bool {
        self.task_protocol == TaskProtocol::H2c
    }

    /// Makes the checks that come before authentication. Returns a response if the request goes to no task.
    pub(crate) fn admit(&self, head: &Parts, origin: Origin, host: &str) -> Result<Option<ProxyResponse>, ProxyError> {
        if !self.allow.is_empty() && !is_in_ranges(origin.client, &self.allow) {
            return Err(FORBIDDEN);
        }
        match (self.plain, origin.is_https) {
            (PlainHttp::Redirect, false) => return redirect_to_https(host, &head.uri).map(Some),
            (PlainHttp::Only, true) => return Err(NO_ROUTE),
            _ => {}
        }
        if let Some(Redirect { status, target, keeps_path }) = &self.redirect {
            let rest = if *keeps_path { self.path_below_route(&head.uri) } else { String::new() };
            let status = StatusCode::from_u16(*status).unwrap_or(StatusCode::PERMANENT_REDIRECT);
            return redirect(status, &format!("{target}{rest}")).map(Some);
        }
        if self.is_in_maintenance { Err(MAINTENANCE) } else { Ok(None) }
    }

    /// Returns the path and query without the route's prefix. The result begins with a slash.
    fn path_below_route(&self, uri: &Uri) -> String {
        let path = uri.path().strip_prefix(&self.path).filter(|rest| rest.starts_with('/')).unwrap_or("/");
        uri.query().map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"))
    }

    /// Returns the user's name from a header that only the authentication has been able to set.
    pub(crate) fn authenticated_user<'a>(&self, headers: &'a HeaderMap) -> Option<&'a HeaderValue> {
        let is_copied = |name: &str| self.forward_auth.iter().flat_map(|auth| &auth.headers).any(|it| it == name);
        let mut trusted = USER_HEADERS.into_iter().filter(|name| headers::FORWARDED_USER == *name || is_copied(name));
        trusted.find_map(|name| headers.get(name))
    }

    /// Whether [`Self::rewrite_for_task`] changes anything.
    pub(crate) fn rewrites_for_task(&self) -> bool {
        self.strips_prefix || !self.request_headers.0.is_empty() || self.task_protocol == TaskProtocol::Https
    }

    /// Makes the changes that only a task may see, because another proxy routes by the original host and path.
    pub(crate) fn rewrite_for_task<B>(&self, request: &mut Request<B>) -> Result<(), ProxyError> {
        let mut uri = request.uri().clone().into_parts();
        if self.strips_prefix {
            uri.path_and_query = Some(self.path_below_route(request.uri()).try_into().map_err(|_| MALFORMED)?);
            let prefix = HeaderValue::from_str(&self.path).map_err(|_| MALFORMED)?;
            request.headers_mut().insert("x-forwarded-prefix", prefix);
        }
        for (name, _) in &self.request_headers.0 {
            headers::remove_every_spelling(request.headers_mut(), name.as_str());
        }
        self.request_headers.append_to(request.headers_mut());
        if request.version() == Version::HTTP_2 {
            if let Some(host) = request.headers_mut().remove(header::HOST) {
                uri.authority = Some(Authority::try_from(host.as_bytes()).map_err(|_| MALFORMED)?);
            }
            if self.task_protocol == TaskProtocol::Https {
                uri.scheme = Some(Scheme::HTTPS);
            }
        }
        *request.uri_mut() = Uri::from_parts(uri).map_err(|_| MALFORMED)?;
        Ok(())
    }

    /// Sets the route's headers in any response, including the proxy's own.
    pub(crate) fn rewrite_response(&self, headers: &mut HeaderMap, origin: Origin) {
        if let Some(hsts) = self.hsts.as_ref().filter(|_| origin.is_https) {
            headers.insert(header::STRICT_TRANSPORT_SECURITY, hsts.clone());
        }
        for (name, _) in &self.response_headers.0 {
            headers.remove(name);
        }
        self.response_headers.append_to(headers);
    }
}

impl AuthService {
    fn new(given: &ForwardAuth) -> http::Result<Self> {
        let headers = given.headers.iter().map(|name| name.parse()).collect::<Result<_, _>>()?;
        Ok(Self { host: given.host.clone(), target: given.target.parse()?, headers })
    }
}

impl HeaderRules {
    fn new(rules: &[HeaderRule]) -> http::Result<Self> {
        let parse = |rule: &HeaderRule| Ok((rule.name.parse()?, HeaderValue::from_str(&rule.value)?));
        rules.iter().map(parse).collect::<http::Result<_>>().map(Self)
    }

    fn append_to(&self, headers: &mut HeaderMap) {
        for (name, value) in self.0.iter().filter(|(_, value)| !value.is_empty()) {
            headers.append(name, value.clone());
        }
    }
}

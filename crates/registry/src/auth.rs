//! Registry authentication: parses a challenge and obtains the matching credentials or token.

use crate::error::{RegistryError, RegistryResult};
use crate::http;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use std::collections::BTreeSet;

const CLIENT_ID: &str = "skep";
const TOKEN_BYTES_MAX: u64 = 1024 * 1024;

/// Credentials for one registry.
#[derive(Clone, Default)]
pub struct RegistryAuth {
    pub username: String,
    pub password: String,
    pub identity_token: String,
}

impl std::fmt::Debug for RegistryAuth {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RegistryAuth { .. }")
    }
}

/// The authentication scheme that a registry requires.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum AuthChallenge {
    Basic,
    Bearer { realm: String, service: Option<String>, scope: Option<String> },
}

/// The value of an `Authorization` header. Redacted in `Debug` output.
#[derive(Clone)]
pub(crate) struct AuthorizationHeader(pub(crate) String);

impl std::fmt::Debug for AuthorizationHeader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Authorization { .. }")
    }
}

/// Parses a `WWW-Authenticate` header. Returns `None` for an unsupported scheme.
pub(crate) fn parse_challenge(header: &str) -> Option<AuthChallenge> {
    let header = header.trim();
    let (scheme, rest) = header.split_once(' ').unwrap_or((header, ""));
    if scheme.eq_ignore_ascii_case("basic") {
        return Some(AuthChallenge::Basic);
    }
    if !scheme.eq_ignore_ascii_case("bearer") {
        return None;
    }
    let parameters = parse_challenge_params(rest);
    let find = |name: &str| {
        let found = parameters.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
        found.map(|(_, value)| value.clone()).filter(|value| !value.is_empty())
    };
    Some(AuthChallenge::Bearer { realm: find("realm")?, service: find("service"), scope: find("scope") })
}

/// Parses `key="value", key=value`. Quoted values may contain commas.
fn parse_challenge_params(text: &str) -> Vec<(String, String)> {
    let mut found = Vec::new();
    let mut rest = text;
    while let Some((key, after)) = rest.split_once('=') {
        let key = key.trim().trim_start_matches(',').trim().to_owned();
        let (value, after) = match after.trim_start().strip_prefix('"') {
            Some(quoted) => {
                let (value, after) = quoted.split_once('"').unwrap_or((quoted, ""));
                (value, after.split_once(',').map_or("", |(_, after)| after))
            }
            None => after.split_once(',').unwrap_or((after, "")),
        };
        found.push((key, value.trim().to_owned()));
        rest = after;
    }
    found
}

/// Merges the token scopes that this client needs (`own`) with those in the registry's challenge (`asked`). A token
/// with only the challenge's scopes might be rejected for a later upload. Such an upload could not be retried with a
/// new token, because its body can be sent only once.
fn merge_token_scopes(own: &str, asked: Option<&str>) -> Vec<String> {
    let mut wanted: Vec<(&str, BTreeSet<&str>)> = Vec::new();
    for scope in own.split(' ').chain(asked.unwrap_or_default().split(' ')).filter(|scope| !scope.is_empty()) {
        let (resource, actions) = scope.rsplit_once(':').unwrap_or((scope, ""));
        let actions = actions.split(',').filter(|action| !action.is_empty());
        match wanted.iter_mut().find(|(known, _)| *known == resource) {
            Some((_, known)) => known.extend(actions),
            None => wanted.push((resource, actions.collect())),
        }
    }
    let joined = |(resource, actions): (&str, BTreeSet<&str>)| {
        let actions: Vec<&str> = actions.into_iter().collect();
        if actions.is_empty() { resource.to_owned() } else { format!("{resource}:{}", actions.join(",")) }
    };
    wanted.into_iter().map(joined).collect()
}

/// Obtains the `Authorization` header for a challenge. `scope` is the access we need.
pub(crate) async fn answer_auth_challenge(
    http: &reqwest::Client,
    challenge: &AuthChallenge,
    scope: &str,
    auth: Option<&RegistryAuth>,
    may_be_plain: bool,
) -> RegistryResult<AuthorizationHeader> {
    let login = auth.filter(|auth| !auth.username.is_empty() || !auth.identity_token.is_empty());
    let AuthChallenge::Bearer { realm, service, scope: asked } = challenge else {
        let login = login.filter(|auth| !auth.username.is_empty());
        let login = login.ok_or_else(|| RegistryError::Denied("no basic auth credentials".to_owned()))?;
        return Ok(basic_authorization(login));
    };
    // A TLS registry must not be able to make us send the password in plain text.
    let is_fit = realm.starts_with("https://") || (may_be_plain && realm.starts_with("http://"));
    if !is_fit {
        return Err(RegistryError::Denied(format!("the registry's token server \"{realm}\" is not an https address")));
    }
    let scopes = merge_token_scopes(scope, asked.as_deref());
    let service = service.as_deref().unwrap_or_default();
    let request = match login {
        // OAuth takes all scopes in one parameter.
        Some(auth) if !auth.identity_token.is_empty() => http.post(realm).form(&[
            ("grant_type", "refresh_token"),
            ("service", service),
            ("scope", &scopes.join(" ")),
            ("client_id", CLIENT_ID),
            ("refresh_token", &auth.identity_token),
        ]),
        login => {
            let mut query = vec![("service", service)];
            query.extend(scopes.iter().map(|scope| ("scope", scope.as_str())));
            query.extend(login.map(|auth| ("account", auth.username.as_str())));
            let request = http.get(realm).query(&query);
            match login {
                Some(auth) => request.header(reqwest::header::AUTHORIZATION, basic_authorization(auth).0),
                None => request,
            }
        }
    };
    let response = http::send_with_timeout(request, realm).await?;
    let status = response.status().as_u16();
    let headers = response.headers().clone();
    let body = http::read_body(response, TOKEN_BYTES_MAX, realm).await?;
    if status != 200 {
        return Err(match RegistryError::from_response(status, &headers, &body) {
            RegistryError::Denied(text) if login.is_some() => RegistryError::BadCredentials(text),
            other => other,
        });
    }
    parse_token_response(&body).map(|token| AuthorizationHeader(format!("Bearer {token}")))
}

fn basic_authorization(auth: &RegistryAuth) -> AuthorizationHeader {
    AuthorizationHeader(format!("Basic {}", STANDARD.encode(format!("{}:{}", auth.username, auth.password))))
}

fn parse_token_response(body: &[u8]) -> RegistryResult<String> {
    #[derive(Deserialize)]
    struct TokenResponse {
        #[serde(default)]
        token: String,
        #[serde(default)]
        access_token: String,
    }
    let bad = || RegistryError::Denied("authorization server did not include a token in the response".to_owned());
    let tokens: TokenResponse = serde_json::from_slice(body).map_err(|_| bad())?;
    [tokens.token, tokens.access_token].into_iter().find(|token| !token.is_empty()).ok_or_else(bad)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(header: &str, expect: Option<(&str, Option<&str>, Option<&str>)>) {
        let expect = expect.map(|(realm, service, scope)| AuthChallenge::Bearer {
            realm: realm.to_owned(),
            service: service.map(str::to_owned),
            scope: scope.map(str::to_owned),
        });
        assert_eq!(parse_challenge(header), expect, "{header}");
    }

    #[test]
    fn challenges_are_read() {
        check(
            r#"Bearer realm="https://a/t",service="s",scope="repository:x:pull,push""#,
            Some(("https://a/t", Some("s"), Some("repository:x:pull,push"))),
        );
        check(r#"bearer Realm = "https://a?x=y" , service=plain"#, Some(("https://a?x=y", Some("plain"), None)));
        check("Bearer service=\"s\"", None);
        check("Negotiate", None);
        check("", None);
        check("Bearer realm=\"open", Some(("open", None, None)));
        assert_eq!(parse_challenge("Basic realm=\"x\""), Some(AuthChallenge::Basic));
    }

    #[test]
    fn one_token_is_for_all_that_a_push_does() {
        let check = |own: &str, asked: Option<&str>, expect: &[&str]| {
            assert_eq!(merge_token_scopes(own, asked), expect, "{asked:?}")
        };
        let push = "repository:a/b:pull,push";
        check(push, None, &[push]);
        check(push, Some("repository:a/b:pull"), &[push]);
        check(push, Some(""), &[push]);
        check(push, Some("repository:a/b:push,pull repository:c:pull"), &[push, "repository:c:pull"]);
        check("", None, &[]);
        check("", Some("registry:catalog:*"), &["registry:catalog:*"]);
        check("repository:h:5/a:pull", Some("odd"), &["repository:h:5/a:pull", "odd"]);
    }

    #[test]
    fn credentials_do_not_show() {
        let auth = RegistryAuth { username: "u".into(), password: "p".into(), ..Default::default() };
        assert_eq!(basic_authorization(&auth).0, "Basic dTpw");
        assert!(!format!("{:?}", basic_authorization(&auth)).contains("dTpw"));
    }
}

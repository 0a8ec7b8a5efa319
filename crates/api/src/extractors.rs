//! Axum extractors for path parameters, query strings and JSON bodies. They reject bad input with messages that a
//! client can show to its user.

use crate::case_insensitive_json::CaseInsensitiveJson;
use crate::error::ApiError;
use crate::filters::Filters;
use crate::request_rewriting::OversizedQueryString;
use axum::extract::{FromRequest, FromRequestParts, Path, Request};
use base64::Engine as _;
use base64::alphabet::URL_SAFE;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use chrono::{Local, NaiveDate, NaiveDateTime, TimeZone};
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use skep_image::RegistryAuth;
use skep_model::{Error, Result, Timestamp};
use std::collections::BTreeMap;

/// Maximum size of a JSON request body in bytes. This is ample, because even the largest swarm config takes less than 2
/// MiB in base64.
const JSON_BODY_MAX: usize = 4 << 20;
/// Maximum size in bytes of an `X-Registry-Auth` or `X-Registry-Config` header value.
const REGISTRY_AUTH_MAX: usize = 64 << 10;

/// Extracts the single name parameter from the request path.
pub(crate) struct NameParam(pub(crate) String);

impl<S: Send + Sync> FromRequestParts<S> for NameParam {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        match Path::<String>::from_request_parts(parts, state).await {
            Ok(Path(name)) => Ok(Self(name)),
            Err(error) => Err(Error::invalid(format!("malformed name in the path: {error}")).into()),
        }
    }
}

/// The decoded query string.
#[derive(Debug, Default)]
pub(crate) struct QueryParams(Vec<(String, String)>);

impl<S: Send + Sync> FromRequestParts<S> for QueryParams {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        let in_address = || parts.uri.query().unwrap_or_default();
        Ok(Self::parse(parts.extensions.get::<OversizedQueryString>().map_or_else(in_address, |long| &long.0)))
    }
}

impl QueryParams {
    pub(crate) fn parse(text: &str) -> Self {
        Self(url::form_urlencoded::parse(text.as_bytes()).into_owned().collect())
    }

    pub(crate) fn of_request(request: &Request) -> Self {
        let in_address = || request.uri().query().unwrap_or_default();
        Self::parse(request.extensions().get::<OversizedQueryString>().map_or_else(in_address, |long| &long.0))
    }

    pub(crate) fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(key, value)| (key.as_str(), value.as_str()))
    }

    /// Returns the first value of `key`, or an empty string if it is absent.
    pub(crate) fn get(&self, key: &str) -> &str {
        self.get_optional(key).unwrap_or_default()
    }

    /// Returns the first value of `key`, or `None` if it is absent or empty.
    pub(crate) fn get_nonempty(&self, key: &str) -> Option<&str> {
        self.get_optional(key).filter(|value| !value.is_empty())
    }

    fn get_optional(&self, key: &str) -> Option<&str> {
        self.0.iter().find(|(k, _)| k == key).map(|(_, v)| v.as_str())
    }

    pub(crate) fn get_all(&self, key: &str) -> Vec<String> {
        self.0.iter().filter(|(k, _)| k == key).map(|(_, v)| v.clone()).collect()
    }

    /// Parses a boolean parameter like Docker: it is true unless absent, empty, `0`, `no`, `false` or `none`.
    pub(crate) fn get_bool(&self, key: &str) -> bool {
        self.get_bool_or(key, false)
    }

    /// Like [`QueryParams::get_bool`], but returns `default` if the key is absent.
    pub(crate) fn get_bool_or(&self, key: &str, default: bool) -> bool {
        match self.get_optional(key) {
            None => default,
            Some(text) => !matches!(text.trim().to_ascii_lowercase().as_str(), "" | "0" | "no" | "false" | "none"),
        }
    }

    pub(crate) fn get_integer(&self, key: &str) -> Result<Option<i64>> {
        let Some(text) = self.get_nonempty(key) else { return Ok(None) };
        match text.parse() {
            Ok(number) => Ok(Some(number)),
            Err(_) => Err(Error::invalid(format!("invalid value for {key}: {text:?} is not a number"))),
        }
    }

    /// Parses the terminal size from the `h` and `w` parameters.
    pub(crate) fn terminal_size(&self) -> Result<(u16, u16)> {
        let side = |key: &str| {
            let text = self.get(key);
            text.parse::<u16>().map_err(|_| Error::invalid(format!("invalid resize {key}: {text:?}")))
        };
        Ok((side("h")?, side("w")?))
    }

    /// Parses a timestamp parameter such as `since` or `until`, given as Unix seconds with optional nanoseconds or as
    /// RFC 3339. Returns `None` if it is absent or 0.
    pub(crate) fn get_timestamp(&self, key: &str) -> Result<Option<Timestamp>> {
        let Some(text) = self.get_nonempty(key) else { return Ok(None) };
        match parse_time(text) {
            Some(at) if at.is_set() => Ok(Some(at)),
            Some(_) => Ok(None),
            None => Err(Error::invalid(format!("invalid value for {key}: {text:?} is not a time"))),
        }
    }

    /// Parses the `version` parameter: the object version that an update is based on.
    pub(crate) fn swarm_object_version(&self) -> Result<u64> {
        let text = self.get("version");
        text.parse().map_err(|_| Error::invalid(format!("invalid version {text:?}: a number is needed")))
    }

    /// Parses the `filters` parameter, rejecting keys that are not in `known`.
    pub(crate) fn parse_filters(&self, known: &[&str]) -> Result<Filters> {
        let filters = Filters::parse(self.get("filters"))?;
        filters.reject_unknown_keys(known)?;
        Ok(filters)
    }
}

/// Parses a Unix timestamp (`1500000000`, `1500000000.000000012`), RFC 3339, or a date with an optional time in the
/// host's time zone.
pub(crate) fn parse_time(text: &str) -> Option<Timestamp> {
    if let Some(at) = Timestamp::parse_rfc3339(text).or_else(|| parse_local_time(text)) {
        return Some(at);
    }
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    if fraction.len() > 9 || !fraction.chars().all(|c| c.is_ascii_digit()) {
        return None;
    }
    let seconds: i64 = seconds.parse().ok()?;
    let nanos: i64 = format!("{fraction:0<9}").parse().ok()?;
    seconds.checked_mul(1_000_000_000)?.checked_add(nanos).map(Timestamp)
}

fn parse_local_time(text: &str) -> Option<Timestamp> {
    let day = || NaiveDate::parse_from_str(text, "%Y-%m-%d").ok()?.and_hms_opt(0, 0, 0);
    let formats = ["%Y-%m-%dT%H:%M:%S%.f", "%Y-%m-%dT%H:%M"];
    let time = formats.iter().find_map(|format| NaiveDateTime::parse_from_str(text, format).ok()).or_else(day)?;
    let local = Local.from_local_datetime(&time).earliest()?;
    Some(Timestamp::from_chrono(local.to_utc()))
}

/// Extracts a required JSON body.
pub(crate) struct JsonBody<T>(pub(crate) T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for JsonBody<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, _: &S) -> Result<Self, ApiError> {
        let body = read_json_body(request).await?;
        if body.is_empty() {
            return Err(Error::invalid("invalid JSON: got EOF while reading request body").into());
        }
        Ok(Self(decode_json_body(&body)?))
    }
}

/// Extracts an optional JSON body, using the default value if it is absent.
pub(crate) struct OptionalJsonBody<T>(pub(crate) T);

impl<S: Send + Sync, T: DeserializeOwned + Default> FromRequest<S> for OptionalJsonBody<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, _: &S) -> Result<Self, ApiError> {
        let body = read_json_body(request).await?;
        // Some clients send `null` instead of an empty body.
        if body.is_empty() || body.trim_ascii() == b"null" {
            return Ok(Self(T::default()));
        }
        Ok(Self(decode_json_body(&body)?))
    }
}

/// Extracts a JSON array body. An absent body is an empty list.
pub(crate) struct JsonArrayBody<T>(pub(crate) Vec<T>);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for JsonArrayBody<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, _: &S) -> Result<Self, ApiError> {
        let body = read_json_body(request).await?;
        if body.is_empty() || body.trim_ascii() == b"null" {
            return Ok(Self(Vec::new()));
        }
        let list = serde_json::from_slice(&body);
        Ok(Self(
            list.map_err(|error| {
                Error::invalid(format!("invalid JSON: {}", redact_quoted_strings(&error.to_string())))
            })?,
        ))
    }
}

/// Returns a request's JSON body, and leaves it in the request for its handler.
pub(crate) async fn buffer_json_body(request: &mut Request) -> Result<bytes::Bytes> {
    let bytes = axum::body::to_bytes(std::mem::take(request.body_mut()), JSON_BODY_MAX).await;
    let bytes = bytes.map_err(|error| Error::invalid(format!("cannot read the request body: {error}")))?;
    *request.body_mut() = bytes.clone().into();
    Ok(bytes)
}

/// Decodes a JSON object. Error messages never quote the body, which may contain a secret.
pub(crate) fn decode_json_body<T: DeserializeOwned>(body: &[u8]) -> Result<T> {
    // Parse in two steps, so that type errors name the field instead of a byte offset.
    let value: serde_json::Value = serde_json::from_slice(body).map_err(|e| {
        Error::invalid(format!("invalid JSON: syntax error at line {} column {}", e.line(), e.column()))
    })?;
    if !value.is_object() {
        return Err(Error::invalid("invalid JSON: an object is needed"));
    }
    T::deserialize(CaseInsensitiveJson(value))
        .map_err(|e| Error::invalid(format!("invalid JSON: {}", redact_quoted_strings(&e.to_string()))))
}

/// Removes quoted string values from a serde error message, because they may be secret.
fn redact_quoted_strings(message: &str) -> String {
    match (message.find("string \""), message.find(", expected")) {
        (Some(start), Some(end)) if start < end => format!("{}string{}", &message[..start], &message[end..]),
        _ => message.chars().take(400).collect(),
    }
}

async fn read_json_body(request: Request) -> Result<bytes::Bytes> {
    let declared = request.headers().get(CONTENT_TYPE).map(|v| v.to_str().unwrap_or_default().to_owned());
    let body = read_body_with_limit(request, JSON_BODY_MAX).await?;
    let media_type = declared.as_deref().unwrap_or_default().split(';').next().unwrap_or_default().trim();
    if !body.is_empty() && !media_type.eq_ignore_ascii_case("application/json") {
        return Err(Error::invalid(format!(
            "unsupported Content-Type header ({media_type}): must be 'application/json'"
        )));
    }
    Ok(body)
}

async fn read_body_with_limit(request: Request, bytes_max: usize) -> Result<bytes::Bytes> {
    match Limited::new(request.into_body(), bytes_max).collect().await {
        Ok(collected) => Ok(collected.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => {
            Err(Error::invalid(format!("request body is larger than {bytes_max} bytes")))
        }
        Err(error) => Err(Error::invalid(format!("cannot read the request body: {error}"))),
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RegistryAuthHeader {
    username: Option<String>,
    password: Option<String>,
    auth: Option<String>,
    identitytoken: Option<String>,
}

impl RegistryAuthHeader {
    fn into_registry_auth(self) -> Option<RegistryAuth> {
        let mut username = self.username.unwrap_or_default();
        let mut password = self.password.unwrap_or_default();
        if let Some((user, pass)) = self.auth.as_deref().and_then(decode_basic_auth)
            && username.is_empty()
        {
            username = user;
            password = pass;
        }
        let identity_token = self.identitytoken.unwrap_or_default();
        let given = !username.is_empty() || !password.is_empty() || !identity_token.is_empty();
        given.then_some(RegistryAuth { username, password, identity_token })
    }
}

fn decode_basic_auth(text: &str) -> Option<(String, String)> {
    let bytes = base64::engine::general_purpose::STANDARD.decode(text).ok()?;
    let text = String::from_utf8(bytes).ok()?;
    text.split_once(':').map(|(user, pass)| (user.to_owned(), pass.to_owned()))
}

/// Reads credentials from `X-Registry-Auth`. Like Docker, returns `None` for a malformed header: many clients send
/// `null` or garbage when they have no credentials, and the registry reports an error if it needs them.
pub(crate) fn parse_registry_auth_header(headers: &http::HeaderMap) -> Option<RegistryAuth> {
    let json = decode_base64_header(headers, "X-Registry-Auth").ok()??;
    serde_json::from_slice::<RegistryAuthHeader>(&json).ok()?.into_registry_auth()
}

/// Reads credentials by registry host from `X-Registry-Config`. A malformed header counts as empty, because the Go SDK
/// sends `null` for no credentials.
pub(crate) fn parse_registry_config_header(headers: &http::HeaderMap) -> BTreeMap<String, RegistryAuth> {
    let json = decode_base64_header(headers, "X-Registry-Config").ok().flatten().unwrap_or_default();
    let all: Option<BTreeMap<String, RegistryAuthHeader>> = serde_json::from_slice(&json).unwrap_or_default();
    let known = |(host, header): (String, RegistryAuthHeader)| header.into_registry_auth().map(|auth| (host, auth));
    all.unwrap_or_default().into_iter().filter_map(known).collect()
}

fn decode_base64_header(headers: &http::HeaderMap, name: &str) -> Result<Option<Vec<u8>>> {
    /// A base64 decoder that accepts input with or without padding, because clients send both.
    const LENIENT: GeneralPurpose = GeneralPurpose::new(
        &URL_SAFE,
        GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
    );
    let Some(text) = headers.get(name) else { return Ok(None) };
    if text.is_empty() {
        return Ok(None);
    }
    if text.len() > REGISTRY_AUTH_MAX {
        return Err(Error::invalid(format!("invalid {name} header: too long")));
    }
    // Standard base64 differs from the URL form in two characters only.
    let normal: Vec<u8> = text
        .as_bytes()
        .iter()
        .map(|byte| match byte {
            b'+' => b'-',
            b'/' => b'_',
            other => *other,
        })
        .collect();
    match LENIENT.decode(normal) {
        Ok(json) => Ok(Some(json)),
        Err(_) => Err(Error::invalid(format!("invalid {name} header: not base64"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_are_read_like_the_daemon_does() {
        let query = QueryParams::parse("a=1&b=0&c=true&d=False&e=&f=yes&g");
        for (key, value) in [("a", true), ("b", false), ("c", true), ("d", false), ("e", false), ("f", true)] {
            assert_eq!(query.get_bool(key), value, "{key}");
        }
        assert!(!query.get_bool("g") && !query.get_bool("absent") && query.get_bool_or("absent", true));
    }

    #[test]
    fn times() {
        assert_eq!(parse_time("1500000000"), Some(Timestamp(1_500_000_000_000_000_000)));
        assert_eq!(parse_time("1500000000.5"), Some(Timestamp(1_500_000_000_500_000_000)));
        assert_eq!(parse_time("1500000000.000000012"), Some(Timestamp(1_500_000_000_000_000_012)));
        assert_eq!(parse_time("2017-07-14T02:40:00Z"), Some(Timestamp(1_500_000_000_000_000_000)));
        let day = parse_time("2020-01-01").unwrap();
        assert_eq!([parse_time("2020-01-01T00:00"), parse_time("2020-01-01T00:00:00")], [Some(day); 2]);
        for bad in ["", "x", "1.x", "2020-13-01", "1.0000000000", "99999999999999999999"] {
            assert_eq!(parse_time(bad), None, "{bad}");
        }
    }

    #[test]
    fn registry_credentials_are_read_padded_or_not() {
        use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
        let json = r#"{"username":"u>?","password":"p~~","serveraddress":"r"}"#;
        for text in [STANDARD.encode(json), URL_SAFE_NO_PAD.encode(json)] {
            let mut headers = http::HeaderMap::new();
            headers.insert("X-Registry-Auth", text.parse().unwrap());
            let auth = parse_registry_auth_header(&headers).unwrap();
            assert_eq!((auth.username.as_str(), auth.password.as_str()), ("u>?", "p~~"));
        }
        let mut headers = http::HeaderMap::new();
        assert!(parse_registry_auth_header(&headers).is_none());
        for nothing in [&URL_SAFE_NO_PAD.encode("{}"), &STANDARD.encode("null"), "!!", ""] {
            headers.insert("X-Registry-Auth", nothing.parse().unwrap());
            assert!(parse_registry_auth_header(&headers).is_none(), "{nothing}");
        }
    }

    #[test]
    fn decode_errors_never_repeat_a_value() {
        #[derive(Deserialize)]
        struct Body {
            #[expect(dead_code, reason = "only its type matters")]
            number: u32,
        }
        let message = decode_json_body::<Body>(br#"{"number":"hunter2"}"#).err().unwrap().message;
        assert!(message.starts_with("invalid JSON: ") && !message.contains("hunter2"), "{message}");
        assert!(
            decode_json_body::<Body>(b"[1]").is_err()
                && decode_json_body::<Body>(b"{").is_err()
                && decode_json_body::<Body>(b"null").is_err()
        );
    }

    #[test]
    fn a_build_without_credentials_says_so_in_many_ways() {
        for text in ["null", "{}", "", "rubbish", "[]"] {
            let encoded = base64::engine::general_purpose::URL_SAFE.encode(text);
            let headers = [("x-registry-config".parse().unwrap(), encoded.parse().unwrap())].into_iter().collect();
            assert!(parse_registry_config_header(&headers).is_empty(), "{text}");
        }
        let one = base64::engine::general_purpose::URL_SAFE.encode(r#"{"r:5000": {"username": "a", "password": "b"}}"#);
        let headers = [("x-registry-config".parse().unwrap(), one.parse().unwrap())].into_iter().collect();
        assert_eq!(parse_registry_config_header(&headers)["r:5000"].username, "a");
    }
}

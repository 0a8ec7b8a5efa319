//! Checks the objects that the settings of HTTPS routes name: htpasswd files, error pages and authentication services.

use crate::labels::lookup::setting_values;
use crate::labels::references::{find_referenced_config, find_referenced_secret, find_referenced_service};
use crate::labels::routes::parse_auth_endpoint;
use crate::store::Store;
use skep_model::feature_level::FeatureLevel;
use skep_model::route_labels::{BASIC_AUTH, ERROR_PAGE, FORWARD_AUTH, SECRET};
use skep_model::route_settings::parse_htpasswd;
use skep_model::secret::{Config, Secret};
use skep_model::service::Service;

/// Each route carries its error page to every node whenever a task changes.
const ERROR_PAGE_BYTES_MAX: usize = 256 * 1024;

/// Whether some route sends its requests to `service` for authentication.
pub(crate) fn is_auth_service(store: &Store, service: &Service) -> bool {
    // This runs for each change of a task, so the cheapest test comes first.
    let mut users = store.services().filter(|user| user.level >= FeatureLevel::ROUTE_SETTINGS && !user.pending_delete);
    users.any(|user| {
        let mut endpoints = setting_values(&user.spec.labels, FORWARD_AUTH).filter_map(parse_auth_endpoint);
        endpoints.any(|it| find_referenced_service(store, user, it.service).is_some_and(|it| it.id == service.id))
    })
}

/// Checks the content of the secrets and configs that a service's routes name.
///
/// An authentication service may be missing, because the services of a stack are created in any order.
pub(crate) fn validate_route_references(store: &Store, user: &Service) -> Result<(), String> {
    let secrets =
        |setting| setting_values(&user.spec.labels, setting).filter_map(|it| find_referenced_secret(store, user, it));
    for secret in secrets(SECRET) {
        crate::labels::proxy::require_certificate_and_key(&secret.spec.name, &secret.spec.data)?;
    }
    for secret in secrets(BASIC_AUTH) {
        require_htpasswd(&secret.spec.name, &secret.spec.data)?;
    }
    for name in setting_values(&user.spec.labels, ERROR_PAGE) {
        let config = find_referenced_config(store, user, name).ok_or_else(|| format!("config not found: {name}"))?;
        require_error_page(name, &config.spec.data)?;
    }
    Ok(())
}

/// Checks that new content for `secret` suits the proxies that use it.
pub(crate) fn validate_new_secret_content(store: &Store, secret: &Secret, data: &[u8]) -> Result<(), String> {
    let names_it = |user: &Service| {
        setting_values(&user.spec.labels, BASIC_AUTH)
            .any(|name| find_referenced_secret(store, user, name).is_some_and(|named| named.id == secret.id))
    };
    if store.services().any(|service| !service.pending_delete && names_it(service)) {
        require_htpasswd(&secret.spec.name, data)?;
    }
    if crate::labels::proxy::default_certificate(store).is_some_and(|default| default.id == secret.id) {
        crate::labels::proxy::require_certificate_and_key(&secret.spec.name, data)?;
    }
    Ok(())
}

/// Returns a service that has `config` as an error page.
pub(crate) fn service_with_error_page<'a>(store: &'a Store, config: &Config) -> Option<&'a Service> {
    let names_it = |user: &Service| {
        setting_values(&user.spec.labels, ERROR_PAGE)
            .any(|name| find_referenced_config(store, user, name).is_some_and(|named| named.id == config.id))
    };
    store.services().map(|service| &**service).find(|it| !it.pending_delete && names_it(it))
}

fn require_htpasswd(secret_name: &str, data: &[u8]) -> Result<(), String> {
    parse_htpasswd(data).map(drop).map_err(|reason| {
        format!("secret {secret_name} is not an htpasswd file: {reason}; make each line with htpasswd -nB USER")
    })
}

pub(crate) fn require_error_page(config_name: &str, data: &[u8]) -> Result<(), String> {
    if data.len() <= ERROR_PAGE_BYTES_MAX && std::str::from_utf8(data).is_ok() {
        return Ok(());
    }
    Err(format!("config {config_name} is an error page, and must be HTML in UTF-8 of at most 256 KiB"))
}

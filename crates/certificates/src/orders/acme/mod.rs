//! Orders a certificate through ACME (RFC 8555). Every ingress node's proxy can answer the HTTP-01 and TLS-ALPN-01
//! challenges, so the CA may reach any of them.

mod account;
mod renewal_info;
mod transport;

pub(super) use renewal_info::fetch_renewal_info;

use super::{dns, responders};
use crate::details::CertificateDetails;
use crate::dns_provider::PROPAGATION_TIMEOUT_MAX;
use crate::hosts::Challenge;
use crate::orders::context::OrderContext;
use instant_acme::{
    Account, AuthorizationStatus, CertificateIdentifier, ChallengeType, Identifier, KeyAuthorization, NewOrder, Order,
    OrderStatus, Problem, RetryPolicy,
};
use rcgen::{CertificateParams, CustomExtension, DistinguishedName, KeyPair};
use skep_identity::root_cause_message;
use skep_jobs::TROUBLE_LENGTH_MAX;
use skep_manager::control::InternalSecretChange;
use skep_model::certificate_orders::schedule::{OrderFailure, OrderStage};
use skep_model::https_routing::challenge_secret_name;
use skep_model::secret::SecretSpec;
use skep_model::{Error, Result};
use std::time::Duration;
use tokio::time::timeout;
use transport::Transport;

/// Timeout for the CA's validation, and separately for its signing.
const STEP_TIMEOUT: Duration = Duration::from_secs(90);
/// Timeout for an order, not counting the propagation of a TXT record.
const ORDER_TIMEOUT: Duration = Duration::from_secs(300);

pub(super) struct IssuedCertificate {
    /// The chain and its new private key.
    pub(super) pem: String,
    pub(super) details: CertificateDetails,
}

/// Orders a certificate for `host`, and removes the challenge's response afterwards. `replaced` is the present one.
pub(super) async fn order_certificate(
    context: &OrderContext,
    host: &str,
    challenge: &Challenge,
    replaced: Option<&CertificateDetails>,
) -> Result<IssuedCertificate, OrderFailure> {
    let failure = |error: Error, stage, retry_after| {
        let message = error.message.replace(char::is_control, " ").chars().take(TROUBLE_LENGTH_MAX).collect();
        OrderFailure { message, stage, retry_after }
    };
    let transport = Transport::new(&context.acme).map_err(|error| failure(error, OrderStage::NoOrder, None))?;
    let txt_record_lock = context.locks.txt_record(host).await;
    let (_alone, time_limit) = match challenge {
        Challenge::Dns(_) => (Some(txt_record_lock.lock().await), ORDER_TIMEOUT + PROPAGATION_TIMEOUT_MAX),
        Challenge::Http | Challenge::TlsAlpn => (None, ORDER_TIMEOUT),
    };
    let mut attempt = Attempt { context, host, challenge, transport, stage: OrderStage::NoOrder };
    let outcome = timeout(time_limit, Box::pin(attempt.run(replaced))).await;
    match challenge {
        Challenge::Http => {}
        Challenge::Dns(_) => Box::pin(dns::remove_txt_record(context, host)).await,
        Challenge::TlsAlpn => remove_challenge_certificate(context, host)
            .await
            .unwrap_or_else(|error| tracing::warn!(host, %error, "cannot remove the certificate of a challenge")),
    }
    outcome.unwrap_or_else(|_| Err(Error::unavailable("no response in time"))).map_err(|error| {
        let retry_after = attempt.transport.throttle().map(|throttle| throttle.scope(host));
        // Later errors are about the name, and the URL would crowd them out of a table's column.
        let error = if attempt.stage == OrderStage::NoOrder { error.context(&context.acme.directory) } else { error };
        failure(error, attempt.stage, retry_after)
    })
}

pub(super) async fn remove_challenge_certificate(context: &OrderContext, host: &str) -> Result<()> {
    let removal = || vec![InternalSecretChange::Remove(challenge_secret_name(host))];
    Box::pin(context.control.change_internal_secrets(|_| Ok(((), removal())))).await
}

struct Attempt<'a> {
    context: &'a OrderContext,
    host: &'a str,
    challenge: &'a Challenge,
    transport: Transport,
    stage: OrderStage,
}

impl Attempt<'_> {
    async fn run(&mut self, replaced: Option<&CertificateDetails>) -> Result<IssuedCertificate> {
        let mut account = account::load_or_create(self.context, &self.transport, None).await?;
        let mut placed = self.place_order(&account, replaced).await;
        if placed.as_ref().is_err_and(account::is_lost) {
            account = account::load_or_create(self.context, &self.transport, Some(&account)).await?;
            placed = self.place_order(&account, None).await;
        }
        let mut order = placed.map_err(acme_error)?;
        self.stage = OrderStage::Ordered;
        self.answer_challenges(&account, &mut order).await?;
        self.wait_for_validation(&mut order).await?;
        self.stage = OrderStage::Ordered;
        self.finalize(&mut order).await
    }

    async fn place_order(
        &self,
        account: &Account,
        replaced: Option<&CertificateDetails>,
    ) -> Result<Order, instant_acme::Error> {
        let names = [Identifier::Dns(self.host.to_owned())];
        if let Some(old) = replaced.filter(|old| !old.authority_key_id.is_empty()) {
            let id = CertificateIdentifier {
                authority_key_identifier: old.authority_key_id.as_str().into(),
                serial: old.serial.as_str().into(),
            };
            // The CA may not support `replaces`, or refuse it because of another account or an earlier replacement.
            match account.new_order(&NewOrder::new(&names).replaces(id)).await {
                Err(error) if !account::is_lost(&error) => tracing::debug!(%error, "ordering without `replaces`"),
                placed => return placed,
            }
        }
        account.new_order(&NewOrder::new(&names)).await
    }

    async fn answer_challenges(&mut self, account: &Account, order: &mut Order) -> Result<()> {
        let kind = match self.challenge {
            Challenge::Http => ChallengeType::Http01,
            Challenge::TlsAlpn => ChallengeType::TlsAlpn01,
            Challenge::Dns(_) => ChallengeType::Dns01,
        };
        let not_offered = || Error::unavailable(format!("it offers no {} challenge", self.challenge.name()));
        let mut authorizations = order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization.map_err(acme_error)?;
            if authorization.status == AuthorizationStatus::Pending {
                let mut offered = authorization.challenge(kind.clone()).ok_or_else(not_offered)?;
                self.publish_response(account, &offered.key_authorization()).await?;
                self.stage = OrderStage::Validating;
                // A fast CA reports a failed validation already in this response.
                offered.set_ready().await.map_err(|error| match error {
                    instant_acme::Error::Api(_) => self.validation_error(&acme_error(error).message),
                    error => acme_error(error),
                })?;
            }
        }
        Ok(())
    }

    /// Returns once the CA can find the response to the challenge.
    async fn publish_response(&self, account: &Account, response: &KeyAuthorization) -> Result<()> {
        let Self { context, host, .. } = *self;
        match self.challenge {
            Challenge::Http => {
                responders::wait_for_http_responders(context, host, account.key_thumbprint()).await;
                Ok(())
            }
            Challenge::Dns(provider) => {
                Box::pin(dns::publish_txt_record(context, host, provider, response.dns_value())).await
            }
            Challenge::TlsAlpn => {
                let key = KeyPair::generate().map_err(rcgen_error)?;
                let mut params = CertificateParams::new([host.to_owned()]).map_err(rcgen_error)?;
                params.custom_extensions = vec![CustomExtension::new_acme_identifier(response.digest().as_ref())];
                let certificate = params.self_signed(&key).map_err(rcgen_error)?;
                let data = (certificate.pem() + &key.serialize_pem()).into();
                let secret = SecretSpec { name: challenge_secret_name(host), data, ..SecretSpec::default() };
                context.control.put_internal_secret(secret).await?;
                responders::wait_for_tls_alpn_responders(context, host, certificate.der().clone()).await
            }
        }
    }

    async fn wait_for_validation(&self, order: &mut Order) -> Result<()> {
        let reason = match order.poll_ready(&RetryPolicy::new().timeout(STEP_TIMEOUT)).await {
            Ok(OrderStatus::Ready) => return Ok(()),
            Ok(status) => format!("the order is {status:?}"),
            Err(error) => acme_error(error).message,
        };
        // The challenge has more error detail than the order.
        let mut detail = None;
        if let Some(Ok(mut authorization)) = order.authorizations().next().await
            && let Ok(state) = authorization.refresh().await
        {
            detail = state.challenges.iter().find_map(|challenge| challenge.error.as_ref()?.detail.clone());
        }
        Err(self.validation_error(&detail.unwrap_or(reason)))
    }

    fn validation_error(&self, reason: &str) -> Error {
        let advice = match self.challenge {
            Challenge::Http => "the name must lead to port 80 of a node",
            Challenge::TlsAlpn => "the name must lead to port 443 of a node, with nothing in front that ends TLS",
            Challenge::Dns(_) => "the DNS provider must serve the zone that the CA sees",
        };
        Error::unavailable(format!("{reason}; {advice}"))
    }

    async fn finalize(&self, order: &mut Order) -> Result<IssuedCertificate> {
        let key = KeyPair::generate().map_err(rcgen_error)?;
        let mut subject = CertificateParams::new([self.host.to_owned()]).map_err(rcgen_error)?;
        subject.distinguished_name = DistinguishedName::new();
        let request = subject.serialize_request(&key).map_err(rcgen_error)?;
        order.finalize_csr(request.der()).await.map_err(acme_error)?;
        let chain = order.poll_certificate(&RetryPolicy::new().timeout(STEP_TIMEOUT)).await.map_err(acme_error)?;
        let pem = format!("{}\n{}", chain.trim_end(), key.serialize_pem());
        let details = CertificateDetails::from_chain_and_key(pem.as_bytes());
        let details = details.map_err(|error| error.context("the issued certificate cannot be used"))?;
        Ok(IssuedCertificate { pem, details })
    }
}

fn acme_error(error: instant_acme::Error) -> Error {
    match error {
        instant_acme::Error::Api(Problem { detail: Some(detail), subproblems, .. }) if subproblems.is_empty() => {
            Error::unavailable(detail)
        }
        error => Error::unavailable(root_cause_message(&error)),
    }
}

fn rcgen_error(error: rcgen::Error) -> Error {
    Error::internal(error.to_string())
}

//! Orders a certificate through ACME (RFC 8555). Every ingress node's proxy can answer the HTTP-01 and TLS-ALPN-01
//! challenges, so the CA may reach any of them.

mod account;
mod open_order;
mod renewal_info;
mod transport;

pub(super) use renewal_info::fetch_renewal_info;

use super::{dns, responders};
use crate::details::CertificateDetails;
use crate::dns_provider::PROPAGATION_TIMEOUT_MAX;
use crate::hosts::Challenge;
use crate::orders::context::OrderContext;
use instant_acme::{
    Account, AuthorizationStatus, CertificateIdentifier, ChallengeStatus, ChallengeType, Identifier, KeyAuthorization,
    NewOrder, Order, OrderStatus, Problem,
};
use rcgen::{CertificateParams, CustomExtension, DistinguishedName, KeyPair};
use skep_http_client::failure_reason;
use skep_jobs::TROUBLE_LENGTH_MAX;
use skep_manager::control::InternalSecretChange;
use skep_model::certificate_orders::schedule::{OrderFailure, OrderStage};
use skep_model::https_routing::challenge_secret_name;
use skep_model::secret::SecretSpec;
use skep_model::{Error, Result};
use skep_recurring::Backoff;
use std::time::Duration;
use tokio::time::timeout;
use transport::Transport;

/// Timeout for an attempt, not counting the propagation of a TXT record. The next attempt goes on with the same order.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVALS: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(4));
/// How many polls in a row may fail before the attempt ends.
const FAILED_POLLS_MAX: u32 = 8;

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
        Challenge::Dns(_) => (Some(txt_record_lock.lock().await), ATTEMPT_TIMEOUT + PROPAGATION_TIMEOUT_MAX * 2),
        Challenge::Http | Challenge::TlsAlpn => (None, ATTEMPT_TIMEOUT),
    };
    let mut attempt = Attempt { context, host, challenge, transport, stage: OrderStage::NoOrder, is_refused: false };
    let outcome = timeout(time_limit, Box::pin(attempt.run(replaced))).await;
    if attempt.is_refused {
        open_order::remove(context, host).await;
    }
    match challenge {
        Challenge::Http => {}
        Challenge::Dns(_) => Box::pin(dns::remove_txt_record(context, host)).await,
        Challenge::TlsAlpn => remove_challenge_certificate(context, host)
            .await
            .unwrap_or_else(|error| tracing::warn!(host, %error, "cannot remove the certificate of a challenge")),
    }
    let undecided = |_| Err(Error::unavailable("the CA has not decided yet; the next attempt asks for the same order"));
    outcome.unwrap_or_else(undecided).map_err(|error| {
        let retry_after = attempt.transport.throttle().map(|throttle| throttle.scope(host));
        // Later errors are about the name, and the URL would crowd them out of a table's column.
        let error = if attempt.stage == OrderStage::NoOrder { error.context(&context.acme.directory) } else { error };
        failure(error, attempt.stage, retry_after)
    })
}

/// Whether an earlier attempt has left an order on which the CA has not decided.
pub(super) fn has_open_order(context: &OrderContext, host: &str, challenge: &Challenge) -> bool {
    open_order::load(context, host, challenge).is_some()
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
    /// Whether the order can no longer yield a certificate.
    is_refused: bool,
}

impl Attempt<'_> {
    async fn run(&mut self, replaced: Option<&CertificateDetails>) -> Result<IssuedCertificate> {
        let mut account = account::load_or_create(self.context, &self.transport, None).await?;
        let (mut order, key) = match self.resume_order(&account).await? {
            Some(open) => open,
            None => self.begin_order(&mut account, replaced).await?,
        };
        self.stage = OrderStage::Ordered;
        if order.state().status == OrderStatus::Pending {
            self.answer_challenges(&account, &mut order).await?;
            self.wait_for_validation(&mut order).await?;
        }
        self.finalize(&mut order, &key).await
    }

    /// Returns the order of an earlier attempt with its key, if the CA still has it.
    async fn resume_order(&self, account: &Account) -> Result<Option<(Order, KeyPair)>> {
        let Some((url, key)) = open_order::load(self.context, self.host, self.challenge) else { return Ok(None) };
        match account.order(url).await {
            Ok(mut order) => Ok((order.state().status != OrderStatus::Invalid).then_some((order, key))),
            Err(instant_acme::Error::Api(problem)) => {
                tracing::debug!(%problem, "an earlier order is gone");
                Ok(None)
            }
            Err(error) => Err(acme_error(error)),
        }
    }

    async fn begin_order(
        &mut self,
        account: &mut Account,
        replaced: Option<&CertificateDetails>,
    ) -> Result<(Order, KeyPair)> {
        let mut placed = self.place_order(account, replaced).await;
        if placed.as_ref().is_err_and(account::is_lost) {
            *account = account::load_or_create(self.context, &self.transport, Some(account)).await?;
            placed = self.place_order(account, None).await;
        }
        let order = placed.map_err(acme_error)?;
        self.stage = OrderStage::Ordered;
        let key = KeyPair::generate().map_err(rcgen_error)?;
        open_order::save(self.context, self.host, self.challenge, order.url(), &key).await?;
        Ok((order, key))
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
        let name = self.challenge.name();
        let not_offered = || Error::unavailable(format!("it offers no {name} challenge"));
        let mut authorizations = order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization.map_err(|error| self.note_error(error))?;
            if authorization.status == AuthorizationStatus::Pending {
                let mut offered = authorization.challenge(kind.clone()).ok_or_else(not_offered)?;
                self.publish_response(account, &offered.key_authorization()).await?;
                if offered.status != ChallengeStatus::Pending {
                    continue;
                }
                // A fast CA reports a failed validation already in this response.
                offered.set_ready().await.map_err(|error| match error {
                    instant_acme::Error::Api(_) => self.fail_validation(&acme_error(error).message),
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

    async fn wait_for_validation(&mut self, order: &mut Order) -> Result<()> {
        self.poll_while(order, OrderStatus::Pending).await?;
        if order.state().status != OrderStatus::Invalid {
            return Ok(());
        }
        let reason = reason_of_invalid(order);
        // The challenge has more error detail than the order.
        let mut detail = None;
        if let Some(Ok(mut authorization)) = order.authorizations().next().await
            && let Ok(state) = authorization.refresh().await
        {
            detail = state.challenges.iter().find_map(|challenge| challenge.error.as_ref()?.detail.clone());
        }
        Err(self.fail_validation(&detail.unwrap_or(reason)))
    }

    /// The library's own polling doubles its pause without a limit, and ends at the first error.
    async fn poll_while(&mut self, order: &mut Order, status: OrderStatus) -> Result<()> {
        let mut intervals = POLL_INTERVALS;
        let mut failures = 0;
        while order.state().status == status {
            tokio::time::sleep(intervals.next_delay().max(self.transport.poll_delay())).await;
            match order.refresh().await {
                Ok(_) => failures = 0,
                Err(instant_acme::Error::Other(error))
                    if failures < FAILED_POLLS_MAX && self.transport.throttle().is_none() =>
                {
                    tracing::debug!(%error, "cannot read the state of an order");
                    failures += 1;
                }
                Err(error) => return Err(self.note_error(error)),
            }
        }
        Ok(())
    }

    /// A problem that the CA names ends the order. The transport reports server errors and limits as other errors.
    fn note_error(&mut self, error: instant_acme::Error) -> Error {
        self.is_refused |= matches!(error, instant_acme::Error::Api(_));
        acme_error(error)
    }

    fn fail_validation(&mut self, reason: &str) -> Error {
        self.stage = OrderStage::Validating;
        self.is_refused = true;
        let advice = match self.challenge {
            Challenge::Http => "the name must lead to port 80 of a node",
            Challenge::TlsAlpn => "the name must lead to port 443 of a node, with nothing in front that ends TLS",
            Challenge::Dns(_) => "the DNS provider must serve the zone that the CA sees",
        };
        Error::unavailable(format!("{reason}; {advice}"))
    }

    async fn finalize(&mut self, order: &mut Order, key: &KeyPair) -> Result<IssuedCertificate> {
        if order.state().status == OrderStatus::Ready {
            let mut subject = CertificateParams::new([self.host.to_owned()]).map_err(rcgen_error)?;
            subject.distinguished_name = DistinguishedName::new();
            let request = subject.serialize_request(key).map_err(rcgen_error)?;
            order.finalize_csr(request.der()).await.map_err(|error| self.note_error(error))?;
            self.poll_while(order, OrderStatus::Ready).await?;
        }
        self.poll_while(order, OrderStatus::Processing).await?;
        if order.state().status == OrderStatus::Invalid {
            self.is_refused = true;
            return Err(Error::unavailable(reason_of_invalid(order)));
        }
        let chain = order.certificate().await.map_err(|error| self.note_error(error))?.unwrap_or_default();
        let pem = format!("{}\n{}", chain.trim_end(), key.serialize_pem());
        let details = CertificateDetails::from_chain_and_key(pem.as_bytes());
        // A maintenance page says nothing about the certificate.
        self.is_refused = details.is_err() && chain.contains("-----BEGIN CERTIFICATE-----");
        let details = details.map_err(|error| error.context("the issued certificate cannot be used"))?;
        Ok(IssuedCertificate { pem, details })
    }
}

fn reason_of_invalid(order: &mut Order) -> String {
    let problem = order.state().error.clone().map(instant_acme::Error::Api);
    problem.map_or_else(|| "the order is invalid".to_owned(), |problem| acme_error(problem).message)
}

fn acme_error(error: instant_acme::Error) -> Error {
    match error {
        instant_acme::Error::Api(Problem { detail: Some(detail), subproblems, .. }) if subproblems.is_empty() => {
            Error::unavailable(detail)
        }
        error => Error::unavailable(failure_reason(&error)),
    }
}

fn rcgen_error(error: rcgen::Error) -> Error {
    Error::internal(error.to_string())
}

//! The job that keeps one host's ACME certificate valid. All that limits its orders is in the store, so a new leader
//! goes on where the last one stopped.

use super::acme::{self, IssuedCertificate};
use super::decision::{Decision, NameCheck, decide};
use super::name_check::check_name;
use crate::acme_settings::AcmeSettings;
use crate::details::CertificateDetails;
use crate::hosts::Challenge;
use crate::orders::context::OrderContext;
use crate::records::{read_limits, read_record, update_record};
use crate::renewal_time::{renewal_time, usual_renewal_time};
use crate::{DIRECTORY_LABEL, EXPIRY_LABEL};
use skep_jobs::TICK;
use skep_model::certificate_orders::pacing::{AccountLimits, Priority};
use skep_model::certificate_orders::schedule::{
    Hold, OrderFailure, OrderRecord, OrderStage, RetryAfter, SuggestedRenewal,
};
use skep_model::https_routing::certificate_secret_name;
use skep_model::secret::SecretSpec;
use skep_model::{Result, Timestamp};
use skep_os::now;
use skep_recurring::Backoff;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The intervals at which a name is checked while its order waits.
const CHECK_INTERVALS: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(60));
/// How often the outcome of an order is offered to the store. A certificate that is lost counts against the CA's
/// limits.
const STORE_TRIES_MAX: u32 = 30;

/// Orders a certificate for `host` whenever it has none from the configured CA, its renewal is due, or a user asks.
pub async fn keep_certificate_renewed(context: &OrderContext, host: &str, challenge: &Challenge) {
    let mut job = Renewal {
        context,
        host,
        challenge,
        certificate: None,
        check: None,
        check_intervals: CHECK_INTERVALS,
        next_renewal_info_at: Timestamp::NEVER,
    };
    loop {
        if let Err(error) = Box::pin(job.step()).await {
            tracing::debug!(%error, "cannot store the state of an order");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

struct Renewal<'a> {
    context: &'a OrderContext,
    host: &'a str,
    challenge: &'a Challenge,
    /// The present certificate, with the version of the secret that it was read from.
    certificate: Option<(u64, CertificateDetails)>,
    /// The last check of the name, with the time until which it holds.
    check: Option<(NameCheck, Timestamp)>,
    check_intervals: Backoff,
    next_renewal_info_at: Timestamp,
}

impl Renewal<'_> {
    async fn step(&mut self) -> Result<()> {
        let (record, limits) = self.read();
        if record.is_ordering || record.unused_since.is_set() {
            return self.resume().await;
        }
        let certificate = self.present_certificate();
        // A user's request ends with its first attempt, but its order goes on.
        let is_wanted = record.is_requested || acme::has_open_order(self.context, self.host, self.challenge);
        match certificate.as_ref().filter(|present| !is_wanted && now() < renewal_time(&record, present)) {
            // A requested order has failed, or a manager of an older version has renewed the certificate.
            Some(_)
                if record.hold.is_some()
                    || (!record.error.is_empty() && now() > record.backoff_until.max(record.retry_after)) =>
            {
                self.update(None, |record, _| record.forget_failures()).await
            }
            Some(present) if now() >= self.next_renewal_info_at.max(record.embargo(&limits).0) => {
                self.refresh_renewal_info(present).await
            }
            Some(_) => Ok(()),
            None => self.order_if_allowed(record.is_requested, certificate.as_ref()).await,
        }
    }

    fn read(&self) -> (OrderRecord, AccountLimits) {
        let mut record = read_record(&self.context.control, self.host);
        let mut limits = read_limits(&self.context.control);
        apply_settings(&mut record, &mut limits, &self.context.acme);
        (record, limits)
    }

    async fn update<T>(
        &self,
        certificate: Option<&SecretSpec>,
        change: impl Fn(&mut OrderRecord, &mut AccountLimits) -> T,
    ) -> Result<T> {
        let _alone = self.context.locks.records.lock().await;
        let with_settings = |record: &mut OrderRecord, limits: &mut AccountLimits| {
            apply_settings(record, limits, &self.context.acme);
            change(record, limits)
        };
        update_record(&self.context.control, self.host, certificate, with_settings).await
    }

    /// Takes over from an attempt that was interrupted, or from a time in which the host had no route.
    async fn resume(&self) -> Result<()> {
        acme::remove_challenge_certificate(self.context, self.host).await?;
        let reset = |record: &mut OrderRecord, _: &mut AccountLimits| {
            record.is_ordering = false;
            if std::mem::take(&mut record.unused_since).is_set() {
                record.forget_failures();
            }
        };
        self.update(None, reset).await
    }

    /// Returns the host's certificate, if it is from the configured CA.
    fn present_certificate(&mut self) -> Option<CertificateDetails> {
        let secret = self.context.control.unredacted_secret(&certificate_secret_name(self.host), None);
        let secret = secret.filter(|one| one.spec.labels.get(DIRECTORY_LABEL) == Some(&self.context.acme.directory))?;
        if self.certificate.as_ref().is_none_or(|(version, _)| *version != secret.meta.version) {
            // An unreadable certificate is replaced like a missing one.
            let details = CertificateDetails::from_chain(&secret.spec.data).ok()?;
            self.certificate = Some((secret.meta.version, details));
            self.next_renewal_info_at = Timestamp::NEVER;
        }
        self.certificate.as_ref().map(|(_, details)| details.clone())
    }

    async fn refresh_renewal_info(&mut self, certificate: &CertificateDetails) -> Result<()> {
        let Ok(_permit) = self.context.locks.lookups.try_acquire() else { return Ok(()) };
        let info = acme::fetch_renewal_info(&self.context.acme, certificate).await;
        if let Some(at) = info.renew_at {
            let suggested = SuggestedRenewal { serial: certificate.serial.clone(), at, ..Default::default() };
            self.update(None, |record, _| record.suggested_renewal = Some(suggested.clone())).await?;
        }
        self.next_renewal_info_at = info.ask_again_at;
        Ok(())
    }

    async fn order_if_allowed(&mut self, is_requested: bool, replaced: Option<&CertificateDetails>) -> Result<()> {
        let Some(check) = self.current_check(is_requested).await else { return Ok(()) };
        let decide_now =
            |record: &OrderRecord, limits: &AccountLimits| decide(record, limits, &check, replaced.is_some(), now());
        let (record, limits) = self.read();
        let locks = &self.context.locks;
        let permits = match decide_now(&record, &limits) {
            Decision::Wait(hold) if hold == record.hold => return Ok(()),
            Decision::Order(..) if record.is_requested => None,
            Decision::Order(Priority::Normal, _) => Some(&locks.orders),
            Decision::Order(..) => Some(&locks.doubtful_orders),
            Decision::Wait(_) | Decision::Refuse(_) => None,
        };
        let Ok(_permit) = permits.map(tokio::sync::Semaphore::try_acquire).transpose() else { return Ok(()) };
        // Another host may have taken the last token since the decision above.
        let apply = |record: &mut OrderRecord, limits: &mut AccountLimits| {
            let decision = decide_now(record, limits);
            match &decision {
                Decision::Wait(hold) => record.hold.clone_from(hold),
                Decision::Refuse(reason) => record.finish_request(reason),
                Decision::Order(priority, conditions) => {
                    record.begin_attempt(conditions, now());
                    limits.take_tokens(*priority, now());
                }
            }
            (decision, record.is_requested)
        };
        match self.update(None, apply).await? {
            (Decision::Order(priority, _), is_requested) => {
                self.check = None;
                self.check_intervals.reset();
                let outcome =
                    Box::pin(acme::order_certificate(self.context, self.host, self.challenge, replaced)).await;
                self.store_outcome(&outcome, priority, is_requested, replaced).await
            }
            (Decision::Wait(Some(Hold::Blocked(reason))), _) => {
                tracing::debug!(reason, "the certificate is not ordered");
                Ok(())
            }
            (Decision::Wait(_) | Decision::Refuse(_), _) => Ok(()),
        }
    }

    /// Returns a recent check of the name, or `None` while too many others are in progress.
    async fn current_check(&mut self, is_requested: bool) -> Option<NameCheck> {
        if is_requested || self.check.as_ref().is_none_or(|(_, until)| now() >= *until) {
            let permit = self.context.locks.lookups.try_acquire();
            if permit.is_err() && !is_requested {
                return None;
            }
            let check = check_name(self.context, self.host, self.challenge).await;
            self.check = Some((check, now().saturating_add(self.check_intervals.next_delay())));
        }
        self.check.as_ref().map(|(check, _)| check.clone())
    }

    async fn store_outcome(
        &self,
        outcome: &Result<IssuedCertificate, OrderFailure>,
        priority: Priority,
        was_requested: bool,
        replaced: Option<&CertificateDetails>,
    ) -> Result<()> {
        let secret = outcome.as_ref().ok().map(|issued| self.certificate_secret(issued));
        let finish = |record: &mut OrderRecord, limits: &mut AccountLimits| match outcome {
            // An earlier try was committed after all.
            _ if !record.is_ordering => {}
            Ok(issued) => {
                record.record_success(replaced.map(usual_renewal_time), now());
                // With a wrong clock, each new certificate is due at once.
                if renewal_time(record, &issued.details) <= now() {
                    record.backoff_until = now().saturating_add(issued.details.lifetime() / 10);
                }
                limits.return_doubtful_token(priority);
            }
            Err(failure) => {
                record.record_failure(failure, now());
                // A request that came during the attempt gets its own, because the user may have removed the cause.
                if was_requested {
                    record.finish_request(&failure.message);
                }
                if failure.stage == OrderStage::NoOrder {
                    limits.return_all_tokens(priority);
                }
                if let Some(RetryAfter::Account(until)) = failure.retry_after {
                    limits.retry_after = limits.retry_after.max(until);
                    limits.retry_reason.clone_from(&failure.message);
                }
            }
        };
        let mut tries = 1;
        while let Err(error) = self.update(secret.as_ref(), finish).await {
            if tries == STORE_TRIES_MAX {
                return Err(error);
            }
            tries += 1;
            tokio::time::sleep(TICK).await;
        }
        if let Ok(issued) = outcome {
            let expiry = issued.details.not_after.to_rfc3339();
            tracing::info!(host = self.host, expiry, "a host has a new certificate");
        }
        Ok(())
    }

    fn certificate_secret(&self, issued: &IssuedCertificate) -> SecretSpec {
        let labels = [
            (DIRECTORY_LABEL.to_owned(), self.context.acme.directory.clone()),
            (EXPIRY_LABEL.to_owned(), issued.details.not_after.to_rfc3339()),
        ];
        let name = certificate_secret_name(self.host);
        SecretSpec { name, labels: labels.into(), data: issued.pem.clone().into(), ..SecretSpec::default() }
    }
}

/// Drops what was recorded about another CA.
fn apply_settings(record: &mut OrderRecord, limits: &mut AccountLimits, settings: &AcmeSettings) {
    if record.directory != settings.directory {
        *record = OrderRecord {
            directory: settings.directory.clone(),
            is_ordering: record.is_ordering,
            is_requested: record.is_requested,
            finished_requests: record.finished_requests,
            txt_record: record.txt_record.take(),
            unused_since: record.unused_since,
            ..OrderRecord::default()
        };
    }
    if limits.directory != settings.directory {
        *limits = AccountLimits { directory: settings.directory.clone(), ..AccountLimits::default() };
    }
    limits.order_limit = settings.order_limit;
}

//! Limits the number of responses that are being compressed. The others are sent as they are.

use super::limits::ENCODER_BYTES;
use super::request_claim::RequestClaim;
use skep_os::lock_ignoring_poison as lock;
use std::sync::Arc;

/// Encoders may take this part of the memory.
const MEMORY_DIVISOR: usize = 3;

/// The right to one encoder, until it is dropped.
pub(crate) struct EncoderSlot(Arc<RequestClaim>);

impl EncoderSlot {
    /// A client gets no more slots than stay free, which leaves some for the next client.
    pub(crate) fn take(claim: &Arc<RequestClaim>) -> Option<Self> {
        let budget = claim.budget();
        let slots = budget.limits.memory / MEMORY_DIVISOR / ENCODER_BYTES;
        let mut encoders = lock(&budget.encoders);
        let free = slots - encoders.values().sum::<usize>();
        let own = encoders.get(&claim.client).copied().unwrap_or(0);
        if own >= free {
            drop(encoders);
            let cause = format!("{} held {own} of its {slots} encoders, and {free} were free", claim.client);
            budget.notices.record(None, "sent responses uncompressed", cause, 1);
            return None;
        }
        encoders.insert(claim.client, own + 1);
        drop(encoders);
        lock(&claim.state).fixed_bytes += ENCODER_BYTES;
        budget.record_growth(ENCODER_BYTES);
        Some(Self(claim.clone()))
    }
}

impl Drop for EncoderSlot {
    fn drop(&mut self) {
        let claim = &self.0;
        lock(&claim.state).fixed_bytes -= ENCODER_BYTES;
        let mut encoders = lock(&claim.budget().encoders);
        if let Some(own @ 2..) = encoders.remove(&claim.client) {
            encoders.insert(claim.client, own - 1);
        }
    }
}

//! Asks the control plane for the changes that wait for its next batch, before a first use.

use super::RelayState;
use crate::wire::Request;
use ikada_first_use::REPORT_TYPE;

/// The control plane sends every change at once to a proxy that reports more assignments than this.
const MAX_BATCHED: usize = 1000;

/// The reports of one stream that ask for an answer.
#[derive(Default)]
pub struct FlushRequests {
    last_nonce: u64,
    /// The last one has no answer.
    is_open: bool,
    /// A first use has waited in vain, and no answer has arrived since.
    is_overdue: bool,
}

impl RelayState {
    /// Whether the control plane may be late with what a first use needs.
    pub(super) fn may_be_batched(&self) -> bool {
        let envoy = self.endpoints.envoy.as_ref();
        let uses_few = envoy.is_none_or(|envoy| envoy.subscribed.len() <= MAX_BATCHED);
        self.can_report() && (uses_few || !self.announced.is_empty())
    }

    /// Returns the request to send, if there is a reason to ask.
    pub(crate) fn ask_for_batch(&mut self) -> Option<Request> {
        let report = self.may_be_batched().then(|| self.report())?;
        let flushes = &mut self.upstream.as_mut()?.flushes;
        flushes.last_nonce += 1;
        flushes.is_open = true;
        Some(Request {
            type_url: REPORT_TYPE.to_owned(),
            nonce: flushes.last_nonce.to_string(),
            report: Some(report),
            ..Request::default()
        })
    }

    pub(super) fn on_batch_answer(&mut self, nonce: &str) {
        if let Some(upstream) = &mut self.upstream {
            upstream.flushes.is_open &= nonce.parse() != Ok(upstream.flushes.last_nonce);
            upstream.flushes.is_overdue = false;
        }
    }

    pub(super) fn has_open_flush(&self) -> bool {
        self.upstream
            .iter()
            .any(|upstream| upstream.flushes.is_open)
    }

    /// Whether a first use is to wait for the control plane.
    pub fn awaits_batch(&self) -> bool {
        let mut flushes = self.upstream.iter().map(|upstream| &upstream.flushes);
        flushes.any(|flushes| flushes.is_open && !flushes.is_overdue)
    }

    /// Lets no first use wait for the control plane until that has answered.
    pub(crate) fn give_up_batch(&mut self) {
        if let Some(upstream) = &mut self.upstream {
            upstream.flushes.is_overdue = upstream.flushes.is_open;
        }
    }
}

//! Reserves memory for the resources that a batch changes. The router has reserved only what the
//! text of the request and the check of one resource take.

use crate::base::{call::Call, error::ApiError};
use ikada_request_budget::{
    Charge, WorkError,
    cost::{self, PREPAID_BYTES},
};
use ikada_shares::Holder;

/// The least that is reserved at a time, in bytes.
const STEP_BYTES: usize = 8 << 20;

/// The share of the request budget for what a batch changes. Dropping it gives that back.
#[derive(Default)]
pub struct ChangeCharge {
    /// The estimate of all changed resources, and of the largest, in bytes.
    total: usize,
    largest: usize,
    /// The bytes of `charges`.
    reserved: usize,
    charges: Vec<Charge>,
}

impl ChangeCharge {
    /// Counts a changed resource with this text.
    ///
    /// # Errors
    /// The changes exceed the node's budget, or other requests have it.
    pub(super) async fn add(&mut self, call: &Call, text: &str) -> Result<(), ApiError> {
        let bytes = cost::of_kept_resource(text);
        self.total += bytes;
        self.largest = self.largest.max(bytes);
        let needed = (self.total - self.largest).saturating_sub(PREPAID_BYTES);
        if needed <= self.reserved {
            return Ok(());
        }

        // Otherwise the request would wait for its own reservations.
        let step = (needed - self.reserved).max(STEP_BYTES);
        let cost = call.reserved_bytes + self.reserved + step;
        let budget = call.state.load.budget();
        if cost > budget {
            return Err(WorkError::OverBudget { cost, budget }.into());
        }

        // One request may exceed a share, but the pool would take this for its tenant's second.
        let holder = match Holder::current() {
            Holder::Tenant(name) => Holder::Unconfined(name),
            holder => holder,
        };
        let charge = holder.scope(call.state.load.reserve(step)).await?;
        self.charges.extend(charge);
        self.reserved += step;
        Ok(())
    }
}

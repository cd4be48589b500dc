//! Reserves memory for the resources that a batch changes. The router has reserved only what the
//! text of the request and the check of one resource take.

use crate::base::{call::Call, error::ApiError};
use ikada_request_budget::{
    Charge, WorkError,
    cost::{self, PREPAID_BYTES},
};
use ikada_shares::{Holder, Permit, Pool};

/// The least that is reserved at a time, in bytes.
const STEP_BYTES: usize = 8 << 20;

/// The batches that may exceed their tenant's share.
static EXEMPTIONS: Pool = Pool::per_tenant(1);

/// The share of the request budget for what a batch changes. Dropping it gives that back.
#[derive(Default)]
pub struct ChangeCharge {
    /// The estimate of all changed resources, and of the largest, in bytes.
    total: usize,
    largest: usize,
    /// The bytes of `charges`.
    reserved: usize,
    charges: Vec<Charge>,
    exemption: Option<Permit>,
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

        let holder = self.holder_for(Holder::current());
        let charge = holder.scope(call.state.load.reserve(step)).await?;
        self.charges.extend(charge);
        self.reserved += step;
        Ok(())
    }

    /// One request may exceed a share, but the pool would take a further step for its tenant's
    /// second request. So one batch of each tenant reserves outside the share.
    fn holder_for(&mut self, caller: Holder) -> Holder {
        if self.exemption.is_none() {
            self.exemption = EXEMPTIONS.try_acquire(caller.clone()).ok();
        }

        match caller {
            Holder::Tenant(name) if self.exemption.is_some() => Holder::Unconfined(name),
            caller => caller,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_batch_of_a_tenant_exceeds_its_share() {
        let tenant = || Holder::Tenant("a team with two batches".into());
        let mut first = ChangeCharge::default();
        let mut second = ChangeCharge::default();

        assert_ne!(first.holder_for(tenant()), tenant());
        assert_eq!(second.holder_for(tenant()), tenant());
        assert_ne!(first.holder_for(tenant()), tenant());

        drop(first);
        assert_ne!(second.holder_for(tenant()), tenant());
    }
}

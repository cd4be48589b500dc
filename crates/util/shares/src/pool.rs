//! A semaphore that knows who holds its permits.

use crate::{
    Holder,
    ledger::{Ledger, Sizes},
};
use parking_lot::Mutex;
use std::sync::{Arc, OnceLock};
use tokio::sync::oneshot;

/// Something of which a node has a fixed amount.
///
/// - A tenant holds at most its share, which is a quarter of the capacity by default.
/// - Administrators can always hold a quarter of the capacity, and so can the node. These reserves
///   come on top of what others hold, so they cost a lone caller nothing.
/// - Holders that wait take turns, however many requests each has.
#[derive(Debug)]
pub struct Pool {
    sizes: Sizes,
    ledger: OnceLock<Arc<Mutex<Ledger>>>,
}

/// Why a pool has no room for a holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Full {
    /// The holder has its whole share, which has this size.
    #[error("you have {0} already, which is the share of one user")]
    Share(usize),
    /// The whole capacity, which has this size, is in use.
    #[error("this node has {0} already, which is its limit")]
    Pool(usize),
}

/// A part of a pool. Dropping it gives that part back.
#[derive(Debug)]
pub struct Permit {
    ledger: Arc<Mutex<Ledger>>,
    holder: Holder,
    amount: usize,
    /// Its place in the queue, if it has had to wait.
    ticket: Option<u64>,
}

impl Pool {
    /// A pool with the default share.
    pub const fn new(capacity: usize) -> Pool {
        Pool::with_share(capacity, capacity.div_ceil(4))
    }

    /// A pool of which one tenant may hold `share`.
    pub const fn with_share(capacity: usize, share: usize) -> Pool {
        Pool {
            sizes: Sizes {
                capacity,
                share,
                reserve: capacity.div_ceil(4),
            },
            ledger: OnceLock::new(),
        }
    }

    /// A pool that limits only each tenant. It stands before a limit that does not know the tenant,
    /// such as one in another process.
    pub const fn per_tenant(share: usize) -> Pool {
        Pool::with_share(usize::MAX / 4, share)
    }

    fn ledger(&self) -> &Arc<Mutex<Ledger>> {
        self.ledger
            .get_or_init(|| Arc::new(Mutex::new(Ledger::new(self.sizes))))
    }

    fn permit(&self, holder: Holder, amount: usize, ticket: Option<u64>) -> Permit {
        Permit {
            ledger: self.ledger().clone(),
            holder,
            amount,
            ticket,
        }
    }

    /// What a holder holds, plus one for each of its requests that waits.
    pub fn demand(&self, holder: &Holder) -> usize {
        self.ledger().lock().demand(holder)
    }

    /// Takes one unit without waiting.
    ///
    /// # Errors
    /// The pool has no room for this holder.
    pub fn try_acquire(&self, holder: Holder) -> Result<Permit, Full> {
        self.ledger().lock().take(&holder, 1)?;
        Ok(self.permit(holder, 1, None))
    }

    /// Waits for one unit. A future that is dropped leaves the queue.
    pub async fn acquire(&self, holder: Holder) -> Permit {
        self.acquire_many(holder, 1).await
    }

    /// Waits for this many units, or for the whole capacity if that is less.
    pub async fn acquire_many(&self, holder: Holder, amount: usize) -> Permit {
        let amount = amount.min(self.sizes.capacity);
        let (waker, granted) = oneshot::channel();
        let ticket = {
            let mut ledger = self.ledger().lock();
            let must_wait = ledger.take(&holder, amount).is_err();
            must_wait.then(|| ledger.enqueue(&holder, amount, waker))
        };
        let permit = self.permit(holder, amount, ticket);
        if ticket.is_some() {
            // The ledger closes the channel when it grants the request.
            let _ = granted.await;
        }
        permit
    }
}

impl Permit {
    /// Raises the permit to this many units, if the pool has room for them now.
    pub fn try_raise_to(&mut self, amount: usize) -> bool {
        let missing = amount.saturating_sub(self.amount);
        let has_room = missing == 0 || self.ledger.lock().take(&self.holder, missing).is_ok();
        if has_room {
            self.amount += missing;
        }
        has_room
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.ledger
            .lock()
            .release(&self.holder, self.amount, self.ticket);
    }
}

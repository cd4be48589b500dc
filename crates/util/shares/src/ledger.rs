//! Who holds how much of one pool, and whose request is granted next.

use crate::{Full, Holder};
use std::collections::{BTreeMap, VecDeque};
use tokio::sync::oneshot;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Sizes {
    pub(crate) capacity: usize,
    pub(crate) share: usize,
    pub(crate) reserve: usize,
}

#[derive(Debug)]
struct Request {
    amount: usize,
    /// Dropping it wakes the task that waits.
    _waker: oneshot::Sender<()>,
}

#[derive(Debug, Default)]
struct Account {
    held: usize,
    /// The requests that wait, by their tickets.
    waiting: BTreeMap<u64, Request>,
}

#[derive(Debug)]
pub(crate) struct Ledger {
    sizes: Sizes,
    held: usize,
    held_by_administrators: usize,
    /// A holder has an account only while it holds something or waits.
    accounts: BTreeMap<Holder, Account>,
    /// The holders that wait, in the order of their turns.
    turns: VecDeque<Holder>,
    last_ticket: u64,
}

impl Ledger {
    pub(crate) fn new(sizes: Sizes) -> Ledger {
        Ledger {
            sizes,
            held: 0,
            held_by_administrators: 0,
            accounts: BTreeMap::new(),
            turns: VecDeque::new(),
            last_ticket: 0,
        }
    }

    /// What a holder holds, plus one for each of its requests that waits.
    pub(crate) fn demand(&self, holder: &Holder) -> usize {
        self.accounts
            .get(holder)
            .map_or(0, |account| account.held + account.waiting.len())
    }

    /// Takes an amount that is free now.
    pub(crate) fn take(&mut self, holder: &Holder, amount: usize) -> Result<(), Full> {
        let is_promised = self.turns.iter().any(|earlier| {
            self.next_amount(earlier)
                .is_some_and(|wanted| earlier == holder || self.is_in_share(earlier, wanted))
        });
        self.check(holder, amount, is_promised)?;
        self.add(holder, amount);
        Ok(())
    }

    /// Queues a request that [`Ledger::take`] has rejected, and returns its ticket.
    pub(crate) fn enqueue(
        &mut self,
        holder: &Holder,
        amount: usize,
        waker: oneshot::Sender<()>,
    ) -> u64 {
        self.last_ticket += 1;
        let account = self.accounts.entry(holder.clone()).or_default();
        if account.waiting.is_empty() {
            self.turns.push_back(holder.clone());
        }
        let request = Request {
            amount,
            _waker: waker,
        };
        account.waiting.insert(self.last_ticket, request);
        self.last_ticket
    }

    /// Gives an amount back, or withdraws its request if that still waits.
    pub(crate) fn release(&mut self, holder: &Holder, amount: usize, ticket: Option<u64>) {
        let Some(account) = self.accounts.get_mut(holder) else {
            return;
        };
        let was_held = ticket.is_none_or(|ticket| account.waiting.remove(&ticket).is_none());
        if was_held {
            account.held -= amount;
            self.held -= amount;
            if matches!(holder, Holder::Administrator(_)) {
                self.held_by_administrators -= amount;
            }
        }
        let waits = !account.waiting.is_empty();
        if account.held == 0 && !waits {
            self.accounts.remove(holder);
        }
        if was_held || !waits {
            self.end_turn(holder);
        }
        self.grant_waiting();
    }

    fn held_by(&self, holder: &Holder) -> usize {
        self.accounts.get(holder).map_or(0, |account| account.held)
    }

    fn next_amount(&self, holder: &Holder) -> Option<usize> {
        let (_, request) = self.accounts.get(holder)?.waiting.first_key_value()?;
        Some(request.amount)
    }

    /// A tenant's only request may be larger than its share, or it could never be served.
    fn is_in_share(&self, holder: &Holder, amount: usize) -> bool {
        let held = self.held_by(holder);
        !matches!(holder, Holder::Tenant(_)) || held == 0 || held + amount <= self.sizes.share
    }

    /// `is_promised` means that an earlier request waits for the free capacity. Small requests
    /// could otherwise keep a large one waiting for ever.
    fn check(&self, holder: &Holder, amount: usize, is_promised: bool) -> Result<(), Full> {
        let Sizes {
            capacity,
            share,
            reserve,
        } = self.sizes;
        if !self.is_in_share(holder, amount) {
            return Err(Full::Share(share));
        }
        let is_reserved = match holder {
            Holder::Node => self.held_by(holder) + amount <= reserve,
            Holder::Administrator(_) => self.held_by_administrators + amount <= reserve,
            Holder::Unconfined(_) | Holder::Tenant(_) => false,
        };
        if is_reserved || (!is_promised && self.held + amount <= capacity) {
            Ok(())
        } else {
            Err(Full::Pool(capacity))
        }
    }

    fn add(&mut self, holder: &Holder, amount: usize) {
        self.accounts.entry(holder.clone()).or_default().held += amount;
        self.held += amount;
        if matches!(holder, Holder::Administrator(_)) {
            self.held_by_administrators += amount;
        }
    }

    fn end_turn(&mut self, holder: &Holder) {
        self.turns.retain(|other| other != holder);
        if self.next_amount(holder).is_some() {
            self.turns.push_back(holder.clone());
        }
    }

    /// The first holder whose oldest request can be granted.
    fn next_turn(&self) -> Option<Holder> {
        let mut is_promised = false;
        for holder in &self.turns {
            match self.check(holder, self.next_amount(holder)?, is_promised) {
                Ok(()) => return Some(holder.clone()),
                Err(Full::Pool(_)) => is_promised = true,
                Err(Full::Share(_)) => {}
            }
        }
        None
    }

    fn grant_waiting(&mut self) {
        while let Some(holder) = self.next_turn() {
            let account = self.accounts.get_mut(&holder);
            if let Some((_, request)) = account.and_then(|account| account.waiting.pop_first()) {
                self.add(&holder, request.amount);
            }
            self.end_turn(&holder);
        }
    }
}

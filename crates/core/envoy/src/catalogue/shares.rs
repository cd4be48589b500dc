//! Keeps one writer's policies from filling the catalogue, which every sidecar holds.
//!
//! The rows of each policy are charged to accounts. The policies of an account that exceeds its
//! share get no rows, and the node generates their services within each proxy's budget.

use super::{
    names,
    units::{Output, Unit},
};
use ikada_first_use::catalogue::EVERY_SERVICE;
use ikada_model::Resource;
use ikada_policy::{budget::Limits, writer::Writer};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// An account may have this part of the bytes of a proxy's budget.
const SHARES: usize = 8;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Account {
    Writer(Writer),
    /// The policies for the calls to one service, which may all be its owner's.
    Service(String),
    /// The policies of one audience for the calls to every service.
    Audience(u64),
}

/// What one policy costs.
#[derive(Default)]
pub(super) struct Charge {
    accounts: BTreeSet<Account>,
    bytes: usize,
}

#[derive(Default)]
struct Balance {
    bytes: usize,
    policies: BTreeSet<Arc<Unit>>,
}

#[derive(Default)]
pub(super) struct Shares {
    balances: BTreeMap<Account, Balance>,
    charges: BTreeMap<Arc<Unit>, Charge>,
}

impl Charge {
    /// `output` has all rows of the policy. Those that reach only its own namespace are free.
    pub(super) fn of(policy: &Resource, output: &Output) -> Charge {
        let notes = output.notes.policy.as_deref();
        let Some(notes) = notes.filter(|_| super::audiences::scope(policy).is_none()) else {
            return Charge::default();
        };

        // A name without its namespace is shared with the services of other teams.
        let targets = || notes.targets.iter();
        let shared = BTreeSet::from_iter(targets().filter_map(|it| names::without_namespace(it)));
        let own = targets().filter(|service| !shared.contains(service.as_str()));
        let of_targets = own.map(|service| match service.as_str() {
            EVERY_SERVICE => Account::Audience(notes.audience),
            _ => Account::Service(service.clone()),
        });
        let writer = Writer::of_shared_policy(policy).map(Account::Writer);
        let values = output.rows.iter().filter_map(|(_, row)| row.value.as_ref());
        Charge {
            accounts: of_targets.chain(writer).collect(),
            bytes: values.map(|value| value.len()).sum(),
        }
    }
}

impl Shares {
    /// Replaces the charge of a policy. Returns the other policies of each account that has begun
    /// or ceased to exceed its share.
    pub(super) fn charge(
        &mut self,
        unit: &Arc<Unit>,
        new: Charge,
        budget: Limits,
    ) -> Vec<Arc<Unit>> {
        let old = self.charges.remove(unit).unwrap_or_default();
        let mut affected = Vec::new();
        for account in old.accounts.union(&new.accounts) {
            let balance = self.balances.entry(account.clone()).or_default();
            let was_exceeded = balance.exceeds(budget);
            if balance.policies.remove(unit) {
                balance.bytes -= old.bytes;
            }
            let others = balance.policies.len();
            let is_charged = new.accounts.contains(account);
            balance.bytes += if is_charged { new.bytes } else { 0 };
            if balance.exceeds(budget) != was_exceeded {
                affected.extend(balance.policies.iter().cloned());
            }

            if is_charged {
                balance.policies.insert(unit.clone());
            } else if others == 0 {
                self.balances.remove(account);
            }
        }

        if !new.accounts.is_empty() {
            self.charges.insert(unit.clone(), new);
        }
        affected
    }

    /// Whether an account of this policy exceeds its share.
    pub(super) fn is_exceeded(&self, unit: &Unit, budget: Limits) -> bool {
        let accounts = self
            .charges
            .get(unit)
            .into_iter()
            .flat_map(|it| &it.accounts);
        let mut balances = accounts.filter_map(|account| self.balances.get(account));
        balances.any(|balance| balance.exceeds(budget))
    }
}

impl Balance {
    fn exceeds(&self, budget: Limits) -> bool {
        self.bytes > budget.bytes / SHARES
    }
}

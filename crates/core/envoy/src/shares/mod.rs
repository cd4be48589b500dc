//! Keeps one writer from spending the generation budget of everybody's proxies.
//!
//! A proxy that fits its budget gets everything, and pays nothing for this module. One that does
//! not fit is generated again without what exceeds a share of the budget: `policies` finds the
//! writers whose policies are too large to merge, and `survey` measures each destination. A writer
//! within its share never loses anything, so the proxy can still fail.
//!
//! An outbound that is left out keeps a listener which closes its connections, and a writer's
//! policies are left out only together with its destinations. On a gateway, its own hosts fail.

pub(crate) mod policies;
mod survey;

pub(crate) use survey::{Payer, Survey};

use crate::context::{GenerateError, ProxyContext};
use ikada_model::Resource;
use ikada_policy::{
    budget::{self, Limit, Limits, WHOLE_LOAD},
    writer::{Omission, Writer},
};
use serde_json::{Value, json};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// A budget has this many shares.
const SHARES: usize = 4;
/// The load that each writer, and each destination without one, can rely on.
const SHARE: usize = WHOLE_LOAD / SHARES;
/// A writer that exceeds its share keeps the first of these loads with which the proxy fits.
const ALLOWANCES: [usize; 2] = [SHARE, SHARE / 8];
/// A proxy reports this many omissions.
const MAX_OMISSIONS: usize = 8;

/// The writers whose policies and destinations are all left out.
pub(crate) type Suspended = BTreeMap<Writer, Suspension>;

#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct Suspension {
    omission: Omission,
    /// The host names of a gateway that no other writer has, by the name of their route.
    hosts: BTreeMap<Arc<str>, BTreeSet<String>>,
}

fn divided(limits: Limits, parts: usize) -> Limits {
    Limits {
        bytes: limits.bytes / parts,
        steps: limits.steps / parts,
    }
}

/// The terms of one attempt to generate a proxy that has exceeded its budget.
pub(crate) struct Shares {
    allowance: usize,
    /// The proxy's own namespace loses only the destinations that exceed a share alone.
    own: Option<Writer>,
    pub(crate) suspended: Arc<Suspended>,
    omissions: RefCell<Vec<Omission>>,
}

impl Shares {
    pub(crate) fn leaves_out(&self, policy: &Resource) -> bool {
        Writer::of_shared_policy(policy).is_some_and(|writer| self.suspended.contains_key(&writer))
    }

    /// Returns the conf that replaces a route which is left out of a gateway. It has no backend, so
    /// the requests for its hosts fail, and do not go to the wildcard of another writer.
    pub(crate) fn stand_in(&self, route: &Resource) -> Option<Arc<Value>> {
        let suspension = self.suspended.get(&Writer::of_shared_policy(route)?)?;
        let hostnames = suspension.hosts.get(route.name())?;
        let everything = json!({"path": {"type": "PathPrefix", "value": "/"}});
        let rules = json!([{"matches": [everything], "default": {}}]);
        Some(Arc::new(json!({"hostnames": hostnames, "rules": rules})))
    }

    /// Chooses the destinations that are left out, and records them for the proxy's insight.
    pub(crate) fn close(&self, survey: &Survey) -> Closed {
        let mut services = BTreeSet::new();
        for account in &survey.overdrawn {
            let excess = match &account.writer {
                Some(writer) if self.suspended.contains_key(writer) => continue,
                Some(writer) if Some(writer) != self.own.as_ref() => account.beyond(self.allowance),
                _ => account.oversized(),
            };
            services.extend(excess.iter().map(|entry| entry.service.clone()));
            self.omissions.borrow_mut().extend(account.omission(excess));
        }
        Closed {
            services,
            writers: self.suspended.keys().cloned().collect(),
        }
    }
}

/// The destinations that are left out of a proxy.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Closed {
    services: BTreeSet<Arc<str>>,
    writers: BTreeSet<Writer>,
}

impl Closed {
    pub(crate) fn is_empty(&self) -> bool {
        self.services.is_empty() && self.writers.is_empty()
    }

    pub(crate) fn contains(&self, payer: &Payer) -> bool {
        let is_suspended = |writer: &Writer| self.writers.contains(writer);
        self.services.contains(&payer.service) || payer.writer.as_ref().is_some_and(is_suspended)
    }
}

/// Generates a proxy within its budget, and returns what was left out for that.
pub(crate) fn fit<T>(
    context: &ProxyContext<'_>,
    suspend: impl FnOnce() -> Suspended,
    mut generate: impl FnMut(Option<&Shares>) -> Result<T, GenerateError>,
) -> (Result<T, GenerateError>, Vec<Omission>) {
    let limits = context.settings.budget;
    let exceeded = match budget::run(limits, || generate(None)) {
        Ok(result) => return (result, Vec::new()),
        Err(exceeded) => exceeded,
    };
    if exceeded.limit != Limit::Depth {
        let own = Writer::of(context.dataplane);
        let mut suspended = suspend();
        suspended.retain(|writer, _| Some(writer) != own.as_ref());
        let suspended = Arc::new(suspended);
        for allowance in ALLOWANCES {
            let shares = Shares {
                allowance,
                own: own.clone(),
                suspended: suspended.clone(),
                omissions: RefCell::default(),
            };
            let attempt = budget::run(limits, || generate(Some(&shares)));
            let closed = shares.omissions.into_inner();
            if let Ok(result) = attempt {
                let all = suspended
                    .values()
                    .map(|one| one.omission.clone())
                    .chain(closed);
                return (result, all.take(MAX_OMISSIONS).collect());
            }
            if closed.is_empty() {
                break;
            }
        }
    }
    (Err(crate::budget::blame(context, exceeded)), Vec::new())
}

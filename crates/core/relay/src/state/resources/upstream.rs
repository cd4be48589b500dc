//! The subscriptions and answers of one type at the control plane, which knows nothing of the
//! resources that are generated here.

use super::{Name, Outcome, Resources, Slot};
use crate::wire::{Request, Status, UNKNOWN_VERSION};
use std::{collections::BTreeSet, mem::take, sync::Arc};

/// The subscription at the control plane.
#[derive(Default)]
pub struct Upstream {
    pub(super) subscribed: BTreeSet<Name>,
    /// The nonce of the last response, and the names in all responses since the last answer.
    pub(super) unanswered: Option<(String, BTreeSet<Name>)>,
    /// Envoy has rejected these after their response was ACKed.
    pub(super) rejected_late: BTreeSet<Name>,
    /// The last response with each of these was NACKed for it.
    pub(super) nacked: BTreeSet<Name>,
}

impl Resources {
    /// Sets whether only the `needed` names are subscribed to, and not all of Envoy's.
    pub fn limit_to_needed(&mut self, is_limited: bool) {
        if std::mem::replace(&mut self.is_limited_to_needed, is_limited) != is_limited {
            let subscribed = self.envoy.iter().flat_map(|envoy| &envoy.subscribed);
            self.touched.extend(subscribed.cloned());
        }
    }

    /// The subscriptions of Envoy that are passed on.
    fn relayed(&self) -> Option<&BTreeSet<Name>> {
        let envoy = self.envoy.as_ref().filter(|_| !self.is_limited_to_needed)?;
        Some(&envoy.subscribed)
    }

    fn claim(&self, name: &Name) -> Option<(String, String)> {
        let (is_due, slot) = self.envoy.as_ref().map_or((false, None), |envoy| {
            (envoy.due.contains(name), envoy.slot(name))
        });
        let version = match self.held.get(name) {
            Some(held) if !is_due && slot.is_none_or(|slot| slot.outcome == Outcome::Accepted) => {
                &*held.version
            }
            None if slot.is_none() || self.local.contains_key(name) => return None,
            _ => UNKNOWN_VERSION,
        };
        Some((name.to_string(), version.to_owned()))
    }

    /// Drops what nobody wants any more, and returns the request that changes the subscription.
    /// `knows_feature` is `None` without a stream.
    pub fn subscribe(&mut self, knows_feature: Option<bool>) -> Option<Request> {
        let is_wildcard = self.envoy.as_ref().is_some_and(|envoy| envoy.is_wildcard);
        let mut request = Request::default();
        for name in take(&mut self.touched).into_iter().filter(|_| !is_wildcard) {
            let is_wanted = self.needed.contains(&name)
                || self.relayed().is_some_and(|names| names.contains(&name));
            if !is_wanted {
                self.held.remove(&name);
            }
            let Some(upstream) = &mut self.upstream else {
                continue;
            };
            if is_wanted && upstream.subscribed.insert(name.clone()) {
                request.subscribe.push(name.to_string());
            } else if !is_wanted && upstream.subscribed.remove(&name) {
                request.unsubscribe.push(name.to_string());
            }
        }
        let knows_feature = knows_feature?;
        let Some(upstream) = &mut self.upstream else {
            return self.open(is_wildcard);
        };
        // For another control plane, a name may end the wildcard.
        if knows_feature {
            let rejected = take(&mut upstream.rejected_late)
                .into_iter()
                .filter(|name| self.held.contains_key(name));
            request
                .subscribe
                .extend(rejected.map(|name| name.to_string()));
        }
        (request != Request::default()).then(|| Request {
            type_url: self.type_url.clone(),
            ..request
        })
    }

    fn open(&mut self, is_wildcard: bool) -> Option<Request> {
        let mut request = Request {
            type_url: self.type_url.clone(),
            ..Default::default()
        };
        let mut subscribed = BTreeSet::new();
        if is_wildcard {
            let names = self
                .held
                .keys()
                .chain(self.envoy.iter().flat_map(|envoy| envoy.slots.keys()));
            request.initial_versions = names.filter_map(|name| self.claim(name)).collect();
            request
                .subscribe
                .extend((!self.has_marks()).then(|| "*".to_owned()));
        } else {
            subscribed.extend(
                self.needed
                    .iter()
                    .chain(self.relayed().into_iter().flatten())
                    .cloned(),
            );
            if self.has_marks() || subscribed.is_empty() {
                return None;
            }
            request.initial_versions = subscribed
                .iter()
                .filter_map(|name| self.claim(name))
                .collect();
            request.subscribe = subscribed.iter().map(|name| name.to_string()).collect();
        }
        self.upstream = Some(Upstream {
            subscribed,
            ..Default::default()
        });
        Some(request)
    }

    /// Returns the ACK or NACK for the control plane, once Envoy has answered.
    pub fn answer(&mut self) -> Option<Request> {
        let envoy = self.envoy.as_ref();
        let is_deferred = |name: &Name| {
            self.postponed.contains(name) || (self.defers_removals && !self.held.contains_key(name))
        };
        let is_settled = |names: &BTreeSet<Name>| {
            envoy.is_none_or(|envoy| {
                !envoy.awaits_first
                    && !names
                        .iter()
                        .any(|name| envoy.is_pending(name) && !is_deferred(name))
            })
        };
        let upstream = self.upstream.as_mut()?;
        let (nonce, names) = upstream
            .unanswered
            .take_if(|(_, names)| is_settled(names))?;
        let mut errors: Vec<&Arc<Status>> = Vec::new();
        for name in names {
            let is_local = self.local.contains_key(&name) && !self.held.contains_key(&name);
            let Some(Slot {
                outcome: Outcome::Rejected(error),
                ..
            }) = envoy
                .filter(|_| !is_local)
                .and_then(|envoy| envoy.slot(&name))
            else {
                upstream.nacked.remove(&name);
                continue;
            };
            upstream.nacked.insert(name);
            if !errors.iter().any(|known| Arc::ptr_eq(known, error)) {
                errors.push(error);
            }
        }
        let message = errors
            .iter()
            .map(|error| error.message.as_str())
            .collect::<Vec<_>>()
            .join("\n");
        let error = errors.first().map(|first| Status {
            code: first.code,
            message,
        });
        Some(Request {
            type_url: self.type_url.clone(),
            nonce,
            error,
            ..Default::default()
        })
    }
}

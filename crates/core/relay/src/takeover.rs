//! Decides from the admin APIs of two Envoys whether the new one has accepted all that the old one
//! serves.
//!
//! What the control plane no longer sends is not required, so a reload can change the Dataplane.
//! What the old Envoy has never accepted is not required either, and neither is a service that the
//! new one gets only at its first use.

use crate::{EnvoyRole, LoadProgress, SidecarRelay};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// The name of the listener that keeps a new Envoy from accepting connections, and of its routes.
pub const RELOAD_GATE: &str = "system_reload_gate";
const LISTENERS: &str = "listener_manager.lds";
const CLUSTERS: &str = "cluster_manager.cds";
/// The most names in a message.
const SHOWN: usize = 5;

#[derive(Clone, Copy, Default)]
struct Updates {
    accepted: bool,
    rejected: bool,
}

impl Updates {
    fn is_answered(self) -> bool {
        self.accepted || self.rejected
    }
}

/// The xDS subscriptions, listeners and clusters of a running Envoy.
#[derive(Default)]
pub struct ActiveConfig {
    /// By the prefix of their statistics.
    subscriptions: BTreeMap<String, Updates>,
    pub listeners: BTreeSet<String>,
    pub clusters: BTreeSet<String>,
    pub uptime: Duration,
}

fn list(names: &[&String]) -> String {
    let shown = names
        .iter()
        .take(SHOWN)
        .map(|name| name.as_str())
        .collect::<Vec<_>>()
        .join(", ");
    if names.len() > SHOWN {
        format!("{shown} and {} more", names.len() - SHOWN)
    } else {
        shown
    }
}

impl ActiveConfig {
    /// Reads the counters of the subscriptions. The other fields stay empty.
    pub fn parse(statistics: &str) -> ActiveConfig {
        let mut served = ActiveConfig::default();
        for (name, value) in statistics
            .lines()
            .filter(|line| !line.contains(RELOAD_GATE))
            .filter_map(|line| line.rsplit_once(": "))
        {
            let value: u64 = value.parse().unwrap_or(0);
            let Some((subscription, event)) = name.rsplit_once(".update_") else {
                continue;
            };
            let updates = served
                .subscriptions
                .entry(subscription.to_owned())
                .or_default();
            updates.accepted |= event == "success" && value > 0;
            updates.rejected |= event == "rejected" && value > 0;
        }
        served
    }

    fn updates(&self, subscription: &str) -> Updates {
        self.subscriptions
            .get(subscription)
            .copied()
            .unwrap_or_default()
    }

    /// The subscriptions that the `old` Envoy has an answer for, and this one not yet.
    fn awaited(&self, old: Option<&ActiveConfig>) -> Vec<String> {
        let names: BTreeSet<&str> = self
            .subscriptions
            .keys()
            .map(String::as_str)
            .chain([CLUSTERS, LISTENERS])
            .collect();
        let is_needed = |name: &str| {
            old.map_or([CLUSTERS, LISTENERS].contains(&name), |old| {
                old.updates(name).is_answered()
            })
        };
        names
            .into_iter()
            .filter(|name| is_needed(name) && !self.updates(name).is_answered())
            .map(str::to_owned)
            .collect()
    }

    /// Names those subscriptions, if there are any.
    pub fn describe_awaited(&self, old: Option<&ActiveConfig>) -> Option<String> {
        let awaited = self.awaited(old);
        (!awaited.is_empty()).then(|| list(&Vec::from_iter(&awaited)))
    }

    /// Names what this Envoy has rejected of that which the `old` one serves. It has no relay, so
    /// nothing is held back from it.
    pub fn rejected(&self, old: Option<&ActiveConfig>) -> Option<String> {
        self.rejected_unless(old, |_| false)
    }

    fn rejected_unless(
        &self,
        old: Option<&ActiveConfig>,
        is_held_back: impl Fn(&str) -> bool,
    ) -> Option<String> {
        let rejected = self
            .subscriptions
            .iter()
            .filter(|(_, updates)| updates.rejected)
            .map(|(name, _)| name);
        let Some(old) = old else {
            let all: Vec<&String> = rejected.collect();
            return (!all.is_empty()).then(|| format!("updates of {}", list(&all)));
        };
        for (subscription, kind, theirs, own) in [
            (CLUSTERS, "clusters", &old.clusters, &self.clusters),
            (LISTENERS, "listeners", &old.listeners, &self.listeners),
        ] {
            let missing: Vec<&String> = theirs
                .difference(own)
                .filter(|name| !is_held_back(name))
                .collect();
            if self.updates(subscription).rejected && !missing.is_empty() {
                return Some(format!(
                    "{kind} that the old one serves: {}",
                    list(&missing)
                ));
            }
        }
        // These are routes, secrets and endpoints, each of which has a subscription of its own.
        let is_lost = |name: &&String| {
            ![CLUSTERS, LISTENERS].contains(&name.as_str())
                && old.updates(name).accepted
                && !self.updates(name).accepted
        };
        let lost: Vec<&String> = rejected.filter(is_lost).collect();
        (!lost.is_empty())
            .then(|| format!("updates that the old one has accepted: {}", list(&lost)))
    }
}

impl SidecarRelay {
    /// Names what the `new` Envoy has rejected of that which the `old` one serves. If the old one
    /// cannot tell, the new one must have rejected nothing.
    pub fn rejected_in_takeover(
        &self,
        new: &ActiveConfig,
        old: Option<&ActiveConfig>,
    ) -> Option<String> {
        new.rejected_unless(old, |name| self.own().state().is_held_back(name))
    }

    /// Says why a service that the predecessor serves cannot be generated for the own Envoy.
    pub fn lost_service(&self) -> Option<String> {
        let old = self.session(EnvoyRole::Predecessor)?.state();
        let mut failures = self.own().state().failures();
        failures.find_map(|(ip, reason)| {
            (old.progress(ip, None) == LoadProgress::Loaded).then_some(reason)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `updates` has words such as `cds:success`, and `names` has the listeners and the clusters.
    fn envoy(updates: &str, names: &str) -> ActiveConfig {
        let line = |word: &str| {
            format!(
                "{}: 1\n",
                word.replace("cds", CLUSTERS)
                    .replace("lds", LISTENERS)
                    .replace(':', ".update_")
            )
        };
        let named = |prefix: char| {
            names
                .split(' ')
                .filter(|name| name.starts_with(prefix))
                .map(str::to_owned)
                .collect()
        };
        ActiveConfig {
            listeners: named('l'),
            clusters: named('c'),
            ..ActiveConfig::parse(&updates.split(' ').map(line).collect::<String>())
        }
    }

    #[test]
    fn the_new_envoy_waits_for_what_the_old_one_has_got() {
        let old = envoy(
            "cds:success lds:success sds.ca:success cluster.gone:success cluster.mute:attempt \
             http.system_reload_gate:success",
            "",
        );
        let awaited = |updates: &str| envoy(updates, "").awaited(Some(&old));
        assert_eq!(awaited("cds:attempt"), [CLUSTERS, LISTENERS]);
        assert_eq!(
            awaited(
                "cds:success lds:rejected sds.ca:attempt cluster.mute:attempt \
                 http.system_reload_gate:attempt"
            ),
            ["sds.ca"]
        );
    }

    #[test]
    fn only_a_rejection_of_what_is_served_fails() {
        let old = envoy(
            "cds:success lds:success lds:rejected rds.a:success rds.b:rejected",
            "l1 l2 l-unused c1",
        );
        let rejected = |updates: &str, names: &str| {
            envoy(updates, names)
                .rejected_unless(Some(&old), |name| name == "l-unused")
                .unwrap_or_default()
        };
        assert_eq!(
            rejected("cds:success lds:rejected", "l1 c1"),
            "listeners that the old one serves: l2"
        );
        assert_eq!(
            rejected("cds:rejected lds:success", "l1 l2"),
            "clusters that the old one serves: c1"
        );
        assert_eq!(
            rejected("cds:success lds:success rds.a:rejected", "l1 l2 c1"),
            "updates that the old one has accepted: rds.a"
        );
        assert_eq!(
            rejected("cds:success lds:rejected rds.b:rejected", "l1 l2 c1"),
            "",
            "the old Envoy lacks those too"
        );
        assert_eq!(
            rejected("cds:success lds:success", "l3"),
            "",
            "the control plane has removed them"
        );
        assert!(
            envoy("cds:success lds:rejected", "l1 l2 c1")
                .rejected(None)
                .is_some()
        );
    }
}

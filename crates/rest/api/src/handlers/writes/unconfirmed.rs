//! Names the selected proxies that have not confirmed a revision, although none is pending.
//!
//! A proxy has confirmed only if its node says so. Insights lag behind the streams, so they only
//! supply the reason, and the programs that a proxy runs.

use super::selected_proxies::SelectedProxies;
use crate::base::{caller::Caller, feed::Feed};
use ikada_api_types::{
    batch::{Confirmation, ProxyDigest},
    zone::StaleCause,
};
use ikada_health::{ProxyHealth, Visibility, denials::DenialLimit, zone::stale_zones};
use ikada_model::{Dataplane, Kind, Resource};
use ikada_world::World;
use ikada_zone_state::sync::export::is_kept_local;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

/// A warning names this many proxies.
const NAMED: usize = 10;

/// The Dataplanes that were deleted during a wait.
pub(super) enum DeletedProxies {
    Known(Vec<Resource>),
    /// The node has restarted, or has forgotten the changes from the start of the wait.
    Unknown,
}

impl DeletedProxies {
    /// Leaves out those that have registered again.
    pub(super) async fn read(feed: &Feed, world: &World, since: u64) -> Self {
        let Some(deleted) = feed.deleted_proxies(since, world.revision()).await else {
            return DeletedProxies::Unknown;
        };

        let mut gone = BTreeMap::new();
        for proxy in deleted {
            if world.get(&proxy.key).is_none() {
                gone.insert(proxy.key.clone(), proxy);
            }
        }
        DeletedProxies::Known(gone.into_values().collect())
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum UnconfirmedReason {
    Deleted,
    /// No node has named it, although its insight does not show it as offline.
    NotNamed,
    DuplicateName,
    UnknownPrograms,
    Limit(DenialLimit),
}

impl UnconfirmedReason {
    /// Whether it stays however long the caller waits.
    fn is_lasting(self) -> bool {
        match self {
            UnconfirmedReason::Deleted => true,
            UnconfirmedReason::Limit(limit) => limit != DenialLimit::NotConnected,
            _ => false,
        }
    }
}

impl fmt::Display for UnconfirmedReason {
    /// Completes a sentence that begins with "these proxies".
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            UnconfirmedReason::Deleted => {
                "were deleted during the wait, so one that still runs may keep its earlier policies"
            }
            UnconfirmedReason::NotNamed => {
                "have not confirmed it. They have just disconnected or lack an earlier change, or \
                 their node or zone cannot say, as one of release 0.5.0 or older"
            }
            UnconfirmedReason::DuplicateName => {
                "share their name with another proxy, and only one of the two has confirmed it"
            }
            UnconfirmedReason::UnknownPrograms => {
                "have no current insight, so it is unknown whether they close denied connections"
            }
            UnconfirmedReason::Limit(limit) => return write!(f, "{limit}"),
        })
    }
}

/// Why a revision is not confirmed.
#[derive(Default)]
pub(super) struct UnconfirmedReport {
    pub(super) warnings: Vec<String>,
    has_lasting_reason: bool,
}

impl UnconfirmedReport {
    fn add(&mut self, warning: String, is_lasting: bool) {
        self.warnings.push(warning);
        self.has_lasting_reason |= is_lasting;
    }

    pub(super) fn confirmation(&self) -> Confirmation {
        if self.has_lasting_reason {
            Confirmation::Impossible
        } else if self.warnings.is_empty() {
            Confirmation::Confirmed
        } else {
            Confirmation::Waiting
        }
    }
}

/// Compares the selected proxies with those that the nodes have named.
pub(super) struct ProxySearch<'a> {
    pub(super) world: &'a World,
    pub(super) caller: &'a Caller,
    pub(super) visibility: &'a Visibility,
    pub(super) selected: &'a SelectedProxies,
    /// The field `confirmed` of the rollout.
    pub(super) confirmed: &'a BTreeMap<String, BTreeSet<ProxyDigest>>,
}

impl ProxySearch<'_> {
    fn is_global(&self) -> bool {
        self.visibility.zone.is_none()
    }

    fn is_named(&self, proxy: &Resource) -> bool {
        let (zone, digest) = if self.is_global() {
            (proxy.zone(), ProxyDigest::on_global(proxy))
        } else {
            ("", ProxyDigest::in_zone(proxy.mesh(), proxy.name()))
        };
        let named = self.confirmed.get(zone);
        named.is_some_and(|all| all.contains(&digest))
    }

    fn reason(&self, proxy: &Resource) -> Option<UnconfirmedReason> {
        let health = self.visibility.proxy(self.world, proxy);
        let is_offline = !health.is_connected() && !matches!(health, ProxyHealth::Unknown(_));
        let is_named = self.is_named(proxy);
        if !is_named && is_offline {
            return Some(UnconfirmedReason::Limit(DenialLimit::NotConnected));
        }

        let dataplane = proxy.view::<Dataplane>();
        let has_inbounds = dataplane.is_some_and(|it| !it.networking.inbound.is_empty());
        if has_inbounds && self.selected.may_deny_at(self.world, proxy) {
            if health.is_connected() {
                if let Some(limit) = DenialLimit::of_programs(self.world, proxy) {
                    return Some(UnconfirmedReason::Limit(limit));
                }
            } else if is_named {
                return Some(UnconfirmedReason::UnknownPrograms);
            }
        }

        match health {
            _ if !is_named => Some(UnconfirmedReason::NotNamed),
            ProxyHealth::DuplicateName(_) => Some(UnconfirmedReason::DuplicateName),
            _ => None,
        }
    }

    fn warning(&self, reason: UnconfirmedReason, proxies: &[&Resource]) -> String {
        let readable = proxies.iter().filter(|proxy| self.caller.reads(&proxy.key));
        let mut names = Vec::from_iter(readable.take(NAMED).map(|it| it.name().to_owned()));
        if names.len() < proxies.len() {
            names.push(format!("{} not named here", proxies.len() - names.len()));
        }
        format!("these proxies {reason}: {}", names.join(", "))
    }

    /// The report has one warning for each reason.
    pub(super) fn report(&self, deleted: &DeletedProxies) -> UnconfirmedReport {
        let mut report = UnconfirmedReport::default();
        if self.selected.is_empty() {
            return report;
        }

        let mut unconfirmed = BTreeMap::<UnconfirmedReason, Vec<&Resource>>::new();
        for proxy in self.world.list(Kind::Dataplane) {
            if self.selected.contains(self.world, proxy)
                && let Some(reason) = self.reason(proxy)
            {
                unconfirmed.entry(reason).or_default().push(proxy);
            }
        }

        match deleted {
            DeletedProxies::Known(all) => {
                for proxy in all {
                    if self.selected.contains(self.world, proxy) {
                        let reason = UnconfirmedReason::Deleted;
                        unconfirmed.entry(reason).or_default().push(proxy);
                    }
                }
            }
            DeletedProxies::Unknown => {
                let text = "this node does not know whether proxies were deleted during the wait";
                report.add(text.to_owned(), true);
            }
        }

        for (reason, proxies) in unconfirmed {
            report.add(self.warning(reason, &proxies), reason.is_lasting());
        }
        report
    }

    /// Adds why this node may not know all selected proxies, or why a zone may lack the resources.
    pub(super) fn add_unknowns(
        &self,
        revision: u64,
        meshes: &[String],
        report: &mut UnconfirmedReport,
    ) {
        if !self.visibility.is_current || self.world.index() < revision {
            report.add("this node's state may be old".to_owned(), false);
        }
        if !self.is_global() {
            return;
        }

        let only_mesh = match meshes {
            [mesh] => Some(mesh.as_str()),
            _ => None,
        };
        for zone in stale_zones(self.world, only_mesh) {
            if zone.cause != StaleCause::LocalPolicies {
                report.add(zone.message, false);
            }
        }

        let policies = self.selected.policies().iter();
        let mut stored = policies.filter_map(|policy| self.world.get(&policy.key));
        if let Some(policy) = stored.find(|policy| is_kept_local(policy)) {
            let text = "has the label kuma.io/kds-sync: disabled, so no zone gets it";
            report.add(format!("{} {text}", policy.key), true);
        }
    }
}

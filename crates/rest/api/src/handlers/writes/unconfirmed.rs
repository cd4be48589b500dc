//! Names the selected proxies that have not confirmed a revision, although none is pending.
//!
//! A proxy has confirmed only if its node says so. Insights lag behind the streams, so they only
//! supply the reason, and the programs that a proxy runs.

use super::selected_proxies::{RestrictedProxies, SelectedProxies};
use crate::{
    base::{caller::Caller, feed::Feed, state::ApiState},
    handlers::inspection::gaps,
};
use ikada_api_types::{
    batch::{Confirmation, ProxyDigest},
    protection::GapCause,
    zone::StaleCause,
};
use ikada_health::{ProxyHealth, Visibility, denials::DenialLimit, zone::stale_zones};
use ikada_model::{Dataplane, Kind, Mesh, Resource, Timestamp};
use ikada_policy::identity::{Selected, shown_identity};
use ikada_world::World;
use ikada_zone_state::sync::export::is_kept_local;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

/// A warning names this many proxies.
const NAMED: usize = 10;
/// After this many seconds, a stream has ended or reported an error if it could not take a write.
const DELIVERY_TIME: i64 = 15 * 60;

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
    NoMtls,
    UnknownPrograms,
    Limit(DenialLimit),
}

impl UnconfirmedReason {
    /// Whether it stays however long the caller waits.
    fn is_lasting(self) -> bool {
        match self {
            UnconfirmedReason::Deleted | UnconfirmedReason::NoMtls => true,
            UnconfirmedReason::Limit(limit) => limit != DenialLimit::NotConnected,
            _ => false,
        }
    }

    /// Whether the proxy enforces the write, and only may not close open connections at once.
    fn is_about_open_connections(self) -> bool {
        match self {
            UnconfirmedReason::UnknownPrograms => true,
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
                 their node or zone cannot say"
            }
            UnconfirmedReason::DuplicateName => {
                "share their name with another proxy, and only one of the two has confirmed it"
            }
            UnconfirmedReason::NoMtls => {
                "have no mTLS, so they enforce no permission. Enable mtls in their Mesh"
            }
            UnconfirmedReason::UnknownPrograms => {
                "have no current insight, so it is unknown whether they close denied connections"
            }
            UnconfirmedReason::Limit(limit) => return write!(f, "{limit}"),
        })
    }
}

/// Why a revision is not confirmed.
pub(super) struct UnconfirmedReport {
    pub(super) warnings: Vec<String>,
    /// Every warning counts for this.
    pub(super) confirmation: Confirmation,
    /// Only those count that leave access open which the revision takes away.
    pub(super) enforcement: Confirmation,
}

impl UnconfirmedReport {
    fn add(&mut self, warning: String, state: Confirmation, leaves_access: bool) {
        self.warnings.push(warning);
        self.confirmation = self.confirmation.max(state);
        if leaves_access {
            self.enforcement = self.enforcement.max(state);
        }
    }
}

/// Compares the selected proxies with those that the nodes have named.
pub(super) struct ProxySearch<'a> {
    pub(super) world: &'a World,
    pub(super) caller: &'a Caller,
    pub(super) visibility: &'a Visibility,
    pub(super) selected: &'a SelectedProxies,
    pub(super) restricted: &'a RestrictedProxies,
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

    fn is_selected(&self, proxy: &Resource) -> bool {
        self.selected.contains(self.world, proxy) || self.restricted.contains(self.world, proxy)
    }

    fn has_mtls(&self, proxy: &Resource) -> bool {
        let mesh = self.world.mesh(proxy.mesh());
        mesh.and_then(|it| it.view::<Mesh>()).is_some_and(|mesh| {
            let identity = || shown_identity(self.world, mesh, proxy, proxy.zone(), true);
            mesh.mtls_enabled() || !matches!(identity(), Selected::None)
        })
    }

    fn reason(&self, proxy: &Resource) -> Option<UnconfirmedReason> {
        if self.restricted.needs_mtls(self.world, proxy) && !self.has_mtls(proxy) {
            return Some(UnconfirmedReason::NoMtls);
        }

        let health = self.visibility.proxy(self.world, proxy);
        if !self.is_named(proxy) {
            let is_offline = !health.is_connected() && !matches!(health, ProxyHealth::Unknown(_));
            return Some(if is_offline {
                UnconfirmedReason::Limit(DenialLimit::NotConnected)
            } else {
                UnconfirmedReason::NotNamed
            });
        }
        if matches!(health, ProxyHealth::DuplicateName(_)) {
            return Some(UnconfirmedReason::DuplicateName);
        }

        let dataplane = proxy.view::<Dataplane>();
        let has_inbounds = dataplane.is_some_and(|it| it.networking.ports().next().is_some());
        if !has_inbounds || !self.selected.may_deny_at(self.world, proxy) {
            None
        } else if health.is_connected() {
            DenialLimit::of_programs(self.world, proxy).map(UnconfirmedReason::Limit)
        } else {
            Some(UnconfirmedReason::UnknownPrograms)
        }
    }

    /// Whether a proxy stayed connected for long after the write. A pipeline that applies an
    /// unchanged folder every night must not fail for each machine that is switched off.
    fn has_left_with_revision(&self, proxy: &Resource) -> bool {
        let last_stream = |kind: Kind, mesh: &str, name: &str, field: &str| {
            let insight = self.world.find(kind, mesh, name)?.spec.parsed();
            let time = insight["subscriptions"].as_array()?.last()?[field].as_str()?;
            Timestamp::parse(time)
                .ok()
                .filter(|_| insight["lastError"].is_null())
        };
        let connected_for = || {
            let mut sent = self.restricted.time?;
            if self.is_global() {
                sent = sent.max(last_stream(
                    Kind::ZoneInsight,
                    "",
                    proxy.zone(),
                    "connectTime",
                )?);
            }
            let kind = Kind::DataplaneInsight;
            sent = sent.max(last_stream(
                kind,
                proxy.mesh(),
                proxy.name(),
                "connectTime",
            )?);
            let end = last_stream(kind, proxy.mesh(), proxy.name(), "disconnectTime")?;
            Some(end.seconds() - sent.seconds())
        };
        connected_for().is_some_and(|seconds| seconds > DELIVERY_TIME)
    }

    /// Whether the proxy may still allow what the revision takes away.
    fn leaves_access(&self, reason: UnconfirmedReason, proxy: &Resource) -> bool {
        if reason.is_about_open_connections() || !self.restricted.contains(self.world, proxy) {
            return false;
        }

        match reason {
            // Its Pod is gone.
            UnconfirmedReason::Deleted => proxy.kubernetes_uid().is_none(),
            // Without a first configuration, it serves no call.
            UnconfirmedReason::Limit(_) => {
                self.visibility.proxy(self.world, proxy) != ProxyHealth::NeverConnected
                    && !self.has_left_with_revision(proxy)
            }
            _ => true,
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
        let mut report = UnconfirmedReport {
            warnings: Vec::new(),
            confirmation: Confirmation::Confirmed,
            enforcement: Confirmation::Confirmed,
        };
        if self.selected.is_empty() && self.restricted.is_empty() {
            return report;
        }

        let mut unconfirmed = BTreeMap::<UnconfirmedReason, Vec<&Resource>>::new();
        for proxy in self.world.list(Kind::Dataplane) {
            if self.is_selected(proxy)
                && let Some(reason) = self.reason(proxy)
            {
                unconfirmed.entry(reason).or_default().push(proxy);
            }
        }

        match deleted {
            DeletedProxies::Known(all) => {
                for proxy in all {
                    if self.is_selected(proxy) {
                        let reason = UnconfirmedReason::Deleted;
                        unconfirmed.entry(reason).or_default().push(proxy);
                    }
                }
            }
            DeletedProxies::Unknown => {
                let text = "this node does not know whether proxies were deleted during the wait";
                report.add(text.to_owned(), Confirmation::Impossible, true);
            }
        }

        for (reason, proxies) in unconfirmed {
            let leaves_access = proxies.iter().any(|it| self.leaves_access(reason, it));
            let state = if reason.is_lasting() {
                Confirmation::Impossible
            } else {
                Confirmation::Waiting
            };
            report.add(self.warning(reason, &proxies), state, leaves_access);
        }
        report
    }

    /// Adds the policies that a selected proxy has, and cannot enforce.
    pub(super) fn add_gaps(&self, state: &ApiState, report: &mut UnconfirmedReport) {
        use GapCause::{NoFilter, NotHttp, WrongProxyType};

        for written in self.restricted.written_policies() {
            let Some(policy) = self.world.get(&written.key) else {
                continue;
            };
            let mut all = gaps::of_resource(state, self.world, policy)
                .gaps
                .into_iter();
            let Some(gap) = all.find(|it| matches!(it.cause, NotHttp | WrongProxyType | NoFilter))
            else {
                continue;
            };

            let gap = gaps::shown_to(self.caller, gap).filter(|_| self.caller.reads(&policy.key));
            let warning = match gap {
                Some(gap) => format!("{}: {}", gap.resource, gap.warning()),
                None => "a policy that you may not read cannot be enforced".to_owned(),
            };
            report.add(warning, Confirmation::Impossible, true);
        }
    }

    /// Adds why this node may not know all selected proxies, or why a zone may lack the resources.
    pub(super) fn add_unknowns(
        &self,
        revision: u64,
        meshes: &[String],
        report: &mut UnconfirmedReport,
    ) {
        if !self.visibility.is_current || self.world.index() < revision {
            let text = "this node's state may be old";
            report.add(text.to_owned(), Confirmation::Waiting, true);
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
                report.add(zone.message, Confirmation::Waiting, true);
            }
        }

        let policies = self.selected.policies().iter();
        let mut stored = policies.filter_map(|policy| self.world.get(&policy.key));
        if let Some(policy) = stored.find(|policy| is_kept_local(policy)) {
            let text = "has the label kuma.io/kds-sync: disabled, so no zone gets it";
            report.add(
                format!("{} {text}", policy.key),
                Confirmation::Impossible,
                true,
            );
        }
    }
}

//! What must hold before and after a step. All of it is read from resources.

use super::{clients::trust_domain, services::SERVICE_LABEL};
use ikada_model::{
    Dataplane, DataplaneInsight, Kind, MeshService, Resource, View,
    kinds::{mesh_trust::MeshTrust, zone_ingress::ZoneIngress},
    labels,
};
use ikada_policy::backend::hash_of_tags;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, fmt, time::Duration};

/// The TTL of a sidecar's DNS answers.
const DNS_TTL: Duration = Duration::from_secs(30);
const PERMISSIONS: [Kind; 2] = [Kind::MeshTrafficPermission, Kind::TrafficPermission];

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Condition {
    /// Each proxy has one of these profiles, which say what it has of the named tags and labels.
    /// Any other one might lack a new service, or get the ID of a client with more permissions.
    ProxiesArePlanned {
        names: BTreeSet<String>,
        profiles: BTreeSet<String>,
    },
    /// This many of the new MeshServices know their instances.
    ServicesAreReady(usize),
    OutboundsHaveBackends,
    DnsAnswersHaveExpired,
    IngressesOfferTags,
    /// The permissions have this digest. A later denial by tags would not match the new IDs.
    PermissionsAre(String),
    IdentityIsPublished,
    ProxiesHaveIdentity,
    ProxiesHaveMeshCa,
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Condition::ProxiesArePlanned { .. } => {
                "every proxy has the zone, services and labels of one in the plan"
            }
            Condition::ServicesAreReady(_) => "the new MeshServices know their instances",
            Condition::OutboundsHaveBackends => "every outbound has a backendRef",
            Condition::DnsAnswersHaveExpired => "earlier DNS answers have expired (30 s)",
            Condition::IngressesOfferTags => "the ingresses offer services by their tags",
            Condition::PermissionsAre(_) => "the permissions are those of the plan",
            Condition::IdentityIsPublished => "the new CAs and IDs are published",
            Condition::ProxiesHaveIdentity => {
                "every proxy has the MeshIdentity, for which it needs a token with --workload"
            }
            Condition::ProxiesHaveMeshCa => "every proxy has a certificate of the mesh's CA",
        })
    }
}

fn views<V: View>(all: &[Resource]) -> impl Iterator<Item = (&Resource, &V)> {
    let of_kind = all.iter().filter(|it| it.kind() == V::KIND);
    of_kind.filter_map(|it| Some((it, it.view::<V>()?)))
}

fn described(resource: &Resource) -> String {
    let name = resource.display_name();
    format!("{} {name} in zone {}", resource.kind(), resource.zone())
}

pub(super) fn profile(names: &BTreeSet<String>, proxy: &Resource, spec: &Dataplane) -> String {
    let mut tags = spec.tag_set();
    tags.retain(|name, _| names.contains(name));
    let labels = Vec::from_iter(
        proxy
            .labels
            .iter()
            .filter(|(name, _)| names.contains(*name)),
    );
    serde_json::json!({"tags": tags, "labels": labels}).to_string()
}

/// The resources of a kind that fail a test.
fn failing<V: View>(all: &[Resource], test: impl Fn(&Resource, &V) -> bool) -> Vec<String> {
    let failed = views::<V>(all).filter(|(resource, spec)| !test(resource, spec));
    failed.map(|(resource, _)| described(resource)).collect()
}

impl Condition {
    /// The condition that the permissions are still these.
    pub(super) fn of_permissions<'r>(all: impl Iterator<Item = &'r Resource>) -> Condition {
        let counts = |policy: &&Resource| {
            PERMISSIONS.contains(&policy.kind()) && policy.label(labels::KDS_SYNC).is_none()
        };
        let entry = |policy: &Resource| {
            let effect = policy.label(labels::EFFECT).unwrap_or_default();
            let name = format!("{} {effect}", policy.display_name());
            (name, policy.spec.text().to_owned())
        };
        let entries: BTreeSet<(String, String)> = all.filter(counts).map(entry).collect();
        Condition::PermissionsAre(hash_of_tags(
            entries.iter().map(|(name, spec)| (name, spec)),
        ))
    }

    /// The kinds that [`Condition::unmet`] reads.
    pub fn kinds(&self) -> &'static [Kind] {
        match self {
            Condition::ProxiesArePlanned { .. } | Condition::OutboundsHaveBackends => {
                &[Kind::Dataplane]
            }
            Condition::ServicesAreReady(_) => &[Kind::MeshService],
            Condition::DnsAnswersHaveExpired => &[],
            Condition::IngressesOfferTags => &[Kind::Dataplane, Kind::ZoneIngress],
            Condition::PermissionsAre(_) => &PERMISSIONS,
            Condition::IdentityIsPublished => {
                &[Kind::Dataplane, Kind::MeshService, Kind::MeshTrust]
            }
            Condition::ProxiesHaveIdentity | Condition::ProxiesHaveMeshCa => {
                &[Kind::Dataplane, Kind::DataplaneInsight]
            }
        }
    }

    /// The time that must pass after the proxies have acknowledged the step.
    pub fn delay(&self) -> Duration {
        match self {
            Condition::DnsAnswersHaveExpired => DNS_TTL,
            _ => Duration::ZERO,
        }
    }

    /// Names what keeps the condition from holding. `all` has a mesh's resources of the kinds.
    pub fn unmet(&self, all: &[Resource], is_global: bool) -> Vec<String> {
        match self {
            Condition::ProxiesArePlanned { names, profiles } => {
                failing(all, |proxy, spec: &Dataplane| {
                    profiles.contains(&profile(names, proxy, spec))
                })
            }
            Condition::ServicesAreReady(count) => {
                let ready = views::<MeshService>(all).filter(|(service, spec)| {
                    service.label(SERVICE_LABEL).is_some()
                        && service.label(labels::ORIGIN) != Some("global")
                        && !spec.identities.is_empty()
                });
                let lacking = count.saturating_sub(ready.count());
                Vec::from_iter((lacking > 0).then(|| format!("{lacking} of {count} MeshServices")))
            }
            Condition::OutboundsHaveBackends => failing(all, |_, spec: &Dataplane| {
                let mut outbounds = spec.networking.outbound.iter();
                outbounds.all(|outbound| outbound.backend_ref.is_some())
            }),
            Condition::DnsAnswersHaveExpired => Vec::new(),
            Condition::IngressesOfferTags => failing(all, |ingress, offers: &ZoneIngress| {
                let mut own = views::<Dataplane>(all).filter(|it| it.0.zone() == ingress.zone());
                own.all(|(proxy, spec)| {
                    let mut inbounds = spec.networking.inbound.iter();
                    !inbounds.any(|it| it.is_healthy() && it.service().is_some())
                        || offers
                            .available_services
                            .iter()
                            .any(|it| it.mesh == proxy.mesh())
                })
            }),
            Condition::PermissionsAre(_) => {
                let differs = *self != Condition::of_permissions(all.iter());
                Vec::from_iter(differs.then(|| {
                    "a permission that has changed since. Say the same with the new IDs in \
                     `rules`, and then add --accept-permission-changes"
                        .to_owned()
                }))
            }
            Condition::IdentityIsPublished => unpublished(all, is_global),
            Condition::ProxiesHaveIdentity | Condition::ProxiesHaveMeshCa => {
                // A global is not told the IDs, but the issuer is the KRI of the MeshIdentity.
                let has_identity = |insight: &DataplaneInsight| {
                    insight
                        .mtls
                        .as_ref()
                        .is_some_and(|it| it.issued_backend.starts_with("kri_mid_"))
                };
                let holders = views::<DataplaneInsight>(all).filter(|it| has_identity(it.1));
                let holders: BTreeSet<&str> = holders.map(|(insight, _)| insight.name()).collect();
                let is_wanted = *self == Condition::ProxiesHaveIdentity;
                failing(all, |proxy, _: &Dataplane| {
                    holders.contains(proxy.name()) == is_wanted
                })
            }
        }
    }
}

fn unpublished(all: &[Resource], is_global: bool) -> Vec<String> {
    let mut unmet = failing(all, |_, spec: &MeshService| {
        spec.state != "Available" || spec.identities.iter().any(|id| id.kind == "SpiffeID")
    });
    let domains =
        views::<Dataplane>(all).map(|(proxy, _)| trust_domain(proxy.mesh(), proxy.zone()));
    for domain in BTreeSet::from_iter(domains) {
        let (copies, sources): (Vec<_>, Vec<_>) = views::<MeshTrust>(all)
            .filter(|(_, trust)| trust.trust_domain == domain)
            .partition(|(trust, _)| trust.label(labels::TRUST_OF_ZONE).is_some());
        let is_copied = |source: &MeshTrust| {
            copies
                .iter()
                .any(|(_, copy)| copy.authorities().contains(source.authorities()))
        };
        if !sources
            .iter()
            .any(|(_, source)| !is_global || is_copied(source))
        {
            unmet.push(format!(
                "the CA of {domain}. See the MeshIdentity's status in that zone"
            ));
        }
    }
    unmet
}

//! Finds the certificate of a proxy, and generates its listeners in its zone.

use super::{
    cache::ExtraInput, chains::IncomingListeners, classes::SPIRE_FEATURE, flaw::Obstacle,
    survey::Survey,
};
use crate::{reader::ProxyConfig, site::MeshSite};
use ikada_envoy::{
    Generated, ProxyContext, ProxyMetadata, ProxySecrets, generate_without_services,
};
use ikada_model::{
    Dataplane, DataplaneInsight, Json, Key, Kind, Resource, TargetRefKind,
    kinds::{
        mesh_identity::{MeshIdentity, MeshIdentityStatus, READY, SPIFFE_ID_PROVIDER, Terms},
        status::Truth,
    },
};
use ikada_policy::{
    PolicySpec, Proxy,
    identity::{Selected, selected_identity},
    index::candidate_policies,
    reachable::certificate_names,
};
use ikada_world::{Op, Put};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::IpAddr,
    rc::Rc,
    sync::Arc,
};

/// Takes the place of a host name in a Dataplane, which only the proxy's own node has resolved.
const SOME_ADDRESS: &str = "192.0.2.1";

/// A global builds its views of the zones for this many proxies at a time.
pub(super) const BATCH_SIZE: usize = 1024;

const ROUTE_KINDS: [Kind; 3] = [
    Kind::MeshGatewayRoute,
    Kind::MeshHTTPRoute,
    Kind::MeshTCPRoute,
];

/// Why there is no configuration to read.
#[derive(Clone, Copy)]
pub(super) enum ConfigFailure {
    NotGenerated,
    Unknown(Obstacle),
}

/// The certificate that a proxy gets.
pub(super) enum Certificate {
    None,
    OfMesh,
    OfIdentity {
        identity: Key,
        id: String,
    },
    /// A MeshIdentity selects the proxy and cannot issue one, so the proxy gets no configuration.
    Withheld,
}

impl Certificate {
    pub(super) fn names(&self, proxy: &Resource) -> Vec<String> {
        match self {
            Certificate::None | Certificate::Withheld => Vec::new(),
            Certificate::OfMesh => mesh_names(proxy),
            Certificate::OfIdentity { id, .. } => vec![id.clone()],
        }
    }
}

/// The names that the mesh's CA gives a proxy.
pub(super) fn mesh_names(proxy: &Resource) -> Vec<String> {
    let dataplane = proxy.view::<Dataplane>();
    dataplane.map_or_else(Vec::new, |dataplane| certificate_names(proxy, dataplane))
}

/// Whether a connected proxy reports a certificate of the mesh's CA.
pub(super) fn has_mesh_certificate(insight: &Resource) -> bool {
    let online = insight
        .view::<DataplaneInsight>()
        .filter(|it| it.is_online());
    let certificate = online.and_then(|it| it.mtls.as_ref());
    certificate
        .is_some_and(|it| !it.issued_backend.is_empty() && !it.issued_backend.starts_with("kri_"))
}

fn is_builtin_gateway(proxy: &Resource) -> bool {
    proxy
        .view::<Dataplane>()
        .is_some_and(Dataplane::is_builtin_gateway)
}

pub(super) fn selects_by_route(policy: &Resource) -> bool {
    policy
        .view::<PolicySpec>()
        .is_some_and(|spec| spec.target_ref.kind == TargetRefKind::MeshHTTPRoute)
}

/// The zones that a survey has looked at.
#[derive(Default)]
pub(super) struct ZoneSites {
    by_name: HashMap<String, Rc<MeshSite>>,
    /// The zones in which an identity is on its way to the proxies, so that what they report is
    /// about to change.
    changing: BTreeSet<String>,
    /// On a global, the proxies whose policies these zones have.
    batch: BTreeMap<Key, Arc<Resource>>,
}

impl<'w> Survey<'w> {
    /// Whether a zone has only the policies for the current batch.
    fn has_partial_views(&self) -> bool {
        self.explainer.is_global && !self.rewrites_targets()
    }

    /// Names the proxies that are generated next.
    pub(super) fn begin_batch<'p>(&self, proxies: impl Iterator<Item = &'p Arc<Resource>>) {
        if self.has_partial_views() {
            let mut sites = self.sites.borrow_mut();
            sites.by_name.clear();
            sites.batch = proxies.map(|it| (it.key.clone(), it.clone())).collect();
        }
    }

    /// The policies that a zone needs for a proxy. Those with the same display name are among them,
    /// because a global sends only one.
    pub(super) fn policies_for_view(&self, proxy: &Resource) -> Vec<&'w Arc<Resource>> {
        let world = self.world;
        let Some(proxy) = Proxy::new(world, proxy) else {
            return Vec::new();
        };
        self.indexed_kinds
            .iter()
            .flat_map(|kind| candidate_policies(world, *kind, &proxy))
            .flat_map(|it| world.with_display_name(it.kind(), it.mesh(), it.display_name()))
            .collect()
    }

    /// The resources from which a global builds its view of a zone for these proxies.
    fn inputs_of_view(&self, proxies: &[&Resource]) -> BTreeMap<&'w Key, &'w Arc<Resource>> {
        let mut all = BTreeMap::new();
        if !self.explainer.is_global {
            return all;
        }
        for proxy in proxies {
            all.extend(
                self.policies_for_view(proxy)
                    .into_iter()
                    .map(|it| (&it.key, it)),
            );
        }

        let mut kinds = self.shared_kinds();
        kinds.push(Kind::Secret);
        if self.rewrites_targets()
            || proxies.iter().any(|it| is_builtin_gateway(it))
            || all.values().any(|it| selects_by_route(it))
        {
            kinds.extend(ROUTE_KINDS);
        }
        let shared = kinds.into_iter().flat_map(|kind| self.all(kind));
        all.extend(shared.chain([self.resource]).map(|it| (&it.key, it)));
        all
    }

    fn new_site(&self, name: &str, proxies: &[&Resource]) -> Rc<MeshSite> {
        let inputs = self.inputs_of_view(proxies).into_values();
        let mut zone = self.explainer.partial_zone(self.world, name, inputs);

        let ops: Vec<Op> = zone
            .world
            .list_in(Kind::MeshIdentity, self.name())
            .filter_map(|identity| {
                let is_written = self.written.contains(zone.stored_key(&identity.key));
                take_into_use(identity, name, is_written)
            })
            .collect();
        if !ops.is_empty() {
            self.sites.borrow_mut().changing.insert(name.to_owned());
            zone = zone.edited(ops);
        }
        Rc::new(MeshSite::new(Rc::new(zone), self.name()))
    }

    /// A zone with all identities, and with the policies for the current batch.
    fn site_of_zone(&self, name: &str) -> Rc<MeshSite> {
        if let Some(site) = self.sites.borrow().by_name.get(name) {
            return site.clone();
        }

        let batch = Vec::from_iter(self.sites.borrow().batch.values().cloned());
        let own = batch
            .iter()
            .map(|it| &**it)
            .filter(|it| self.explainer.zone_of(it) == name);
        let site = self.new_site(name, &Vec::from_iter(own));
        self.sites
            .borrow_mut()
            .by_name
            .insert(name.to_owned(), site.clone());
        site
    }

    /// The zone in which a proxy runs, with all policies that select it.
    pub(super) fn site(&self, proxy: &Resource) -> Rc<MeshSite> {
        let name = self.explainer.zone_of(proxy);
        let is_in_batch = self.sites.borrow().batch.contains_key(&proxy.key);
        if self.has_partial_views() && !is_in_batch {
            return self.new_site(name, &[proxy]);
        }
        self.site_of_zone(name)
    }

    /// Whether routes and services can change what protects a proxy.
    pub(super) fn depends_on_routes(&self, proxy: &Proxy<'_>) -> bool {
        let kinds = self.indexed_kinds.iter();
        let mut policies = kinds.flat_map(|kind| candidate_policies(self.world, *kind, proxy));
        proxy.dataplane.is_builtin_gateway()
            || !proxy.dataplane.networking.listeners.is_empty()
            || policies.any(|policy| selects_by_route(policy))
    }

    /// Tokens are not stored. A proxy that still has a certificate of the mesh's CA, although all
    /// identities are in use, is taken to lack a token for its workload.
    fn is_bound(&self, site: &MeshSite, proxy: &Resource) -> bool {
        self.sites.borrow().changing.contains(site.zone.name())
            || self.written.contains(&proxy.key)
            || !self
                .insight(proxy)
                .is_some_and(|insight| has_mesh_certificate(insight))
    }

    pub(super) fn certificate(&self, proxy: &Resource) -> Certificate {
        let zone = self.explainer.zone_of(proxy);
        let site = self.site_of_zone(zone);
        let is_bound = self.is_bound(&site, proxy);

        match selected_identity(&site.zone.world, self.mesh, proxy, zone, is_bound) {
            Selected::Identity(identity, terms) => {
                let id = terms.spec.spiffe_id(identity, proxy, zone);
                id.map_or(Certificate::Withheld, |id| Certificate::OfIdentity {
                    identity: identity.key.clone(),
                    id,
                })
            }
            Selected::Awaited(_) => Certificate::Withheld,
            Selected::None if self.mesh.mtls_enabled() => Certificate::OfMesh,
            Selected::None => Certificate::None,
        }
    }

    /// What a proxy has said about itself, if it has ever connected.
    pub(super) fn reported(&self, site: &MeshSite, proxy: &Resource) -> Option<ProxyMetadata> {
        let insight = self.insight(proxy)?;
        insight
            .spec
            .text()
            .contains("\"features\"")
            .then(|| site.zone.metadata(Some(insight)))
    }

    pub(super) fn incoming<'c>(
        &self,
        proxy: &Resource,
        config: &'c ProxyConfig,
    ) -> Result<IncomingListeners<'c>, Obstacle> {
        IncomingListeners::of(config, is_builtin_gateway(proxy) || self.has_patches())
    }

    /// Generates a proxy without its outbounds. The result has the texts of Secrets, so no part of
    /// it may reach an answer.
    pub(super) fn generate(&self, proxy: &Resource) -> Result<Vec<Generated>, ConfigFailure> {
        if matches!(self.certificate(proxy), Certificate::Withheld) {
            return Err(ConfigFailure::NotGenerated);
        }

        let site = self.site(proxy);
        let metadata = self.reported(&site, proxy).unwrap_or_else(|| {
            let mut assumed = site.zone.metadata(None);
            assumed.features.insert(SPIRE_FEATURE.to_owned());
            assumed
        });
        let secrets = ProxySecrets {
            unbound: !self.is_bound(&site, proxy),
            ..ProxySecrets::dummy()
        };
        let generated = site
            .zone
            .with_context(&without_outbounds(proxy), |context, memo| {
                let context = ProxyContext {
                    metadata: &metadata,
                    secrets: &secrets,
                    ..*context
                };
                generate_without_services(&context, memo)
            });

        generated.map_err(|_| {
            // Any change may repair it.
            self.depend_on(ExtraInput::Everything);
            if self.explainer.is_global {
                ConfigFailure::Unknown(Obstacle::OnlyInZone)
            } else {
                ConfigFailure::NotGenerated
            }
        })
    }
}

/// Gives an identity the status that it has once all proxies know it. It is `None` if it has that
/// status, or if the leader has found that it cannot be used.
fn take_into_use(identity: &Resource, zone: &str, is_written: bool) -> Option<Op> {
    let spec = identity.view::<MeshIdentity>()?;
    let domain = spec.trust_domain(identity, zone).ok()?;
    let terms = Terms::new(spec, Some(&domain), "CA".to_owned());
    let status = MeshIdentityStatus::of(identity);
    let condition = |kind: &str| status.conditions.iter().find(|it| it.kind == kind);
    let has_failed = condition(SPIFFE_ID_PROVIDER).is_some()
        && condition(READY).is_some_and(|ready| ready.status == Truth::False)
        && status.next.is_none();
    let is_in_use = status
        .in_use
        .as_ref()
        .is_some_and(|it| it.spec == terms.spec);
    if is_in_use || (has_failed && !is_written) {
        return None;
    }
    let status = MeshIdentityStatus {
        in_use: Some(terms),
        ..MeshIdentityStatus::default()
    };
    Some(Op::Put(Put {
        status: Some(Json::from_value(&serde_json::to_value(status).ok()?)),
        ..Put::new(
            identity.key.clone(),
            identity.labels.clone(),
            identity.spec.clone(),
        )
    }))
}

/// A copy of a Dataplane whose generation depends neither on other services nor on DNS.
fn without_outbounds(proxy: &Resource) -> Resource {
    let mut spec = proxy.spec.parsed();
    for (parent, field) in [
        ("/networking", "outbound"),
        ("/networking/transparentProxying", "directAccessServices"),
    ] {
        if let Some(Value::Object(fields)) = spec.pointer_mut(parent) {
            fields.remove(field);
        }
    }
    if let Some(networking) = spec.get_mut("networking") {
        replace_host_names(networking);
        if let Some(Value::Array(inbounds)) = networking.get_mut("inbound") {
            inbounds.iter_mut().for_each(replace_host_names);
        }
    }
    let mut copy = proxy.clone();
    copy.spec = Json::from_value(&spec);
    copy
}

fn replace_host_names(part: &mut Value) {
    for field in ["address", "serviceAddress"] {
        if let Some(Value::String(address)) = part.get_mut(field)
            && !address.is_empty()
            && address.parse::<IpAddr>().is_err()
        {
            *address = SOME_ADDRESS.to_owned();
        }
    }
}

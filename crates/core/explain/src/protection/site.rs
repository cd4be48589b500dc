//! One mesh in one zone: which certificates and which listeners its proxies get.

use super::{
    classes::SPIRE_FEATURE,
    configuration::{Configuration, Failure},
    flaw::Obstacle,
    intent::protects,
    survey::Survey,
};
use crate::zone::Zone;
use ikada_envoy::{ProxyContext, ProxySecrets, generate_without_services};
use ikada_model::{
    Dataplane, DataplaneInsight, Json, Key, Kind, Resource,
    kinds::{
        mesh_identity::{MeshIdentity, MeshIdentityStatus, READY, SPIFFE_ID_PROVIDER, Terms},
        status::Truth,
    },
};
use ikada_policy::{
    PolicyIndex,
    identity::{Selected, selected_identity},
    reachable::certificate_names,
    spec::is_shadow,
};
use ikada_world::{Op, Put};
use serde_json::Value;
use std::{
    cell::{OnceCell, RefCell},
    collections::HashMap,
    net::IpAddr,
    rc::Rc,
};

/// Takes the place of a host name in a Dataplane, which only the proxy's own node has resolved.
const SOME_ADDRESS: &str = "192.0.2.1";

/// The kinds that do not protect, and on which the protection of a listener depends.
const INPUTS: [Kind; 8] = [
    Kind::MeshProxyPatch,
    Kind::ProxyTemplate,
    Kind::MeshTrust,
    Kind::Secret,
    Kind::MeshGateway,
    Kind::MeshGatewayRoute,
    Kind::MeshHTTPRoute,
    Kind::MeshTCPRoute,
];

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

pub(super) struct Site {
    pub(super) zone: Zone,
    /// An identity is on its way to the proxies, so what they report is about to change.
    is_changing: bool,
    policies: OnceCell<PolicyIndex>,
    /// The configurations of the instances of rate limit services.
    pub(super) limiters: RefCell<HashMap<Key, Option<Rc<Configuration>>>>,
}

impl Site {
    pub(super) fn new(survey: &Survey<'_>, name: &str) -> Site {
        let inputs = INPUTS.into_iter().flat_map(|kind| survey.all(kind));
        let resources = survey.protective().chain(inputs).chain([survey.resource]);
        let zone = survey.explainer.partial_zone(survey.world, name, resources);
        let ops: Vec<Op> = zone
            .world
            .list_in(Kind::MeshIdentity, survey.name())
            .filter_map(|identity| {
                let is_written = survey.written.contains(zone.stored_key(&identity.key));
                take_into_use(identity, name, is_written)
            })
            .collect();
        Site {
            is_changing: !ops.is_empty(),
            zone: if ops.is_empty() {
                zone
            } else {
                zone.edited(ops)
            },
            policies: OnceCell::new(),
            limiters: RefCell::default(),
        }
    }

    /// The protective targetRef policies that are in force.
    pub(super) fn policies(&self, mesh: &str) -> &PolicyIndex {
        self.policies.get_or_init(|| {
            let kinds = Kind::all().filter(|kind| protects(*kind) && kind.is_target_ref_policy());
            let all = kinds.flat_map(|kind| self.zone.world.list_in(kind, mesh));
            PolicyIndex::new(all.filter(|policy| !is_shadow(policy)))
        })
    }

    /// Tokens are not stored. A proxy that still has a certificate of the mesh's CA, although all
    /// identities are in use, is taken to lack a token for its workload.
    fn is_bound(&self, survey: &Survey<'_>, proxy: &Resource) -> bool {
        self.is_changing
            || survey.written.contains(&proxy.key)
            || !survey
                .insight(proxy)
                .is_some_and(|insight| has_mesh_certificate(insight))
    }

    pub(super) fn certificate(&self, survey: &Survey<'_>, proxy: &Resource) -> Certificate {
        let zone = self.zone.name();
        let is_bound = self.is_bound(survey, proxy);
        match selected_identity(&self.zone.world, survey.mesh, proxy, zone, is_bound) {
            Selected::Identity(identity, terms) => {
                let id = terms.spec.spiffe_id(identity, proxy, zone);
                id.map_or(Certificate::Withheld, |id| Certificate::OfIdentity {
                    identity: identity.key.clone(),
                    id,
                })
            }
            Selected::Awaited(_) => Certificate::Withheld,
            Selected::None if survey.mesh.mtls_enabled() => Certificate::OfMesh,
            Selected::None => Certificate::None,
        }
    }

    /// Generates a proxy without its outbounds. The result has the texts of Secrets, so no part of
    /// it may reach an answer.
    pub(super) fn generate(
        &self,
        survey: &Survey<'_>,
        proxy: &Resource,
    ) -> Result<Configuration, Failure> {
        if matches!(self.certificate(survey, proxy), Certificate::Withheld) {
            return Err(Failure::NotGenerated);
        }
        let insight = survey
            .insight(proxy)
            .filter(|it| it.spec.text().contains("\"features\""));
        let mut metadata = self.zone.metadata(insight);
        if insight.is_none() {
            metadata.features.insert(SPIRE_FEATURE.to_owned());
        }
        let secrets = ProxySecrets {
            unbound: !self.is_bound(survey, proxy),
            ..ProxySecrets::dummy()
        };
        let generated = self
            .zone
            .with_context(&without_outbounds(proxy), |context, memo| {
                let context = ProxyContext {
                    metadata: &metadata,
                    secrets: &secrets,
                    ..*context
                };
                generate_without_services(&context, memo)
            });
        let is_gateway = proxy
            .view::<Dataplane>()
            .is_some_and(Dataplane::is_builtin_gateway);
        match generated {
            Ok(resources) => {
                let reported = insight.map(|_| metadata);
                Configuration::read(resources, reported, is_gateway || survey.has_patches())
            }
            Err(_) if survey.explainer.is_global => Err(Failure::Unknown(Obstacle::OnlyInZone)),
            Err(_) => Err(Failure::NotGenerated),
        }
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

//! Holds the resources that select one proxy against its configuration.

use super::{
    cache::ExtraInput,
    certificates,
    chains::IncomingListeners,
    flaw::{Flaw, Obstacle, Outcome},
    generation::ConfigFailure,
    intent::{
        Means, confs, denied_networks, is_wide, means, passes_all, protects, restricts, targets,
    },
    limits, opa, permissions,
    survey::Survey,
    zone_overrides,
};
use crate::{
    impact::is_passthrough,
    reader::{ChainView, ProxyConfig},
    site::MeshSite,
    zone::listeners,
};
use ikada_envoy::{ProxyMetadata, type_urls};
use ikada_model::{
    Dataplane, Key, Kind, Resource,
    dataplane::{Inbound, JoinStage},
    kinds::{mesh_global_rate_limit, mesh_opa::Document},
};
use ikada_policy::{
    InboundKey, PolicySpec, Proxy, Selection, gateway::cross_mesh::listeners_of,
    index::candidate_policies, legacy, merge, order, spec::is_shadow,
};
use serde_json::Value;
use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// A policy, and what it selects of the proxy.
pub(super) struct Applied<'a> {
    pub(super) policy: &'a Resource,
    pub(super) selection: Selection,
}

impl Applied<'_> {
    fn keys(&self) -> impl Iterator<Item = &InboundKey> {
        let of_gateway = self
            .selection
            .gateway_listeners
            .iter()
            .map(|key| &key.listener);
        self.selection.inbounds.iter().chain(of_gateway)
    }
}

/// An inbound, or a port of a builtin gateway.
pub(super) struct Port<'a> {
    pub(super) key: InboundKey,
    /// It is `None` on a gateway.
    pub(super) inbound: Option<&'a Inbound>,
    pub(super) chains: Vec<&'a ChainView>,
    /// Whether its permissions fail to deny a client that none of them names.
    pub(super) lets_strangers_in: OnceCell<bool>,
}

impl Port<'_> {
    pub(super) fn is_http(&self) -> bool {
        self.chains.iter().all(|chain| chain.manager().is_some())
    }

    /// The chains without those for the addresses that a permission admits on purpose.
    pub(super) fn common_chains(&self) -> impl Iterator<Item = &ChainView> {
        let all = self.chains.iter().copied();
        all.filter(|chain| !chain.is_for_admitted)
    }

    /// Why a call without a client certificate gets in, although no permission admits it.
    pub(super) fn why_open(&self) -> Option<Flaw> {
        let open = Vec::from_iter(self.common_chains().filter(|chain| !chain.has_mtls()));
        if open.len() == self.common_chains().count() {
            Some(Flaw::NoCertificate)
        } else if open.iter().any(|chain| !chain.is_for_joining) {
            Some(Flaw::AcceptsPlainText)
        } else {
            (!open.is_empty()).then_some(Flaw::Joining)
        }
    }
}

pub(super) struct Inspection<'a, 'w> {
    pub(super) survey: &'a Survey<'w>,
    pub(super) site: &'a MeshSite,
    pub(super) proxy: &'a Resource,
    pub(super) config: &'a ProxyConfig,
    /// What the proxy has said about itself, if it has ever connected.
    reported: Option<ProxyMetadata>,
    /// Within each kind, the weakest comes first.
    pub(super) applied: &'a [Applied<'a>],
    pub(super) ports: BTreeMap<InboundKey, Port<'a>>,
    pub(super) opa_document: OnceCell<Result<Option<Document>, Obstacle>>,
}

/// What each resource does on a proxy, by its stored key. An obstacle is noted in the survey, and
/// its resource counts as holding, so that no gap is claimed without evidence.
pub(super) fn inspect(survey: &Survey<'_>, proxy: &Resource) -> Vec<(Key, Outcome)> {
    let site = &*survey.site(proxy);
    let Some(matched) = Proxy::new(&site.zone.world, proxy) else {
        return Vec::new();
    };
    if survey.depends_on_routes(&matched) {
        survey.depend_on(ExtraInput::Everything);
    }

    let mut all = certificates::of_identities(survey, site, proxy);
    let mut add = |policy: &Resource, outcome: Outcome| {
        all.push((site.zone.stored_key(&policy.key).clone(), outcome));
    };
    let applied = applied(site, &matched);
    if applied
        .iter()
        .any(|it| means(it.policy.kind()) == Some(Means::Opa))
    {
        survey.depend_on(ExtraInput::Secrets);
    }

    let is_gateway = matched.dataplane.is_gateway();
    let mut subjects = Vec::new();
    for subject in applied.iter().filter(|it| restricts(it.policy)) {
        let has_no_place = match means(subject.policy.kind()) {
            Some(Means::Tls) => is_gateway,
            Some(Means::Permission) => {
                is_gateway && !subject.keys().any(|key| is_cross_mesh(site, proxy, key))
            }
            Some(Means::Passthrough) => matched.dataplane.is_builtin_gateway(),
            _ => subject.selection.delegated,
        };
        if has_no_place {
            add(subject.policy, unless_wide(subject.policy, Flaw::OnGateway));
        } else {
            subjects.push(subject);
        }
    }
    let may_have_gaps = !subjects.is_empty() || (!is_gateway && survey.has_patches());
    if !may_have_gaps && (is_gateway || !zone_overrides::may_open_plain_text(survey, &applied)) {
        return all;
    }

    let unknown = |obstacle| {
        survey.note(obstacle);
        Outcome::Holds
    };
    let generated = survey.generate(proxy).map(ProxyConfig::new);
    let read = generated
        .as_ref()
        .map_err(|failure| *failure)
        .and_then(|config| {
            let incoming = survey
                .incoming(proxy, config)
                .map_err(ConfigFailure::Unknown)?;
            Ok((config, incoming))
        });
    let (config, incoming) = match read {
        Ok(read) => read,
        Err(failure) => {
            let outcome = || match failure {
                ConfigFailure::NotGenerated => Outcome::Fails(Flaw::NotGenerated),
                ConfigFailure::Unknown(obstacle) => unknown(obstacle),
            };
            for subject in subjects {
                add(subject.policy, outcome());
            }
            return all;
        }
    };

    let inspection = Inspection {
        survey,
        site,
        proxy,
        config,
        reported: survey.reported(site, proxy),
        applied: &applied,
        ports: ports(matched.dataplane, &applied, &incoming),
        opa_document: OnceCell::new(),
    };
    for subject in subjects.into_iter().take_while(|_| survey.has_time()) {
        let outcomes = inspection.outcomes(subject);
        for outcome in outcomes.unwrap_or_else(|obstacle| vec![unknown(obstacle)]) {
            add(subject.policy, outcome);
        }
    }
    if may_have_gaps {
        all.extend(certificates::of_issuer(&inspection));
    }
    all.extend(zone_overrides::find(&inspection));
    all
}

fn is_cross_mesh(site: &MeshSite, proxy: &Resource, key: &InboundKey) -> bool {
    let listeners = listeners_of(&site.zone.world, proxy);
    listeners.iter().any(|it| it.key.listener == *key)
}

/// A flaw that is expected of a default for all proxies, and is a mistake in a narrower policy.
pub(super) fn unless_wide(policy: &Resource, flaw: Flaw) -> Outcome {
    if is_wide(policy) {
        Outcome::Exempt(flaw)
    } else {
        Outcome::Fails(flaw)
    }
}

pub(super) fn key_of(dataplane: &Dataplane, inbound: &Inbound) -> InboundKey {
    InboundKey {
        address: dataplane.networking.inbound_address(inbound).to_owned(),
        port: inbound.port,
    }
}

fn applied<'a>(site: &'a MeshSite, proxy: &Proxy<'_>) -> Vec<Applied<'a>> {
    let world = &site.zone.world;
    let mesh = proxy.resource.mesh();
    let mut by_kind: BTreeMap<Kind, Vec<(Applied<'a>, &PolicySpec)>> = BTreeMap::new();
    let candidates = Kind::all()
        .filter(|kind| protects(*kind) && kind.is_target_ref_policy() && world.has_any(*kind, mesh))
        .flat_map(|kind| candidate_policies(world, kind, proxy));
    for policy in candidates.filter(|policy| !is_shadow(policy)) {
        if let Some(spec) = policy.view::<PolicySpec>()
            && let Ok(selection) = proxy.select(world, policy, spec)
            && !selection.is_empty()
        {
            let of_kind = by_kind.entry(policy.kind()).or_default();
            of_kind.push((Applied { policy, selection }, spec));
        }
    }
    let mut all = Vec::new();
    for of_kind in by_kind.into_values() {
        let sorted = order::stable_sort(of_kind, |a, b| {
            order::policies((a.0.policy, &a.1.target_ref), (b.0.policy, &b.1.target_ref))
        });
        all.extend(sorted.into_iter().map(|(applied, _)| applied));
    }

    let permissions = candidate_policies(world, Kind::TrafficPermission, proxy);
    for inbound in &proxy.dataplane.networking.inbound {
        let permission =
            legacy::best_for_inbound(permissions.iter().copied().map(Arc::as_ref), &inbound.tags);
        let limits = legacy::all_for_inbound(
            world.list_in(Kind::RateLimit, mesh).map(Arc::as_ref),
            &inbound.tags,
        );
        all.extend(permission.into_iter().chain(limits).map(|policy| Applied {
            policy,
            selection: Selection {
                inbounds: vec![key_of(proxy.dataplane, inbound)],
                ..Selection::default()
            },
        }));
    }
    if let Some(policy) = legacy::for_proxy(world.list_in(Kind::OPAPolicy, mesh), proxy.dataplane) {
        // The empty spec selects the whole proxy.
        let selection = proxy
            .select(world, policy, &PolicySpec::default())
            .unwrap_or_default();
        all.push(Applied { policy, selection });
    }
    all
}

/// The ports on which the proxy listens.
fn ports<'a>(
    dataplane: &'a Dataplane,
    applied: &[Applied<'_>],
    incoming: &IncomingListeners<'a>,
) -> BTreeMap<InboundKey, Port<'a>> {
    let listeners = applied
        .iter()
        .flat_map(|it| &it.selection.gateway_listeners);
    let of_gateway: BTreeSet<&InboundKey> = listeners.map(|key| &key.listener).collect();
    let inbounds = dataplane.networking.inbound.iter();
    inbounds
        .map(|inbound| (key_of(dataplane, inbound), Some(inbound)))
        .chain(of_gateway.into_iter().map(|key| (key.clone(), None)))
        .map(|(key, inbound)| Port {
            chains: incoming.chains(&key),
            key,
            inbound,
            lets_strangers_in: OnceCell::new(),
        })
        .filter(|port| !port.chains.is_empty())
        .map(|port| (port.key.clone(), port))
        .collect()
}

impl Inspection<'_, '_> {
    fn outcomes(&self, subject: &Applied<'_>) -> Result<Vec<Outcome>, Obstacle> {
        let policy = subject.policy;
        let means = means(policy.kind());
        if means == Some(Means::Passthrough) {
            return Ok(vec![self.passthrough(policy)]);
        }
        // The rate limit service is exempt from these by design.
        if matches!(means, Some(Means::Opa | Means::GlobalLimit))
            && self
                .reported
                .as_ref()
                .is_some_and(|it| it.has_feature(mesh_global_rate_limit::FEATURE))
        {
            return Ok(vec![Outcome::Unused]);
        }
        let keys: BTreeSet<&InboundKey> = subject.keys().collect();
        let ports = keys.into_iter().filter_map(|key| self.ports.get(key));
        let mut all = Vec::new();
        for port in ports.take_while(|_| self.survey.has_time()) {
            match means {
                Some(Means::Tls) => all.push(certificates::of_tls(self, policy, port)),
                // An allow for a whole gateway is meant for its `crossMesh` listeners.
                Some(Means::Permission)
                    if port.inbound.is_none()
                        && !is_cross_mesh(self.site, self.proxy, &port.key) =>
                {
                    let has_denials =
                        !targets(policy).is_empty() || !denied_networks(policy).is_empty();
                    all.extend(has_denials.then(|| unless_wide(policy, Flaw::OnGateway)));
                }
                Some(Means::Permission) => all.extend(permissions::examine(self, policy, port)),
                Some(Means::Opa) => all.push(opa::examine(self, subject, port)?),
                Some(Means::LocalLimit) => all.extend(limits::local(self, subject, port)?),
                Some(Means::GlobalLimit) => all.push(limits::global(self, subject, port)?),
                Some(Means::Mesh | Means::Identity | Means::Passthrough) | None => {}
            }
        }
        // Zone listeners are not examined.
        let dataplane = self.proxy.view::<Dataplane>();
        if dataplane.is_some_and(|it| !it.networking.listeners.is_empty()) {
            all.push(Outcome::Holds);
        }
        if all.is_empty() {
            all.push(Outcome::Unused);
        }
        Ok(all)
    }

    /// The policies of a kind that select a port, the weakest first.
    pub(super) fn on_port(&self, kind: Kind, port: &Port<'_>) -> Vec<&Resource> {
        let of_kind = self.applied.iter().filter(|it| it.policy.kind() == kind);
        let selecting = of_kind.filter(|it| it.keys().any(|key| *key == port.key));
        selecting.map(|it| it.policy).collect()
    }

    /// What the policies of a kind say together about all traffic of a port. It only tells whether
    /// a missing filter was switched off on purpose.
    pub(super) fn merged(&self, kind: Kind, port: &Port<'_>) -> Arc<Value> {
        let policies = self.on_port(kind, port).into_iter();
        merge(&Vec::from_iter(
            policies.flat_map(|policy| for_all_traffic(policy, port)),
        ))
    }

    /// The outcome of a policy for HTTP on a port with another protocol. A port that declares no
    /// protocol may well carry HTTP.
    pub(super) fn not_http(&self, subject: &Applied<'_>, port: &Port<'_>) -> Outcome {
        let mut selected = subject.keys().filter_map(|key| self.ports.get(key));
        if port
            .inbound
            .is_some_and(|inbound| inbound.protocol().is_none())
        {
            Outcome::Fails(Flaw::NotHttp)
        } else if selected.any(Port::is_http) {
            Outcome::Exempt(Flaw::NotHttp)
        } else if port.inbound.is_some()
            && self.proxy.kubernetes_uid().is_some()
            && means(subject.policy.kind()) == Some(Means::Opa)
        {
            // A Service without appProtocol gives its Pods the protocol tcp.
            Outcome::Fails(Flaw::NotHttp)
        } else {
            unless_wide(subject.policy, Flaw::NotHttp)
        }
    }

    fn passthrough(&self, policy: &Resource) -> Outcome {
        let resources = self.config.resources();
        if !listeners(resources).any(|listener| is_passthrough(&listener.name)) {
            // A proxy may declare that it is transparent when it connects.
            return match self.reported {
                Some(_) => unless_wide(policy, Flaw::NotTransparent),
                None => Outcome::Holds,
            };
        }
        let mut clusters = resources
            .iter()
            .filter(|it| it.type_url == type_urls::CLUSTER);
        if !clusters.any(|cluster| is_passthrough(&cluster.name)) {
            // The firewall of an unlisted machine may redirect nothing.
            return match JoinStage::of(&self.proxy.labels) {
                JoinStage::Unlisted => Outcome::Fails(Flaw::Joining),
                JoinStage::Listed | JoinStage::Joined => Outcome::Holds,
            };
        }
        let of_kind = self
            .applied
            .iter()
            .filter(|it| it.policy.kind() == policy.kind());
        let all: Vec<_> = of_kind.flat_map(|it| confs(it.policy)).collect();
        if passes_all(&merge(&all)) {
            Outcome::Exempt(Flaw::Overridden)
        } else {
            Outcome::Fails(Flaw::NoFilter)
        }
    }
}

/// The confs of a policy that are about all traffic of a port.
pub(super) fn for_all_traffic(policy: &Resource, port: &Port<'_>) -> Vec<Arc<Value>> {
    let Some(spec) = policy.view::<PolicySpec>() else {
        return Vec::new();
    };
    if port.inbound.is_none() {
        return spec.to.iter().map(|item| item.conf.clone()).collect();
    }
    let rules = spec.rules.iter().filter(|rule| rule.matches.is_empty());
    let from = spec.from.iter().map(|item| item.conf.clone());
    from.chain(rules.map(|rule| rule.default.tree())).collect()
}

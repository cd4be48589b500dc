//! What matching yields: rules with merged confs.

use crate::{budget, http_route::RULE_MATCHES_HASH_TAG, spec::PolicySpec, spec::tags_of};
use ikada_model::{Kind, Kri, Match, Resource, Tags};
use serde_json::Value;
use std::{
    collections::BTreeMap,
    fmt,
    ops::Deref,
    sync::{Arc, LazyLock, OnceLock},
};

/// An inbound, zone-proxy or gateway listener.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct InboundKey {
    /// Address that it binds; empty for a zone egress.
    pub address: String,
    /// Port; 0 for a zone egress.
    pub port: u32,
}

impl fmt::Display for InboundKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&ikada_model::url::join_host_port(&self.address, self.port))
    }
}

/// A gateway listener together with its hostname.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ListenerKey {
    /// Listener.
    pub listener: InboundKey,
    /// Hostname, `*` for any.
    pub hostname: String,
}

/// One condition of a subset.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SubsetTag {
    /// Tag key.
    pub key: String,
    /// Tag value.
    pub value: String,
    /// The tag must not have the value.
    pub not: bool,
}

/// Conf for the clients (or destinations) that a set of tags describes.
#[derive(Clone, Debug)]
pub struct SubsetRule {
    /// All must hold; empty = everyone.
    pub subset: Vec<SubsetTag>,
    /// Merged conf.
    pub conf: Arc<Value>,
    /// Distinct policies that contributed, weakest first.
    pub origins: Arc<[Arc<Resource>]>,
    /// MeshHTTPRoute: by hash of a rule's `matches`, the policy that contributed it last.
    pub origin_by_matches: Arc<BTreeMap<String, Arc<Resource>>>,
}

/// Not a `LazyLock`: that is poisoned for good when merging exceeds the budget.
struct Deferred {
    rules: OnceLock<Vec<SubsetRule>>,
    make: Box<dyn Fn() -> Vec<SubsetRule> + Send + Sync>,
}

impl fmt::Debug for Deferred {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.rules.fmt(f)
    }
}

/// A list of rules that may be merged only when somebody looks at it. Where all outbounds lead to
/// real resources, nobody does.
#[derive(Clone, Debug, Default)]
pub struct SubsetRules(Option<Arc<Deferred>>);

impl SubsetRules {
    /// `make` gives at least one.
    pub(crate) fn deferred(make: impl Fn() -> Vec<SubsetRule> + Send + Sync + 'static) -> Self {
        SubsetRules(Some(Arc::new(Deferred {
            rules: OnceLock::new(),
            make: Box::new(make),
        })))
    }
    /// Merges nothing.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }
}

impl From<Vec<SubsetRule>> for SubsetRules {
    fn from(rules: Vec<SubsetRule>) -> Self {
        SubsetRules((!rules.is_empty()).then(|| {
            Arc::new(Deferred {
                rules: rules.into(),
                make: Box::new(Vec::new),
            })
        }))
    }
}

impl Deref for SubsetRules {
    type Target = [SubsetRule];
    fn deref(&self) -> &[SubsetRule] {
        self.0.as_deref().map_or(&[], |deferred| {
            deferred.rules.get_or_init(&deferred.make).as_slice()
        })
    }
}

/// What `from` lists say about clients, in two forms.
#[derive(Clone, Debug, Default)]
pub struct ClientRules {
    /// The policies, weakest first: [`ClientRules::items`].
    pub policies: Vec<Arc<Resource>>,
    /// The merged items by subsets of clients, as Kuma makes them. None, although there are items:
    /// there would be too many.
    pub subsets: Vec<SubsetRule>,
}

impl ClientRules {
    /// All items, weakest first, with the tags of the clients that they speak about. Of those that
    /// speak about a client the last one counts.
    pub fn items(&self) -> impl Iterator<Item = (Tags, &Arc<Value>)> {
        let items = self
            .policies
            .iter()
            .filter_map(|p| p.view::<PolicySpec>())
            .flat_map(|s| &s.from);
        items.filter_map(|i| Some((tags_of(&i.target_ref)?, &i.conf)))
    }
}

/// Where a conf comes from.
#[derive(Clone, Debug)]
pub struct RuleOrigin {
    /// Policy.
    pub policy: Arc<Resource>,
    /// Index of its `to`, `from` or `rules` item.
    pub index: usize,
}

/// Conf for a real resource, or one port of it.
#[derive(Clone, Debug)]
pub struct ResourceRule {
    /// MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute or Mesh.
    pub resource: Arc<Resource>,
    /// Port name; empty for the whole resource.
    pub section: String,
    /// Merged confs: one, but for MeshHTTPRoute one per hostname.
    pub conf: Vec<Arc<Value>>,
    /// Distinct items that contributed, weakest first.
    pub origins: Vec<RuleOrigin>,
    /// MeshHTTPRoute: by hash of a rule's `matches`, the item that contributed it last.
    pub origin_by_matches: BTreeMap<String, RuleOrigin>,
}

/// Conf for incoming traffic.
#[derive(Clone, Debug)]
pub struct InboundRule {
    /// Which traffic; `None` = all.
    pub r#match: Option<Match>,
    /// Conf of the one rule (not merged; see [`InboundRule::all_traffic`]).
    pub conf: crate::InboundConf,
    /// Where it comes from.
    pub origin: RuleOrigin,
}

/// Rules for outgoing traffic.
#[derive(Clone, Debug, Default)]
pub struct ToRules {
    /// For legacy outbounds, see [`ToRules::for_tags`].
    pub subset: SubsetRules,
    /// For real resources, see [`ToRules::resource_context`] and [`ToRules::compute`].
    pub resource: BTreeMap<Kri, ResourceRule>,
}

/// `to` rules of a builtin gateway's listeners.
#[derive(Clone, Debug, Default)]
pub struct GatewayRules {
    /// By address and port.
    pub by_listener: BTreeMap<InboundKey, Arc<ToRules>>,
    /// By address, port and hostname.
    pub by_listener_and_hostname: BTreeMap<ListenerKey, Arc<ToRules>>,
}

/// What the policies of one kind say about one proxy.
#[derive(Clone, Debug, Default)]
pub struct TypedMatch {
    /// Matching policies, weakest first. Many proxies may share thousands.
    pub policies: Arc<[Arc<Resource>]>,
    /// Outgoing traffic.
    pub to: Arc<ToRules>,
    /// Incoming traffic by client tags. A matched inbound has an entry, possibly an empty one.
    pub from: BTreeMap<InboundKey, Arc<ClientRules>>,
    /// Incoming traffic by match, most specific first. A matched inbound has an entry, possibly an
    /// empty one.
    pub inbound: BTreeMap<InboundKey, Arc<Vec<InboundRule>>>,
    /// Builtin gateways.
    pub gateway: GatewayRules,
    /// Kinds without `to`, `from` and `rules`: the one merged conf.
    pub single: Option<SubsetRule>,
    /// Texts for people: references that could not be resolved.
    pub warnings: Vec<String>,
    /// The rules were left out because they are too large to show. A warning says so.
    pub is_too_large: bool,
}

static NOTHING: LazyLock<TypedMatch> = LazyLock::new(TypedMatch::default);

/// What all targetRef policies say about one proxy.
#[derive(Clone, Debug, Default)]
pub struct Matched {
    kinds: BTreeMap<Kind, TypedMatch>,
}

impl Matched {
    /// Adds what one kind came to, if it came to anything.
    pub fn insert(&mut self, kind: Kind, matched: TypedMatch) {
        if !matched.policies.is_empty() || !matched.warnings.is_empty() {
            self.kinds.insert(kind, matched);
        }
    }
    /// Of one policy kind; empty when nothing matched.
    pub fn of(&self, kind: Kind) -> &TypedMatch {
        self.kinds.get(&kind).unwrap_or(&NOTHING)
    }
    /// Kinds that matched or warned, in registry order.
    pub fn iter(&self) -> impl Iterator<Item = (Kind, &TypedMatch)> {
        self.kinds.iter().map(|(k, t)| (*k, t))
    }
    /// All warnings.
    pub fn warnings(&self) -> impl Iterator<Item = &str> {
        self.kinds
            .values()
            .flat_map(|t| &t.warnings)
            .map(String::as_str)
    }
}

/// An element (tags of a client or destination) lies in a subset.
pub fn subset_contains(subset: &[SubsetTag], element: &Tags) -> bool {
    if subset.is_empty() {
        return true;
    }
    if element.is_empty() {
        return false;
    }
    let mut overlap = false;
    for t in subset {
        match element.get(&t.key) {
            Some(v) => {
                overlap = true;
                if (*v == t.value) == t.not {
                    return false;
                }
            }
            None if !t.not => return false,
            None => {}
        }
    }
    overlap || subset.iter().all(|t| t.not)
}

/// The first rule whose subset contains the element.
pub fn first_containing<'a>(rules: &'a [SubsetRule], element: &Tags) -> Option<&'a SubsetRule> {
    let found = rules
        .iter()
        .position(|r| subset_contains(&r.subset, element));
    budget::steps(found.unwrap_or(rules.len()) / 8);
    rules.get(found?)
}

/// KRI of a mesh, as rules are keyed by it.
pub fn mesh_kri(mesh: &str) -> Kri {
    Kri {
        kind: Kind::Mesh,
        mesh: String::new(),
        zone: String::new(),
        namespace: String::new(),
        name: mesh.to_owned(),
        section: String::new(),
    }
}

impl ToRules {
    /// No rules at all.
    pub fn is_empty(&self) -> bool {
        self.subset.is_empty() && self.resource.is_empty()
    }
    /// Rule for a legacy destination.
    pub fn for_tags(&self, element: &Tags) -> Option<&SubsetRule> {
        first_containing(&self.subset, element)
    }
    /// Rule for a legacy destination known by its `kuma.io/service`.
    pub fn for_service(&self, service: &str) -> Option<&SubsetRule> {
        self.for_tags(&Tags::from([(
            ikada_model::labels::TAG_SERVICE.to_owned(),
            service.to_owned(),
        )]))
    }
    /// Rule for a route of a legacy destination, which a MeshHTTPRoute's rule with these matches
    /// made. Policies that are attached to such a route speak about it; without one it is that of
    /// the destination.
    pub fn for_route(&self, service: &str, matches_hash: &str) -> Option<&SubsetRule> {
        let of_route = (RULE_MATCHES_HASH_TAG.to_owned(), matches_hash.to_owned());
        self.for_tags(&Tags::from([
            (
                ikada_model::labels::TAG_SERVICE.to_owned(),
                service.to_owned(),
            ),
            of_route,
        ]))
    }
    /// Lookup A (MeshTimeout, MeshRetry, MeshAccessLog, MeshLoadBalancingStrategy): the first hit
    /// of route with section, route without, service with section, service without, mesh. The whole
    /// rule wins.
    pub fn resource_context(
        &self,
        route: Option<&Kri>,
        service: Option<&Kri>,
        mesh: &str,
    ) -> Option<&ResourceRule> {
        let exact_then_whole = |k: &Kri| {
            self.resource
                .get(k)
                .or_else(|| self.resource.get(&k.without_section()))
        };
        route
            .and_then(exact_then_whole)
            .or_else(|| service.and_then(exact_then_whole))
            .or_else(|| self.resource.get(&mesh_kri(mesh)))
    }
    /// Lookup B (MeshHTTPRoute, MeshTCPRoute, MeshCircuitBreaker, MeshHealthCheck): the resource,
    /// without section, its mesh. Kinds that are neither a service nor a MeshHTTPRoute: the exact
    /// key alone.
    pub fn compute(&self, key: &Kri) -> Option<&ResourceRule> {
        let exact = self.resource.get(key);
        if !key.kind.descriptor().is_destination() && key.kind != Kind::MeshHTTPRoute {
            return exact;
        }
        exact
            .or_else(|| self.resource.get(&key.without_section()))
            .or_else(|| self.resource.get(&mesh_kri(&key.mesh)))
    }
}

impl ResourceRule {
    /// The first conf: the only one for all kinds but MeshHTTPRoute.
    pub fn first(&self) -> &Value {
        self.conf.first().map_or(&Value::Null, |c| c)
    }
}

impl InboundRule {
    /// Conf of the traffic that no match speaks about: merge of the rules without match. `None`
    /// when there is none.
    pub fn all_traffic(rules: &[InboundRule]) -> Option<Arc<Value>> {
        budget::steps(rules.len() / 8);
        let confs: Vec<_> = rules
            .iter()
            .filter(|r| r.r#match.is_none())
            .map(|r| r.conf.tree())
            .collect();
        if confs.is_empty() {
            None
        } else {
            Some(crate::merge::merge(&confs))
        }
    }
}

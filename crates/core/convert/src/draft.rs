//! Drafts of successor policies, and the parts from which the conversion of each kind builds them.

use super::index::{OverlapIndex, PolicyScope};
use ikada_model::{JsonExt, Kind, Resource, Tags, View, labels::TAG_SERVICE};
use ikada_policy::legacy::{Rank, destinations, rank, sources};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// A new policy without a name.
pub struct Draft {
    pub kind: Kind,
    /// How close the match of the legacy policy is, for the selectors that this draft covers.
    pub rank: Rank,
    pub spec: Value,
}

impl Draft {
    /// Whether both may apply to one call.
    pub fn overlaps(&self, other: &Draft) -> bool {
        let mut tags = self.spec["targetRef"]["tags"]
            .as_object()
            .into_iter()
            .flatten();
        let share_proxies = tags.all(|(tag, value)| {
            other.spec["targetRef"]["tags"]
                .get(tag)
                .is_none_or(|wanted| wanted == value)
        });
        share_proxies
            && self
                .services()
                .zip(other.services())
                .is_none_or(|(own, others)| own.iter().any(|service| others.contains(service)))
    }

    /// The services that it applies to the calls of, unless it applies to all.
    fn services(&self) -> Option<Vec<&str>> {
        let items = self.spec["to"].as_array()?.iter();
        items
            .map(|item| item["targetRef"]["name"].as_str())
            .collect()
    }

    fn scope(&self) -> PolicyScope {
        let tags = self.spec["targetRef"]["tags"].entries();
        let proxies = tags.map(|(tag, value)| (tag.clone(), value.text().to_owned()));
        let services = self.services().into_iter().flatten();
        let services = services.map(|name| Tags::from([(TAG_SERVICE.to_owned(), name.to_owned())]));
        [vec![proxies.collect()], services.collect()]
    }
}

/// Finds the drafts that one has to win over, in a list that begins with the strongest.
pub struct DraftRivals(OverlapIndex);

impl DraftRivals {
    pub fn of(drafts: &[&mut Draft]) -> Self {
        DraftRivals(OverlapIndex::of(drafts.iter().map(|draft| draft.scope())))
    }

    /// The positions of the later drafts of the same kind that overlap with the one at `at`.
    pub fn weaker(&self, drafts: &[&mut Draft], at: usize) -> impl Iterator<Item = usize> {
        let strong = &drafts[at];
        let candidates = self.0.candidates(&strong.scope()).into_iter();
        candidates.filter(move |other| {
            *other > at && drafts[*other].kind == strong.kind && strong.overlaps(drafts[*other])
        })
    }
}

/// The drafts that replace one legacy policy, or why there are none.
pub type Drafts = Result<Vec<Draft>, Unconvertible>;

/// Why a legacy policy has no successor.
#[derive(Debug, thiserror::Error)]
pub enum Unconvertible {
    #[error("a targetRef cannot match every value of the tag {0:?}")]
    WildcardTag(String),
    #[error("it cannot be read")]
    Unreadable,
    #[error("the Mesh does not have the backend that it names")]
    UnknownBackend,
    #[error("it has the label ikada.io/tls-verification, and a MeshTrace always verifies")]
    UnverifiedCollector,
    #[error("a MeshHealthCheck sends and expects only text, and this check has other bytes")]
    BinaryHealthCheck,
    #[error("a MeshRateLimit cannot select clients by their tags")]
    RateLimitByClient,
    #[error(
        "a MeshProxyPatch only modifies the generated configuration. Add `imports`, and turn \
         `resources` into modifications"
    )]
    RawResources,
    #[error(
        "it may exempt some clients from another TrafficRoute, and a route to \"*\" has no \
         successor"
    )]
    RouteExemptsClients,
    #[error(
        "a MeshHTTPRoute or MeshTCPRoute must name the service that it routes, and this route is \
         for \"*\""
    )]
    RouteToAnyService,
    #[error("no Dataplane here has a service that it leads to, so their protocol is unknown")]
    UnknownProtocol,
    #[error(
        "it has rules for HTTP, and a MeshHTTPRoute applies only to a service with HTTP inbounds"
    )]
    HttpRulesForTcp,
    #[error("a MeshHTTPRoute matches a method only exactly")]
    InexactMethod,
    #[error("a MeshHTTPRoute cannot rewrite a path or a host with a regular expression")]
    RegexRewrite,
    #[error("it selects no MeshGateway, and its successor must name one")]
    NoGateway,
    #[error(
        "it has several modules, and one is in a Secret, so it is unknown which of them decide"
    )]
    ModuleInSecret,
    #[error(
        "its package envoy.authz has a rule deny, which only a MeshOPA enforces by itself. Rename \
         the rule"
    )]
    RuleDeny,
    #[error("no module has the package envoy.authz, so it denies every request")]
    NoDecision,
    #[error(
        "it may select the same proxies as {0:?}. Only the closest OPAPolicy applies, whereas \
         MeshOPAs add up"
    )]
    AddsUp(String),
    #[error("the name {0:?} of its successor is in use")]
    NameInUse(String),
    #[error("its successor would inherit {0} from a weaker one")]
    Inherits(String),
    #[error("its successor would be rejected: {0}")]
    Invalid(String),
}

/// The typed spec of a policy.
pub fn spec<V: View>(policy: &Resource) -> Result<&V, Unconvertible> {
    policy.view::<V>().ok_or(Unconvertible::Unreadable)
}

fn is_any_service(key: &str, value: &str) -> bool {
    key == TAG_SERVICE && value == "*"
}

/// Whether a selector matches every service.
pub fn is_everything(selector: &Tags) -> bool {
    selector
        .iter()
        .all(|(key, value)| is_any_service(key, value))
}

/// The reference to the proxies that a selector matches. All but the widest have the same kind, so
/// that their names decide which one wins.
pub fn proxies(selector: &Tags) -> Value {
    let tags: BTreeMap<_, _> = selector
        .iter()
        .filter(|(key, value)| !is_any_service(key, value))
        .collect();
    if tags.is_empty() {
        json!({"kind": "Mesh"})
    } else {
        json!({"kind": "MeshSubset", "tags": tags})
    }
}

/// One draft for each source of a policy that clients apply, with the named destinations apart from
/// `*`, because they rank higher.
pub fn of_clients(policy: &Resource, kind: Kind, conf: &Value) -> Vec<Draft> {
    let mut by_rank: BTreeMap<Rank, Vec<Value>> = BTreeMap::new();
    for destination in destinations(policy) {
        let to = match destination
            .get(TAG_SERVICE)
            .filter(|service| *service != "*")
        {
            Some(service) => json!({"kind": "MeshService", "name": service}),
            None => json!({"kind": "Mesh"}),
        };
        by_rank
            .entry(rank(destination))
            .or_default()
            .push(json!({"targetRef": to, "default": conf}));
    }
    let mut drafts = Vec::new();
    for source in sources(policy) {
        for (closeness, to) in &by_rank {
            drafts.push(Draft {
                kind,
                rank: rank(source) + *closeness,
                spec: json!({"targetRef": proxies(source), "to": to}),
            });
        }
    }
    drafts
}

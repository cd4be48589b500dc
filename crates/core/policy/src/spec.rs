//! What all targetRef policies have in common: the parsed form is cached with the
//! stored version, confs stay JSON and are shared.

use crate::InboundConf;
use ikada_model::{
    Kind, Resource, Tags, TargetRefKind, View, Violation, envoy_rules, labels,
    labels::TAG_SERVICE,
    policy::{
        matches::Match,
        reach::{self, Owned},
        target_ref::{TargetRef, or_default},
    },
};
use ikada_world::SelectorTerm;
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value, value::RawValue};
use std::sync::Arc;

/// `to[]` or `from[]`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Item {
    /// Whom it speaks about.
    pub target_ref: TargetRef,
    /// `default`; for route policies the item without its targetRef (`hostnames`, `rules`).
    pub conf: Arc<Value>,
}

impl<'de> Deserialize<'de> for Item {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        let mut m = Map::<String, Value>::deserialize(d)?;
        let target_ref = match m.remove("targetRef") {
            None | Some(Value::Null) => TargetRef::default(),
            Some(v) => TargetRef::deserialize(v).map_err(serde::de::Error::custom)?,
        };
        let conf = match m.remove("default") {
            Some(conf) => conf,
            None => Value::Object(m),
        };
        Ok(Item {
            target_ref,
            conf: Arc::new(conf),
        })
    }
}

/// `rules[]`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct RuleItem {
    /// Any of them must hold; empty = all traffic.
    #[serde(deserialize_with = "or_default")]
    pub matches: Vec<Match>,
    /// Conf.
    pub default: InboundConf,
}

/// Spec of a targetRef policy.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PolicySpec {
    /// Absent = `{kind: Mesh}`.
    #[serde(deserialize_with = "or_default")]
    pub target_ref: TargetRef,
    /// Outbound confs.
    #[serde(deserialize_with = "or_default")]
    pub to: Vec<Item>,
    /// Inbound confs by client.
    #[serde(deserialize_with = "or_default")]
    pub from: Vec<Item>,
    /// Inbound confs by match.
    #[serde(deserialize_with = "or_default")]
    pub rules: Vec<RuleItem>,
    /// The conf of kinds without lists.
    pub default: Option<Arc<Value>>,
    /// Values in the stored spec that Envoy would reject. They are left out of the confs above.
    #[serde(skip)]
    pub flaws: Vec<String>,
    /// Values in the stored spec that a producer may not set. The confs above are within bounds.
    #[serde(skip)]
    pub confined: Vec<Violation>,
}

/// A MeshTrafficPermission that has only `rules`. It has nothing that Envoy rejects, so it is read
/// without a tree.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct PermissionText<'a> {
    #[serde(default, deserialize_with = "or_default")]
    target_ref: TargetRef,
    #[serde(borrow)]
    rules: Vec<RuleText<'a>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RuleText<'a> {
    #[serde(borrow)]
    default: &'a RawValue,
}

impl PolicySpec {
    fn of_permission(policy: &Resource) -> Option<PolicySpec> {
        let text: PermissionText<'_> = serde_json::from_str(policy.spec.text()).ok()?;
        // Few permissions are for all proxies, and each generation reads them.
        if SelectorTerm::of_target(policy, &text.target_ref) == SelectorTerm::ANY {
            return None;
        }

        let mut rules = Vec::with_capacity(text.rules.len());
        for rule in text.rules {
            rules.push(RuleItem {
                matches: Vec::new(),
                default: InboundConf::within(&policy.spec, rule.default)?,
            });
        }
        Some(PolicySpec {
            target_ref: text.target_ref,
            rules,
            ..PolicySpec::default()
        })
    }

    /// Most items of a permission's `from` have the same action as the one before.
    fn share_equal_confs(&mut self) {
        for at in 1..self.from.len() {
            if self.from[at].conf == self.from[at - 1].conf {
                self.from[at].conf = self.from[at - 1].conf.clone();
            }
        }
    }
}

impl View for PolicySpec {
    const KIND: Kind = Kind::MeshHTTPRoute;
    fn reads(kind: Kind) -> bool {
        kind.is_target_ref_policy()
    }
    fn parse(policy: &Resource) -> Option<Self> {
        let kind = policy.kind();
        if kind == Kind::MeshTrafficPermission
            && role(policy) != Role::Producer
            && let Some(spec) = PolicySpec::of_permission(policy)
        {
            return Some(spec);
        }

        let mut spec: Value = serde_json::from_str(policy.spec.text()).ok()?;
        let confined = Owned::by_producer(kind, &policy.labels)
            .map(|owned| reach::confine(kind, &mut spec, owned))
            .unwrap_or_default();
        let flaws = envoy_rules::repair(kind, &mut spec);
        let mut spec = PolicySpec {
            flaws,
            confined,
            ..PolicySpec::deserialize(spec).ok()?
        };
        spec.share_equal_confs();
        Some(spec)
    }
}

/// `kuma.io/policy-role`. The order is the precedence, weakest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    /// Also the default.
    System,
    /// Made by the owner of a destination for its clients.
    Producer,
    /// Made by a client's namespace for its own outbounds.
    Consumer,
    /// Made by a namespace for its own workloads.
    WorkloadOwner,
}

/// Role of a policy; an unknown text counts as `system`.
pub fn role(policy: &Resource) -> Role {
    match policy.label(labels::POLICY_ROLE) {
        Some("producer") => Role::Producer,
        Some("consumer") => Role::Consumer,
        Some("workload-owner") => Role::WorkloadOwner,
        _ => Role::System,
    }
}

/// Whether a policy comes from a namespace of this zone's cluster other than the system namespace.
/// Its writer has no say in other namespaces.
pub fn is_of_tenant(policy: &Resource) -> bool {
    policy.kubernetes_uid().is_some() && role(policy) != Role::System
}

/// The zone that wrote a producer policy which the global has passed on to this zone. Such a policy
/// applies only to calls to the services of that zone: anybody who writes policies there can give
/// one the labels of a producer.
pub(crate) fn producer_zone(policy: &Resource) -> Option<&str> {
    let is_synced =
        role(policy) == Role::Producer && policy.label(labels::ORIGIN) == Some("global");
    Some(policy.zone()).filter(|zone| is_synced && !zone.is_empty())
}

/// Label `kuma.io/effect: shadow`.
pub fn is_shadow(policy: &Resource) -> bool {
    policy.label(labels::EFFECT) == Some("shadow")
}
/// Tags that a reference stands for; `None` for kinds that cannot be said in tags.
pub fn tags_of(target: &TargetRef) -> Option<Tags> {
    let service = || (TAG_SERVICE.to_owned(), target.name.clone());
    match target.kind {
        TargetRefKind::Mesh => Some(Tags::new()),
        TargetRefKind::MeshSubset => Some(target.tags.clone()),
        TargetRefKind::MeshService => Some(Tags::from([service()])),
        TargetRefKind::MeshServiceSubset => {
            let mut tags = target.tags.clone();
            tags.extend([service()]);
            Some(tags)
        }
        _ => None,
    }
}

//! Rules of MeshLoadBalancingStrategy beyond its schema, and its warnings.

use super::{
    Conf, CrossZone, HashPolicy, HashPolicyType, LoadBalancer, LoadBalancerType, LocalZone,
    ZonesType,
};
use crate::{
    meta::ValidateContext,
    policy::{
        common::{self, IntOrString, Item, PolicySpec},
        target_ref::{self, Allowed, TargetRef, TargetRefKind as K, TopLevel},
    },
    violation::{Path, Violations},
};
use serde_json::Value;

const TOP: TopLevel<'_> = TopLevel {
    always: &[
        K::Mesh,
        K::MeshSubset,
        K::MeshGateway,
        K::MeshService,
        K::MeshServiceSubset,
        K::Dataplane,
    ],
    system: &[],
    gateway_tags: true,
};

const EMPTY: &str = "must not be empty";
const UNDEFINED: &str = "must be defined";

/// The validator of the kind.
pub(super) fn validate(ctx: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    let Some(spec) = common::read::<PolicySpec<Conf>>(spec, out) else {
        return;
    };
    target_ref::validate_top(ctx, spec.target_ref.as_ref(), &TOP, false, out);
    let gateway = spec
        .target_ref
        .as_ref()
        .is_some_and(|r| r.kind == K::MeshGateway);
    for (i, item) in spec.to().iter().enumerate() {
        let at = Path::of("spec.to").index(i);
        let target = at.field("targetRef");
        if gateway && item.default.load_balancer.is_some() && item.target_ref.kind != K::Mesh {
            // A listener has one load balancer for all its destinations. Kuma names the kind of the
            // policy's own targetRef here.
            out.add(
                target.field("kind"),
                "value 'MeshGateway' is not supported, only Mesh is allowed if loadBalancer is set",
            );
        } else {
            let kinds: &[K] = &[
                K::Mesh,
                K::MeshService,
                K::MeshMultiZoneService,
                K::MeshHTTPRoute,
                K::MeshExternalService,
            ];
            let kinds = if gateway { &kinds[..3] } else { kinds };
            target_ref::validate(&item.target_ref, &target, &Allowed::only(kinds), out);
        }
        validate_conf(item, &at.field("default"), out);
    }
}

fn validate_conf(item: &Item<Conf>, at: &Path, out: &mut Violations) {
    let conf = &item.default;
    let hash_policies = at.field("hashPolicies");
    if item.target_ref.kind == K::MeshHTTPRoute {
        for (name, _) in [
            ("loadBalancer", conf.load_balancer.is_some()),
            ("localityAwareness", conf.locality_awareness.is_some()),
        ]
        .iter()
        .filter(|(_, given)| *given)
        {
            out.add(
                at.field(name),
                "field is not allowed when targetRef.kind is MeshHTTPRoute, only hashPolicies is \
                 supported",
            );
        }
        return validate_hash_policies(conf.hash_policies.as_deref(), &hash_policies, out);
    }
    if let Some(balancer) = &conf.load_balancer {
        validate_balancer(
            balancer,
            conf.hash_policies.is_some(),
            &at.field("loadBalancer"),
            out,
        );
    }
    if let Some(awareness) = &conf.locality_awareness {
        let at = at.field("localityAwareness");
        if let Some(zone) = &awareness.local_zone {
            validate_local_zone(zone, &at.field("localZone").field("affinityTags"), out);
        }
        if let Some(zones) = &awareness.cross_zone {
            validate_cross_zone(zones, &item.target_ref, &at.field("crossZone"), out);
        }
    }
    validate_hash_policies(conf.hash_policies.as_deref(), &hash_policies, out);
}

/// `has_policies`: there are hash policies beside the load balancer.
fn validate_balancer(balancer: &LoadBalancer, has_policies: bool, at: &Path, out: &mut Violations) {
    for (balancer_type, name, policies) in nested_policies(balancer) {
        let at = at.field(name).field("hashPolicies");
        if balancer.balancer_type == balancer_type {
            validate_hash_policies(policies, &at, out);
        }
        if has_policies && policies.is_some() {
            out.add(&at, "hashPolicies already specified in the root level");
        }
    }
    let bias = balancer
        .least_request
        .as_ref()
        .and_then(|l| l.active_request_bias.as_ref());
    if balancer.balancer_type == LoadBalancerType::LeastRequest {
        let at = at.field("leastRequest").field("activeRequestBias");
        match bias.map(IntOrString::as_f64) {
            Some(None) => out.add(at, "string must be a valid number"),
            Some(Some(n)) if n < 0.0 => out.add(at, "must be greater or equal then: 0"),
            _ => {}
        }
    }
}

/// The deprecated places of hash policies.
fn nested_policies(
    balancer: &LoadBalancer,
) -> [(LoadBalancerType, &'static str, Option<&[HashPolicy]>); 2] {
    [
        (
            LoadBalancerType::RingHash,
            "ringHash",
            balancer
                .ring_hash
                .as_ref()
                .and_then(|r| r.hash_policies.as_deref()),
        ),
        (
            LoadBalancerType::Maglev,
            "maglev",
            balancer
                .maglev
                .as_ref()
                .and_then(|m| m.hash_policies.as_deref()),
        ),
    ]
}

fn validate_hash_policies(policies: Option<&[HashPolicy]>, at: &Path, out: &mut Violations) {
    for (i, policy) in policies.into_iter().flatten().enumerate() {
        let at = at.index(i);
        let (name, defined) = match policy.policy_type {
            HashPolicyType::Header => ("header", policy.header.is_some()),
            HashPolicyType::Cookie => ("cookie", policy.cookie.is_some()),
            HashPolicyType::Connection | HashPolicyType::SourceIP => {
                ("connection", policy.connection.is_some())
            }
            HashPolicyType::QueryParameter => ("queryParameter", policy.query_parameter.is_some()),
            HashPolicyType::FilterState => ("filterState", policy.filter_state.is_some()),
        };
        if !defined {
            out.add(at.field(name), UNDEFINED);
        }
        let path = policy.cookie.as_ref().and_then(|c| c.path.as_deref());
        if policy.policy_type == HashPolicyType::Cookie && path.is_some_and(|p| !p.starts_with('/'))
        {
            out.add(at.field("cookie").field("path"), "must be an absolute path");
        }
    }
}

fn validate_local_zone(zone: &LocalZone, at: &Path, out: &mut Violations) {
    let tags = zone.affinity_tags.as_deref().unwrap_or_default();
    for (i, tag) in tags.iter().enumerate() {
        let at = at.index(i);
        if tag.key.is_empty() {
            out.add(at.field("key"), EMPTY);
        }
        common::uint_positive(tag.weight, &at.field("weight"), out);
    }
    let weighted = tags.iter().filter(|t| t.weight.is_some()).count();
    if weighted > 0 && weighted < tags.len() {
        out.add(at, "all or none affinity tags should have weight");
    }
}

fn validate_cross_zone(zones: &CrossZone, target: &TargetRef, at: &Path, out: &mut Violations) {
    // Such a reference is to the MeshService of one zone. One by name alone may be a
    // `kuma.io/service`, which is everywhere.
    if target.kind == K::MeshService
        && (!target.section_name.is_empty() || !target.labels.is_empty())
    {
        out.add(at, "must not be set: MeshService traffic is local");
    }
    for (i, failover) in zones.failover.iter().flatten().enumerate() {
        let at = at.field("failover").index(i);
        if let Some(from) = &failover.from {
            let at = at.field("from").field("zones");
            if from.zones.is_empty() {
                out.add(&at, EMPTY);
            }
            for (j, _) in from
                .zones
                .iter()
                .enumerate()
                .filter(|(_, zone)| zone.is_empty())
            {
                out.add(at.index(j), EMPTY);
            }
        }
        let empty = failover.to.zones.as_ref().is_none_or(Vec::is_empty);
        let (name, listed) = match failover.to.zones_type {
            ZonesType::None => ("None", false),
            ZonesType::Any => ("Any", false),
            ZonesType::Only => ("Only", true),
            ZonesType::AnyExcept => ("AnyExcept", true),
        };
        if empty == listed {
            let not = if listed { "not " } else { "" };
            out.add(
                at.field("to").field("zones"),
                format!("must {not}be empty when type is {name}"),
            );
        }
    }
    if let Some(threshold) = &zones.failover_threshold {
        let at = at.field("failoverThreshold").field("percentage");
        common::percentage(Some(&threshold.percentage), &at, out);
        if threshold.percentage.as_f64() == Some(0.0) {
            out.add(&at, "must be greater than 0");
        }
    }
}

/// The warnings of the kind.
pub(super) fn warnings(_: &ValidateContext<'_>, spec: &Value) -> Vec<String> {
    let Some(spec) = common::read::<PolicySpec<Conf>>(spec, &mut Violations::new()) else {
        return Vec::new();
    };
    let mut all = Vec::new();
    for (i, item) in spec.to().iter().enumerate() {
        let conf = format!("spec.to[{i}].default");
        for (_, name, policies) in item
            .default
            .load_balancer
            .as_ref()
            .map(nested_policies)
            .into_iter()
            .flatten()
        {
            let Some(policies) = policies else { continue };
            let nested = format!("{conf}.loadBalancer.{name}.hashPolicies");
            all.push(format!(
                "configuration '{nested}' is deprecated, use '{conf}.hashPolicies' instead"
            ));
            let old = policies
                .iter()
                .enumerate()
                .filter(|(_, p)| p.policy_type == HashPolicyType::SourceIP);
            all.extend(old.map(|(j, _)| {
                format!(
                    "SourceIP type for '{nested}[{j}].type' is deprecated, use Connection instead"
                )
            }));
        }
    }
    all.extend(target_ref::top_level_warning(spec.target_ref.as_ref()));
    all
}

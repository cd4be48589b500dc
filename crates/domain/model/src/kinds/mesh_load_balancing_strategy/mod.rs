//! MeshLoadBalancingStrategy.

mod rules;

use super::KindSpec;
use crate::{
    duration::GoDuration,
    kind::Kind,
    policy::common::{self, IntOrString},
    schema::{Describe, Schema},
};
use serde::{Deserialize, Serialize};
use std::sync::LazyLock;

/// A MeshLoadBalancingStrategy says how proxies choose among a destination's endpoints and zones.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct Conf {
    /// Which endpoints are preferred because of their location.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub locality_awareness: Option<LocalityAwareness>,
    /// How one of several equal endpoints is chosen.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub load_balancer: Option<LoadBalancer>,
    /// The inputs of the hash for RingHash and Maglev, in order.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hash_policies: Option<Vec<HashPolicy>>,
}

/// `localityAwareness`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct LocalityAwareness {
    /// Treats all endpoints equally, wherever they are.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disabled: Option<bool>,
    /// The preferences within the client's zone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local_zone: Option<LocalZone>,
    /// When and how other zones are used.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cross_zone: Option<CrossZone>,
}

/// `localityAwareness.localZone`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct LocalZone {
    /// Prefers endpoints that have the same value of a tag as the client. The first tag counts
    /// most.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub affinity_tags: Option<Vec<AffinityTag>>,
}

/// `localityAwareness.localZone.affinityTags[]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub struct AffinityTag {
    /// The name of the tag.
    pub key: String,
    /// The share of traffic. Either all tags have a weight, or their order decides.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight: Option<u32>,
}

/// `localityAwareness.crossZone`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct CrossZone {
    /// The zones that take over, in order.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failover: Option<Vec<Failover>>,
    /// When the next zones take over. The default is 50 percent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failover_threshold: Option<FailoverThreshold>,
}

/// `localityAwareness.crossZone.failover[]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub struct Failover {
    /// The zones of the clients that this rule applies to. The default is all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<FromZones>,
    /// The zones that take over.
    pub to: ToZones,
}

/// `from` of a failover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub struct FromZones {
    /// The names of the zones.
    pub zones: Vec<String>,
}

/// `to` of a failover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub struct ToZones {
    /// How the list of zones is read.
    #[serde(rename = "type")]
    pub zones_type: ZonesType,
    /// The names of the zones, for `Only` and `AnyExcept`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zones: Option<Vec<String>>,
}

/// Which of the other zones are meant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[allow(missing_docs)]
pub enum ZonesType {
    None,
    Only,
    Any,
    AnyExcept,
}

/// `localityAwareness.crossZone.failoverThreshold`
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, Describe)]
pub struct FailoverThreshold {
    /// The percentage of healthy endpoints below which the next zones take over.
    pub percentage: IntOrString,
}

/// `loadBalancer`. Of the objects, that of its type counts.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, Describe)]
#[serde(rename_all = "camelCase")]
pub struct LoadBalancer {
    /// The algorithm. The field of the same name configures it.
    #[serde(rename = "type")]
    pub balancer_type: LoadBalancerType,
    /// Uses the endpoints in turn. It has no settings.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub round_robin: Option<NoSettings>,
    /// Prefers endpoints with few active requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub least_request: Option<LeastRequest>,
    /// Hashes requests onto a ring of endpoints.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ring_hash: Option<RingHash>,
    /// Chooses at random. It has no settings.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub random: Option<NoSettings>,
    /// Hashes requests into a table of endpoints.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maglev: Option<Maglev>,
}

/// Algorithms.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[allow(missing_docs)]
pub enum LoadBalancerType {
    RoundRobin,
    LeastRequest,
    RingHash,
    Random,
    Maglev,
}

/// `{}`
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub struct NoSettings {}

/// `loadBalancer.leastRequest`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct LeastRequest {
    /// The number of endpoints to compare. The default is 2.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(at_least(2))]
    pub choice_count: Option<u32>,
    /// How strongly active requests lower an endpoint's weight.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub active_request_bias: Option<IntOrString>,
}

/// `loadBalancer.ringHash`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct RingHash {
    /// The function that places endpoints on the ring. The default is XXHash.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hash_function: Option<HashFunction>,
    /// The minimum number of entries. The default is 1024.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(at_least(1), at_most(8_000_000))]
    pub min_ring_size: Option<u32>,
    /// The maximum number of entries. The default is 8 million.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(at_least(1), at_most(8_000_000))]
    pub max_ring_size: Option<u32>,
    /// This is deprecated in favor of `hashPolicies` beside `loadBalancer`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hash_policies: Option<Vec<HashPolicy>>,
}

/// How endpoints are placed on the ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[allow(missing_docs)]
pub enum HashFunction {
    XXHash,
    MurmurHash2,
}

/// `loadBalancer.maglev`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct Maglev {
    /// The size of the table, a prime number. The default is 65537.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(at_least(1), at_most(5_000_011))]
    pub table_size: Option<u32>,
    /// This is deprecated in favor of `hashPolicies` beside `loadBalancer`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hash_policies: Option<Vec<HashPolicy>>,
}

/// `hashPolicies[]`; the object of its type is set in every valid spec.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(rename_all = "camelCase")]
pub struct HashPolicy {
    /// The type of input. The field of the same name configures it.
    #[serde(rename = "type")]
    pub policy_type: HashPolicyType,
    /// Skips the remaining inputs if there is a hash already.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub terminal: Option<bool>,
    /// Hashes a request header.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub header: Option<Named>,
    /// Hashes a cookie.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cookie: Option<Cookie>,
    /// Hashes a property of the connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connection: Option<Connection>,
    /// Hashes a query parameter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub query_parameter: Option<Named>,
    /// Hashes an object in Envoy's filter state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub filter_state: Option<FilterState>,
}

/// What a hash can be made of.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[allow(missing_docs)]
pub enum HashPolicyType {
    Header,
    Cookie,
    Connection,
    /// Deprecated name of Connection.
    SourceIP,
    QueryParameter,
    FilterState,
}

/// A header or a query parameter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub struct Named {
    /// The name of the header or parameter.
    #[schema(at_least(1))]
    pub name: String,
}

/// `cookie` of a hash policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub struct Cookie {
    /// The name of the cookie.
    #[schema(at_least(1))]
    pub name: String,
    /// If this is set, a client without the cookie gets one with this lifetime.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<GoDuration>,
    /// The path of that cookie.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
}

/// `connection` of a hash policy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct Connection {
    /// Hashes the client's IP address.
    #[serde(rename = "sourceIP", skip_serializing_if = "Option::is_none")]
    pub source_ip: Option<bool>,
}

/// `filterState` of a hash policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub struct FilterState {
    /// The name of the object.
    #[schema(at_least(1))]
    pub key: String,
}

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    common::lists::<Conf, Conf>()
        .without("from")
        .without("rules")
});

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate: rules::validate,
    warnings: rules::warnings,
    ..KindSpec::spec(Kind::MeshLoadBalancingStrategy, || &SCHEMA)
};

//! MeshLoadBalancingStrategy.

mod rules;

use super::KindSpec;
use crate::{
    duration::GoDuration,
    kind::Kind,
    policy::common::{self, IntOrString},
    schema::{Int, Schema, boolean, choice, duration, field, int, int_or_text, list, object, required, text},
};
use serde::{Deserialize, Serialize};
use std::sync::LazyLock;

/// Conf of a MeshLoadBalancingStrategy: `to[].default`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Conf {
    /// Which endpoints are preferred for where they are.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub locality_awareness: Option<LocalityAwareness>,
    /// How one of equal endpoints is chosen.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub load_balancer: Option<LoadBalancer>,
    /// What RingHash and Maglev make their hash of, in this order.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hash_policies: Option<Vec<HashPolicy>>,
}

/// `localityAwareness`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct LocalityAwareness {
    /// All endpoints are equal, wherever they are.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disabled: Option<bool>,
    /// Preferences within the zone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local_zone: Option<LocalZone>,
    /// What other zones are for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cross_zone: Option<CrossZone>,
}

/// `localityAwareness.localZone`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct LocalZone {
    /// Endpoints that have the same value of a tag as the client, most preferred first.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub affinity_tags: Option<Vec<AffinityTag>>,
}

/// `localityAwareness.localZone.affinityTags[]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AffinityTag {
    /// Tag.
    pub key: String,
    /// Share of the traffic; all tags have one, or none has and the order decides.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight: Option<u32>,
}

/// `localityAwareness.crossZone`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CrossZone {
    /// Zones that take over, in this order.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failover: Option<Vec<Failover>>,
    /// When the next ones take over; absent = 50 %.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failover_threshold: Option<FailoverThreshold>,
}

/// `localityAwareness.crossZone.failover[]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failover {
    /// Zones of clients that it is for; absent = all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<FromZones>,
    /// Zones that take over.
    pub to: ToZones,
}

/// `from` of a failover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FromZones {
    /// Zones.
    pub zones: Vec<String>,
}

/// `to` of a failover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ToZones {
    /// What the list means.
    #[serde(rename = "type")]
    pub zones_type: ZonesType,
    /// Zones, with Only and AnyExcept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zones: Option<Vec<String>>,
}

/// Which of the other zones are meant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub enum ZonesType {
    None,
    Only,
    Any,
    AnyExcept,
}

/// `localityAwareness.crossZone.failoverThreshold`
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FailoverThreshold {
    /// Percent of endpoints that are healthy; with fewer the next zones take over.
    pub percentage: IntOrString,
}

/// `loadBalancer`. Of the objects, that of its type counts.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LoadBalancer {
    /// Algorithm.
    #[serde(rename = "type")]
    pub balancer_type: LoadBalancerType,
    /// It has no settings.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub round_robin: Option<NoSettings>,
    /// Settings of LeastRequest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub least_request: Option<LeastRequest>,
    /// Settings of RingHash.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ring_hash: Option<RingHash>,
    /// It has no settings.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub random: Option<NoSettings>,
    /// Settings of Maglev.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maglev: Option<Maglev>,
}

/// Algorithms.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub enum LoadBalancerType {
    RoundRobin,
    LeastRequest,
    RingHash,
    Random,
    Maglev,
}

/// `{}`
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NoSettings {}

/// `loadBalancer.leastRequest`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct LeastRequest {
    /// So many endpoints are compared; absent = 2.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub choice_count: Option<u32>,
    /// How much running requests lower the weight of an endpoint.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub active_request_bias: Option<IntOrString>,
}

/// `loadBalancer.ringHash`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RingHash {
    /// Absent = XXHash.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hash_function: Option<HashFunction>,
    /// Absent = 1024.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min_ring_size: Option<u32>,
    /// Absent = 8 million.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_ring_size: Option<u32>,
    /// As those of the conf, which take precedence (deprecated).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hash_policies: Option<Vec<HashPolicy>>,
}

/// How endpoints are placed on the ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub enum HashFunction {
    XXHash,
    MurmurHash2,
}

/// `loadBalancer.maglev`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Maglev {
    /// A prime; absent = 65537.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub table_size: Option<u32>,
    /// As those of the conf, which take precedence (deprecated).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hash_policies: Option<Vec<HashPolicy>>,
}

/// `hashPolicies[]`; the object of its type is set in every valid spec.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HashPolicy {
    /// Which of the objects below counts.
    #[serde(rename = "type")]
    pub policy_type: HashPolicyType,
    /// If there is a hash by now, the rest of the list is left out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub terminal: Option<bool>,
    /// Header of the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub header: Option<Named>,
    /// Cookie of the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cookie: Option<Cookie>,
    /// Of types Connection and SourceIP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connection: Option<Connection>,
    /// Parameter of the query.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub query_parameter: Option<Named>,
    /// An object that another filter left.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub filter_state: Option<FilterState>,
}

/// What a hash can be made of.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Named {
    /// Name.
    pub name: String,
}

/// `cookie` of a hash policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cookie {
    /// Name.
    pub name: String,
    /// A client without it gets one that lives so long; absent = it gets none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<GoDuration>,
    /// Path of the one that it gets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
}

/// `connection` of a hash policy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Connection {
    /// The address of the client.
    #[serde(rename = "sourceIP", skip_serializing_if = "Option::is_none")]
    pub source_ip: Option<bool>,
}

/// `filterState` of a hash policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilterState {
    /// Name of the object.
    pub key: String,
}

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    let some = || text().at_least(1);
    let hash_policies = || {
        use HashPolicyType::{Connection, Cookie, FilterState, Header, QueryParameter, SourceIP};
        list(object(vec![
            required("type", choice(&[Header, Cookie, Connection, SourceIP, QueryParameter, FilterState])),
            field("terminal", boolean()),
            field("header", object(vec![required("name", some())])),
            field("cookie", object(vec![required("name", some()), field("ttl", duration()), field("path", text())])),
            field("connection", object(vec![field("sourceIP", boolean())])),
            field("queryParameter", object(vec![required("name", some())])),
            field("filterState", object(vec![required("key", some())])),
        ]))
    };
    let failover = object(vec![
        field("from", object(vec![required("zones", list(text()))])),
        required(
            "to",
            object(vec![
                required("type", choice(&[ZonesType::None, ZonesType::Only, ZonesType::Any, ZonesType::AnyExcept])),
                field("zones", list(text())),
            ]),
        ),
    ]);
    let affinity_tags = list(object(vec![required("key", text()), field("weight", int(Int::U32))]));
    let locality_awareness = object(vec![
        field("disabled", boolean()),
        field("localZone", object(vec![field("affinityTags", affinity_tags)])),
        field(
            "crossZone",
            object(vec![field("failover", list(failover)), field("failoverThreshold", object(vec![required("percentage", int_or_text())]))]),
        ),
    ]);
    let balancers = [
        LoadBalancerType::RoundRobin,
        LoadBalancerType::LeastRequest,
        LoadBalancerType::RingHash,
        LoadBalancerType::Random,
        LoadBalancerType::Maglev,
    ];
    let ring_size = || int(Int::U32).at_least(1).at_most(8_000_000);
    let load_balancer = object(vec![
        required("type", choice(&balancers)),
        field("roundRobin", object(Vec::new())),
        field("leastRequest", object(vec![field("choiceCount", int(Int::U32).at_least(2)), field("activeRequestBias", int_or_text())])),
        field(
            "ringHash",
            object(vec![
                field("hashFunction", choice(&[HashFunction::XXHash, HashFunction::MurmurHash2])),
                field("minRingSize", ring_size()),
                field("maxRingSize", ring_size()),
                field("hashPolicies", hash_policies()),
            ]),
        ),
        field("random", object(Vec::new())),
        field("maglev", object(vec![field("tableSize", int(Int::U32).at_least(1).at_most(5_000_011)), field("hashPolicies", hash_policies())])),
    ]);
    let conf =
        object(vec![field("localityAwareness", locality_awareness), field("loadBalancer", load_balancer), field("hashPolicies", hash_policies())]);
    object(vec![common::target_ref_field(), field("to", common::items(conf))])
});

/// What is known of the kind.
pub static KIND: KindSpec =
    KindSpec { validate: rules::validate, warnings: rules::warnings, ..KindSpec::spec(Kind::MeshLoadBalancingStrategy, || &SCHEMA) };

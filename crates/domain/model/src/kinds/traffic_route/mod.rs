//! TrafficRoute: where requests for a service go.

mod rules;

use super::{
    KindSpec,
    dataplane::Tags,
    mesh_gateway::Selector,
    mesh_load_balancing_strategy::{self as strategy, HashFunction, LoadBalancerType},
};
use crate::{
    envoy_rules,
    kind::Kind,
    protobuf::{Proto, Type},
    resource::{Resource, View},
};
use serde::Deserialize;
use std::collections::BTreeMap;

/// Routes and splits the traffic to a service. In a mesh that has one, an outbound needs one.
/// MeshHTTPRoute and MeshTCPRoute are its successors.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.TrafficRoute")]
pub struct TrafficRoute {
    /// Selects the clients by the tags of their inbounds.
    #[proto(1)]
    pub sources: Vec<Selector>,
    /// Selects the services that the clients call.
    #[proto(2)]
    pub destinations: Vec<Selector>,
    /// Where the traffic goes.
    #[proto(3)]
    pub conf: Conf,
}

impl View for TrafficRoute {
    const KIND: Kind = Kind::TrafficRoute;

    fn parse(resource: &Resource) -> Option<Self> {
        resource.parse_spec()
    }
}

/// The routes of one service.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.TrafficRoute.Conf")]
pub struct Conf {
    /// Divides the traffic that no rule of `http` matches.
    #[proto(1)]
    pub split: Vec<Split>,
    /// How an instance is chosen. The default is round robin.
    #[proto(2)]
    pub load_balancer: Option<LoadBalancer>,
    /// Takes the place of a `split` with one element.
    #[proto(3)]
    pub destination: Tags,
    /// The first rule that matches a request applies.
    #[proto(4)]
    pub http: Vec<Http>,
}

/// A share of the traffic.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.TrafficRoute.Split")]
pub struct Split {
    /// The size of the share, relative to the others.
    #[proto(1)]
    pub weight: Option<u32>,
    /// The tags of the instances. `*` and missing tags take the value that the outbound has.
    #[proto(2)]
    pub destination: Tags,
}

/// A rule for HTTP requests.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.TrafficRoute.Http")]
pub struct Http {
    /// The requests that the rule applies to.
    #[serde(rename = "match")]
    #[proto(1)]
    pub matching: Match,
    /// The changes to requests and responses.
    #[proto(2)]
    pub modify: Modify,
    /// Divides the requests.
    #[proto(3)]
    pub split: Vec<Split>,
    /// Takes the place of a `split` with one element.
    #[proto(4)]
    pub destination: Tags,
}

/// A request must meet all of these conditions.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.TrafficRoute.Http.Match")]
pub struct Match {
    /// A condition on the method.
    #[proto(1)]
    pub method: Option<StringMatcher>,
    /// A condition on the path.
    #[proto(2)]
    pub path: Option<StringMatcher>,
    /// Conditions on headers, by their names.
    #[proto(3)]
    pub headers: BTreeMap<String, StringMatcher>,
}

/// A condition on a string. Set one field.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.TrafficRoute.Http.Match.StringMatcher")]
pub struct StringMatcher {
    /// The string begins with this.
    #[proto(1, oneof = "matcherType")]
    pub prefix: Option<String>,
    /// The string equals this.
    #[proto(2, oneof = "matcherType")]
    pub exact: Option<String>,
    /// The whole string matches this RE2 expression.
    #[proto(3, oneof = "matcherType")]
    pub regex: Option<String>,
}

/// The changes to requests and responses.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.TrafficRoute.Http.Modify")]
pub struct Modify {
    /// Changes the path.
    #[proto(1)]
    pub path: Option<PathChange>,
    /// Changes the host.
    #[proto(2)]
    pub host: Option<HostChange>,
    /// Changes the headers of the request.
    #[proto(3)]
    pub request_headers: Headers,
    /// Changes the headers of the response.
    #[proto(4)]
    pub response_headers: Headers,
}

/// A change of the path. Set one field.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.TrafficRoute.Http.Modify.Path")]
pub struct PathChange {
    /// Replaces the prefix that the rule matched.
    #[proto(1, oneof = "type")]
    pub rewrite_prefix: Option<String>,
    /// Replaces what an expression matches.
    #[proto(2, oneof = "type")]
    pub regex: Option<RegexReplace>,
}

/// A change of the host. Set one field.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.TrafficRoute.Http.Modify.Host")]
pub struct HostChange {
    /// The new host.
    #[proto(1, oneof = "type")]
    pub value: Option<String>,
    /// Makes the host from the path.
    #[proto(2, oneof = "type")]
    pub from_path: Option<RegexReplace>,
}

/// A replacement by a regular expression.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.TrafficRoute.Http.Modify.RegexReplace")]
pub struct RegexReplace {
    /// An RE2 expression.
    #[proto(1)]
    pub pattern: String,
    /// The replacement, in which `\1` stands for the first group.
    #[proto(2)]
    pub substitution: String,
}

/// Changes of headers.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.TrafficRoute.Http.Modify.Headers")]
pub struct Headers {
    /// The headers to set or add.
    #[proto(1)]
    pub add: Vec<AddedHeader>,
    /// The headers to remove.
    #[proto(2)]
    pub remove: Vec<RemovedHeader>,
}

/// A header to set or add.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.TrafficRoute.Http.Modify.Headers.Add")]
pub struct AddedHeader {
    /// The name.
    #[proto(1)]
    pub name: String,
    /// The value.
    #[proto(2)]
    pub value: String,
    /// Adds the value to those that the header has, instead of replacing them.
    #[proto(3)]
    pub append: bool,
}

/// A header to remove.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.TrafficRoute.Http.Modify.Headers.Remove")]
pub struct RemovedHeader {
    /// The name.
    #[proto(1)]
    pub name: String,
}

/// How an instance is chosen. Set one field.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.TrafficRoute.LoadBalancer")]
pub struct LoadBalancer {
    /// Takes the instances in turn.
    #[proto(1, oneof = "lb_type")]
    pub round_robin: Option<RoundRobin>,
    /// Prefers instances with few active requests.
    #[proto(2, oneof = "lb_type")]
    pub least_request: Option<LeastRequest>,
    /// Uses consistent hashing on a ring.
    #[proto(3, oneof = "lb_type")]
    pub ring_hash: Option<RingHash>,
    /// Takes a random instance.
    #[proto(4, oneof = "lb_type")]
    pub random: Option<Random>,
    /// Uses consistent hashing with a lookup table.
    #[proto(5, oneof = "lb_type")]
    pub maglev: Option<Maglev>,
}

/// Round robin has no settings.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.TrafficRoute.LoadBalancer.RoundRobin")]
pub struct RoundRobin {}

/// The settings of the least request balancer.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.TrafficRoute.LoadBalancer.LeastRequest")]
pub struct LeastRequest {
    /// The number of random instances that are compared. The default is 2.
    #[proto(1)]
    pub choice_count: u32,
}

/// The settings of the hash ring.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.TrafficRoute.LoadBalancer.RingHash")]
pub struct RingHash {
    /// `XX_HASH` or `MURMUR_HASH_2`.
    #[proto(1)]
    pub hash_function: String,
    /// The smallest size of the ring. The default is 1024.
    #[proto(2, wire = Type::U64)]
    pub min_ring_size: String,
    /// The largest size of the ring. The default is 8388608.
    #[proto(3, wire = Type::U64)]
    pub max_ring_size: String,
}

/// The random balancer has no settings.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.TrafficRoute.LoadBalancer.Random")]
pub struct Random {}

/// The Maglev balancer has no settings.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.TrafficRoute.LoadBalancer.Maglev")]
pub struct Maglev {}

/// The destinations that have a weight above 0, each with its weight.
fn shares<'a>(split: &'a [Split], destination: &'a Tags) -> impl Iterator<Item = (&'a Tags, u32)> {
    let whole = (!destination.is_empty()).then_some((destination, 1));
    split
        .iter()
        .map(|share| (&share.destination, share.weight.unwrap_or(0)))
        .chain(whole)
        .filter(|(_, weight)| *weight > 0)
}

/// The tags of a destination for one outbound: a wildcard or missing tag takes the outbound's
/// value.
pub fn resolve(destination: &Tags, outbound: &Tags) -> Tags {
    outbound
        .iter()
        .chain(destination.iter().filter(|(_, value)| *value != "*"))
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect()
}

impl Conf {
    /// Where the traffic goes that no rule matches: the destinations with a weight above 0.
    pub fn shares(&self) -> impl Iterator<Item = (&Tags, u32)> {
        shares(&self.split, &self.destination)
    }
}

impl Http {
    /// False if Envoy would reject the listener for this rule. Only a policy that was stored
    /// without that check has such a one.
    pub fn is_usable(&self) -> bool {
        let matching = &self.matching;
        let path = self.modify.path.as_ref();
        let host = self.modify.host.as_ref();
        let matchers = matching
            .path
            .iter()
            .chain(&matching.method)
            .chain(matching.headers.values());
        let replacements = path
            .and_then(|path| path.regex.as_ref())
            .into_iter()
            .chain(host.and_then(|host| host.from_path.as_ref()));
        let mut patterns = matchers
            .filter_map(|matcher| matcher.regex.as_ref())
            .chain(replacements.clone().map(|r| &r.pattern));
        let rewrites = path
            .and_then(|path| path.rewrite_prefix.as_ref())
            .into_iter()
            .chain(host.and_then(|host| host.value.as_ref()));
        let mut lines = rewrites
            .chain(replacements.map(|r| &r.substitution))
            .chain(matching.headers.keys());
        patterns.all(|pattern| envoy_rules::regex_syntax(pattern).is_ok())
            && lines.all(|line| !line.contains(['\0', '\r', '\n']))
    }

    /// The destinations with a weight above 0.
    pub fn shares(&self) -> impl Iterator<Item = (&Tags, u32)> {
        shares(&self.split, &self.destination)
    }
}

impl Headers {
    /// The name and value of each header in `add`, and whether it is appended.
    pub fn added(&self) -> impl Iterator<Item = (&str, &str, bool)> {
        self.add
            .iter()
            .map(|header| (header.name.as_str(), header.value.as_str(), header.append))
    }
}

impl LoadBalancer {
    /// The same in a MeshLoadBalancingStrategy. A ring size that is not set gets Envoy's default.
    pub fn successor(&self) -> strategy::LoadBalancer {
        let size = |text: &str| {
            text.parse::<u64>()
                .ok()
                .filter(|size| *size > 0)
                .map(|size| u32::try_from(size).unwrap_or(u32::MAX))
        };
        let balancer_type = match self {
            LoadBalancer {
                least_request: Some(_),
                ..
            } => LoadBalancerType::LeastRequest,
            LoadBalancer {
                ring_hash: Some(_), ..
            } => LoadBalancerType::RingHash,
            LoadBalancer {
                random: Some(_), ..
            } => LoadBalancerType::Random,
            LoadBalancer {
                maglev: Some(_), ..
            } => LoadBalancerType::Maglev,
            _ => LoadBalancerType::RoundRobin,
        };
        let least_request = self.least_request.as_ref().map(|c| strategy::LeastRequest {
            choice_count: Some(c.choice_count.max(2)),
            active_request_bias: None,
        });
        let ring_hash = self.ring_hash.as_ref().map(|c| strategy::RingHash {
            hash_function: Some(if c.hash_function == "MURMUR_HASH_2" {
                HashFunction::MurmurHash2
            } else {
                HashFunction::XXHash
            }),
            min_ring_size: size(&c.min_ring_size),
            max_ring_size: size(&c.max_ring_size),
            hash_policies: None,
        });
        strategy::LoadBalancer {
            balancer_type,
            least_request,
            ring_hash,
            round_robin: None,
            random: None,
            maglev: None,
        }
    }
}

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate: rules::validate,
    ..KindSpec::message::<TrafficRoute>(Kind::TrafficRoute)
};

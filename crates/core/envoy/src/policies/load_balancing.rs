//! MeshLoadBalancingStrategy: how one of several instances is chosen. Which of them are preferred
//! for where they are is in `destination/spread.rs`.

use super::{
    OnOutbounds, Outgoing,
    conf::{decimal, duration, wrapped},
    gateway::Listening,
};
use crate::{
    policies::outbound_rules::Lookup,
    wire::resources::{Chain, ClusterItem},
};
use envoy_types::pb::{
    envoy::config::{
        cluster::v3::cluster::{
            LbConfig, LbPolicy, LeastRequestLbConfig, MaglevLbConfig, RingHashLbConfig,
            common_lb_config::{LocalityConfigSpecifier, LocalityWeightedLbConfig},
            ring_hash_lb_config,
        },
        core::v3::RuntimeDouble,
        route::v3::{
            Route, route,
            route_action::{
                HashPolicy,
                hash_policy::{
                    ConnectionProperties, Cookie, FilterState, Header, PolicySpecifier,
                    QueryParameter,
                },
            },
        },
    },
    google::protobuf::UInt64Value,
};
use ikada_message::message;
use ikada_model::kinds::mesh_load_balancing_strategy::{
    self as model, Conf, HashFunction, HashPolicyType, LoadBalancer, LoadBalancerType,
};

pub(super) const OUTBOUND: OnOutbounds = OnOutbounds::Edits {
    found: Lookup::Context,
    chain: Some(outbound_chain),
    cluster: Some(outbound_cluster),
};

/// Size of a ring that nobody sets.
const MIN_RING: u32 = 1024;
/// Envoy takes no larger ones.
const MAX_RING: u32 = 8_388_608;
/// The same of tables; it is a prime.
const MAX_TABLE: u32 = 5_000_011;

/// The routes of an outbound.
fn outbound_chain(chain: &mut Chain, outbound: &Outgoing<'_>) {
    let conf: Option<Conf> = outbound.conf();
    for r in chain.hcms_mut().flat_map(|hcm| hcm.routes_mut()) {
        let of_route: Option<Conf> = outbound.conf_of_route(&r.name);
        let Some(conf) = of_route.as_ref().or(conf.as_ref()) else {
            continue;
        };
        if let Some(route::Action::Route(action)) = &mut r.action {
            action.hash_policy.extend(
                hash_policies(conf)
                    .iter()
                    .filter_map(hash_policy)
                    .inspect(crate::budget::copy),
            );
        }
    }
}

/// The cluster of a destination.
fn outbound_cluster(item: &mut ClusterItem, outbound: &Outgoing<'_>) {
    let conf: Conf = outbound.conf().unwrap_or_default();
    let local = conf
        .locality_awareness
        .as_ref()
        .and_then(|l| l.local_zone.as_ref()?.affinity_tags.as_ref());
    if local.is_some_and(|tags| !tags.is_empty()) {
        item.cluster
            .common_lb_config
            .get_or_insert_default()
            .locality_config_specifier = Some(LocalityConfigSpecifier::LocalityWeightedLbConfig(
            message!(LocalityWeightedLbConfig {}),
        ));
    }
    if let Some(balancer) = &conf.load_balancer {
        set_balancer(item, balancer);
    }
}

/// Sets the algorithm. The settings that a TrafficRoute gave to the same algorithm stay unless this
/// one has its own.
pub(super) fn set_balancer(item: &mut ClusterItem, balancer: &LoadBalancer) {
    let (policy, config) = balance(balancer);
    let before = item
        .cluster
        .lb_config
        .take()
        .filter(|_| item.cluster.lb_policy == policy as i32);
    item.cluster.lb_policy = policy as i32;
    item.cluster.lb_config = config.or(before);
}

fn balance(balancer: &LoadBalancer) -> (LbPolicy, Option<LbConfig>) {
    match balancer.balancer_type {
        LoadBalancerType::RoundRobin => (LbPolicy::RoundRobin, None),
        LoadBalancerType::Random => (LbPolicy::Random, None),
        LoadBalancerType::LeastRequest => {
            let config = balancer.least_request.as_ref().map(|c| {
                message!(LeastRequestLbConfig {
                    choice_count: wrapped(c.choice_count),
                    active_request_bias: decimal(c.active_request_bias.as_ref()).map(
                        |default_value| message!(RuntimeDouble {
                            default_value,
                            runtime_key: "mesh_load_balancing_active_request_bias".to_owned(),
                        }),
                    ),
                })
            });
            (
                LbPolicy::LeastRequest,
                config.map(LbConfig::LeastRequestLbConfig),
            )
        }
        LoadBalancerType::RingHash => {
            let config = balancer.ring_hash.as_ref().map(|c| {
                message!(RingHashLbConfig {
                    minimum_ring_size: size(smallest_ring(c)),
                    maximum_ring_size: size(c.max_ring_size.map(|n| n.min(MAX_RING))),
                    hash_function: match c.hash_function {
                        Some(HashFunction::MurmurHash2) => {
                            ring_hash_lb_config::HashFunction::MurmurHash2 as i32
                        }
                        Some(HashFunction::XXHash) | None => {
                            ring_hash_lb_config::HashFunction::XxHash as i32
                        }
                    },
                })
            });
            (LbPolicy::RingHash, config.map(LbConfig::RingHashLbConfig))
        }
        LoadBalancerType::Maglev => {
            let config = balancer.maglev.as_ref().map(|c| {
                message!(MaglevLbConfig {
                    table_size: size(c.table_size.map(prime)),
                })
            });
            (LbPolicy::Maglev, config.map(LbConfig::MaglevLbConfig))
        }
    }
}

fn size(n: Option<u32>) -> Option<UInt64Value> {
    n.map(|n| message!(UInt64Value { value: n.into() }))
}

/// Envoy refuses a cluster whose smallest ring is larger than its largest.
fn smallest_ring(conf: &model::RingHash) -> Option<u32> {
    match (
        conf.min_ring_size.map(|n| n.min(MAX_RING)),
        conf.max_ring_size,
    ) {
        (Some(min), Some(max)) => Some(min.min(max)),
        (None, Some(max)) if max < MIN_RING => Some(max),
        (min, _) => min,
    }
}

/// The least prime that is not below: Envoy takes no other size of a table.
fn prime(n: u32) -> u32 {
    let is_prime = |n: u32| {
        n > 1
            && (2..)
                .take_while(|d| d * d <= n)
                .all(|d| !n.is_multiple_of(d))
    };
    (n..MAX_TABLE).find(|n| is_prime(*n)).unwrap_or(MAX_TABLE)
}

/// Those of the algorithm count where the conf itself has none.
fn hash_policies(conf: &Conf) -> &[model::HashPolicy] {
    let of_balancer = || {
        let balancer = conf.load_balancer.as_ref()?;
        match balancer.balancer_type {
            LoadBalancerType::RingHash => balancer.ring_hash.as_ref()?.hash_policies.as_deref(),
            LoadBalancerType::Maglev => balancer.maglev.as_ref()?.hash_policies.as_deref(),
            _ => None,
        }
    };
    conf.hash_policies
        .as_deref()
        .or_else(of_balancer)
        .unwrap_or_default()
}

/// `None` when the object of its type is missing: Envoy refuses a route with a hash of nothing.
fn hash_policy(conf: &model::HashPolicy) -> Option<HashPolicy> {
    let of = match conf.policy_type {
        HashPolicyType::Header => PolicySpecifier::Header(message!(Header {
            header_name: conf.header.as_ref()?.name.clone(),
        })),
        HashPolicyType::Cookie => {
            let cookie = conf.cookie.as_ref()?;
            let path = cookie.path.clone().unwrap_or_default();
            PolicySpecifier::Cookie(message!(Cookie {
                name: cookie.name.clone(),
                ttl: duration(cookie.ttl),
                path,
            }))
        }
        HashPolicyType::Connection | HashPolicyType::SourceIP => {
            let source_ip = conf
                .connection
                .as_ref()
                .and_then(|c| c.source_ip)
                .unwrap_or(conf.policy_type == HashPolicyType::SourceIP);
            PolicySpecifier::ConnectionProperties(message!(ConnectionProperties { source_ip }))
        }
        HashPolicyType::QueryParameter => {
            PolicySpecifier::QueryParameter(message!(QueryParameter {
                name: conf.query_parameter.as_ref()?.name.clone(),
            }))
        }
        HashPolicyType::FilterState => PolicySpecifier::FilterState(message!(FilterState {
            key: conf.filter_state.as_ref()?.key.clone(),
        })),
    };
    Some(message!(HashPolicy {
        terminal: conf.terminal.unwrap_or_default(),
        policy_specifier: Some(of),
    }))
}

/// The routes of a gateway. As in Kuma, they get hash policies only from a conf that also has a
/// `loadBalancer`.
pub(super) fn gateway_routes(routes: &mut Vec<Route>, port: &Listening<'_>) {
    port.edit_routes(routes, |r, conf: &Conf| {
        if let (Some(route::Action::Route(action)), Some(_)) = (&mut r.action, &conf.load_balancer)
        {
            action.hash_policy.extend(
                hash_policies(conf)
                    .iter()
                    .filter_map(hash_policy)
                    .inspect(crate::budget::copy),
            );
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_that_envoy_takes() {
        assert_eq!(
            [1, 17, 18, 65_536, 5_000_011, u32::MAX].map(prime),
            [2, 17, 19, 65_537, 5_000_011, 5_000_011]
        );
        let ring = |min_ring_size, max_ring_size| {
            smallest_ring(&model::RingHash {
                min_ring_size,
                max_ring_size,
                ..Default::default()
            })
        };
        assert_eq!(
            [
                ring(Some(9), Some(5)),
                ring(None, Some(5)),
                ring(None, Some(5000)),
                ring(Some(9), None)
            ],
            [Some(5), Some(5), None, Some(9)]
        );
    }
}

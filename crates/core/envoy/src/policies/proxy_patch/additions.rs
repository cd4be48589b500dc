//! What Ikada adds to Kuma's configuration gives way to a modification.
//!
//! A modification is written for Kuma's resource. Merged into an addition, it would mean something
//! else or make Envoy reject the result. So it is first tried without each addition. If it sets a
//! rival of the addition there, the addition is left out, and the result is Kuma's. A JSON Patch
//! that replaces or removes a part of an addition sets nothing in that trial, and edits the
//! addition.

use super::ChangeError;
use crate::{
    context::type_urls,
    destination::{failover, renewal},
    parts::{delivery, resilience},
    wire::{
        json, keepalive,
        resources::{ClusterItem, HttpVersion, ProxyPart, encoded},
    },
};
use envoy_types::pb::envoy::config::cluster::v3::cluster::DiscoveryType;
use ikada_model::JsonExt;
use ikada_policy::budget;
use prost::Message;
use serde_json::{Value, json};
use std::sync::LazyLock;

/// The keys that lead to a field. [`EACH`] stands for every item of a list.
type Path = &'static [&'static str];
const EACH: &str = "*";

pub(super) const VIRTUAL_HOST: &str = "envoy.config.route.v3.VirtualHost";
const TYPED: &str = "typedExtensionProtocolOptions";
const HTTP: &str = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions";
const REQUEST_LIMIT: Path = &[
    TYPED,
    HTTP,
    "commonHttpProtocolOptions",
    "maxRequestsPerConnection",
];
const PINGS: Path = &[
    TYPED,
    HTTP,
    "explicitHttpConfig",
    "http2ProtocolOptions",
    "connectionKeepalive",
];
const UPSTREAM_FILTERS: Path = &[TYPED, HTTP, "httpFilters"];
const BINDING: Path = &["upstreamBindConfig"];
const TCP_KEEPALIVE: Path = &["upstreamConnectionOptions", "tcpKeepalive"];
const UNIX_SOCKETS: Path = &[
    "loadAssignment",
    "endpoints",
    EACH,
    "lbEndpoints",
    EACH,
    "endpoint",
    "address",
    "pipe",
];
const EJECTION: Path = &["outlierDetection"];
const RETRY_BUDGET: Path = &["circuitBreakers", "thresholds", EACH, "retryBudget"];
const INSPECTOR_WAIT: &[Path] = &[
    &["listenerFiltersTimeout"],
    &["continueOnListenerFiltersTimeout"],
];

/// Fields that Kuma does not generate.
struct Addition {
    /// The message that has them.
    type_url: &'static str,
    /// They are left out together, if the first is there.
    fields: &'static [Path],
    /// Whether a field has the value that Ikada gives it, and not that of a policy.
    is_own: fn(Path, &Value) -> bool,
    /// A modification that sets one of these takes its place.
    rivals: &'static [Path],
    /// Whether it would do harm in this resource.
    is_harmful: Option<fn(&Value) -> bool>,
}

const OF_CLUSTER: Addition = Addition {
    type_url: type_urls::CLUSTER,
    fields: &[],
    is_own: is_in_sample,
    rivals: &[],
    is_harmful: None,
};

/// A single value without a rival elsewhere needs no row, because a modification replaces it.
const ADDITIONS: &[Addition] = &[
    Addition {
        fields: &[REQUEST_LIMIT],
        rivals: &[REQUEST_LIMIT, &["maxRequestsPerConnection"]],
        is_harmful: Some(|cluster| {
            let limits = select(
                cluster,
                &["circuitBreakers", "thresholds", EACH, "maxConnections"],
            );
            limits
                .into_iter()
                .filter_map(Value::as_u64)
                .any(|limit| limit < u64::from(renewal::MIN_CONNECTIONS))
        }),
        ..OF_CLUSTER
    },
    Addition {
        fields: &[
            EJECTION,
            &["commonLbConfig", "healthyPanicThreshold"],
            &["commonLbConfig", "updateMergeWindow"],
        ],
        rivals: &[EJECTION],
        ..OF_CLUSTER
    },
    Addition {
        fields: &[&["commonLbConfig", "healthyPanicThreshold"]],
        rivals: &[
            &["commonLbConfig", "zoneAwareLbConfig", "failTrafficOnPanic"],
            &["commonLbConfig", "healthyPanicThreshold"],
        ],
        ..OF_CLUSTER
    },
    Addition {
        fields: &[BINDING],
        rivals: &[BINDING, TCP_KEEPALIVE, UNIX_SOCKETS],
        ..OF_CLUSTER
    },
    Addition {
        fields: &[TCP_KEEPALIVE],
        rivals: &[
            TCP_KEEPALIVE,
            UNIX_SOCKETS,
            &["upstreamBindConfig", "socketOptions"],
        ],
        ..OF_CLUSTER
    },
    Addition {
        fields: &[UPSTREAM_FILTERS],
        rivals: &[UPSTREAM_FILTERS],
        ..OF_CLUSTER
    },
    Addition {
        fields: &[PINGS],
        rivals: &[PINGS],
        ..OF_CLUSTER
    },
    Addition {
        fields: &[RETRY_BUDGET],
        is_own: |_, budget| budget["minRetryConcurrency"] == u32::MAX,
        rivals: &[
            RETRY_BUDGET,
            &["circuitBreakers", "thresholds", EACH, "maxRetries"],
        ],
        ..OF_CLUSTER
    },
    Addition {
        type_url: type_urls::LISTENER,
        fields: INSPECTOR_WAIT,
        is_own: |_, value| *value == "1s" || *value == true,
        rivals: INSPECTOR_WAIT,
        ..OF_CLUSTER
    },
    Addition {
        type_url: type_urls::LISTENER,
        fields: &[&["tcpKeepalive"]],
        is_own: |_, probes| is_in_sample(TCP_KEEPALIVE, probes),
        rivals: &[&["tcpKeepalive"], &["socketOptions"], &["enableReusePort"]],
        ..OF_CLUSTER
    },
    // The retries of a route hide those of its virtual host.
    Addition {
        type_url: VIRTUAL_HOST,
        fields: &[&["routes", EACH, "route", "retryPolicy"]],
        is_own: |_, retries| {
            let has_priorities = retries["retryOn"] == "connect-failure"
                && retries["retryPriority"].is_object()
                && retries["retryBackOff"].is_null();
            has_priorities || *retries == *CONNECT_RETRIES
        },
        rivals: &[&["retryPolicy"], &["routes", EACH, "route", "retryPolicy"]],
        ..OF_CLUSTER
    },
];

/// An HTTP/2 cluster as JSON, after `edit`.
fn cluster(edit: fn(&mut ClusterItem)) -> Value {
    let mut item = ClusterItem::new("sample", DiscoveryType::Eds, ProxyPart::System);
    item.speak(HttpVersion::Two);
    edit(&mut item);
    json::to_value(
        type_urls::CLUSTER,
        &encoded(type_urls::CLUSTER, "sample", &item.finish()).bytes,
    )
    .unwrap_or_default()
}

/// Clusters with what Ikada adds for the way to other zones, and within a zone. The first proxy
/// that needs them does not pay for them.
static SAMPLES: LazyLock<[Value; 2]> = LazyLock::new(|| {
    let to_other_zones = |item: &mut ClusterItem| {
        failover::watch(item);
        renewal::limit_requests(item);
    };
    let both = || {
        [
            cluster(to_other_zones),
            cluster(|item| {
                resilience::eject_instances(item);
                keepalive::limit_retransmissions(&mut item.cluster);
                delivery::add_attempt_filters(item);
            }),
        ]
    };
    budget::run(budget::Limits::POLICY, both).unwrap_or_default()
});

static CONNECT_RETRIES: LazyLock<Value> = LazyLock::new(|| {
    let as_json = || {
        let bytes = resilience::connect_retries().encode_to_vec();
        json::to_value("envoy.config.route.v3.RetryPolicy", &bytes).unwrap_or_default()
    };
    budget::run(budget::Limits::POLICY, as_json).unwrap_or_default()
});

fn is_in_sample(path: Path, value: &Value) -> bool {
    SAMPLES.iter().any(|sample| select(sample, path) == [value])
}

/// Whether a key is this field, in either of protobuf's spellings.
fn is_spelling_of(key: &str, field: &str) -> bool {
    key.replace('_', "").eq_ignore_ascii_case(field)
}

fn select(value: &Value, path: Path) -> Vec<&Value> {
    match path.split_first() {
        None => vec![value],
        Some((&EACH, rest)) => value
            .items()
            .iter()
            .flat_map(|item| select(item, rest))
            .collect(),
        Some((key, rest)) => value
            .get(key)
            .map(|field| select(field, rest))
            .unwrap_or_default(),
    }
}

fn remove(value: &mut Value, path: Path, is_meant: &dyn Fn(&Value) -> bool) {
    match (path, value) {
        ([EACH, rest @ ..], Value::Array(items)) => items
            .iter_mut()
            .for_each(|item| remove(item, rest, is_meant)),
        ([last], Value::Object(fields)) => {
            fields.retain(|key, field| key != last || !is_meant(field))
        }
        ([key, rest @ ..], Value::Object(fields)) => fields
            .get_mut(*key)
            .into_iter()
            .for_each(|field| remove(field, rest, is_meant)),
        _ => {}
    }
}

impl Addition {
    fn is_in(&self, resource: &Value) -> bool {
        self.fields.iter().take(1).any(|&path| {
            select(resource, path)
                .into_iter()
                .any(|value| (self.is_own)(path, value))
        })
    }

    fn remove_from(&self, resource: &mut Value) {
        self.fields
            .iter()
            .for_each(|&path| remove(resource, path, &|value| (self.is_own)(path, value)));
    }

    /// Nearly every cluster has an addition, so a modification of other fields is spared the trial.
    fn may_be_contested(&self, written: &[&str]) -> bool {
        let is_written = |field: &str| {
            written
                .iter()
                .any(|key| key.is_empty() || is_spelling_of(key, field))
        };
        let mut rivals = self.rivals.iter().filter_map(|path| path.first().copied());
        self.is_harmful.is_some() || rivals.any(is_written)
    }

    /// A merge cannot set a boolean to false, so only the text of a patch shows that wish.
    fn is_turned_off_by(&self, patch: &Value) -> bool {
        let is_field = |key: &str| {
            self.fields
                .iter()
                .any(|path| matches!(path, [name] if is_spelling_of(key, name)))
        };
        patch
            .entries()
            .any(|(key, value)| *value == false && is_field(key))
    }
}

/// Edits a message of this type with `apply`, without the additions that it contests. `patch` is
/// the value that is merged, if there is one. `written` has the message's own fields that it may
/// change, where an empty name stands for all.
pub(super) fn give_way(
    target: &mut Value,
    type_url: &str,
    patch: &Value,
    written: &[&str],
    apply: impl Fn(&mut Value) -> Result<(), ChangeError>,
) -> Result<(), ChangeError> {
    for addition in ADDITIONS
        .iter()
        .filter(|addition| addition.type_url == type_url)
    {
        if !addition.is_in(target) || !addition.may_be_contested(written) {
            continue;
        }
        let is_contested = budget::temporary(|| {
            budget::copy(target);
            let mut plain = target.clone();
            addition.remove_from(&mut plain);
            let mut trial = plain.clone();
            apply(&mut trial).is_ok()
                && (addition.is_harmful.is_some_and(|harms| harms(&trial))
                    || addition
                        .rivals
                        .iter()
                        .any(|&path| select(&trial, path) != select(&plain, path)))
        });
        if is_contested || addition.is_turned_off_by(patch) {
            addition.remove_from(target);
        }
    }
    apply(target)
}

/// Envoy rejects a connection manager with two upgrades of one type, so that of
/// `networking.webSockets` gives way. Any modification of a listener can append one, so this looks
/// at the result.
pub(super) fn drop_second_upgrade(manager: &mut Value) {
    let Some(upgrades) = manager
        .get_mut("upgradeConfigs")
        .and_then(Value::as_array_mut)
    else {
        return;
    };
    let is_web_socket = |upgrade: &&Value| {
        upgrade["upgradeType"]
            .as_str()
            .is_some_and(|name| name.eq_ignore_ascii_case("websocket"))
    };
    let own = upgrades
        .iter()
        .position(|upgrade| *upgrade == json!({"upgradeType": "websocket"}));
    if let Some(at) = own.filter(|_| upgrades.iter().filter(is_web_socket).count() > 1) {
        upgrades.remove(at);
    }
}

/// Envoy applies only the first mapper that matches a local reply, and a merge appends its own.
pub(super) fn move_own_mapper_last(manager: &mut Value) {
    let mappers = manager.pointer_mut("/localReplyConfig/mappers");
    if let Some(mappers) = mappers.and_then(Value::as_array_mut) {
        mappers.sort_by_key(|one| one["headersToAdd"][0]["header"]["key"] == delivery::UNDELIVERED);
    }
}

/// Stops ignoring offers of upgrades if a patch accepts another protocol than WebSocket.
pub(super) fn keep_patched_upgrades(manager: &mut Value) {
    let routes: Path = &["routeConfig", "virtualHosts", EACH, "routes", EACH, "route"];
    let is_patched = select(manager, routes)
        .into_iter()
        .chain([&*manager])
        .flat_map(|owner| select(owner, &["upgradeConfigs", EACH, "upgradeType"]))
        .any(|protocol| !protocol.text().eq_ignore_ascii_case("websocket"));

    let ignored = manager.pointer_mut("/httpProtocolOptions/ignoreHttp11Upgrade");
    if is_patched && let Some(Value::Array(matchers)) = ignored {
        matchers.retain(|it| it["safeRegex"]["regex"] != crate::parts::limits::IGNORED_UPGRADES);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The values that are not in an object.
    fn leaves(value: &Value) -> Vec<&Value> {
        value.as_object().map_or_else(
            || vec![value],
            |fields| fields.values().flat_map(leaves).collect(),
        )
    }

    #[test]
    fn every_field_that_is_added_to_clusters_has_a_row() {
        let mut plain = cluster(|_| {});
        remove(&mut plain, TCP_KEEPALIVE, &|_| true);
        for mut rest in SAMPLES.clone() {
            assert!(leaves(&rest).len() > leaves(&plain).len());
            for addition in ADDITIONS {
                addition.remove_from(&mut rest);
            }
            assert_eq!(leaves(&rest), leaves(&plain));
        }
    }
}

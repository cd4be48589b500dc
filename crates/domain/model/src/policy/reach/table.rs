//! The reach of every field that a policy sets in the clients of a service.

use super::{Field, Reach, Reach::*};
use crate::Kind;

/// A ring takes 24 bytes for each entry in every client.
pub(super) const MAX_RING_SIZE: u64 = 65_536;

/// The part of a kind's spec that applies to clients, or `None` if the kind has no such part.
pub fn declaration(kind: Kind) -> Option<Field> {
    const TARGET: Field = ("targetRef", Target);
    let item: &'static [Field] = match kind {
        Kind::MeshAccessLog => &[TARGET, ("default", ACCESS_LOG)],
        Kind::MeshCircuitBreaker => &[TARGET, ("default", CIRCUIT_BREAKER)],
        Kind::MeshHealthCheck => &[TARGET, ("default", HEALTH_CHECK)],
        Kind::MeshLoadBalancingStrategy => &[TARGET, ("default", LOAD_BALANCING)],
        Kind::MeshRetry => &[TARGET, ("default", RETRY)],
        Kind::MeshTimeout => &[TARGET, ("default", TIMEOUT)],
        Kind::MeshHTTPRoute => &[TARGET, ("hostnames", Calls), ("rules", HTTP_RULES)],
        Kind::MeshTCPRoute => &[TARGET, ("rules", TCP_RULES)],
        // Their `to` configures the listeners of a gateway, and cannot name a service.
        Kind::MeshFaultInjection | Kind::MeshRateLimit | Kind::MeshGlobalRateLimit => {
            &[TARGET, ("default", Machine)]
        }
        Kind::CircuitBreaker => return Some(("conf", LEGACY_CIRCUIT_BREAKER)),
        Kind::HealthCheck => return Some(("conf", LEGACY_HEALTH_CHECK)),
        Kind::Retry => return Some(("conf", LEGACY_RETRY)),
        Kind::Timeout => return Some(("conf", LEGACY_TIMEOUT)),
        Kind::TrafficLog => return Some(("conf", Machine)),
        Kind::TrafficRoute => return Some(("conf", LEGACY_ROUTE)),
        _ => return None,
    };
    Some(("to", Rules(item)))
}

const ATTEMPTS: Reach = AtMost(10);
const IN_FLIGHT: Reach = AtMost(100_000);
const INTERVAL: Reach = AtLeastSeconds(1);
const SHORT_TEXT: Reach = Bytes(1024);
const SHORT_LIST: Reach = List(64, &SHORT_TEXT);
const MATCHERS: Reach = List(16, &Object(&[("type name value", Calls)]));
const HEADERS: Reach = List(16, &Header(&[("name value", Calls)]));

/// Even an empty list acts on the machine, because it turns the client's own log off.
const ACCESS_LOG: Reach = Object(&[("backends", Machine)]);

const TIMEOUT: Reach = Object(&[
    ("connectionTimeout idleTimeout", Calls),
    (
        "http",
        Object(&[
            (
                "requestTimeout requestHeadersTimeout streamIdleTimeout",
                Calls,
            ),
            ("maxStreamDuration maxConnectionDuration", Calls),
        ]),
    ),
]);

const BACK_OFF: Reach = Object(&[("baseInterval maxInterval", Calls)]);
const RATE_LIMITED_BACK_OFF: Reach = Object(&[
    ("maxInterval", Calls),
    ("resetHeaders", List(16, &Object(&[("name format", Calls)]))),
]);
const HOST_PREDICATE: Reach = Object(&[("predicate tags updateFrequency", Calls)]);
const RETRY: Reach = Object(&[
    ("tcp", Object(&[("maxConnectAttempt", ATTEMPTS)])),
    (
        "http",
        Object(&[
            ("numRetries hostSelectionMaxAttempts", ATTEMPTS),
            ("perTryTimeout retryOn", Calls),
            ("backOff", BACK_OFF),
            ("rateLimitedBackOff", RATE_LIMITED_BACK_OFF),
            ("retriableRequestHeaders retriableResponseHeaders", MATCHERS),
            ("hostSelection", List(16, &HOST_PREDICATE)),
        ]),
    ),
    (
        "grpc",
        Object(&[
            ("numRetries", ATTEMPTS),
            ("perTryTimeout retryOn", Calls),
            ("backOff", BACK_OFF),
            ("rateLimitedBackOff", RATE_LIMITED_BACK_OFF),
        ]),
    ),
]);

const CONSECUTIVE: Reach = Object(&[("consecutive", Calls)]);
const FAILURE_PERCENTAGE: Reach = Object(&[("minimumHosts requestVolume threshold", Calls)]);
const DETECTORS: Reach = Object(&[
    (
        "totalFailures gatewayFailures localOriginFailures",
        CONSECUTIVE,
    ),
    (
        "successRate",
        Object(&[("minimumHosts requestVolume standardDeviationFactor", Calls)]),
    ),
    ("failurePercentage", FAILURE_PERCENTAGE),
]);
const CIRCUIT_BREAKER: Reach = Object(&[
    (
        "connectionLimits",
        Object(&[
            ("maxConnections maxConnectionPools", IN_FLIGHT),
            ("maxPendingRequests maxRequests maxRetries", IN_FLIGHT),
            (
                "retryBudget",
                Object(&[("percent", Calls), ("minConcurrency", IN_FLIGHT)]),
            ),
        ]),
    ),
    (
        "outlierDetection",
        Object(&[
            ("interval", INTERVAL),
            ("disabled baseEjectionTime maxEjectionPercent", Calls),
            ("splitExternalAndLocalErrors healthyPanicThreshold", Calls),
            ("detectors", DETECTORS),
        ]),
    ),
]);

/// A client checks at this interval although it has never called the service.
const IDLE_INTERVAL: Field = ("noTrafficInterval", AtLeastSeconds(10));
/// Envoy does not finish its start, or an update of clusters, before the first round of checks.
const FIRST_ROUND: Field = ("timeout initialJitter", AtMostSeconds(15));
const EVENT_LOG: Field = ("eventLogPath alwaysLogHealthCheckFailures", Machine);
const HEALTH_CHECK: Reach = Object(&[
    ("interval", INTERVAL),
    IDLE_INTERVAL,
    FIRST_ROUND,
    EVENT_LOG,
    ("intervalJitter intervalJitterPercent", Calls),
    ("healthyThreshold unhealthyThreshold reuseConnection", Calls),
    ("healthyPanicThreshold failTrafficOnPanic", Calls),
    (
        "tcp",
        Object(&[
            ("disabled", Calls),
            ("send", SHORT_TEXT),
            ("receive", SHORT_LIST),
        ]),
    ),
    (
        "http",
        Object(&[
            ("disabled expectedStatuses", Calls),
            ("path", SHORT_TEXT),
            ("requestHeadersToAdd", Object(&[("set add", HEADERS)])),
        ]),
    ),
    (
        "grpc",
        Object(&[("disabled", Calls), ("serviceName authority", SHORT_TEXT)]),
    ),
]);

const HASH_POLICY: Reach = Object(&[
    ("type terminal", Calls),
    ("header queryParameter", Object(&[("name", Calls)])),
    ("cookie", Object(&[("name ttl path", Calls)])),
    ("connection", Object(&[("sourceIP", Calls)])),
    ("filterState", Object(&[("key", Calls)])),
]);
const HASH_POLICIES: Field = ("hashPolicies", List(16, &HASH_POLICY));
const RING_SIZES: Field = ("minRingSize maxRingSize", AtMost(MAX_RING_SIZE));
const CHOICES: Field = ("choiceCount", AtMost(16));
const LOAD_BALANCER: Reach = Object(&[
    ("type", Calls),
    ("roundRobin random", Object(&[])),
    (
        "leastRequest",
        Object(&[CHOICES, ("activeRequestBias", Calls)]),
    ),
    (
        "ringHash",
        Object(&[("hashFunction", Calls), RING_SIZES, HASH_POLICIES]),
    ),
    (
        "maglev",
        Object(&[("tableSize", AtMost(65_537)), HASH_POLICIES]),
    ),
]);
const AFFINITY_TAGS: Reach = List(16, &Object(&[("key weight", Calls)]));
const FAILOVER: Reach = Object(&[
    ("from", Object(&[("zones", Calls)])),
    ("to", Object(&[("type zones", Calls)])),
]);
const LOCALITY: Reach = Object(&[
    ("disabled", Calls),
    ("localZone", Object(&[("affinityTags", AFFINITY_TAGS)])),
    (
        "crossZone",
        Object(&[
            ("failover", List(64, &FAILOVER)),
            ("failoverThreshold", Object(&[("percentage", Calls)])),
        ]),
    ),
]);
const LOAD_BALANCING: Reach = Object(&[
    ("localityAwareness", LOCALITY),
    ("loadBalancer", LOAD_BALANCER),
    HASH_POLICIES,
]);

const BACKENDS: Field = ("backendRefs", Each(&Backend));
const NEW_PATH: Field = (
    "path",
    Object(&[("type replaceFullPath replacePrefixMatch", Calls)]),
);
const HEADER_MODIFIERS: Field = (
    "requestHeaderModifier responseHeaderModifier",
    Object(&[("set add", HEADERS), ("remove", Calls)]),
);
const URL_REWRITE: Field = (
    "urlRewrite",
    Object(&[("hostname hostToBackendHostname", Calls), NEW_PATH]),
);
const BACKEND_FILTERS: Reach = List(
    16,
    &Object(&[("type", Calls), HEADER_MODIFIERS, URL_REWRITE]),
);
const FILTER: Reach = Object(&[
    ("type", Calls),
    HEADER_MODIFIERS,
    // The service could answer with any redirect itself.
    (
        "requestRedirect",
        Object(&[
            ("scheme hostname port statusCode keepQuery", Calls),
            NEW_PATH,
        ]),
    ),
    URL_REWRITE,
    (
        "requestMirror",
        Object(&[("percentage", Calls), ("backendRef", Mirror)]),
    ),
    (
        "cors",
        Object(&[
            ("allowOrigins allowMethods allowHeaders", Calls),
            ("allowCredentials exposeHeaders maxAge", Calls),
        ]),
    ),
    ("webSocket", Object(&[("enabled", Calls)])),
]);
/// A match with fewer conditions would take more requests, so only the generation budget limits it.
const MATCH: Reach = Object(&[
    ("method", Calls),
    ("path", Object(&[("type value", Calls)])),
    (
        "headers queryParams",
        Each(&Object(&[("type name value", Calls)])),
    ),
]);
const HTTP_RULES: Reach = Rules(&[
    ("matches", Each(&MATCH)),
    (
        "default",
        Object(&[
            ("filters", List(16, &FILTER)),
            ("backendRefs", Each(&FilteredBackend(&BACKEND_FILTERS))),
            ("timeouts", Object(&[("request backendRequest", Calls)])),
            (
                "retry",
                Object(&[("attempts", ATTEMPTS), ("codes backoff", Calls)]),
            ),
            (
                "gatewayApi",
                Object(&[("rank rejectUnmatched http2", Calls)]),
            ),
        ]),
    ),
]);
const TCP_RULES: Reach = Rules(&[("default", Object(&[BACKENDS]))]);

const STREAM_TIMEOUTS: Field = ("streamIdleTimeout maxStreamDuration", Calls);
const LEGACY_TIMEOUT: Reach = Object(&[
    ("connectTimeout", Calls),
    ("tcp", Object(&[("idleTimeout", Calls)])),
    (
        "http",
        Object(&[("requestTimeout idleTimeout", Calls), STREAM_TIMEOUTS]),
    ),
    ("grpc", Object(&[STREAM_TIMEOUTS])),
]);

const LEGACY_RETRY: Reach = Object(&[
    ("tcp", Object(&[("maxConnectAttempts", ATTEMPTS)])),
    (
        "http",
        Object(&[
            ("numRetries", ATTEMPTS),
            ("perTryTimeout retryOn", Calls),
            ("retriableStatusCodes retriableMethods", Calls),
            ("backOff", BACK_OFF),
        ]),
    ),
    (
        "grpc",
        Object(&[
            ("numRetries", ATTEMPTS),
            ("perTryTimeout retryOn", Calls),
            ("backOff", BACK_OFF),
        ]),
    ),
]);

const LEGACY_CIRCUIT_BREAKER: Reach = Object(&[
    ("interval", INTERVAL),
    ("baseEjectionTime maxEjectionPercent", Calls),
    ("splitExternalAndLocalErrors", Calls),
    (
        "detectors",
        Object(&[
            ("totalErrors gatewayErrors localErrors", CONSECUTIVE),
            (
                "standardDeviation",
                Object(&[("minimumHosts requestVolume factor", Calls)]),
            ),
            ("failure", FAILURE_PERCENTAGE),
        ]),
    ),
    (
        "thresholds",
        Object(&[(
            "maxConnections maxPendingRequests maxRequests maxRetries",
            IN_FLIGHT,
        )]),
    ),
]);

const HEADER_OPTION: Reach = Object(&[
    ("header", Header(&[("key value", Calls)])),
    ("append", Calls),
]);
const LEGACY_HEALTH_CHECK: Reach = Object(&[
    ("interval", INTERVAL),
    IDLE_INTERVAL,
    FIRST_ROUND,
    EVENT_LOG,
    ("intervalJitter intervalJitterPercent", Calls),
    ("healthyThreshold unhealthyThreshold reuseConnection", Calls),
    ("healthyPanicThreshold failTrafficOnPanic", Calls),
    (
        "tcp",
        Object(&[("send", SHORT_TEXT), ("receive", SHORT_LIST)]),
    ),
    (
        "http",
        Object(&[
            ("expectedStatuses", Calls),
            ("path", SHORT_TEXT),
            ("requestHeadersToAdd", List(16, &HEADER_OPTION)),
        ]),
    ),
]);

const DESTINATION: Field = ("destination", BackendTags);
const SPLIT: Field = ("split", Each(&Object(&[("weight", Calls), DESTINATION])));
const STRING_MATCHER: Reach = Object(&[("prefix exact regex", Calls)]);
const SUBSTITUTION: Reach = Object(&[("pattern substitution", SHORT_TEXT)]);
const MODIFY: Reach = Object(&[
    (
        "path",
        Object(&[("rewritePrefix", Calls), ("regex", SUBSTITUTION)]),
    ),
    (
        "host",
        Object(&[("value", Calls), ("fromPath", SUBSTITUTION)]),
    ),
    (
        "requestHeaders responseHeaders",
        Object(&[
            ("add", List(16, &Header(&[("name value append", Calls)]))),
            ("remove", List(16, &Object(&[("name", Calls)]))),
        ]),
    ),
]);
const LEGACY_ROUTE: Reach = Object(&[
    DESTINATION,
    SPLIT,
    (
        "loadBalancer",
        Object(&[
            ("roundRobin random maglev", Object(&[])),
            ("leastRequest", Object(&[CHOICES])),
            ("ringHash", Object(&[("hashFunction", Calls), RING_SIZES])),
        ]),
    ),
    (
        "http",
        Rules(&[
            (
                "match",
                Object(&[
                    ("method path", STRING_MATCHER),
                    ("headers", Each(&STRING_MATCHER)),
                ]),
            ),
            ("modify", MODIFY),
            DESTINATION,
            SPLIT,
        ]),
    ),
]);

//! A configuration that uses every corner of what is generated, judged by Envoy itself
//! (`envoy --mode validate`).

use crate::{common::Filler, passthrough};
use ikada_envoy::{
    ProxyContext, ProxyMetadata, ProxySecrets, Settings, config_view, generate, type_urls,
};
use ikada_model::Kind;
use ikada_world::World;
use serde_json::{Value, json};
use std::{path::Path, process::Command};

pub fn world(mode: &str) -> Filler {
    let mut w = Filler::default();
    w.put(&json!({
        "type": "Mesh",
        "name": "default",
        "meshServices": {"mode": "Everywhere"},
        "mtls": {
            "enabledBackend": "ca",
            "backends": [{"name": "ca", "type": "builtin", "mode": mode}],
        },
    }));
    let inbound = |port: u32, protocol: &str| {
        json!({"port": port, "servicePort": port + 1000, "name": protocol, "protocol": protocol,
            "tags": {"kuma.io/service": "web", "kuma.io/protocol": protocol, "version": "v1"}})
    };
    let to = |port: u32, section: u32| {
        json!({
            "port": port,
            "backendRef": {"kind": "MeshService", "name": "web", "port": section},
        })
    };
    w.put(&json!({
        "type": "Dataplane",
        "mesh": "default",
        "name": "web",
        "networking": {
            "address": "10.0.0.1",
            "inbound": [
                inbound(80, "http"),
                inbound(81, "http2"),
                inbound(82, "grpc"),
                inbound(83, "tcp"),
                inbound(84, "tls"),
            ],
            "outbound": [
                to(1080, 80),
                to(1081, 81),
                to(1082, 82),
                to(1083, 83),
                {"port": 1090, "tags": {"kuma.io/service": "web"}},
                {"port": 1091, "tags": {"kuma.io/service": "web", "version": "v1"}},
                {"port": 1092, "tags": {"kuma.io/service": "nobody"}},
            ],
        },
    }));
    let port = |n: u32, p: &str| json!({"port": n, "targetPort": p, "name": p, "appProtocol": p});
    w.put(&json!({
        "type": "MeshService",
        "mesh": "default",
        "name": "web",
        "spec": {
            "selector": {"dataplaneTags": {"kuma.io/service": "web"}},
            "identities": [{"type": "ServiceTag", "value": "web"}],
            "ports": [port(80, "http"), port(81, "http2"), port(82, "grpc"), port(83, "tcp")],
        },
        "status": {
            "vips": [{"ip": "241.0.0.0"}],
            "addresses": [{"hostname": "web.svc.mesh.local"}],
            "tls": {"status": "Ready"},
        },
    }));
    let mut policy = |kind: &str, spec: Value| {
        w.put(&json!({"type": kind, "mesh": "default", "name": kind.to_lowercase(), "spec": spec}))
    };
    let web = json!({"kind": "MeshService", "name": "web"});
    policy(
        "MeshHTTPRoute",
        json!({
            "to": [{
                "targetRef": web,
                "rules": [
                    {
                        "matches": [{
                            "path": {"type": "Exact", "value": "/exact"},
                            "method": "POST",
                            "queryParams": [
                                {"type": "Exact", "name": "q", "value": "1"},
                                {"type": "RegularExpression", "name": "r", "value": "a.*"},
                            ],
                            "headers": [
                                {"name": "a", "type": "Present"},
                                {"name": "b", "type": "Absent"},
                                {"name": "c", "type": "Prefix", "value": "p"},
                                {"name": "d", "type": "RegularExpression", "value": ".*"},
                            ],
                        }],
                        "default": {
                            "filters": [
                                {
                                    "type": "RequestHeaderModifier",
                                    "requestHeaderModifier": {
                                        "set": [{"name": "x", "value": "1"}],
                                        "add": [{"name": "y", "value": "2"}],
                                        "remove": ["z"],
                                    },
                                },
                                {
                                    "type": "ResponseHeaderModifier",
                                    "responseHeaderModifier": {
                                        "add": [{"name": "y", "value": "2"}],
                                    },
                                },
                                {
                                    "type": "RequestMirror",
                                    "requestMirror": {
                                        "percentage": "12.5",
                                        "backendRef": {"kind": "MeshService", "name": "web"},
                                    },
                                },
                                {
                                    "type": "URLRewrite",
                                    "urlRewrite": {
                                        "hostname": "other",
                                        "path": {
                                            "type": "ReplaceFullPath",
                                            "replaceFullPath": "/n",
                                        },
                                    },
                                },
                            ],
                        },
                    },
                    {
                        "matches": [{"path": {"type": "PathPrefix", "value": "/old"}}],
                        "default": {
                            "filters": [{
                                "type": "RequestRedirect",
                                "requestRedirect": {
                                    "scheme": "https",
                                    "hostname": "h",
                                    "port": 8443,
                                    "statusCode": 308,
                                    "path": {
                                        "type": "ReplacePrefixMatch",
                                        "replacePrefixMatch": "/new",
                                    },
                                },
                            }],
                        },
                    },
                    {
                        "matches": [{"path": {"type": "RegularExpression", "value": "/re/.*"}}],
                        "default": {
                            "backendRefs": [
                                {"kind": "MeshService", "name": "web", "port": 80, "weight": 3},
                                {
                                    "kind": "MeshServiceSubset",
                                    "name": "web",
                                    "tags": {"version": "v1"},
                                    "weight": 1,
                                },
                            ],
                        },
                    },
                ],
            }],
        }),
    );
    policy(
        "MeshTimeout",
        json!({
            "to": [{
                "targetRef": {"kind": "Mesh"},
                "default": {
                    "connectionTimeout": "1s",
                    "idleTimeout": "0s",
                    "http": {
                        "requestTimeout": "2s",
                        "streamIdleTimeout": "3s",
                        "maxStreamDuration": "4s",
                        "maxConnectionDuration": "5s",
                    },
                },
            }],
            "rules": [
                {
                    "default": {
                        "idleTimeout": "9s",
                        "http": {"requestHeadersTimeout": "500ms", "requestTimeout": "8s"},
                    },
                },
                {
                    "matches": [{"spiffeID": {"type": "Prefix", "value": "spiffe://default/"}}],
                    "default": {"http": {"requestTimeout": "7s"}},
                },
                {
                    "matches": [{
                        "spiffeID": {"type": "Exact", "value": "spiffe://default/web"},
                        "sni": {"type": "Exact", "value": "s"},
                    }],
                    "default": {"http": {"streamIdleTimeout": "6s"}},
                },
            ],
        }),
    );
    policy(
        "MeshRetry",
        json!({
            "to": [{
                "targetRef": {"kind": "Mesh"},
                "default": {
                    "tcp": {"maxConnectAttempt": 3},
                    "http": {
                        "numRetries": 2,
                        "perTryTimeout": "1s",
                        "retryOn": ["5xx", "GatewayError", "503", "HttpMethodGet"],
                        "backOff": {"baseInterval": "1s", "maxInterval": "2s"},
                        "rateLimitedBackOff": {
                            "resetHeaders": [{"name": "retry-after", "format": "UnixTimestamp"}],
                            "maxInterval": "3s",
                        },
                        "retriableResponseHeaders": [{"name": "r", "type": "Exact", "value": "1"}],
                        "hostSelection": [
                            {"predicate": "OmitPreviousHosts"},
                            {"predicate": "OmitHostsWithTags", "tags": {"version": "v1"}},
                            {"predicate": "OmitPreviousPriorities", "updateFrequency": 3},
                        ],
                        "hostSelectionMaxAttempts": 4,
                    },
                    "grpc": {
                        "numRetries": 2,
                        "retryOn": ["Canceled", "Unavailable"],
                        "backOff": {"maxInterval": "2s"},
                    },
                },
            }],
        }),
    );
    policy(
        "MeshCircuitBreaker",
        json!({
            "to": [{
                "targetRef": {"kind": "Mesh"},
                "default": {
                    "connectionLimits": {"maxConnections": 1},
                    "outlierDetection": {
                        "healthyPanicThreshold": "12.5",
                        "interval": "1s",
                        "detectors": {"successRate": {"standardDeviationFactor": "1.9"}},
                    },
                },
            }],
            "rules": [{
                "default": {
                    "connectionLimits": {"maxRequests": 2},
                    "outlierDetection": {"interval": "1s"},
                },
            }],
        }),
    );
    let faults = json!({
        "http": [
            {"abort": {"httpStatus": 418, "percentage": "2.5"}},
            {"delay": {"value": "1s", "percentage": 1}},
            {"responseBandwidth": {"limit": "5 Mbps", "percentage": "0.001"}},
        ],
    });
    let id = json!({"type": "Exact", "value": "spiffe://default/web"});
    let sni = json!({"type": "Exact", "value": "s"});
    let rules = json!([
        {"default": faults},
        {"matches": [{"spiffeID": id}, {"spiffeID": id, "sni": sni}], "default": faults},
    ]);
    policy(
        "MeshFaultInjection",
        if mode == "STRICT" {
            json!({ "rules": rules })
        } else {
            let some =
                json!({"kind": "MeshSubset", "tags": {"kuma.io/service": "web", "version": "v1"}});
            json!({
                "from": [
                    {"targetRef": some, "default": faults},
                    {"targetRef": {"kind": "Mesh"}, "default": faults},
                ],
            })
        },
    );
    let hashes = json!([
        {"type": "Header", "header": {"name": "x"}, "terminal": true},
        {"type": "Cookie", "cookie": {"name": "c", "ttl": "1h", "path": "/"}},
        {"type": "SourceIP", "connection": {"sourceIP": true}},
        {"type": "QueryParameter", "queryParameter": {"name": "q"}},
        {"type": "FilterState", "filterState": {"key": "k"}},
    ]);
    let balance = |name: &str, balancer: Value| {
        json!({
            "targetRef": {"kind": "MeshService", "name": "web", "sectionName": name},
            "default": {
                "hashPolicies": hashes,
                "loadBalancer": balancer,
                "localityAwareness": {"localZone": {"affinityTags": [{"key": "version"}]}},
            },
        })
    };
    policy(
        "MeshLoadBalancingStrategy",
        json!({
            "to": [
                balance("http", json!({"type": "Maglev", "maglev": {"tableSize": 18}})),
                balance(
                    "http2",
                    json!({
                        "type": "RingHash",
                        "ringHash": {"hashFunction": "MurmurHash2", "maxRingSize": 100},
                    })
                ),
                balance(
                    "grpc",
                    json!({
                        "type": "LeastRequest",
                        "leastRequest": {"choiceCount": 4, "activeRequestBias": "1.5"},
                    })
                ),
                balance("tcp", json!({"type": "Random"})),
            ],
        }),
    );
    let limit = "name: envoy.filters.network.connection_limit\ntyped_config:\n  '@type': \
                 type.googleapis.com/envoy.extensions.filters.network.connection_limit.v3.\
                 ConnectionLimit\n  stat_prefix: l\n  max_connections: 9";
    let cors = "{name: envoy.filters.http.cors, typedConfig: {'@type': \
                type.googleapis.com/envoy.extensions.filters.http.cors.v3.Cors}}";
    let header = json!([{"op": "add", "path": "/requestHeadersToRemove/-", "value": "x"}]);
    policy(
        "MeshProxyPatch",
        json!({
            "default": {
                "appendModifications": [
                    {
                        "cluster": {
                            "operation": "Add",
                            "value": "{name: added, type: STATIC, connectTimeout: 1s}",
                        },
                    },
                    {
                        "cluster": {
                            "operation": "Patch",
                            "match": {"origin": "inbound"},
                            "value": "connectTimeout: 7s\ndnsRefreshRate: 9s",
                        },
                    },
                    {
                        "listener": {
                            "operation": "Patch",
                            "match": {"origin": "outbound"},
                            "value": "perConnectionBufferLimitBytes: 10000",
                        },
                    },
                    {
                        "networkFilter": {
                            "operation": "AddFirst",
                            "match": {"origin": "inbound"},
                            "value": limit,
                        },
                    },
                    {
                        "httpFilter": {
                            "operation": "AddBefore",
                            "match": {"name": "envoy.filters.http.router"},
                            "value": cors,
                        },
                    },
                    {
                        "virtualHost": {
                            "operation": "Patch",
                            "match": {"origin": "outbound"},
                            "jsonPatches": header,
                        },
                    },
                ],
            },
        }),
    );
    let mut matches = passthrough::everything();
    matches
        .as_array_mut()
        .unwrap()
        .extend(passthrough::the_same_twice().as_array().unwrap().clone());
    policy(
        "MeshPassthrough",
        json!({"default": {"appendMatch": matches}}),
    );
    let ciphers = [
        "ECDHE-ECDSA-AES128-GCM-SHA256",
        "ECDHE-RSA-AES256-GCM-SHA384",
        "ECDHE-ECDSA-CHACHA20-POLY1305",
    ];
    policy(
        "MeshTLS",
        json!({
            "rules": [{
                "default": {
                    "tlsVersion": {"min": "TLS12", "max": "TLSAuto"},
                    "tlsCiphers": ciphers,
                },
            }],
        }),
    );
    w
}

const BY_TAGS: &str = "tags";

fn permission(w: &mut Filler, language: &str) {
    let spec = if language == BY_TAGS {
        json!({
            "from": [
                {"targetRef": {"kind": "Mesh"}, "default": {"action": "Deny"}},
                {
                    "targetRef": {
                        "kind": "MeshSubset",
                        "tags": {"kuma.io/service": "web", "version": "v1"},
                    },
                    "default": {"action": "Allow"},
                },
                {
                    "targetRef": {"kind": "MeshSubset", "tags": {"version": "v2"}},
                    "default": {"action": "AllowWithShadowDeny"},
                },
                {
                    "targetRef": {"kind": "MeshSubset", "tags": {"kuma.io/service": "bad"}},
                    "default": {"action": "Deny"},
                },
                {
                    "targetRef": {"kind": "MeshSubset", "tags": {"kuma.io/service": "worse"}},
                    "default": {"action": "Deny"},
                },
            ],
        })
    } else {
        let id = |t: &str, v: &str| json!({"type": t, "value": v});
        json!({
            "rules": [{
                "default": {
                    "deny": [{"spiffeID": id("Exact", "spiffe://a/b")}],
                    "allow": [
                        {"spiffeID": id("Prefix", "spiffe://a"), "sni": id("Exact", "s")},
                        {"sni": id("Exact", "t")},
                    ],
                    "allowWithShadowDeny": [{"spiffeID": id("Exact", "spiffe://a/c")}],
                },
            }],
        })
    };
    w.put(&json!({"type": "MeshTrafficPermission", "mesh": "default", "name": "p", "spec": spec}));
}

/// A bootstrap with these resources as static ones; endpoints and secrets would come over ADS.
fn bootstrap(xds: &Value) -> Value {
    let all = |t: &str| {
        xds[t]
            .as_object()
            .map(|m| m.values().cloned().collect::<Vec<_>>())
            .unwrap_or_default()
    };
    let mut clusters = all(type_urls::CLUSTER);
    clusters.push(json!({
        "name": "ads",
        "type": "STATIC",
        "loadAssignment": {
            "clusterName": "ads",
            "endpoints": [{
                "lbEndpoints": [{
                    "endpoint": {
                        "address": {"socketAddress": {"address": "127.0.0.1", "portValue": 5678}},
                    },
                }],
            }],
        },
    }));
    json!({
        "node": {"id": "default.web", "cluster": "web"},
        "dynamicResources": {"adsConfig": {"apiType": "GRPC", "transportApiVersion": "V3",
            "grpcServices": [{"envoyGrpc": {"clusterName": "ads"}}]}},
        "staticResources": {"clusters": clusters, "listeners": all(type_urls::LISTENER)},
    })
}

/// Envoy takes the configuration of `web`.
fn accepts(envoy: &Path, file: &Path, world: &World, metadata: &Value) {
    let dp = world.find(Kind::Dataplane, "default", "web").unwrap();
    let metadata = ProxyMetadata::from_json(metadata);
    let settings = Settings::default();
    let secrets = ProxySecrets::dummy();
    let context = ProxyContext {
        world,
        dataplane: dp,
        metadata: &metadata,
        settings: &settings,
        secrets: &secrets,
        include_shadow: false,
    };
    let view = config_view(&generate(&context).unwrap()).unwrap();
    assert!(
        view["xds"][type_urls::LISTENER]
            .as_object()
            .is_some_and(|l| l.len() >= 9),
        "{file:?}"
    );
    validate(envoy, file, &view["xds"]);
}

/// Envoy takes these resources.
pub fn validate(envoy: &Path, file: &Path, xds: &Value) {
    std::fs::write(file, bootstrap(xds).to_string()).unwrap();
    let out = Command::new(envoy)
        .args(["--mode", "validate", "-l", "error", "-c"])
        .arg(file)
        .output()
        .unwrap();
    assert!(
        out.status.success(),
        "{file:?}: {}{}",
        String::from_utf8_lossy(&out.stdout),
        String::from_utf8_lossy(&out.stderr)
    );
}

/// A MeshIdentity that is in use.
fn identity(provider: Value) -> Value {
    let condition =
        |kind: &str, message: &str| json!({"type": kind, "status": "True", "message": message});
    json!({
        "type": "MeshIdentity",
        "mesh": "default",
        "name": "i",
        "spec": {
            "selector": {"dataplane": {}},
            "spiffeID": {"trustDomain": "td", "path": "/all"},
            "provider": provider,
        },
        "status": {
            "conditions": [
                condition("SpiffeIDProvider", "spiffe://td/all"),
                condition("Ready", ""),
            ],
        },
    })
}

#[test]
fn envoy_accepts_logs_traces_metrics_and_identities() {
    let envoy = ikada_testkit::envoy();
    let dir = tempfile::tempdir().unwrap();
    let otel =
        |endpoint: &str| json!({"type": "OpenTelemetry", "openTelemetry": {"endpoint": endpoint}});
    let backend = json!({"kind": "MeshOpenTelemetryBackend", "labels": {"app": "otel"}});
    let traces = [
        json!({
            "type": "Zipkin",
            "zipkin": {
                "url": "http://zipkin:9411/api",
                "traceId128bit": true,
                "apiVersion": "httpProto",
            },
        }),
        json!({
            "type": "Datadog",
            "datadog": {"url": "http://127.0.0.1:8126", "splitService": true},
        }),
        json!({"type": "OpenTelemetry", "openTelemetry": {"backendRef": backend}}),
    ];
    let providers = [
        json!({"type": "Bundled", "bundled": {"autogenerate": {"enabled": true}}}),
        json!({"type": "Spire"}),
        json!({"type": "Spire"}),
    ];
    for (i, (trace, provider)) in traces.iter().zip(providers).enumerate() {
        let mut w = world("STRICT");
        w.put(
            &json!({"type": "Mesh", "name": "default", "meshServices": {"mode": "Exclusive"},
            "mtls": {"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]}}),
        );
        w.put(&identity(provider));
        let bundle = json!([{"type": "Pem", "pem": {"value": "CA"}}]);
        w.put(&json!({
            "type": "MeshTrust",
            "mesh": "default",
            "name": "t",
            "spec": {"trustDomain": "td", "caBundles": bundle},
        }));
        w.put(&json!({
            "type": "MeshOpenTelemetryBackend",
            "mesh": "default",
            "name": "o",
            "labels": {"app": "otel"},
            "spec": {
                "protocol": "http",
                "endpoint": {"address": "otel.example", "port": 443, "path": "/in"},
            },
        }));
        let file = json!({"type": "File", "file": {"path": "/dev/null"}});
        let tcp = json!({"type": "Tcp", "tcp": {"address": "127.0.0.1:1"}});
        let fields = json!({
            "type": "Json",
            "json": [{"key": "zone", "value": "%KUMA_ZONE% %START_TIME%"}],
            "omitEmptyValues": true,
        });
        let body = json!({
            "kvlistValue": {
                "values": [{"key": "to", "value": {"stringValue": "%KUMA_DESTINATION_SERVICE%"}}],
            },
        });
        let all = json!([
            file,
            tcp,
            otel("otel:4317"),
            {"type": "File", "file": {"path": "/dev/null", "format": fields}},
            {
                "type": "OpenTelemetry",
                "openTelemetry": {
                    "backendRef": backend,
                    "body": body,
                    "attributes": [{"key": "a.b", "value": "%PROTOCOL%"}],
                },
            },
        ]);
        let clients = json!([{
            "spiffeID": {"type": "Prefix", "value": "spiffe://td"},
            "sni": {"type": "Exact", "value": "s"},
        }]);
        w.put(&json!({
            "type": "MeshAccessLog",
            "mesh": "default",
            "name": "l",
            "spec": {
                "to": [{"targetRef": {"kind": "Mesh"}, "default": {"backends": all}}],
                "rules": [
                    {"default": {"backends": all}},
                    {"matches": clients, "default": {"backends": [file]}},
                ],
            },
        }));
        w.put(&json!({
            "type": "MeshAccessLog",
            "mesh": "default",
            "name": "r",
            "spec": {
                "to": [{
                    "targetRef": {"kind": "MeshHTTPRoute", "name": "meshhttproute"},
                    "default": {"backends": [file]},
                }],
            },
        }));
        w.put(&json!({
            "type": "MeshTrace",
            "mesh": "default",
            "name": "t",
            "spec": {
                "default": {
                    "backends": [trace],
                    "sampling": {"overall": "12.5"},
                    "tags": [{"name": "t", "header": {"name": "h", "default": "d"}}],
                },
            },
        }));
        let prometheus = json!({"port": 5670, "path": "/m", "tls": {"mode": "ActiveMTLSBackend"}});
        let metrics = json!([{"type": "Prometheus", "prometheus": prometheus}, otel("otel:4317")]);
        w.put(&json!({
            "type": "MeshMetric",
            "mesh": "default",
            "name": "m",
            "spec": {"default": {"backends": metrics}},
        }));
        let metadata = json!({
            "features": ["feature-spire", "feature-strict-inbound-ports"],
            "workdir": dir.path(),
        });
        let file = dir.path().join(format!("{i}.json"));
        accepts(&envoy, &file, &w.world(), &metadata);
        // Everything that was asked for is there.
        let text = std::fs::read_to_string(file).unwrap();
        let secrets = if i == 0 {
            "kri_mid_default___i_"
        } else {
            "system_identity_sds-spire-agent"
        };
        for part in [
            "envoy_on_request",
            "OpenTelemetryAccessLogConfig",
            "/v1/logs",
            "requested_server_name",
            "_kuma:metrics:opentelemetry",
            secrets,
        ] {
            assert!(text.contains(part), "{i}: {part}");
        }
    }
}

#[test]
fn envoy_accepts_everything() {
    let envoy = ikada_testkit::envoy();
    let dir = tempfile::tempdir().unwrap();
    for (i, (mode, language, features, dns)) in [
        (
            "STRICT",
            BY_TAGS,
            json!(["feature-strict-inbound-ports", "feature-reuse-port"]),
            0,
        ),
        (
            "PERMISSIVE",
            "rules",
            json!(["feature-unified-resource-naming"]),
            0,
        ),
        (
            "STRICT",
            "rules",
            json!([
                "feature-transparent-proxy-in-dataplane-metadata",
                "feature-strict-inbound-ports"
            ]),
            15054,
        ),
        (
            "STRICT",
            BY_TAGS,
            json!([
                "feature-transparent-proxy-in-dataplane-metadata",
                "feature-embedded-dns"
            ]),
            15054,
        ),
    ]
    .into_iter()
    .enumerate()
    {
        let mut w = world(mode);
        permission(&mut w, language);
        let metadata = json!({
            "features": features,
            "dataplane.dns.port": dns.to_string(),
            "workdir": dir.path(),
        });
        accepts(
            &envoy,
            &dir.path().join(format!("{i}.json")),
            &w.world(),
            &metadata,
        );
    }
}

//! Makes random policies of both generations. Every timeout has a value of its own, so the value
//! that Envoy uses names its policy.

use super::meshes::{Dice, Ports, Shape, Style, TRUST_DOMAIN};
use serde_json::{Value, json};

const PATHS: [&str; 6] = ["/", "/a", "/a/b", "/admin", "/items", "/v2"];
const EXPRESSIONS: [&str; 3] = ["/items/[0-9]+", "/a.*", "/(admin|v2)/[a-z]+"];
const REPLACEMENTS: [&str; 4] = ["/", "/admin", "/a", "/new/"];
const HOSTNAMES: [&str; 6] = [
    "*w.shop.test",
    "shop.*",
    "www.shop.test",
    "*.shop.test",
    "api.shop.test",
    "other.test",
];

pub struct Policies<'a> {
    pub dice: Dice,
    pub shape: Shape,
    pub ports: &'a Ports,
    /// Makes names and timeouts unique.
    pub count: usize,
}

/// Retries do not wait, and neither does the oracle.
fn back_off() -> Value {
    json!({"baseInterval": "1ms", "maxInterval": "1ms"})
}

fn service(name: &str) -> Value {
    json!({"kuma.io/service": name})
}

fn target_ref(kind: &str, name: &str, spec: Value) -> Value {
    json!({"type": kind, "mesh": "default", "name": name, "spec": spec})
}

fn legacy(kind: &str, name: &str, (source, destination): (Value, Value), conf: Value) -> Value {
    let mut policy = json!({
        "type": kind,
        "mesh": "default",
        "name": name,
        "sources": [{"match": source}],
        "destinations": [{"match": destination}],
    });
    if !conf.is_null() {
        policy["conf"] = conf;
    }
    policy
}

impl Policies<'_> {
    /// A list with `least` to `most` items.
    fn some(
        &mut self,
        least: usize,
        most: usize,
        mut item: impl FnMut(&mut Self) -> Value,
    ) -> Value {
        let length = least + self.dice.below(most - least + 1);
        (0..length).map(|_| item(self)).collect()
    }

    /// Sets a field with this chance in percent.
    fn maybe(
        &mut self,
        chance: usize,
        object: &mut Value,
        field: &str,
        value: impl FnOnce(&mut Self) -> Value,
    ) {
        if self.dice.percent(chance) {
            object[field] = value(self);
        }
    }

    fn duration(&mut self) -> Value {
        self.count += 1;
        format!("{}s", 20 + 3 * self.count).into()
    }

    /// The policies with which most calls work, then random ones.
    pub fn initial(&mut self) -> Vec<Value> {
        let Shape {
            style, has_gateway, ..
        } = self.shape;
        let mut all = Vec::new();
        let everything = || (service("*"), service("*"));
        if self.dice.percent(85) && style != Style::Legacy || self.dice.percent(25) {
            // As in a new mesh, inbounds have no timeout. The application then sees that of the
            // client.
            all.push(target_ref(
                "MeshTimeout",
                "inbounds",
                json!({"rules": [{"default": {"http": {"requestTimeout": "0s"}}}]}),
            ));
        }
        if style != Style::TargetRef {
            all.push(legacy(
                "TrafficRoute",
                "all",
                everything(),
                json!({"destination": service("*")}),
            ));
        }
        match style {
            _ if self.dice.percent(15) => {}
            Style::Legacy => all.push(legacy(
                "TrafficPermission",
                "all",
                everything(),
                Value::Null,
            )),
            _ if !self.shape.has_identity && self.dice.percent(40) => {
                let from = json!([{"targetRef": {"kind": "Mesh"}, "default": {"action": "Allow"}}]);
                all.push(target_ref(
                    "MeshTrafficPermission",
                    "all",
                    json!({"from": from}),
                ));
            }
            _ => {
                let allow = ["default", TRUST_DOMAIN].map(|domain| {
                    json!({
                        "spiffeID": {"type": "Prefix", "value": format!("spiffe://{domain}")},
                    })
                });
                all.push(target_ref(
                    "MeshTrafficPermission",
                    "all",
                    json!({"rules": [{"default": {"allow": allow}}]}),
                ));
            }
        }
        if has_gateway {
            let is_legacy =
                style == Style::Legacy || style == Style::Mixed && self.dice.percent(50);
            for _ in 0..=self.dice.below(2) {
                all.push(if is_legacy {
                    self.of_kind("MeshGatewayRoute")
                } else {
                    self.named("MeshHTTPRoute", Self::gateway_route)
                });
            }
        }
        for _ in 0..2 + self.dice.below(5) {
            all.push(self.any());
        }
        all
    }

    pub fn any(&mut self) -> Value {
        let is_legacy = self.shape.style == Style::Legacy
            || self.shape.style == Style::Mixed && self.dice.percent(50);
        let older = [
            ("TrafficRoute", 30),
            ("Timeout", 20),
            ("Retry", 20),
            ("TrafficPermission", 17),
            ("FaultInjection", 5),
            ("MeshGatewayRoute", 7),
        ];
        let newer = [
            ("MeshHTTPRoute", 28),
            ("MeshTrafficPermission", 26),
            ("MeshTimeout", 18),
            ("MeshRetry", 13),
            ("MeshTCPRoute", 5),
        ];
        let rare = [
            ("MeshFaultInjection", 4),
            ("MeshTLS", 2),
            ("MeshLoadBalancingStrategy", 2),
            ("MeshProxyPatch", 2),
        ];
        let kinds = if is_legacy {
            [&older[..], &[("ProxyTemplate", 1)]].concat()
        } else {
            [&newer[..], &rare].concat()
        };
        let weighted: Vec<&str> = kinds
            .into_iter()
            .flat_map(|(kind, weight)| std::iter::repeat_n(kind, weight))
            .collect();
        let kind = self.dice.one(&weighted);
        self.of_kind(kind)
    }

    fn name(&mut self, kind: &str) -> String {
        self.count += 1;
        // Names decide between policies of equal rank. Other policies can attach to the routes of
        // either name.
        let letter = self.dice.one(&["a", "m", "z"]);
        if kind == "MeshHTTPRoute" && self.dice.percent(50) {
            format!("{letter}-route")
        } else {
            format!("{letter}-{}", self.count)
        }
    }

    fn named(&mut self, kind: &str, spec: impl FnOnce(&mut Self) -> Value) -> Value {
        let name = self.name(kind);
        target_ref(kind, &name, spec(self))
    }

    pub fn of_kind(&mut self, kind: &str) -> Value {
        let at_gateway = self.shape.has_gateway && self.dice.percent(35);
        match kind {
            "MeshHTTPRoute" if at_gateway => self.named(kind, Self::gateway_route),
            "MeshHTTPRoute" => self.named(kind, |p| {
                let target = json!({
                    "kind": "MeshService",
                    "name": p.dice.one(&["web", "web", "api"]),
                });
                json!({
                    "targetRef": p.clients(),
                    "to": [{"targetRef": target, "rules": p.some(1, 3, |p| p.rule(false))}],
                })
            }),
            "MeshTCPRoute" => self.named(kind, |p| {
                let real = json!({"kind": "MeshService", "name": p.dice.one(&["db", "db", "web"])});
                let (proxies, target) = if at_gateway {
                    (
                        json!({
                            "kind": "MeshGateway",
                            "name": "edge",
                        }),
                        json!({"kind": "Mesh"}),
                    )
                } else {
                    (p.clients(), real)
                };
                json!({
                    "targetRef": proxies,
                    "to": [{
                        "targetRef": target,
                        "rules": [{"default": {"backendRefs": p.some(1, 2, Self::backend)}}],
                    }],
                })
            }),
            "MeshTrafficPermission" => self.named(kind, Self::permission),
            "MeshTimeout" if self.dice.percent(20) => self.named(kind, |p| {
                let mut rule = json!({"default": {"http": {"requestTimeout": p.duration()}}});
                p.maybe(
                    40,
                    &mut rule,
                    "matches",
                    |p| json!([{"spiffeID": p.spiffe_id()}]),
                );
                json!({"targetRef": p.servers(), "rules": [rule]})
            }),
            "MeshTimeout" => self.named(kind, |p| {
                p.outgoing(at_gateway, |p| match p.dice.below(8) {
                    0 => json!({"http": {"requestTimeout": "0s"}}),
                    1 => json!({"http": {"streamIdleTimeout": p.duration()}}),
                    _ => json!({"http": {"requestTimeout": p.duration()}}),
                })
            }),
            "MeshRetry" => self.named(kind, |p| {
                p.outgoing(at_gateway, |p| {
                    let mut http = json!({"backOff": back_off()});
                    p.maybe(85, &mut http, "numRetries", |p| p.dice.below(4).into());
                    p.maybe(40, &mut http, "perTryTimeout", Self::duration);
                    p.maybe(40, &mut http, "retryOn", |p| {
                        p.dice.one(&[
                            json!(["5xx"]),
                            json!(["Reset"]),
                            json!(["Reset", "503"]),
                            json!(["HttpMethodGet"]),
                        ])
                    });
                    json!({"http": http})
                })
            }),
            "MeshLoadBalancingStrategy" => self.named(kind, |p| {
                json!({
                    "to": [{
                        "targetRef": {"kind": "Mesh"},
                        "default": {
                            "loadBalancer": {"type": p.dice.one(&["Random", "RoundRobin"])},
                        },
                    }],
                })
            }),
            "MeshFaultInjection" => self.named(kind, |p| {
                let default = json!({
                    "http": [{
                        "abort": {"httpStatus": 418, "percentage": p.dice.one(&[0, 50, 100, 100])},
                    }],
                });
                match p.dice.below(2) {
                    _ if at_gateway => json!({
                        "targetRef": p.listeners(),
                        "to": [{"targetRef": {"kind": "Mesh"}, "default": default}],
                    }),
                    0 => json!({
                        "targetRef": {"kind": "Mesh", "proxyTypes": ["Sidecar"]},
                        "from": [{"targetRef": p.callers(), "default": default}],
                    }),
                    _ => json!({
                        "targetRef": p.servers(),
                        "rules": [{"matches": [{"spiffeID": p.spiffe_id()}], "default": default}],
                    }),
                }
            }),
            "MeshTLS" => self.named(kind, |p| {
                json!({
                    "targetRef": p.servers(),
                    "rules": [{"default": {"mode": p.dice.one(&["Strict", "Permissive"])}}],
                })
            }),
            "MeshProxyPatch" => self.named(kind, |p| {
                json!({
                    "targetRef": p.servers(),
                    "default": {"appendModifications": [script("AddFirst")]},
                })
            }),
            "ProxyTemplate" => {
                let conf = json!({
                    "imports": ["default-proxy"],
                    "modifications": [script("addFirst")],
                });
                json!({
                    "type": kind,
                    "mesh": "default",
                    "name": self.name(kind),
                    "selectors": [{"match": service("api")}],
                    "conf": conf,
                })
            }
            "MeshGatewayRoute" => self.legacy_gateway_route(),
            _ => self.legacy(kind),
        }
    }

    fn clients(&mut self) -> Value {
        let subset = json!({"kind": "MeshSubset", "tags": {"version": "v1"}});
        self.dice.one(&[
            json!({"kind": "Mesh"}),
            json!({"kind": "Mesh"}),
            json!({"kind": "Dataplane", "labels": {"app": "client"}}),
            subset,
        ])
    }

    fn servers(&mut self) -> Value {
        let of = |app: &str| json!({"kind": "Dataplane", "labels": {"app": app}});
        self.dice.one(&[
            json!({"kind": "Mesh"}),
            json!({"kind": "Mesh"}),
            of("web"),
            of("web"),
            of("api"),
            json!({"kind": "Dataplane", "name": "web-2"}),
        ])
    }

    fn listeners(&mut self) -> Value {
        let mut target = json!({"kind": "MeshGateway", "name": "edge"});
        self.maybe(
            20,
            &mut target,
            "tags",
            |p| json!({"listener": p.dice.one(&["http-0", "http-1", "https-0"])}),
        );
        target
    }

    fn callers(&mut self) -> Value {
        let subset = |tags: Value| json!({"kind": "MeshSubset", "tags": tags});
        self.dice.one(&[
            json!({"kind": "Mesh"}),
            subset(service("client")),
            subset(service("edge")),
            subset(json!({"version": "v1"})),
        ])
    }

    fn spiffe_id(&mut self) -> Value {
        let domain = if self.shape.has_identity && self.dice.percent(80) {
            TRUST_DOMAIN
        } else {
            "default"
        };
        let (kind, path) = self.dice.one(&[
            ("Exact", "/client"),
            ("Exact", "/edge"),
            ("Prefix", ""),
            ("Prefix", ""),
            ("Prefix", "/cli"),
        ]);
        json!({"type": kind, "value": format!("spiffe://{domain}{path}")})
    }

    /// A policy for the calls that clients or the gateway make.
    fn outgoing(&mut self, at_gateway: bool, mut default: impl FnMut(&mut Self) -> Value) -> Value {
        let mesh = json!({"kind": "Mesh"});
        let route = json!({
            "kind": "MeshHTTPRoute",
            "name": self.dice.one(&["a-route", "m-route", "z-route"]),
        });
        match self.dice.below(10) {
            _ if at_gateway => {
                json!({
                    "targetRef": self.listeners(),
                    "to": [{"targetRef": mesh, "default": default(self)}],
                })
            }
            0 => json!({"to": [{"targetRef": route, "default": default(self)}]}),
            1 => json!({"targetRef": route, "to": [{"targetRef": mesh, "default": default(self)}]}),
            _ => {
                let of = |name: &str| json!({"kind": "MeshService", "name": name});
                let to = self.some(1, 2, |p| {
                    json!({
                        "targetRef": p.dice.one(
                            &[mesh.clone(), mesh.clone(), of("web"), of("api")]
                        ),
                        "default": default(p),
                    })
                });
                json!({"targetRef": self.clients(), "to": to})
            }
        }
    }

    fn permission(&mut self) -> Value {
        if !self.shape.has_identity && self.dice.percent(35) {
            let from = self.some(1, 2, |p| {
                json!({
                    "targetRef": p.callers(),
                    "default": {"action": p.dice.one(&["Allow", "Deny", "AllowWithShadowDeny"])},
                })
            });
            return json!({"targetRef": self.servers(), "from": from});
        }
        let item = |p: &mut Self| {
            let mut item = json!({"spiffeID": p.spiffe_id()});
            let values = ["/a", "/a/b", "/admin", "/items/{id}", "/v2/"];
            p.maybe(75, &mut item, "path", |p| {
                json!({
                    "type": p.dice.one(&["PathPrefix", "PathPrefix", "Exact"]),
                    "value": p.dice.one(&values),
                })
            });
            p.maybe(20, &mut item, "method", |p| {
                p.dice.one(&["GET", "POST"]).into()
            });
            item
        };
        let mut default = json!({});
        let first = self.dice.one(&["allow", "deny", "deny"]);
        default[first] = self.some(1, 2, item);
        self.maybe(30, &mut default, "allow", |p| p.some(1, 2, item));
        self.maybe(20, &mut default, "ambiguousSlashes", |_| "Normalize".into());
        json!({"targetRef": self.servers(), "rules": [{"default": default}]})
    }

    fn backend(&mut self) -> Value {
        let name = if self.dice.percent(6) {
            "gone"
        } else {
            self.dice.one(&["web", "web", "web", "api", "api", "db"])
        };
        let mut backend = json!({
            "kind": "MeshService",
            "name": name,
            "weight": self.dice.one(&[1, 1, 1, 2, 2, 0]),
        });
        if self.shape.services != "Disabled" && self.dice.percent(65) {
            backend["port"] = Value::from(if name == "db" {
                self.ports.tcp
            } else {
                self.ports.http
            });
        } else if self.dice.percent(40) {
            backend["kind"] = json!("MeshServiceSubset");
            backend["tags"] = json!({"version": self.dice.one(&["v1", "v1", "v2"])});
        }
        backend
    }

    fn rule(&mut self, at_gateway: bool) -> Value {
        let mut one = json!({});
        let kind = self.dice.one(&[
            "PathPrefix",
            "PathPrefix",
            "PathPrefix",
            "Exact",
            "RegularExpression",
        ]);
        let value = if kind == "RegularExpression" {
            self.dice.one(&EXPRESSIONS)
        } else {
            self.dice.one(&PATHS)
        };
        self.maybe(25, &mut one, "headers", |p| {
            let (kind, value) = p.dice.one(&[
                ("Exact", "yes"),
                ("Prefix", "yes"),
                ("RegularExpression", "y.s"),
                ("Present", ""),
                ("Absent", ""),
            ]);
            if value.is_empty() {
                json!([{"type": kind, "name": "x-canary"}])
            } else {
                json!([{"type": kind, "name": "x-canary", "value": value}])
            }
        });
        self.maybe(12, &mut one, "method", |p| {
            p.dice.one(&["GET", "POST"]).into()
        });
        self.maybe(10, &mut one, "queryParams", |p| {
            json!([{
                "type": p.dice.one(&["Exact", "RegularExpression"]),
                "name": "q",
                "value": "1",
            }])
        });
        let has_path = one == json!({}) || self.dice.percent(70);
        if has_path {
            one["path"] = json!({"type": kind, "value": value});
        }
        let new_path = |p: &mut Self| match p.dice.one(&REPLACEMENTS) {
            by if has_path && kind == "PathPrefix" && p.dice.percent(70) => {
                json!({"type": "ReplacePrefixMatch", "replacePrefixMatch": by})
            }
            by => json!({"type": "ReplaceFullPath", "replaceFullPath": by}),
        };
        let mut default = json!({});
        match self.dice.below(10) {
            0 => {
                let mut redirect = json!({"statusCode": self.dice.one(&[301, 302, 308])});
                self.maybe(40, &mut redirect, "scheme", |_| "https".into());
                self.maybe(40, &mut redirect, "hostname", |_| "moved.test".into());
                self.maybe(30, &mut redirect, "port", |_| 8443.into());
                self.maybe(60, &mut redirect, "path", new_path);
                self.maybe(40, &mut redirect, "keepQuery", |_| true.into());
                return json!({
                    "matches": [one],
                    "default": {
                        "filters": [{"type": "RequestRedirect", "requestRedirect": redirect}],
                    },
                });
            }
            1..=3 => {
                let mut rewrite = json!({"path": new_path(self)});
                self.maybe(30, &mut rewrite, "hostname", |_| "inner.test".into());
                default["filters"] = json!([{"type": "URLRewrite", "urlRewrite": rewrite}]);
            }
            4 if at_gateway => {
                let cors = json!({"type": "CORS", "cors": {"allowOrigins": ["https://app.test"]}});
                default["filters"] =
                    json!([cors, {"type": "WebSocket", "webSocket": {"enabled": false}}]);
            }
            _ => {}
        }
        self.maybe(
            if at_gateway { 100 } else { 70 },
            &mut default,
            "backendRefs",
            |p| p.some(1, 2, Self::backend),
        );
        json!({"matches": [one], "default": default})
    }

    fn gateway_route(&mut self) -> Value {
        let mut to =
            json!({"targetRef": {"kind": "Mesh"}, "rules": self.some(1, 3, |p| p.rule(true))});
        if self.dice.percent(60) {
            let rest = json!({
                "matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
                "default": {"backendRefs": [self.backend()]},
            });
            to["rules"].as_array_mut().unwrap().push(rest);
        }
        self.maybe(35, &mut to, "hostnames", |p| {
            json!([p.dice.one(&HOSTNAMES)])
        });
        json!({"targetRef": self.listeners(), "to": [to]})
    }

    fn destination(&mut self, names: &[&str]) -> Value {
        let mut tags = service(self.dice.one(names));
        self.maybe(30, &mut tags, "version", |p| {
            p.dice.one(&["v1", "v1", "v2"]).into()
        });
        tags
    }

    fn weighted(&mut self, names: &[&str]) -> Value {
        self.some(
            1,
            2,
            |p| json!({"weight": p.dice.one(&[1, 1, 2]), "destination": p.destination(names)}),
        )
    }

    fn legacy_gateway_route(&mut self) -> Value {
        let names = ["web", "web", "api"];
        let rule = |p: &mut Self| {
            let kind = p
                .dice
                .one(&["PREFIX", "PREFIX", "PREFIX", "EXACT", "REGEX"]);
            let value = if kind == "REGEX" {
                p.dice.one(&EXPRESSIONS)
            } else {
                p.dice.one(&["/", "/", "/", "/a", "/a/", "/a/b", "/admin"])
            };
            let mut one = json!({"path": {"match": kind, "value": value}});
            p.maybe(20, &mut one, "headers", |p| {
                json!([{
                    "match": p.dice.one(&["EXACT", "REGEX"]),
                    "name": "x-canary",
                    "value": "yes",
                }])
            });
            p.maybe(10, &mut one, "method", |_| "GET".into());
            p.maybe(
                10,
                &mut one,
                "queryParameters",
                |_| json!([{"match": "EXACT", "name": "q", "value": "1"}]),
            );
            if p.dice.percent(8) {
                return json!({
                    "matches": [one],
                    "filters": [{
                        "redirect": {
                            "scheme": "https",
                            "hostname": "moved.test",
                            "statusCode": 302,
                        },
                    }],
                });
            }
            let mut rule = json!({"matches": [one], "backends": p.weighted(&names)});
            let how = if kind == "PREFIX" {
                "replacePrefixMatch"
            } else {
                "replaceFull"
            };
            p.maybe(
                25,
                &mut rule,
                "filters",
                |p| json!([{"rewrite": {how: p.dice.one(&REPLACEMENTS)}}]),
            );
            rule
        };
        let mut conf = json!({"http": {"rules": self.some(1, 3, rule)}});
        self.maybe(35, &mut conf["http"], "hostnames", |p| {
            json!([p.dice.one(&HOSTNAMES)])
        });
        if self.dice.percent(10) {
            conf = json!({"tcp": {"rules": [{"backends": self.weighted(&["db", "web"])}]}});
        }
        let mut selector = service("edge");
        self.maybe(20, &mut selector, "listener", |p| {
            p.dice.one(&["http-0", "http-1"]).into()
        });
        json!({
            "type": "MeshGatewayRoute",
            "mesh": "default",
            "name": self.name(""),
            "selectors": [{"match": selector}],
            "conf": conf,
        })
    }

    fn legacy_rule(&mut self) -> Value {
        let mut matching = json!({});
        let kind = self.dice.one(&["prefix", "prefix", "exact", "regex"]);
        self.maybe(35, &mut matching, "headers", |p| {
            json!({
                "x-canary": p.dice.one(
                    &[json!({"exact": "yes"}), json!({"prefix": "y"}), json!({"regex": "y.s"})]
                ),
            })
        });
        self.maybe(12, &mut matching, "method", |_| json!({"exact": "GET"}));
        let has_path = matching == json!({}) || self.dice.percent(50);
        if has_path {
            matching["path"] = json!({
                kind: if kind == "regex" {
                    self.dice.one(&EXPRESSIONS)
                } else { self.dice.one(&PATHS) },
            });
        }
        let mut rule = json!({"match": matching, "split": self.weighted(&["web", "web", "api"])});
        self.maybe(25, &mut rule, "modify", |p| match p.dice.below(4) {
            0 => json!({"host": {"value": "inner.test"}}),
            1 => json!({
                "path": {"regex": {"pattern": "^/([a-z]+)/(.*)$", "substitution": "/\\2/\\1"}},
            }),
            _ if has_path && kind == "prefix" => json!({
                "path": {"rewritePrefix": p.dice.one(&REPLACEMENTS)},
            }),
            _ => json!({"requestHeaders": {"add": [{"name": "x-added", "value": "1"}]}}),
        });
        rule
    }

    fn legacy(&mut self, kind: &str) -> Value {
        let mut source = service(self.dice.one(&["*", "*", "client", "client", "edge"]));
        self.maybe(15, &mut source, "version", |_| "v1".into());
        let mut destination = service(self.dice.one(&["*", "web", "web", "web", "api", "db"]));
        if matches!(kind, "TrafficPermission" | "FaultInjection") {
            self.maybe(20, &mut destination, "version", |_| "v2".into());
        }
        let conf = match kind {
            "TrafficRoute" => {
                let own = destination["kuma.io/service"].as_str().unwrap();
                let mut conf = json!({"split": self.weighted(&[own, own, own, "api"])});
                self.maybe(if own == "db" { 0 } else { 70 }, &mut conf, "http", |p| {
                    p.some(1, 3, Self::legacy_rule)
                });
                conf
            }
            "Timeout" if self.dice.percent(20) => json!({"connectTimeout": self.duration()}),
            "Timeout" => json!({"http": {"requestTimeout": self.duration()}}),
            "Retry" => {
                let mut http = json!({"numRetries": 1 + self.dice.below(3), "backOff": back_off()});
                self.maybe(30, &mut http, "perTryTimeout", Self::duration);
                self.maybe(20, &mut http, "retriableMethods", |_| json!(["GET"]));
                self.maybe(20, &mut http, "retriableStatusCodes", |p| {
                    json!([p.dice.one(&[409, 503])])
                });
                self.maybe(20, &mut http, "retryOn", |p| {
                    json!([p.dice.one(&["all_5xx", "reset"])])
                });
                json!({"http": http})
            }
            "FaultInjection" => {
                destination["kuma.io/protocol"] = "http".into();
                json!({"abort": {"httpStatus": 418, "percentage": self.dice.one(&[50, 100])}})
            }
            _ => Value::Null,
        };
        legacy(kind, &self.name(kind), (source, destination), conf)
    }
}

/// A modification that makes inbounds answer the requests for `/a` themselves.
fn script(operation: &str) -> Value {
    let code = "function envoy_on_request(r) if r:headers():get(':path') == '/a' then \
                r:respond({[':status'] = '451'}, '') end end";
    let config = json!({
        "@type": "type.googleapis.com/envoy.extensions.filters.http.lua.v3.Lua",
        "defaultSourceCode": {"inlineString": code},
    });
    let value = json!({"name": "envoy.filters.http.lua", "typedConfig": config}).to_string();
    json!({"httpFilter": {"operation": operation, "match": {"origin": "inbound"}, "value": value}})
}

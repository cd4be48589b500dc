use super::*;

/// The number of fields that each kind had in its first release.
const FIRST_FIELDS: &str = "tests/first_fields.txt";

fn spec_schema(kind: Kind) -> Value {
    let schema = kind.json_schema();
    schema["properties"].get("spec").unwrap_or(&schema).clone()
}

/// Removes a field from a schema. Returns false if some alternative of its path does not exist.
fn remove(schema: &mut Value, path: &str) -> bool {
    match path.split_once('/') {
        Some(("*", rest)) => remove(&mut schema["items"], rest),
        Some((names, rest)) => names
            .split('|')
            .all(|name| remove(&mut schema["properties"][name], rest)),
        None if [
            PATH_TEMPLATE,
            MIXED_PORTS,
            EXTERNAL_CA,
            CERT_MANAGER,
            SEND_REQUEST,
        ]
        .contains(&path) =>
        {
            true
        }
        None => path.split('|').all(|name| {
            schema["properties"]
                .as_object_mut()
                .is_some_and(|all| all.remove(name).is_some())
        }),
    }
}

fn count(schema: &Value) -> usize {
    let fields = schema["properties"]
        .as_object()
        .into_iter()
        .flatten()
        .map(|(_, field)| 1 + count(field));
    fields
        .chain(
            ["items", "additionalProperties"]
                .into_iter()
                .filter_map(|inner| schema.get(inner))
                .map(count),
        )
        .sum()
}

#[test]
fn every_later_field_of_a_kind_has_a_row() {
    let first_fields = |kind: Kind| {
        let mut schema = spec_schema(kind);
        ALL.iter()
            .filter(|field| field.kind == kind)
            .for_each(|field| assert!(remove(&mut schema, field.path), "no such path: {field:?}"));
        format!("{kind}:{}", count(&schema))
    };
    let found: Vec<String> = Kind::all()
        .filter(|kind| !kind.descriptor().insight)
        .map(first_fields)
        .collect();
    let known = std::fs::read_to_string(FIRST_FIELDS).unwrap();
    let changed: Vec<&str> = found
        .iter()
        .map(String::as_str)
        .filter(|kind| !known.lines().any(|known| known == *kind))
        .collect();
    assert!(
        changed.is_empty(),
        "add a new field to ALL, and only a new kind to {FIRST_FIELDS}:\n{}",
        changed.join("\n")
    );
}

#[test]
fn a_permission_without_its_conditions_is_valid_and_allows_no_more() {
    let web = json!({"type": "Exact", "value": "spiffe://default/web"});
    let kind = Kind::MeshTrafficPermission;
    let plain = json!({"spiffeID": web});
    let narrow = json!({"spiffeID": web, "method": "GET"});
    let spec = |allow: &Value, deny: &Value| {
        json!({
            "rules": [{
                "default": {
                    "allow": [plain, allow],
                    "allowWithShadowDeny": [allow],
                    "deny": [deny],
                },
            }],
        })
    };
    let mut sent = spec(&narrow, &narrow);
    ALL.iter()
        .filter(|field| field.kind == kind)
        .for_each(|field| field.fall_back(&mut sent));
    assert_eq!(
        sent,
        spec(
            &json!({"spiffeID": {"type": "Exact", "value": NOBODY}}),
            &plain
        )
    );
    assert!(!ALL.iter().any(|field| field.is_set(&sent)));
    decode::decode(
        kind,
        &json!({"type": kind.name(), "name": "p", "spec": sent}),
    )
    .unwrap();
}

#[test]
fn a_release_that_compares_paths_literally_allows_no_more() {
    let item = |value| {
        json!({
            "spiffeID": {"type": "Exact", "value": "spiffe://default/web"},
            "path": {"type": "Exact", "value": value},
        })
    };
    let mut items = [item("/a:b"), item("/{*}/b"), item("/a%2Fb"), item("/a:b")];
    items[3]["methods"] = json!(["GET"]);
    let mut sent = json!({"rules": [{"default": {"allow": items, "deny": items}}]});
    let later = ALL.iter().filter(|field| {
        field.kind == Kind::MeshTrafficPermission && !field.id.ends_with("Conditions")
    });
    later.for_each(|field| field.fall_back(&mut sent));
    let nobody = json!({"spiffeID": {"type": "Exact", "value": NOBODY}});
    let client = json!({"spiffeID": items[0]["spiffeID"]});
    assert_eq!(
        sent["rules"][0]["default"],
        json!({
            "allow": [items[0], nobody, nobody, nobody],
            "deny": [items[0], client, client, items[0]],
        })
    );
}

/// What Kuma is sent, which must be valid.
fn for_kuma(kind: Kind, mut spec: Value) -> Value {
    ALL.iter()
        .filter(|field| field.kind == kind)
        .for_each(|field| field.fall_back(&mut spec));
    assert!(
        !ALL.iter()
            .any(|field| field.kind == kind && field.is_set(&spec))
    );
    let violations = decode::validate(kind, "default", "p", &Labels::new(), &spec);
    assert!(violations.is_empty(), "{:?}", violations.as_slice());
    spec
}

#[test]
fn an_address_becomes_an_item_that_matches_no_client() {
    let web = json!({"spiffeID": {"type": "Exact", "value": "spiffe://default/web"}});
    let spec =
        |item: Value| json!({"rules": [{"default": {"allow": [web, item], "deny": [item]}}]});

    assert_eq!(
        for_kuma(
            Kind::MeshTrafficPermission,
            spec(json!({"plainTextFrom": "10.0.0.5"}))
        ),
        spec(serde_json::from_str(NO_CLIENT).unwrap())
    );
}

#[test]
fn a_port_that_restricts_its_clients_is_closed() {
    let tls = json!({"mode": "TERMINATE", "certificates": [{"secret": "s"}]});
    let wildcard = json!({"port": 443, "protocol": "HTTPS", "tls": tls});
    let mut strict =
        json!({"port": 443, "protocol": "HTTPS", "hostname": "admin.test", "tls": tls});
    strict["tls"]["frontendValidation"] = json!({"caCertificateRefs": [{"secret": "ca"}]});
    let plain = json!({"port": 80, "protocol": "HTTP"});
    let proxied = json!({"port": 81, "protocol": "TCP", "proxyProtocol": true});
    let gateway = |listeners: Value| {
        json!({
            "selectors": [{"match": {"kuma.io/service": "edge"}}],
            "conf": {"listeners": listeners},
        })
    };
    assert_eq!(
        for_kuma(
            Kind::MeshGateway,
            gateway(json!([wildcard, plain, strict, proxied]))
        ),
        gateway(json!([plain]))
    );
    let sent = for_kuma(
        Kind::MeshGateway,
        gateway(json!([wildcard, strict, proxied])),
    );
    assert_eq!(sent["selectors"][0]["match"]["kuma.io/service"], NO_GATEWAY);
}

#[test]
fn a_gateway_that_cannot_be_expressed_selects_nothing() {
    let tls = json!({"mode": "TERMINATE", "certificates": [{"secret": "s"}]});
    let https = json!({"port": 443, "protocol": "HTTPS", "tls": tls});
    let by_sni = json!({"port": 443, "protocol": "TLS", "hostname": "a", "tls": tls});
    let udp = json!([{"port": 53}]);
    for (conf, selected) in [
        (json!({"listeners": [https], "udpListeners": udp}), "edge"),
        (json!({"udpListeners": udp}), NO_GATEWAY),
        (json!({"listeners": [https, by_sni]}), NO_GATEWAY),
        (
            json!({"listeners": [https], "directBackends": [{"name": "a"}]}),
            NO_GATEWAY,
        ),
    ] {
        let spec = json!({"selectors": [{"match": {"kuma.io/service": "edge"}}], "conf": conf});
        let sent = for_kuma(Kind::MeshGateway, spec);
        assert_eq!(sent["selectors"][0]["match"]["kuma.io/service"], selected);
    }
}

#[test]
fn filters_that_kuma_lacks_become_filters_that_allow_nothing() {
    let route = |filters: Value| {
        let default = json!({
            "filters": filters,
            "backendRefs": [{"kind": "MeshService", "name": "web"}],
        });
        let rules = json!([{
            "matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
            "default": default,
        }]);
        json!({
            "targetRef": {"kind": "MeshGateway", "name": "edge"},
            "to": [{"targetRef": {"kind": "Mesh"}, "rules": rules}],
        })
    };
    let other = json!({"type": "URLRewrite", "urlRewrite": {"hostname": "a"}});
    let written = json!([
        {"type": "CORS", "cors": {"allowOrigins": ["*"]}},
        other,
        {"type": "WebSocket", "webSocket": {"enabled": false}},
    ]);
    let [no_origin, no_upgrade] =
        [NO_ORIGIN, NO_UPGRADE].map(|filter| serde_json::from_str::<Value>(filter).unwrap());
    assert_eq!(
        for_kuma(Kind::MeshHTTPRoute, route(written)),
        route(json!([no_origin, other, no_upgrade]))
    );
}

#[test]
fn a_backend_gets_no_request_without_its_filters() {
    let backend = |name| json!({"kind": "MeshService", "name": name, "weight": 3});
    let route = |default: Value| {
        let rules = json!([{"matches": [{"method": "GET"}], "default": default}]);
        json!({"to": [{"targetRef": {"kind": "MeshService", "name": "web"}, "rules": rules}]})
    };
    let mut filtered = backend("canary");
    filtered["filters"] = json!([{"type": "URLRewrite", "urlRewrite": {"hostname": "a"}}]);
    let written = json!({"backendRefs": [backend("web"), filtered], "retry": {"attempts": 2}});
    assert_eq!(
        for_kuma(Kind::MeshHTTPRoute, route(written)),
        route(json!({"backendRefs": [backend("web"), backend(UNRESOLVED_BACKEND)]}))
    );
}

#[test]
fn the_replacement_of_a_policy_selects_at_least_its_proxies() {
    let target = |target: Value| {
        let spec = deny_all(
            "default",
            &Labels::new(),
            &Json::from_value(&json!({"targetRef": target})),
        );
        decode::decode(
            Kind::MeshProxyPatch,
            &json!({"type": "MeshProxyPatch", "name": "p", "spec": spec}),
        )
        .unwrap();
        spec["targetRef"].clone()
    };
    assert_eq!(
        target(json!({"kind": "Dataplane", "name": "web", "sectionName": "http"})),
        json!({"kind": "Dataplane", "name": "web"})
    );
    assert_eq!(
        target(json!({"kind": "MeshHTTPRoute", "name": "r"})),
        json!({"kind": "Mesh"})
    );
    assert_eq!(target(Value::Null), json!({"kind": "Mesh"}));
    let selected = |selectors: Value| {
        deny_all(
            "default",
            &Labels::new(),
            &Json::from_value(&json!({"selectors": selectors})),
        )["targetRef"]
            .clone()
    };
    let two = json!([
        {"match": {"kuma.io/service": "a", "team": "x", "v": "*"}},
        {"match": {"kuma.io/service": "b", "team": "x", "v": "*"}},
    ]);
    assert_eq!(
        selected(two),
        json!({"kind": "MeshSubset", "tags": {"team": "x"}})
    );
    assert_eq!(
        selected(json!([{"match": {"kuma.io/service": "*"}}])),
        json!({"kind": "Mesh"})
    );
}

#[test]
fn only_modules_that_can_deny_close_a_zone_without_their_kind() {
    let closes = |items: Value| {
        needs_stand_in(
            Kind::MeshOPA,
            &json!({"default": {"appendPolicies": items}}),
        )
    };
    let plain = json!({"rego": {"secret": "a"}});
    let shadow = json!({"rego": {"secret": "a"}, "shadow": true});
    assert!(
        closes(json!([shadow, plain]))
            && closes(json!([]))
            && needs_stand_in(Kind::OPAPolicy, &json!({}))
    );
    assert!(!closes(
        json!([shadow, {"rego": {"secret": "b"}, "ignoreDecision": true}])
    ));
}

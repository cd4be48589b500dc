//! Dataplane: fields, rules, and what a write changes in it.

use crate::{
    JsonExt,
    checks::{self, SERVICE_MISSING, TagValues, text_map},
    go, ident,
    kinds::mesh::{MeshServicesMode, metrics},
    labels::{self, TAG_PROTOCOL, TAG_SERVICE},
    meta::ValidateContext,
    protocol,
    violation::{Path, Violations},
};
use serde_json::{Map, Value, json};
use std::{
    collections::{HashMap, HashSet},
    net::{IpAddr, Ipv4Addr},
};

const REF_KINDS: &[&str] = &["MeshExternalService", "MeshMultiZoneService", "MeshService"];
const REF_KIND: &str =
    "invalid value. Available values are: MeshExternalService,MeshMultiZoneService,MeshService";
const IP_ONLY: &str = "address has to be valid IP address";

/// Rules on a Dataplane. They do not depend on its meta data.
pub fn validate(_: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    let at = Path::of("networking");
    let Some(net) = spec.get("networking") else {
        return out.add(at, "must be defined");
    };
    admin(&at.field("admin").field("port"), net, out);
    let gateway = net.get("gateway");
    let builtin = gateway.is_some_and(|g| g["type"].text() == "BUILTIN");
    let forbid = |what: &str, present: bool, kind: &str, out: &mut Violations| {
        if present {
            out.add(
                at.field(what),
                format!("{what} cannot be defined for {kind} gateways"),
            );
        }
    };
    let has = |what: &str| !net[what].items().is_empty();
    let mut with_probes = true;
    match gateway {
        Some(g) if builtin => {
            forbid("inbound", has("inbound"), "builtin", out);
            forbid("outbound", has("outbound"), "builtin", out);
            forbid("listeners", has("listeners"), "builtin", out);
            forbid("probes", spec.get("probes").is_some(), "builtin", out);
            with_probes = false;
            self::gateway(&at.field("gateway").field("tags"), g, out);
        }
        Some(g) => {
            forbid("inbound", has("inbound"), "delegated", out);
            forbid("listeners", has("listeners"), "delegated", out);
            self::gateway(&at.field("gateway").field("tags"), g, out);
        }
        None => listeners(&at.field("listeners"), net, out),
    }
    networking(&at, net, out);
    if let Some(probes) = spec.get("probes").filter(|_| with_probes) {
        self::probes(&Path::of("probes"), probes, out);
    }
    if let Some(backend) = spec.get("metrics") {
        let at = Path::of("metrics");
        if backend["type"].text() == metrics::PROMETHEUS {
            metrics::validate_conf(&at.field("conf"), backend.get("conf"), out);
        } else {
            out.add(
                at.field("type"),
                "unknown backend type. Available backends: \"prometheus\"",
            );
        }
    }
}

/// The listener of `probes` binds the Dataplane's address, so no inbound can have its port there.
pub fn validate_write(spec: &Value, out: &mut Violations) {
    let Some(probes) = spec.get("probes") else {
        return;
    };
    let net = &spec["networking"];
    let shares_address = |address: &str| {
        ["", net["address"].text()].contains(&address)
            || checks::ip(address).is_some_and(|ip| ip.is_unspecified())
    };
    if net["inbound"].items().iter().any(|inbound| {
        inbound["port"].number() == probes["port"].number()
            && shares_address(inbound["address"].text())
    }) {
        out.add("probes.port", "must differ from the ports of the inbounds");
    }
}

fn networking(at: &Path, net: &Value, out: &mut Violations) {
    checks::address(at, net["address"].text(), out);
    for (i, x) in net["inbound"].items().iter().enumerate() {
        inbound(&at.field("inbound").index(i), x, net["address"].text(), out);
    }
    for (i, x) in net["outbound"].items().iter().enumerate() {
        outbound(&at.field("outbound").index(i), x, out);
    }
    // Kuma's path lacks a letter.
    let at = at.field("transparentProxing.reachableBackends.refs");
    let refs = net
        .pointer("/transparentProxying/reachableBackends")
        .map_or(&[][..], |r| r["refs"].items());
    for (i, x) in refs.iter().enumerate() {
        reachable(&at.index(i), x, out);
    }
}

/// The admin port is bound to loopback: nothing else may use it there.
fn admin(at: &Path, net: &Value, out: &mut Violations) {
    let Some(port) = net.get("admin").map(|a| a["port"].number()) else {
        return;
    };
    let loopback = IpAddr::V4(Ipv4Addr::LOCALHOST);
    let overlaps =
        |address: &str| checks::ip(address).is_some_and(|ip| ip.is_unspecified() || ip == loopback);
    let or = |first: u64, second: u64| if first == 0 { second } else { first };
    let outbound = net["outbound"].items().iter().any(|o| {
        let address = o["address"].text();
        o["port"].number() == port && (address.is_empty() || overlaps(address))
    });
    if outbound {
        out.add(at, "must differ from outbound");
    }
    let inbound = net["inbound"].items().iter().any(|i| {
        let proxy = match i["address"].text() {
            "" => net["address"].text(),
            own => own,
        };
        let app = match i["serviceAddress"].text() {
            "" => proxy,
            own => own,
        };
        (i["port"].number() == port && overlaps(proxy))
            || (or(i["servicePort"].number(), i["port"].number()) == port && overlaps(app))
    });
    if inbound {
        out.add(at, "must differ from inbound");
    }
}

fn inbound(at: &Path, inbound: &Value, dataplane_address: &str, out: &mut Violations) {
    let port = inbound["port"].number();
    let service_port = inbound["servicePort"].number();
    checks::port(&at.field("port"), port, out);
    if service_port != 0 {
        checks::port(&at.field("servicePort"), service_port, out);
    }
    let address = inbound["address"].text();
    let service_address = inbound["serviceAddress"].text();
    if !service_address.is_empty() {
        let at = at.field("serviceAddress");
        if checks::ip(service_address).is_none() {
            out.add(&at, "serviceAddress has to be valid IP address");
        }
        if (service_address == dataplane_address || service_address == address)
            && (service_port == 0 || service_port == port)
        {
            out.add(
                &at,
                "serviceAddress and servicePort has to differ from address and port",
            );
        }
    }
    if !address.is_empty() && checks::ip(address).is_none() {
        out.add(at.field("address"), IP_ONLY);
    }
    let at_tags = at.field("tags");
    let tags = text_map(inbound, "tags");
    if lacks_service(&tags) {
        out.add(at_tags.key(TAG_SERVICE), "tag has to exist");
    }
    checks::protocol_tag(&at_tags, &tags, out);
    checks::tags(&at_tags, &tags, TagValues::Real, out);
    match inbound["protocol"].text() {
        "" => {}
        protocol => checks::protocol(&at.field("protocol"), protocol, out),
    }
    let Some(probe) = inbound.get("serviceProbe") else {
        return;
    };
    let at = at.field("serviceProbe");
    if let Some(http) = probe.get("http") {
        http_probe(&at.field("http"), http, out);
    }
    for field in ["interval", "timeout"] {
        if let Some(duration) = probe.get(field) {
            checks::positive_duration(&at.field(field), Some(duration), out);
        }
    }
    for field in ["unhealthyThreshold", "healthyThreshold"] {
        if probe.get(field).is_some() {
            checks::threshold(&at.field(field), probe[field].number(), out);
        }
    }
}

/// Tags are optional as a whole; with tags there must be a service. The zone alone does not count:
/// the control plane adds it to owners without tags ([`prepare_dataplane`]), and what it stores
/// must stay writable.
fn lacks_service(tags: &[(&str, &str)]) -> bool {
    tags.iter().any(|(k, _)| *k != labels::ZONE) && !checks::has_service(tags)
}

fn outbound(at: &Path, outbound: &Value, out: &mut Violations) {
    let address = outbound["address"].text();
    if !address.is_empty() && checks::ip(address).is_none() {
        out.add(at.field("address"), IP_ONLY);
    }
    checks::port(&at.field("port"), outbound["port"].number(), out);
    let tags = text_map(outbound, "tags");
    let at_tags = at.field("tags");
    checks::tags(&at_tags, &tags, TagValues::Real, out);
    let Some(backend_ref) = outbound.get("backendRef") else {
        if !checks::has_service(&tags) {
            out.add(at_tags, SERVICE_MISSING);
        }
        return;
    };
    let at = at.field("backendRef");
    if !tags.is_empty() {
        out.add(&at, "both backendRef and tags/service cannot be defined");
    }
    let kind = backend_ref["kind"].text();
    if !REF_KINDS.contains(&kind) {
        out.add(at.field("kind"), REF_KIND);
    }
    if backend_ref["name"].text().is_empty() && text_map(backend_ref, "labels").is_empty() {
        out.add(&at, "either 'name' or 'labels' should be specified");
    }
    if kind != "MeshExternalService" {
        checks::port(&at.field("port"), backend_ref["port"].number(), out);
    }
}

fn gateway(at: &Path, gateway: &Value, out: &mut Violations) {
    let tags = text_map(gateway, "tags");
    if let Some((_, protocol)) = tags.iter().find(|(k, _)| *k == TAG_PROTOCOL)
        && protocol::canonical(protocol) != "tcp"
    {
        out.add(
            at.key(TAG_PROTOCOL),
            format!(
                "other values than tcp are not allowed, provided value {}",
                go::quote(protocol)
            ),
        );
    }
    checks::tags(at, &tags, TagValues::Real, out);
    if lacks_service(&tags) {
        out.add(at, SERVICE_MISSING);
    }
}

fn reachable(at: &Path, reference: &Value, out: &mut Violations) {
    if !REF_KINDS.contains(&reference["kind"].text()) {
        out.add(at.field("kind"), REF_KIND);
    }
    let name = reference["name"].text();
    let namespace = reference["namespace"].text();
    let labels = text_map(reference, "labels");
    let at_name = at.field("name");
    match (name.is_empty(), namespace.is_empty()) {
        (false, _) => ident::validate_reference(&at_name, name, out),
        (true, false) => out.add(at_name, "name is required, when namespace is defined"),
        (true, true) if labels.is_empty() => out.add(at_name, "name or labels are required"),
        (true, true) => {}
    }
    let named = !name.is_empty() || !namespace.is_empty();
    if named && !labels.is_empty() {
        out.add(
            at.field("labels"),
            "labels cannot be defined when name is specified",
        );
    }
    if reference.get("port").is_some() {
        checks::port(&at.field("port"), reference["port"].number(), out);
    }
}

/// Listeners of zone proxies: each has its own name and its own address, also against the inbounds.
fn listeners(at: &Path, net: &Value, out: &mut Violations) {
    let inbounds = net["inbound"].items();
    let mut names: HashSet<&str> = inbounds
        .iter()
        .map(|i| i["name"].text())
        .filter(|n| !n.is_empty())
        .collect();
    let taken: HashSet<(&str, u64)> = inbounds
        .iter()
        .map(|i| match i["address"].text() {
            "" => (net["address"].text(), i["port"].number()),
            own => (own, i["port"].number()),
        })
        .collect();
    let mut used: HashMap<(&str, u64), &str> = HashMap::new();
    for (i, listener) in net["listeners"].items().iter().enumerate() {
        let at = at.index(i);
        let kind = listener["type"].text();
        if !matches!(kind, "ZoneIngress" | "ZoneEgress") {
            out.add(at.field("type"), "type must be ZoneIngress or ZoneEgress");
        }
        let address = listener["address"].text();
        let port = listener["port"].number();
        let name = listener["name"].text();
        checks::address(&at, address, out);
        checks::port(&at.field("port"), port, out);
        if !name.is_empty() && !names.insert(name) {
            out.add(
                at.field("name"),
                format!(
                    "name {} must be unique across inbounds and listeners",
                    go::quote(name)
                ),
            );
        }
        let place = (address, port);
        match used.get(&place) {
            Some(other) if *other == kind => out.add(
                &at,
                format!("address:port {address}:{port} is already used by another listener"),
            ),
            Some(_) => out.add(
                &at,
                format!("address:port {address}:{port} is used by listeners of different types"),
            ),
            None => {
                used.insert(place, kind);
            }
        }
        if taken.contains(&place) {
            out.add(
                &at,
                format!("address:port {address}:{port} collides with an inbound listener"),
            );
        }
    }
}

fn http_probe(at: &Path, probe: &Value, out: &mut Violations) {
    for field in ["path", "host"]
        .into_iter()
        .filter(|field| !probe[field].text().bytes().all(|b| b.is_ascii_graphic()))
    {
        out.add(
            at.field(field),
            "must be ASCII without spaces and control characters",
        );
    }
    if probe["path"]
        .text()
        .bytes()
        .next()
        .is_some_and(|first| first != b'/')
    {
        out.add(at.field("path"), "must begin with /");
    }
}

fn probes(at: &Path, probes: &Value, out: &mut Violations) {
    checks::port(&at.field("port"), probes["port"].number(), out);
    for (i, endpoint) in probes["endpoints"].items().iter().enumerate() {
        let at = at.field("endpoints").index(i);
        checks::port(
            &at.field("inboundPort"),
            endpoint["inboundPort"].number(),
            out,
        );
        for field in ["inboundPath", "path"] {
            if !checks::is_url_path(endpoint[field].text()) {
                out.add(at.field(field), "should be a valid URL Path");
            }
        }
    }
}

/// What the control plane changes in a canonical Dataplane spec before it validates and stores it.
///
/// The zone tag of every inbound and of the gateway is overwritten. An inbound without tags stays
/// without when the mesh runs in mode Exclusive. When the proxy is created, inbounds with a
/// `serviceProbe` start as not ready, because nothing has probed them yet.
pub fn prepare_dataplane(
    zone: &str,
    mesh_mode: MeshServicesMode,
    create: bool,
    mut spec: Value,
) -> Value {
    let Some(networking) = spec.get_mut("networking").and_then(Value::as_object_mut) else {
        return spec;
    };
    for inbound in networking
        .get_mut("inbound")
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
        .filter_map(Value::as_object_mut)
    {
        let has_tags = inbound
            .get("tags")
            .and_then(Value::as_object)
            .is_some_and(|t| !t.is_empty());
        if has_tags || mesh_mode != MeshServicesMode::Exclusive {
            set_zone(inbound, zone);
        }
        if create && inbound.contains_key("serviceProbe") {
            inbound.insert("state".to_owned(), json!("NotReady"));
            // `ready: false` is the default and therefore not written.
            inbound.insert("health".to_owned(), json!({}));
        }
    }
    if let Some(gateway) = networking.get_mut("gateway").and_then(Value::as_object_mut) {
        set_zone(gateway, zone);
    }
    spec
}

fn set_zone(owner: &mut Map<String, Value>, zone: &str) {
    let tags = owner.entry("tags").or_insert_with(|| json!({}));
    if let Some(tags) = tags.as_object_mut() {
        tags.insert(labels::ZONE.to_owned(), json!(zone));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prepared() {
        let spec = json!({
            "networking": {
                "inbound": [
                    {"port": 1},
                    {"port": 2, "tags": {"kuma.io/zone": "x"}, "serviceProbe": {"tcp": {}}},
                ],
                "gateway": {"tags": {"kuma.io/service": "g"}},
            },
        });
        let out = prepare_dataplane("z", MeshServicesMode::Exclusive, true, spec.clone());
        assert_eq!(
            out,
            json!({
                "networking": {
                    "inbound": [
                        {"port": 1},
                        {
                            "port": 2,
                            "tags": {"kuma.io/zone": "z"},
                            "serviceProbe": {"tcp": {}},
                            "state": "NotReady",
                            "health": {},
                        },
                    ],
                    "gateway": {"tags": {"kuma.io/service": "g", "kuma.io/zone": "z"}},
                },
            })
        );
        let out = prepare_dataplane("z", MeshServicesMode::Disabled, false, spec);
        assert_eq!(
            out["networking"]["inbound"][0],
            json!({"port": 1, "tags": {"kuma.io/zone": "z"}})
        );
        assert_eq!(out["networking"]["inbound"][1].get("state"), None);
        assert_eq!(
            prepare_dataplane("z", MeshServicesMode::Disabled, true, json!({})),
            json!({})
        );
    }

    fn errors(networking: Value) -> Vec<String> {
        let spec = crate::protobuf::canonicalize(
            crate::protobuf::message::<crate::Dataplane>(),
            &json!({ "networking": networking }),
        )
        .unwrap();
        let mut out = Violations::new();
        validate(&ValidateContext::default(), &spec, &mut out);
        out.into_iter().map(|v| v.to_string()).collect()
    }

    #[test]
    fn admin_port() {
        let with = |inbound: Value| {
            errors(json!({"address": "10.0.0.1", "admin": {"port": 9901}, "inbound": [inbound]}))
        };
        assert!(with(json!({"port": 9901})).is_empty());
        let refused = ["networking.admin.port: must differ from inbound"];
        assert_eq!(with(json!({"port": 9901, "address": "127.0.0.1"})), refused);
        assert_eq!(with(json!({"port": 9901, "address": "0.0.0.0"})), refused);
        assert_eq!(
            with(json!({"port": 80, "servicePort": 9901, "serviceAddress": "127.0.0.1"})),
            refused
        );
        assert!(with(json!({"port": 80, "servicePort": 9901})).is_empty());
    }

    #[test]
    fn references() {
        let with = |r: Value| {
            errors(json!({
                "address": "10.0.0.1",
                "transparentProxying": {"reachableBackends": {"refs": [r]}},
            }))
        };
        let at = "networking.transparentProxing.reachableBackends.refs[0]";
        assert_eq!(
            with(json!({"kind": "MeshService"})),
            [format!("{at}.name: name or labels are required")]
        );
        assert_eq!(
            with(json!({"kind": "x", "namespace": "ns", "labels": {"a": "b"}})),
            [
                format!("{at}.kind: {REF_KIND}"),
                format!("{at}.name: name is required, when namespace is defined"),
                format!("{at}.labels: labels cannot be defined when name is specified"),
            ]
        );
        assert_eq!(with(json!({"kind": "MeshService", "name": "A"})).len(), 1);
        assert_eq!(
            with(json!({"kind": "MeshService", "name": "a", "labels": {"a": "b"}})),
            [format!(
                "{at}.labels: labels cannot be defined when name is specified"
            )]
        );
        assert!(with(json!({"kind": "MeshService", "name": "a", "port": 80})).is_empty());
    }

    #[test]
    fn zone_listeners() {
        let listener =
            |kind: &str, port: u64| json!({"type": kind, "address": "10.0.0.1", "port": port});
        let with = |listeners: Value| {
            errors(
                json!({"address": "10.0.0.1", "inbound": [{"port": 80}], "listeners": listeners}),
            )
        };
        assert!(
            with(json!([
                listener("ZoneIngress", 1),
                listener("ZoneEgress", 2)
            ]))
            .is_empty()
        );
        assert_eq!(
            with(json!([
                listener("ZoneIngress", 1),
                listener("ZoneEgress", 1),
                listener("ZoneEgress", 80),
                {"address": "10.0.0.1", "port": 3},
            ])),
            [
                "networking.listeners[1]: address:port 10.0.0.1:1 is used by listeners of \
                 different types",
                "networking.listeners[2]: address:port 10.0.0.1:80 collides with an inbound \
                 listener",
                "networking.listeners[3].type: type must be ZoneIngress or ZoneEgress",
            ]
        );
    }

    #[test]
    fn what_is_prepared_stays_valid() {
        let spec = json!({
            "networking": {
                "address": "10.0.0.1",
                "inbound": [{"port": 80}],
                "transparentProxying": {},
            },
        });
        let prepared = prepare_dataplane("z", MeshServicesMode::Disabled, true, spec);
        assert_eq!(
            prepared["networking"]["inbound"][0]["tags"],
            json!({"kuma.io/zone": "z"})
        );
        assert_eq!(errors(prepared["networking"].clone()), Vec::<String>::new());
        assert_eq!(
            errors(json!({
                "address": "10.0.0.1",
                "inbound": [{"port": 80, "tags": {"kuma.io/zone": "z", "v": "1"}}],
            })),
            ["networking.inbound[0].tags[\"kuma.io/service\"]: tag has to exist"]
        );
    }
}

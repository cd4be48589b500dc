//! Makes the case of a seed: a mesh with its proxies, the requests to send, and a change.
//!
//! `client` and the gateway `edge` call `web`, which has two versions, and `api`, whose proxy also
//! has the TCP inbound `db`. The server `outside` is called directly or through an egress.

use super::{machines, policies::Policies};
use ikada_model::{Labels, mesh::installed};
use ikada_testkit::free_port;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde_json::{Value, json};
use std::{fmt, net::SocketAddr};

pub const CLIENT: &str = "client-1";
pub const GATEWAY: &str = "edge-1";
pub const EGRESS: &str = "egress-1";
pub const PROXIES: [&str; 6] = [CLIENT, GATEWAY, "web-1", "web-2", "api-1", EGRESS];
/// The last one is a server outside of the mesh.
pub const APPLICATIONS: [&str; 4] = ["web-1", "web-2", "api-1", "outside"];
pub const TRUST_DOMAIN: &str = "apps.test";
const PROBES: usize = 10;

/// How the client gets its services. A seed has the same policies and requests in all modes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Mode {
    /// The client lists its outbounds.
    All,
    /// The client gets marked resources, and a Unix socket replaces its firewall.
    OnFirstUse,
    /// Every sidecar is a transparent proxy on a machine of its own, and generates its services
    /// from the catalogue where a node would send one. It needs root.
    Transparent,
}

impl Mode {
    /// Whether a proxy is transparent, and loads services on first use.
    pub fn redirects(self, proxy: &str) -> bool {
        match self {
            Mode::All => false,
            Mode::OnFirstUse => proxy == CLIENT,
            Mode::Transparent => machines::has_machine(proxy),
        }
    }

    /// The address of a proxy, or of the server outside. Only the test calls the gateway.
    fn address_of(self, name: &str) -> String {
        match self {
            Mode::Transparent if name != GATEWAY => machines::address_of(name),
            _ if name == "outside" => "127.0.0.1".to_owned(),
            _ => address_of(name),
        }
    }
}

/// The ports that all cases of a run share. Each proxy has an address of its own.
pub struct Ports {
    pub http: u16,
    pub tcp: u16,
    pub outbounds: [u16; 10],
    /// Those of a transparent proxy, for inbound and outbound traffic.
    pub redirects: [u16; 2],
    /// Those of the gateway's listeners for HTTP, HTTPS and TCP.
    gateway: [u16; 3],
    pub applications: [u16; APPLICATIONS.len()],
}

impl Ports {
    pub fn claim() -> Ports {
        let port = |_| free_port().unwrap();
        let outbounds = std::array::from_fn(port);
        let gateway = std::array::from_fn(port);
        let applications = std::array::from_fn(port);
        Ports {
            http: port(0),
            tcp: port(0),
            outbounds,
            redirects: std::array::from_fn(port),
            gateway,
            applications,
        }
    }
}

/// A request to a listener of a client.
#[derive(Clone, Debug)]
pub struct Probe {
    pub client: &'static str,
    pub port: u16,
    /// The address that a transparent client calls instead of `port`.
    pub virtual_ip: Option<SocketAddr>,
    pub has_tls: bool,
    /// The service that `why` is asked about.
    pub service: &'static str,
    pub method: &'static str,
    pub path: String,
    pub headers: Vec<(String, String)>,
}

#[derive(Clone, Debug)]
pub struct Case {
    pub mode: Mode,
    /// The Mesh, its proxies and their insights.
    pub base: Vec<Value>,
    pub policies: Vec<Value>,
    pub probes: Vec<Probe>,
    /// The change writes these resources.
    pub written: Vec<Value>,
    /// It deletes these policies.
    pub deleted: Vec<Value>,
    /// It is set if the change is a conversion, and says whether that may change traffic.
    pub conversion: Option<bool>,
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (title, all) in [
            ("mesh", &self.base),
            ("policies", &self.policies),
            ("written", &self.written),
            ("deleted", &self.deleted),
        ] {
            writeln!(f, "# {title}")?;
            all.iter()
                .try_for_each(|resource| writeln!(f, "{resource}"))?;
        }
        self.conversion.iter().try_for_each(|accepts| {
            writeln!(
                f,
                "# convert{}",
                if *accepts {
                    " --accept-traffic-changes"
                } else {
                    ""
                }
            )
        })?;
        self.probes
            .iter()
            .try_for_each(|probe| writeln!(f, "# {probe:?}"))
    }
}

pub struct Dice(StdRng);

impl Dice {
    pub fn new(seed: u64) -> Dice {
        Dice(StdRng::seed_from_u64(seed))
    }

    pub fn below(&mut self, end: usize) -> usize {
        self.0.random_range(0..end)
    }

    pub fn percent(&mut self, chance: usize) -> bool {
        self.below(100) < chance
    }

    pub fn one<T: Clone>(&mut self, of: &[T]) -> T {
        of[self.below(of.len())].clone()
    }
}

/// The generation of policies that a mesh has.
#[derive(Clone, Copy, PartialEq)]
pub enum Style {
    TargetRef,
    Legacy,
    Mixed,
}

/// The labels of a Mesh. A seed has the same policies and requests with both.
#[derive(Clone, Copy, Debug)]
pub enum MeshLabels {
    /// Those of `ikada-cp init`.
    Installed,
    /// None, as in Kuma.
    Kuma,
}

impl MeshLabels {
    /// They alternate from one number to the next, unless `IKADA_ORACLE_MESH` names one.
    pub fn alternating(number: u64) -> MeshLabels {
        match std::env::var("IKADA_ORACLE_MESH").as_deref() {
            Ok("installed") => MeshLabels::Installed,
            Ok("kuma") => MeshLabels::Kuma,
            Ok(_) => panic!("IKADA_ORACLE_MESH must be installed or kuma"),
            Err(_) if number.is_multiple_of(2) => MeshLabels::Kuma,
            Err(_) => MeshLabels::Installed,
        }
    }

    /// The Mesh `default` with these labels, and nothing else.
    pub fn mesh(self) -> Value {
        let labels = match self {
            MeshLabels::Installed => installed::labels(),
            MeshLabels::Kuma => Labels::new(),
        };
        json!({"type": "Mesh", "name": "default", "labels": labels})
    }
}

/// What the policies of a mesh must fit.
#[derive(Clone, Copy)]
pub struct Shape {
    pub labels: MeshLabels,
    pub style: Style,
    /// `meshServices.mode`.
    pub services: &'static str,
    pub has_identity: bool,
    pub has_gateway: bool,
    /// The kind of `outside`, if the mesh has it.
    pub external: &'static str,
    pub has_egress: bool,
}

pub fn mesh(shape: Shape, mtls: &str) -> Value {
    let mut mesh = shape.labels.mesh();
    mesh["meshServices"] = json!({"mode": shape.services});
    mesh["routing"] = json!({"zoneEgress": shape.has_egress && !mtls.is_empty()});
    if !mtls.is_empty() {
        mesh["mtls"] = json!({
            "enabledBackend": "ca",
            "backends": [{"name": "ca", "type": "builtin", "mode": mtls}],
        });
    }
    mesh
}

pub fn identity(labels: Value) -> Value {
    let secret =
        |name: &str| json!({"type": "Secret", "secretRef": {"kind": "Secret", "name": name}});
    let bundled = json!({"insecureAllowSelfSigned": true, "meshTrustCreation": "Enabled",
        "ca": {"certificate": secret("identity-cert"), "privateKey": secret("identity-key")}});
    json!({
        "type": "MeshIdentity",
        "mesh": "default",
        "name": "apps",
        "spec": {
            "selector": {"dataplane": {"matchLabels": labels}},
            "spiffeID": {"trustDomain": TRUST_DOMAIN, "path": "/{{ label \"app\" }}"},
            "provider": {"type": "Bundled", "bundled": bundled},
        },
    })
}

pub fn address_of(proxy: &str) -> String {
    format!(
        "127.0.0.{}",
        1 + PROXIES.iter().position(|name| *name == proxy).unwrap()
    )
}

fn dataplane(name: &str, mode: Mode, ports: &Ports, mut networking: Value) -> Value {
    networking["address"] = mode.address_of(name).into();
    if mode.redirects(name) {
        networking["transparentProxying"] = json!({
            "redirectPortInbound": ports.redirects[0],
            "redirectPortOutbound": ports.redirects[1],
            "ipFamilyMode": "IPv4",
        });
    }

    json!({
        "type": "Dataplane",
        "mesh": "default",
        "name": name,
        "labels": {"app": name.split('-').next()},
        "networking": networking,
    })
}

pub fn inbound(port: u16, application: u16, service: &str, protocol: &str, version: &str) -> Value {
    json!({"port": port, "serviceAddress": "127.0.0.1", "servicePort": application,
        "tags": {"kuma.io/service": service, "kuma.io/protocol": protocol, "version": version}})
}

/// Some outbounds of the client, each with its service and port.
fn outbounds(dice: &mut Dice, shape: Shape, ports: &Ports) -> Vec<(&'static str, u16, Value)> {
    let tags = |service: &'static str| (service, json!({"tags": {"kuma.io/service": service}}));
    let real = |service: &'static str, port: u16| {
        (
            service,
            json!({"backendRef": {"kind": "MeshService", "name": service, "port": port}}),
        )
    };
    let (by_tags, by_reference) = match shape.services {
        "Disabled" => (100, 0),
        "Everywhere" => (70, 70),
        _ => (20, 100),
    };
    let all = [
        (by_tags, tags("web")),
        (
            by_tags / 4,
            (
                "web",
                json!({"tags": {"kuma.io/service": "web", "version": "v2"}}),
            ),
        ),
        (by_tags / 2, tags("api")),
        (by_tags / 3, tags("db")),
        (by_reference, real("web", ports.http)),
        (by_reference / 2, real("api", ports.http)),
        (by_reference / 3, real("db", ports.tcp)),
        (
            if shape.external == "ExternalService" {
                100
            } else {
                0
            },
            tags("outside"),
        ),
        (
            if shape.external == "MeshExternalService" {
                100
            } else {
                0
            },
            (
                "outside",
                json!({"backendRef": {"kind": shape.external, "name": "outside", "port": 80}}),
            ),
        ),
        (
            if shape.services == "Everywhere" {
                100
            } else {
                0
            },
            real("api", ports.http),
        ),
    ];
    let chosen = all
        .into_iter()
        .zip(ports.outbounds)
        .filter(|((chance, _), _)| dice.percent(*chance));
    let complete = |((_, (service, mut outbound)), port): ((usize, (&'static str, Value)), u16)| {
        outbound["port"] = port.into();
        (service, port, outbound)
    };
    chosen.map(complete).collect()
}

/// The MeshGateway, and its ports with whether each has TLS.
fn gateway(dice: &mut Dice, ports: &Ports) -> (Value, Vec<(u16, bool)>) {
    let [http, https, tcp] = ports.gateway;
    let mut listeners = Vec::new();
    let mut open = vec![(http, false); 3];
    for (at, hostname) in dice
        .one(&[
            &["*"][..],
            &["*"],
            &["*.shop.test", "*"],
            &["www.shop.test", "*.shop.test"],
        ])
        .iter()
        .enumerate()
    {
        listeners.push(json!({
            "port": http,
            "protocol": "HTTP",
            "hostname": hostname,
            "tags": {"listener": format!("http-{at}")},
        }));
    }
    if dice.percent(30) {
        let slashes = dice.one(&["KEEP_UNCHANGED", "UNESCAPE_AND_FORWARD", "REJECT_REQUEST"]);
        let underscores = dice.one(&["ALLOW", "DROP_HEADER"]);
        for listener in &mut listeners {
            listener["escapedSlashesAction"] = slashes.into();
            listener["headersWithUnderscoresAction"] = underscores.into();
            listener["grpcWeb"] = true.into();
        }
    }
    if dice.percent(20) {
        let tls = json!({"mode": "TERMINATE", "certificates": [{"secret": "gateway"}]});
        for (at, hostname) in dice
            .one(&[&["*"][..], &["www.shop.test", "*.shop.test"]])
            .iter()
            .enumerate()
        {
            listeners.push(json!({
                "port": https,
                "protocol": "HTTPS",
                "hostname": hostname,
                "tls": tls,
                "tags": {"listener": format!("https-{at}")},
            }));
        }
        open.extend([(https, true); 2]);
    }
    if dice.percent(20) {
        listeners.push(json!({"port": tcp, "protocol": "TCP", "tags": {"listener": "tcp"}}));
        open.push((tcp, false));
    }
    let selectors = json!([{"match": {"kuma.io/service": "edge"}}]);
    (
        json!({
            "type": "MeshGateway",
            "mesh": "default",
            "name": "edge",
            "selectors": selectors,
            "conf": {"listeners": listeners},
        }),
        open,
    )
}

/// A path that the policies name, or one nearby, often in an odd spelling.
fn path(dice: &mut Dice) -> String {
    let plain = dice.one(&[
        "/",
        "/a",
        "/a/",
        "/a/b",
        "/a/b/c",
        "/ab",
        "/admin",
        "/admin/keys",
        "/items/7",
        "/items/x",
        "/v2/a",
        "/A",
    ]);
    let mut path = plain.to_owned();
    while dice.percent(25) {
        path = match dice.below(4) {
            0 => {
                dice.one(&[
                    "/",
                    "/.",
                    "/a/..",
                    "/admin/%2e%2e",
                    "/x/..;y",
                    "/a/%2e%2e;y",
                    "/a%2F..",
                    "/a%5c..",
                    "/a\\..",
                    "/;x",
                    "/..",
                ])
                .to_owned()
                    + &path
            }
            1 => {
                path + dice.one(&[
                    "/",
                    "//",
                    "/.",
                    "/..",
                    ";v=1",
                    "%2f",
                    "%3B",
                    "/{x}|",
                    "/%",
                    "/%%32e",
                    "%00",
                    "#top",
                    "/../admin",
                ])
            }
            2 => path.replacen('a', "%61", 1),
            _ => path.replacen("/b", dice.one(&["//b", "%2Fb", "/./b", "\\b"]), 1),
        };
    }
    path + dice.one(&["", "", "", "?q=1", "?q=12&q=1", "?r=/a//..%2f"])
}

fn probe(
    dice: &mut Dice,
    client: &'static str,
    (port, has_tls): (u16, bool),
    service: &'static str,
) -> Probe {
    let hosts: &[&str] = if client == GATEWAY {
        &[
            "www.shop.test",
            "www.shop.test:80",
            "API.shop.test",
            "shop.test",
            "other.test",
        ]
    } else {
        &["service:80"]
    };
    let mut headers = vec![("host", dice.one(hosts))];
    let optional = [
        (
            40,
            dice.one(&[
                ("x-canary", "yes"),
                ("x-canary", "yes"),
                ("X-Canary", "yesterday"),
            ]),
        ),
        (3, ("x-canary", "no")),
        (3, ("x_legacy", "1")),
    ];
    headers.extend(
        optional
            .into_iter()
            .filter(|(chance, _)| dice.percent(*chance))
            .map(|(_, header)| header),
    );
    let headers = headers
        .into_iter()
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect();
    Probe {
        client,
        port,
        virtual_ip: None,
        has_tls,
        service,
        method: dice.one(&["GET", "GET", "GET", "POST", "HEAD"]),
        path: path(dice),
        headers,
    }
}

pub fn case(seed: u64, mode: Mode, ports: &Ports) -> Case {
    let mut dice = Dice::new(seed);
    let style = dice.one(&[
        Style::TargetRef,
        Style::TargetRef,
        Style::TargetRef,
        Style::Legacy,
        Style::Legacy,
        Style::Mixed,
    ]);
    let services = match style {
        Style::Legacy => "Disabled",
        Style::Mixed => dice.one(&["Disabled", "Everywhere"]),
        Style::TargetRef => dice.one(&[
            "Disabled",
            "Everywhere",
            "Exclusive",
            "Exclusive",
            "Exclusive",
        ]),
    };
    let has_identity = services == "Exclusive" && dice.percent(55);
    let has_gateway = dice.percent(55);
    let kind = if services == "Disabled" {
        "ExternalService"
    } else {
        "MeshExternalService"
    };
    let external = if dice.percent(15) { kind } else { "" };
    let shape = Shape {
        // The modes alternate with each seed, so four seeds have all combinations.
        labels: MeshLabels::alternating(seed / 2),
        style,
        services,
        has_identity,
        has_gateway,
        external,
        has_egress: !external.is_empty() && dice.percent(70),
    };
    let modes: &[&str] = if shape.has_identity {
        &["", "", "STRICT"]
    } else {
        &["", "STRICT", "STRICT", "STRICT", "PERMISSIVE"]
    };
    let mut base = vec![mesh(shape, dice.one(modes))];
    if shape.has_identity {
        base.push(identity(dice.one(&[
            json!({}),
            json!({}),
            json!({}),
            json!({"app": "web"}),
            json!({"app": "client"}),
        ])));
    }
    let [web_1, web_2, api, outside] = ports.applications;
    if external == "ExternalService" {
        let tags = json!({"kuma.io/service": "outside", "kuma.io/protocol": "http"});
        base.push(json!({
            "type": external,
            "mesh": "default",
            "name": "outside",
            "networking": {"address": format!("{}:{outside}", mode.address_of("outside"))},
            "tags": tags,
        }));
    } else if !external.is_empty() {
        let spec = json!({
            "match": {"type": "HostnameGenerator", "port": 80, "protocol": "http"},
            "direct": dice.percent(25),
            "endpoints": [{"address": mode.address_of("outside"), "port": outside}],
        });
        base.push(json!({"type": external, "mesh": "default", "name": "outside", "spec": spec}));
    }
    if shape.has_egress {
        base.push(json!({
            "type": "ZoneEgress",
            "name": EGRESS,
            "networking": {"address": mode.address_of(EGRESS), "port": ports.http},
        }));
    }
    let outbounds = outbounds(&mut dice, shape, ports);
    let listed: Vec<&Value> = outbounds.iter().map(|(.., outbound)| outbound).collect();
    let own = inbound(
        ports.http,
        outside,
        "client",
        "tcp",
        dice.one(&["v1", "v2"]),
    );
    let mut second = inbound(
        ports.http,
        web_2,
        "web",
        if dice.percent(5) { "tcp" } else { "http" },
        "v2",
    );
    if dice.percent(10) {
        second["health"] = json!({"ready": false});
    }
    let client = match mode {
        Mode::All => json!({"inbound": [own], "outbound": listed}),
        Mode::OnFirstUse | Mode::Transparent => json!({"inbound": [own]}),
    };
    base.extend([
        dataplane(CLIENT, mode, ports, client),
        dataplane(
            "web-1",
            mode,
            ports,
            json!({"inbound": [inbound(ports.http, web_1, "web", "http", "v1")]}),
        ),
        dataplane("web-2", mode, ports, json!({"inbound": [second]})),
        dataplane(
            "api-1",
            mode,
            ports,
            json!({
                "inbound": [
                    inbound(ports.http, api, "api", "http", "v1"),
                    inbound(ports.tcp, api, "db", "tcp", "v1"),
                ],
            }),
        ),
    ]);
    let mut open = Vec::new();
    if shape.has_gateway {
        let (resource, listeners) = gateway(&mut dice, ports);
        base.extend([
            resource,
            dataplane(
                GATEWAY,
                mode,
                ports,
                json!({"gateway": {"type": "BUILTIN", "tags": {"kuma.io/service": "edge"}}}),
            ),
        ]);
        open = listeners;
    }
    let naming = dice
        .percent(50)
        .then_some("feature-unified-resource-naming");
    let subscriptions = json!([{"id": "1", "connectTime": "2026-01-01T00:00:00Z"}]);
    for name in PROXIES
        .into_iter()
        .filter(|name| *name != EGRESS && (has_gateway || *name != GATEWAY))
    {
        // Clients in a permissive mesh use mTLS once all instances have reported a certificate.
        let mtls = json!({"issuedBackend": if dice.percent(85) { "ca" } else { "" }});
        let features = Vec::from_iter(
            naming
                .into_iter()
                .chain(mode.redirects(name).then_some(ikada_first_use::FEATURE)),
        );
        let spec = json!({
            "subscriptions": subscriptions,
            "mTLS": mtls,
            "metadata": {"features": features},
        });
        base.push(json!({"type": "DataplaneInsight", "name": name, "spec": spec}));
    }
    if shape.has_egress {
        base.push(json!({
            "type": "ZoneEgressInsight",
            "name": EGRESS,
            "spec": {"subscriptions": subscriptions},
        }));
    }
    let mut probes = Vec::new();
    for _ in 0..PROBES {
        let (client, listener, service) = if shape.has_gateway && dice.percent(55) {
            (GATEWAY, dice.one(&open), dice.one(&["web", "web", "api"]))
        } else {
            let (service, port, _) = outbounds[dice.below(outbounds.len())];
            (CLIENT, (port, false), service)
        };
        probes.push(probe(&mut dice, client, listener, service));
    }
    let upgrade = [("connection", "Upgrade"), ("upgrade", "websocket")]
        .map(|(name, value)| (name.to_owned(), value.to_owned()));
    probes.push(Probe {
        headers: [&probes[0].headers[..], &upgrade].concat(),
        ..probes[0].clone()
    });
    let mut make = Policies {
        dice,
        shape,
        ports,
        count: 0,
    };
    let policies = make.initial();
    let mut written = Vec::new();
    let mut deleted = Vec::new();
    // A case has a conversion or another change.
    let converts = style != Style::TargetRef && make.dice.percent(65);
    match make.dice.below(10) {
        _ if converts => {}
        0 => written.push(mesh(shape, make.dice.one(modes))),
        1 | 2 if !policies.is_empty() => deleted.push(make.dice.one(&policies)),
        3..=6 if !policies.is_empty() => {
            let old = make.dice.one(&policies);
            let mut new = make.of_kind(old["type"].as_str().unwrap());
            new["name"] = old["name"].clone();
            written.push(new);
        }
        _ => written.push(make.any()),
    }
    Case {
        mode,
        base,
        policies,
        probes,
        written,
        deleted,
        conversion: converts.then(|| make.dice.percent(50)),
    }
}

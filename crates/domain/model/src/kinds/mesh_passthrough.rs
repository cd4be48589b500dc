//! MeshPassthrough.

use super::KindSpec;
use crate::{
    checks,
    kind::Kind,
    meta::ValidateContext,
    policy::{
        common::{self, SingleSpec},
        target_ref::{self, TargetRefKind as K, TopLevel},
    },
    schema::{Describe, Schema},
    violation::{Path, Violations},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::{
    collections::{HashMap, HashSet},
    sync::LazyLock,
};

/// A MeshPassthrough says which destinations outside the mesh a transparent proxy may reach.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct Conf {
    /// Whether all, none or only the matched destinations are reachable. The default is `Matched`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub passthrough_mode: Option<Mode>,
    /// The reachable destinations. Those of several policies are combined.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub append_match: Option<Vec<Match>>,
}

/// How much passes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[allow(missing_docs)]
pub enum Mode {
    All,
    Matched,
    None,
}

/// `appendMatch[]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub struct Match {
    /// The type of the value.
    #[serde(rename = "type")]
    pub match_type: MatchType,
    /// A domain, which may begin with `*.`, an IP address or a CIDR range.
    pub value: String,
    /// The port. The default is all ports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u32>,
    /// The protocol of the destination.
    #[serde(default)]
    #[schema(or("tcp"))]
    pub protocol: Protocol,
}

/// What destinations are known by.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[allow(missing_docs)]
pub enum MatchType {
    Domain,
    #[serde(rename = "IP")]
    Ip,
    #[serde(rename = "CIDR")]
    Cidr,
}

/// What is spoken with a destination.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, Describe)]
#[serde(rename_all = "lowercase")]
#[allow(missing_docs)]
pub enum Protocol {
    #[default]
    Tcp,
    Tls,
    Grpc,
    Http,
    Http2,
    Mysql,
}

impl Protocol {
    /// Envoy tells these from others by their first bytes, and not from each other: there can be
    /// one of them on a port.
    pub fn is_http(self) -> bool {
        matches!(self, Protocol::Grpc | Protocol::Http | Protocol::Http2)
    }
}

static SCHEMA: LazyLock<Schema> = LazyLock::new(common::single::<Conf>);

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate,
    ..KindSpec::spec(Kind::MeshPassthrough, || &SCHEMA)
};

const TOP: TopLevel<'_> = TopLevel {
    always: &[K::Mesh, K::MeshSubset, K::Dataplane],
    system: &[],
    gateway_tags: false,
};

fn validate(ctx: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    let Some(spec) = common::read::<SingleSpec<Conf>>(spec, out) else {
        return;
    };
    target_ref::validate_top(ctx, spec.target_ref.as_ref(), &TOP, false, out);
    let mut spoken: HashMap<u32, Protocol> = HashMap::new();
    let mut seen = HashSet::new();
    for (i, m) in spec.default.append_match.iter().flatten().enumerate() {
        let at = Path::of("spec.default.appendMatch").index(i);
        match m.port {
            Some(port) => {
                common::port(port, &at.field("port"), out);
                if m.protocol.is_http()
                    && spoken.get(&port).is_some_and(|other| *other != m.protocol)
                {
                    let why = "using the same port in multiple matches requires the same protocol \
                               for the following protocols: [grpc http http2]";
                    out.add(at.field("port"), why);
                } else {
                    spoken.insert(port, m.protocol);
                }
                if !seen.insert((port, m.protocol, &m.value)) {
                    // The typo is Kuma's, and clients compare messages.
                    out.add(
                        at.field("value"),
                        format!(
                            "value {} is already defiend for this port and protocol",
                            m.value
                        ),
                    );
                }
            }
            None if m.protocol == Protocol::Mysql => {
                out.add(at.field("port"), "port must be defined for Mysql protocol")
            }
            None => {}
        }
        match m.match_type {
            MatchType::Cidr if !checks::is_cidr(&m.value) => {
                out.add(at.field("value"), "provided CIDR has incorrect value")
            }
            MatchType::Ip if checks::ip(&m.value).is_none() => {
                out.add(at.field("value"), "provided IP has incorrect value")
            }
            MatchType::Domain => validate_domain(m, &at, out),
            MatchType::Cidr | MatchType::Ip => {}
        }
    }
}

fn validate_domain(m: &Match, at: &Path, out: &mut Violations) {
    if matches!(m.protocol, Protocol::Tcp | Protocol::Mysql) {
        let name = if m.protocol == Protocol::Tcp {
            "tcp"
        } else {
            "mysql"
        };
        out.add(
            at.field("protocol"),
            format!("protocol {name} is not supported for a domain"),
        );
    }
    let Some(rest) = m.value.strip_prefix('*') else {
        if !is_domain(&m.value) {
            out.add(at.field("value"), "provided DNS has incorrect value");
        }
        return;
    };
    if m.port.is_none() && m.protocol.is_http() {
        out.add(
            at.field("port"),
            "wildcard domains doesn't work for all ports and layer 7 protocol",
        );
    }
    match rest.strip_prefix('.') {
        Some(name) if !is_domain(name) => {
            out.add(at.field("value"), "provided DNS has incorrect value")
        }
        None if !rest.is_empty() => {
            out.add(
                at.field("value"),
                "provided DNS has incorrect value, partial wildcard is currently not supported",
            );
        }
        _ => {}
    }
}

fn is_domain(name: &str) -> bool {
    checks::is_dns_name(name) && checks::ip(name).is_none()
}

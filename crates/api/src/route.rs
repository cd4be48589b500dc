//! From a path to what it names.
//!
//! Literal segments win over parameters. Paths are matched by hand: the kinds come from the registry, and what a path that exists answers to
//! another method is part of the contract.

use http::Method;
use ikada_model::{Key, Kind};
use std::borrow::Cow;

/// What of a dataplane `_policies` is asked for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InspectedPart {
    /// The proxy as a whole.
    Proxy,
    /// One inbound or zone listener, by KRI.
    Inbound(String),
    /// One destination, by KRI.
    Outbound(String),
    /// The routes of a destination.
    Routes(String),
    /// One route of a destination.
    Route {
        /// KRI of the destination.
        outbound: String,
        /// KRI of the route.
        route: String,
    },
}

/// What of Envoy's admin interface is passed on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EnvoyPage {
    /// `xds`
    ConfigDump,
    /// `stats`
    Stats,
    /// `clusters`
    Clusters,
}

/// Kind of token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TokenKind {
    /// `/tokens/dataplane`
    Dataplane,
    /// `/tokens/zone`
    Zone,
    /// `/tokens/user`
    User,
}

/// What a path names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Route {
    /// `/`
    Index,
    /// `/who-am-i`
    WhoAmI,
    /// `/config`
    OwnConfig,
    /// `/policies`
    Policies,
    /// `/_resources`
    Resources,
    /// `/_watch`: not in Kuma
    Watch,
    /// `/_propagation`: not in Kuma
    Propagation,
    /// `/_kri/{kri}`
    Kri(String),
    /// A list; `overview` joins the insights. `template` is the path with parameters in braces.
    List {
        /// Kind.
        kind: Kind,
        /// One mesh, else all.
        mesh: Option<String>,
        /// With insights.
        overview: bool,
        /// E.g. `/meshes/{mesh}/dataplanes`.
        template: String,
    },
    /// One resource.
    One {
        /// Kind.
        kind: Kind,
        /// Empty for global kinds.
        mesh: String,
        /// Name.
        name: String,
    },
    /// One resource with its insight.
    Overview {
        /// Kind of the base resource.
        kind: Kind,
        /// Empty for global kinds.
        mesh: String,
        /// Name.
        name: String,
    },
    /// `/meshes/{mesh}/dataplanes/{name}/_config`
    Config {
        /// Mesh.
        mesh: String,
        /// Dataplane.
        name: String,
    },
    /// `/meshes/{mesh}/{policies or meshservices}/{name}/_resources/dataplanes`
    Dataplanes {
        /// Kind.
        kind: Kind,
        /// Mesh.
        mesh: String,
        /// Name.
        name: String,
    },
    /// `/meshes/{mesh}/dataplanes/{name}/policies`: policies that hold for a proxy
    Matched {
        /// Mesh.
        mesh: String,
        /// Dataplane.
        name: String,
    },
    /// `/meshes/{mesh}/dataplanes/{name}/rules`: what they say, by tags
    MatchedRules {
        /// Mesh.
        mesh: String,
        /// Dataplane.
        name: String,
    },
    /// `/meshes/{mesh}/{policies or meshgateways}/{name}/dataplanes`: proxies that one holds for
    Attached {
        /// Kind.
        kind: Kind,
        /// Mesh.
        mesh: String,
        /// Name.
        name: String,
    },
    /// `/meshes/{mesh}/{dataplanes or meshgateways}/{name}/_rules`
    Rules {
        /// Dataplane or MeshGateway.
        kind: Kind,
        /// Mesh.
        mesh: String,
        /// Name.
        name: String,
    },
    /// `/meshes/{mesh}/dataplanes/{name}/_policies`, `_inbounds/…`, `_outbounds/…`
    DataplanePolicies {
        /// Mesh.
        mesh: String,
        /// Dataplane.
        name: String,
        /// What of it.
        part: InspectedPart,
    },
    /// `/meshes/{mesh}/{policies}/{name}/_effect`, by kind, mesh and name: not in Kuma
    Effect(Kind, String, String),
    /// `/meshes/{mesh}/dataplanes/{name}/_layout`
    Layout {
        /// Mesh.
        mesh: String,
        /// Dataplane.
        name: String,
    },
    /// `/meshes/{mesh}/{services}/{name}/_hostnames`
    Hostnames {
        /// As in the path; only some kinds have host names.
        segment: String,
        /// Mesh.
        mesh: String,
        /// Service.
        name: String,
    },
    /// `/meshes/{mesh}/_ca`: not in Kuma
    MeshCa(String),
    /// `/global-insight`
    GlobalInsight,
    /// `/global-insights`
    GlobalResources,
    /// A page of the Envoy of a proxy; `None` for one that is not passed on.
    Envoy(Key, Option<EnvoyPage>),
    /// `/tokens/…`
    Token(TokenKind),
    /// `/cluster/…`
    Cluster(ClusterRoute),
    /// `/zone/…`
    Zone(ZoneRoute),
}

/// What a path below `/zone` names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ZoneRoute {
    /// `/zone`
    Status,
    /// `/zone/export`
    Export,
    /// `/zone/join`
    Join,
    /// `/zone/probe`
    Probe,
    /// `/zone/leave`
    Leave,
    /// `/zone/confirm`
    Confirm,
    /// `/zone/synced`
    Synced,
    /// `/zone/restore`
    Restore,
}

impl ZoneRoute {
    /// Whether it changes something.
    pub fn writes(self) -> bool {
        !matches!(self, ZoneRoute::Status | ZoneRoute::Export | ZoneRoute::Synced)
    }
}

/// What a path below `/cluster` names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterRoute {
    /// `/cluster`
    Status,
    /// `/cluster/members`
    Members,
    /// `/cluster/members/{id}:promote`; the id as in the path
    Promote(String),
    /// `/cluster/members/{id}:remove`
    Remove(String),
    /// `/cluster/join-tokens`
    JoinTokens,
    /// `/cluster/join-tokens/{id}`
    JoinToken(String),
    /// `/cluster/transfer-leader`
    TransferLeader,
    /// `/cluster/snapshot`
    Snapshot,
    /// `/cluster/tune`
    Tune,
    /// `/cluster/adopt-ca`
    AdoptCa,
}

impl ClusterRoute {
    fn methods(&self) -> &'static [Method] {
        match self {
            ClusterRoute::Status | ClusterRoute::Members | ClusterRoute::Snapshot => &[Method::GET],
            ClusterRoute::JoinTokens => &[Method::GET, Method::POST],
            ClusterRoute::JoinToken(_) => &[Method::DELETE],
            ClusterRoute::Promote(_) | ClusterRoute::Remove(_) | ClusterRoute::TransferLeader | ClusterRoute::AdoptCa => &[Method::POST],
            ClusterRoute::Tune => &[Method::POST, Method::DELETE],
        }
    }
}

/// What follows `/cluster`.
fn cluster(rest: &[&str]) -> Option<ClusterRoute> {
    Some(match *rest {
        [] => ClusterRoute::Status,
        ["members"] => ClusterRoute::Members,
        ["members", action] => match action.rsplit_once(':')? {
            (id, "promote") => ClusterRoute::Promote(id.to_owned()),
            (id, "remove") => ClusterRoute::Remove(id.to_owned()),
            _ => return None,
        },
        ["join-tokens"] => ClusterRoute::JoinTokens,
        ["join-tokens", id] => ClusterRoute::JoinToken(id.to_owned()),
        ["transfer-leader"] => ClusterRoute::TransferLeader,
        ["snapshot"] => ClusterRoute::Snapshot,
        ["tune"] => ClusterRoute::Tune,
        ["adopt-ca"] => ClusterRoute::AdoptCa,
        _ => return None,
    })
}

impl Route {
    /// Methods it answers.
    pub fn methods(&self) -> &'static [Method] {
        const GET: &[Method] = &[Method::GET];
        const RESOURCE: &[Method] = &[Method::GET, Method::PUT, Method::DELETE];
        const POST: &[Method] = &[Method::POST];
        match self {
            Route::One { .. } => RESOURCE,
            Route::MeshCa(_) => &[Method::GET, Method::POST],
            Route::Token(_) => POST,
            Route::Zone(route) if route.writes() => POST,
            Route::Cluster(route) => route.methods(),
            _ => GET,
        }
    }
}

/// Segments of a path without the base path, decoded. `None` when it is outside of the base path or not UTF-8.
/// A path counts the same with and without slashes at its ends.
fn segments<'a>(path: &'a str, base: &str) -> Option<Vec<Cow<'a, str>>> {
    let base = base.trim_matches('/');
    let mut rest = path.trim_matches('/');
    if !base.is_empty() {
        rest = rest.strip_prefix(base)?;
        if !rest.is_empty() {
            rest = rest.strip_prefix('/')?;
        }
    }
    if rest.is_empty() {
        return Some(Vec::new());
    }
    let decoded = |s: &'a str| if s.contains('%') { decode(s).map(Cow::Owned) } else { Some(Cow::Borrowed(s)) };
    rest.split('/').map(|s| decoded(s).filter(|d| !d.is_empty())).collect()
}

/// Percent-decoding. `None` when the escape is broken or the result is not UTF-8.
pub fn decode(text: &str) -> Option<String> {
    let mut out = Vec::with_capacity(text.len());
    let mut bytes = text.bytes();
    while let Some(b) = bytes.next() {
        if b == b'%' {
            let hex = |b: u8| char::from(b).to_digit(16);
            let (hi, lo) = (hex(bytes.next()?)?, hex(bytes.next()?)?);
            out.push(u8::try_from(hi * 16 + lo).ok()?);
        } else {
            out.push(b);
        }
    }
    String::from_utf8(out).ok()
}

/// Segment of a list that joins insights, in its old spelling.
fn old_overview(segment: &str) -> Option<Kind> {
    match segment {
        "dataplanes+insights" => Some(Kind::Dataplane),
        "zones+insights" => Some(Kind::Zone),
        "zoneingresses+insights" => Some(Kind::ZoneIngress),
        "zoneegressoverviews" => Some(Kind::ZoneEgress),
        _ => None,
    }
}

/// What a path names; `None` for an unknown path. `user_tokens`: `/tokens/user` exists.
pub fn parse(path: &str, base: &str, user_tokens: bool) -> Option<Route> {
    if user_tokens && path.trim_matches('/') == "tokens/user" {
        return Some(Route::Token(TokenKind::User));
    }
    let segments = segments(path, base)?;
    let parts: Vec<&str> = segments.iter().map(|s| &**s).collect();
    let own = |s: &str| s.to_owned();
    match *parts.as_slice() {
        [] => Some(Route::Index),
        ["who-am-i"] => Some(Route::WhoAmI),
        ["config"] => Some(Route::OwnConfig),
        ["policies"] => Some(Route::Policies),
        ["_resources"] => Some(Route::Resources),
        ["_watch"] => Some(Route::Watch),
        ["_propagation"] => Some(Route::Propagation),
        ["_kri", kri] => Some(Route::Kri(own(kri))),
        ["tokens", "dataplane"] => Some(Route::Token(TokenKind::Dataplane)),
        ["cluster", ref rest @ ..] => cluster(rest).map(Route::Cluster),
        ["zone"] => Some(Route::Zone(ZoneRoute::Status)),
        ["zone", "export"] => Some(Route::Zone(ZoneRoute::Export)),
        ["zone", "join"] => Some(Route::Zone(ZoneRoute::Join)),
        ["zone", "probe"] => Some(Route::Zone(ZoneRoute::Probe)),
        ["zone", "leave"] => Some(Route::Zone(ZoneRoute::Leave)),
        ["zone", "synced"] => Some(Route::Zone(ZoneRoute::Synced)),
        ["zone", "restore"] => Some(Route::Zone(ZoneRoute::Restore)),
        ["zone", "confirm"] => Some(Route::Zone(ZoneRoute::Confirm)),
        ["tokens", "zone"] => Some(Route::Token(TokenKind::Zone)),
        ["meshes", mesh, "_ca"] => Some(Route::MeshCa(own(mesh))),
        ["meshes", mesh, plural] => {
            let template = format!("/meshes/{{mesh}}/{plural}");
            let (kind, overview) = list_kind(plural)?;
            kind.is_mesh_scoped().then(|| Route::List { kind, mesh: Some(own(mesh)), overview, template })
        }
        ["meshes", mesh, plural, "_overview"] => {
            let kind = Kind::by_path(plural).filter(|k| k.is_mesh_scoped() && k.descriptor().overview)?;
            Some(Route::List { kind, mesh: Some(own(mesh)), overview: true, template: format!("/meshes/{{mesh}}/{plural}/_overview") })
        }
        ["meshes", mesh, plural, name] => {
            let (kind, overview) = list_kind(plural).filter(|(k, _)| k.is_mesh_scoped())?;
            Some(one(kind, own(mesh), own(name), overview))
        }
        ["meshes", mesh, plural, name, "_overview"] => {
            let kind = Kind::by_path(plural).filter(|k| k.is_mesh_scoped() && k.descriptor().overview)?;
            Some(Route::Overview { kind, mesh: own(mesh), name: own(name) })
        }
        ["meshes", mesh, "dataplanes" | "meshgateways", name, "_config"] => Some(Route::Config { mesh: own(mesh), name: own(name) }),
        ["meshes", mesh, plural @ ("dataplanes" | "meshgateways"), name, "_rules"] => {
            Some(Route::Rules { kind: Kind::by_path(plural)?, mesh: own(mesh), name: own(name) })
        }
        ["meshes", mesh, plural, name, "_effect"] => {
            Some(Route::Effect(Kind::by_path(plural).filter(|k| ikada_policy::no_effect::is_checked(*k))?, own(mesh), own(name)))
        }
        ["meshes", mesh, "dataplanes", name, "_layout"] => Some(Route::Layout { mesh: own(mesh), name: own(name) }),
        ["meshes", mesh, segment, name, "_hostnames"] => Some(Route::Hostnames { segment: own(segment), mesh: own(mesh), name: own(name) }),
        ["meshes", mesh, "dataplanes", name, "policies"] => Some(Route::Matched { mesh: own(mesh), name: own(name) }),
        ["meshes", mesh, "dataplanes", name, "rules"] => Some(Route::MatchedRules { mesh: own(mesh), name: own(name) }),
        ["meshes", mesh, plural, name, "dataplanes"] => {
            let kind =
                Kind::by_path(plural).filter(|k| *k == Kind::MeshGateway || (k.descriptor().policy.is_some() && *k != Kind::VirtualOutbound))?;
            Some(Route::Attached { kind, mesh: own(mesh), name: own(name) })
        }
        ["global-insight"] => Some(Route::GlobalInsight),
        ["global-insights"] => Some(Route::GlobalResources),
        ["meshes", mesh, "dataplanes", name, ref rest @ ..] if dataplane_part(rest).is_some() => {
            Some(Route::DataplanePolicies { mesh: own(mesh), name: own(name), part: dataplane_part(rest)? })
        }
        ["meshes", mesh, "meshservices", name, "_dataplanes"] => {
            Some(Route::Dataplanes { kind: Kind::MeshService, mesh: own(mesh), name: own(name) })
        }
        ["meshes", mesh, plural, name, "_resources", "dataplanes"] => {
            let kind = Kind::by_path(plural).filter(|k| *k == Kind::MeshService || k.descriptor().policy.is_some())?;
            Some(Route::Dataplanes { kind, mesh: own(mesh), name: own(name) })
        }
        ["meshes", mesh, "dataplanes", name, page] => Some(Route::Envoy(Key::new(Kind::Dataplane, mesh, name), envoy_page(page))),
        [plural @ ("zoneingresses" | "zoneegresses"), name, page] if page != "_overview" => {
            Some(Route::Envoy(Key::new(Kind::by_path(plural)?, "", name), envoy_page(page)))
        }
        [plural] => {
            let (kind, overview) = list_kind(plural)?;
            Some(Route::List { kind, mesh: None, overview, template: format!("/{plural}") })
        }
        [plural, "_overview"] => {
            let kind = Kind::by_path(plural).filter(|k| k.descriptor().overview)?;
            Some(Route::List { kind, mesh: None, overview: true, template: format!("/{plural}/_overview") })
        }
        [plural, name] => {
            let (kind, overview) = list_kind(plural).filter(|(k, _)| !k.is_mesh_scoped())?;
            Some(one(kind, String::new(), own(name), overview))
        }
        [plural, name, "_overview"] => {
            let kind = Kind::by_path(plural).filter(|k| !k.is_mesh_scoped() && k.descriptor().overview)?;
            Some(Route::Overview { kind, mesh: String::new(), name: own(name) })
        }
        _ => None,
    }
}

fn envoy_page(segment: &str) -> Option<EnvoyPage> {
    Some(match segment {
        "xds" => EnvoyPage::ConfigDump,
        "stats" => EnvoyPage::Stats,
        "clusters" => EnvoyPage::Clusters,
        _ => return None,
    })
}

/// What follows the name of a dataplane in the paths of its policies.
fn dataplane_part(rest: &[&str]) -> Option<InspectedPart> {
    let own = |s: &str| s.to_owned();
    match *rest {
        ["_policies"] => Some(InspectedPart::Proxy),
        ["_inbounds", kri, "_policies"] => Some(InspectedPart::Inbound(own(kri))),
        ["_outbounds", kri, "_policies"] => Some(InspectedPart::Outbound(own(kri))),
        ["_outbounds", kri, "_routes"] => Some(InspectedPart::Routes(own(kri))),
        ["_outbounds", outbound, "_routes", route, "_policies"] => Some(InspectedPart::Route { outbound: own(outbound), route: own(route) }),
        _ => None,
    }
}

fn list_kind(segment: &str) -> Option<(Kind, bool)> {
    old_overview(segment).map(|k| (k, true)).or_else(|| Kind::by_path(segment).map(|k| (k, false)))
}

fn one(kind: Kind, mesh: String, name: String, overview: bool) -> Route {
    if overview { Route::Overview { kind, mesh, name } } else { Route::One { kind, mesh, name } }
}

#[cfg(test)]
mod tests;

//! MeshTrafficPermission.

use super::{KindSpec, mesh_http_route::METHODS};
use crate::{
    kind::Kind,
    meta::ValidateContext,
    policy::{
        common::{self, PolicySpec},
        matches::{self, Match},
        target_ref::{self, Allowed, TargetRefKind as K, TopLevel},
    },
    request_path,
    schema::{self, Describe, Schema},
    violation::{Path, Violations},
};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::{net::IpAddr, sync::LazyLock};

/// A proxy with this feature closes the connections of a denied client, and no others.
pub const DENIAL_FEATURE: &str = "feature-close-denied-connections";
/// From this minor version on, Envoy 1 can keep a denied TCP client from the application.
pub const DECIDES_BEFORE_CONNECTING: u32 = 40;

/// The name of [`RequestMatch::plain_text_from`] in a spec.
pub const PLAIN_TEXT_FROM: &str = "plainTextFrom";
/// The most items with `plainTextFrom` in one policy. Each denial can split the ranges that Envoy
/// is sent into dozens.
pub const MAX_PLAIN_TEXT_ITEMS: usize = 256;

/// What happens to a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[allow(missing_docs)]
pub enum Action {
    Allow,
    Deny,
    /// Allowed, and counted as if it were denied.
    AllowWithShadowDeny,
}

/// A MeshTrafficPermission says which clients may call a service. It needs mTLS.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct FromConf {
    /// Whether the clients are allowed. `AllowWithShadowDeny` allows them but counts them as
    /// denied.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub action: Option<Action>,
}

/// Conf of `rules[]`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct RuleConf {
    /// The clients that are denied, whatever other rules say.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deny: Option<Vec<RequestMatch>>,
    /// The clients that are allowed but counted as denied.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allow_with_shadow_deny: Option<Vec<RequestMatch>>,
    /// The clients that are allowed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allow: Option<Vec<RequestMatch>>,
    /// What an inbound with conditions on paths does about `%2F` and `//` in a request's path. The
    /// default is `Reject`. `Normalize` in any rule applies to the whole inbound, unless another
    /// rule says `Reject`. Only Ikada has this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ambiguous_slashes: Option<AmbiguousSlashes>,
}

impl RuleConf {
    fn lists(&self) -> [(&'static str, &[RequestMatch]); 3] {
        [
            ("allow", &self.allow),
            ("allowWithShadowDeny", &self.allow_with_shadow_deny),
            ("deny", &self.deny),
        ]
        .map(|(name, list)| (name, list.as_deref().unwrap_or_default()))
    }
}

/// What an inbound does about `%2F` and `//`, which servers read in different ways.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub enum AmbiguousSlashes {
    /// For every client, `%2F` is redirected to `/`, and `//` is merged.
    Normalize,
    /// They are left as they are. Such a request matches every `deny` with a path, and no `allow`
    /// with a path.
    Reject,
}

/// The calls that an item of `allow` or `deny` is about. All of its conditions must hold.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct RequestMatch {
    /// The client.
    #[serde(flatten)]
    pub client: Match,
    /// The HTTP method of the request. A `deny` of GET also covers HEAD. Only Ikada has this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(one_of(&METHODS))]
    pub method: Option<String>,
    /// Several methods, of which the request must have one. It excludes `method`. Only Ikada has
    /// this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(is(method_list()))]
    pub methods: Option<Vec<String>>,
    /// The path of the request, without its query. Only Ikada has this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<PathMatch>,
    /// An IP address or a CIDR range. The item is about the calls from there that have no mTLS,
    /// also at a strict inbound. It excludes every other condition. Only Ikada has this field.
    #[serde(rename = "plainTextFrom", skip_serializing_if = "Option::is_none")]
    pub plain_text_from: Option<String>,
}

/// Why a text is no value of `plainTextFrom`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidNetwork {
    /// It is neither an address nor a range.
    #[error("must be an IP address or a CIDR range, such as 10.0.0.5 or 10.0.0.0/24")]
    Malformed,
    /// It names a network interface.
    #[error("must not have a zone (%), because callers are matched by their address alone")]
    Zoned,
    /// It is an IPv4 address in the form of IPv6, which no caller has.
    #[error("must not be an IPv4-mapped address; write it as IPv4")]
    Mapped,
    /// It may mean its address or its range.
    #[error(
        "has host bits set; write {} for the address, or {} for the range",
        .0.addr(),
        .0.trunc()
    )]
    HostBits(IpNet),
    /// It is the wildcard of a server.
    #[error("is no caller's address; {0}/0 is the range of all addresses")]
    Unspecified(IpAddr),
}

/// Reads a value of `plainTextFrom`.
pub fn parse_network(text: &str) -> Result<IpNet, InvalidNetwork> {
    let (address, length) = text
        .split_once('/')
        .map_or((text, None), |(address, length)| (address, Some(length)));
    if address.contains('%') {
        return Err(InvalidNetwork::Zoned);
    }

    // `IpNet` alone would read `010.0.0.0/8`, which other programs take for octal.
    let address: IpAddr = address.parse().map_err(|_| InvalidNetwork::Malformed)?;
    let network = match length {
        Some(_) => text.parse().map_err(|_| InvalidNetwork::Malformed)?,
        None if address.is_unspecified() => return Err(InvalidNetwork::Unspecified(address)),
        None => IpNet::from(address),
    };

    if address.to_canonical() != address {
        Err(InvalidNetwork::Mapped)
    } else if network.trunc() != network {
        Err(InvalidNetwork::HostBits(network))
    } else {
        Ok(network)
    }
}

fn method_list() -> Schema {
    schema::list(schema::text().one_of(&METHODS)).at_least(1)
}

/// A condition on the path of a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub struct PathMatch {
    /// Whether the path must be equal, or begin with these whole segments.
    #[serde(rename = "type")]
    pub kind: PathMatchType,
    /// The path, which begins with a slash. `{name}` stands for any text within a segment, and
    /// `{**}` for any text.
    #[schema(at_most(1024))]
    pub value: String,
}

/// How a path is compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub enum PathMatchType {
    /// It is equal.
    Exact,
    /// It begins with these whole segments.
    PathPrefix,
}

/// A MeshTrafficPermission's spec; it has no `to`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MeshTrafficPermission(pub PolicySpec<FromConf, RuleConf>);

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    common::lists::<FromConf, RuleConf>()
        .without("to")
        .without("rules.matches")
});

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate,
    validate_write,
    warnings,
    ..KindSpec::spec(Kind::MeshTrafficPermission, || &SCHEMA)
};

const TOP: TopLevel<'_> = TopLevel {
    system: &[],
    gateway_tags: false,
    ..TopLevel::USUAL
};

fn validate(ctx: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    let Some(MeshTrafficPermission(spec)) = common::read(spec, out) else {
        return;
    };
    let root = Path::of("spec");
    target_ref::validate_top(ctx, spec.target_ref.as_ref(), &TOP, spec.is_inbound(), out);
    let from = spec.from();
    let rules = spec.rules();
    if !rules.is_empty() && !from.is_empty() {
        out.add(&root, "field 'from' must be empty when 'rules' is defined");
    }
    if rules.is_empty() && from.is_empty() {
        out.add(&root, "at least one of 'from' or 'rules' has to be defined");
    }
    let allowed = Allowed::only(&[K::Mesh, K::MeshSubset, K::MeshService, K::MeshServiceSubset]);
    for (i, item) in from.iter().enumerate() {
        let at = root.field("from").index(i);
        target_ref::validate(&item.target_ref, &at.field("targetRef"), &allowed, out);
        if item.default.action.is_none() {
            out.add(at.field("default").field("action"), "must be defined");
        }
    }
    for (i, rule) in rules.iter().enumerate() {
        // Paths leave `default` out; clients see them so.
        let at = root.field("rules").index(i);
        let lists = rule.default.lists();
        if lists.iter().all(|(_, list)| list.is_empty()) {
            out.add(
                &at,
                "at least one of 'allow', 'allowWithShadowDeny', 'deny' has to be defined",
            );
        }
        for (name, list) in lists {
            for (j, m) in list.iter().enumerate() {
                let at = at.field(name).index(j);
                match &m.plain_text_from {
                    Some(network) => validate_address_item(m, network, name, &at, out),
                    None => validate_match(m, &at, out),
                }
            }
        }
    }

    let addresses = items(&spec).filter(|(_, item)| item.plain_text_from.is_some());
    if addresses.count() > MAX_PLAIN_TEXT_ITEMS {
        out.add(
            root.field("rules"),
            format!(
                "must have at most {MAX_PLAIN_TEXT_ITEMS} items with {PLAIN_TEXT_FROM}; use CIDR \
                 ranges"
            ),
        );
    }
}

fn validate_address_item(
    item: &RequestMatch,
    network: &str,
    list: &str,
    at: &Path,
    out: &mut Violations,
) {
    let at = at.field(PLAIN_TEXT_FROM);
    if let Err(error) = parse_network(network) {
        out.add(&at, error.to_string());
    }

    let alone = RequestMatch {
        plain_text_from: Some(network.to_owned()),
        ..RequestMatch::default()
    };
    if *item != alone {
        out.add(
            &at,
            "must not be defined together with spiffeID, sni, method, methods or path",
        );
    }
    if list == "allowWithShadowDeny" {
        out.add(&at, "must be in 'allow' or 'deny'");
    }
}

fn validate_match(m: &RequestMatch, at: &Path, out: &mut Violations) {
    matches::validate(&m.client, at, out);
    if (m.path.is_some() || m.method.is_some() || m.methods.is_some())
        && m.client.spiffe_id.is_none()
    {
        out.add(
            at.field("spiffeID"),
            "must be defined with path or method; the Prefix spiffe://MESH matches every client \
             of a mesh",
        );
    }
    if m.method.is_some() && m.methods.is_some() {
        out.add(
            at.field("methods"),
            "must not be defined together with method",
        );
    }
    let Some(path) = &m.path else { return };
    let without_wildcards = path.value.replace("{*}", "x").replace("{**}", "x");
    // Requests are normalized first, so other paths could never match.
    let is_plain = without_wildcards
        .bytes()
        .all(|b| b.is_ascii_graphic() && !b"?#\\*".contains(&b));
    if !path.value.starts_with('/')
        || !is_plain
        || path.value.contains("//")
        || path.value.split('/').any(|part| matches!(part, "." | ".."))
    {
        out.add(
            at.field("path").field("value"),
            "must begin with '/', and have no query, wildcard, space, '//', '.' or '..' segment",
        );
    }
}

/// Where an item of `rules` stands.
struct ItemPlace {
    rule: usize,
    list: &'static str,
    index: usize,
}

impl ItemPlace {
    fn field(&self, name: &str) -> Path {
        let list = Path::of("spec.rules").index(self.rule).field(self.list);
        list.index(self.index).field(name)
    }
}

fn items(
    spec: &PolicySpec<FromConf, RuleConf>,
) -> impl Iterator<Item = (ItemPlace, &RequestMatch)> {
    let rules = spec.rules().iter().enumerate();
    let lists = rules.flat_map(|(rule, it)| it.default.lists().map(|list| (rule, list)));
    lists.flat_map(|(rule, (list, items))| {
        let items = items.iter().enumerate();
        items.map(move |(index, item)| (ItemPlace { rule, list, index }, item))
    })
}

/// The path of each item that has one, with the place of its value.
fn paths(spec: &PolicySpec<FromConf, RuleConf>) -> impl Iterator<Item = (Path, &str)> {
    items(spec).filter_map(|(place, item)| {
        let value = item.path.as_ref()?.value.as_str();
        Some((place.field("path").field("value"), value))
    })
}

fn validate_write(spec: &Value, out: &mut Violations) {
    let Some(MeshTrafficPermission(spec)) = common::read(spec, out) else {
        return;
    };
    for (at, value) in paths(&spec) {
        if let Some(mistake) = request_path::mistake(value) {
            out.add(at, mistake);
        }
    }
}

fn warnings(_: &ValidateContext<'_>, spec: &Value) -> Vec<String> {
    let Some(MeshTrafficPermission(spec)) = common::read(spec, &mut Violations::new()) else {
        return Vec::new();
    };
    let mut all = Vec::new();
    if !spec.from().is_empty() {
        all.push(
            "'from' field is deprecated and will be removed in 3.0, use 'rules' with MeshIdentity \
             (spiffeId) instead"
                .into(),
        );
    }
    if spec
        .from()
        .iter()
        .any(|f| f.target_ref.kind == K::MeshService)
    {
        all.push(
            "MeshService value for 'from[].targetRef.kind' is deprecated, use MeshSubset with \
             'kuma.io/service' instead"
                .into(),
        );
    }
    all.extend(target_ref::top_level_warning(spec.target_ref.as_ref()));
    if let Some((at, segment)) =
        paths(&spec).find_map(|(at, value)| Some((at, request_path::doubtful_segment(value)?)))
    {
        all.push(format!(
            "{at}: {segment:?} is compared literally; write {{name}} for a variable part"
        ));
    }

    for (place, item) in items(&spec).filter(|(place, _)| place.list == "allow") {
        if let Some(Ok(network)) = item.plain_text_from.as_deref().map(parse_network)
            && network.prefix_len() == 0
        {
            all.push(format!(
                "{}: {network} admits plain text from every address, as a permissive MeshTLS does",
                place.field(PLAIN_TEXT_FROM)
            ));
        }
    }
    all
}

//! Envoy resources in specs: a proxy that gets one which Envoy does not take keeps an old
//! configuration, so it is refused here.

use ikada_envoy::native::{self, Findings};
use ikada_model::{JsonExt, Kind, Violation, Violations, violation::Path, yaml};
use serde_json::Value;

/// Types of what can be modified, by the name of the part.
const PARTS: [(&str, &str); 5] = [
    ("cluster", "envoy.config.cluster.v3.Cluster"),
    ("listener", "envoy.config.listener.v3.Listener"),
    ("networkFilter", "envoy.config.listener.v3.Filter"),
    (
        "httpFilter",
        "envoy.extensions.filters.network.http_connection_manager.v3.HttpFilter",
    ),
    ("virtualHost", "envoy.config.route.v3.VirtualHost"),
];

/// Types of the configurations of generated filters, by the name of the filter. JSON patches of a
/// filter apply to its configuration.
const FILTERS: [(&str, &str); 3] = [
    (
        "envoy.filters.network.http_connection_manager",
        "envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager",
    ),
    (
        "envoy.filters.network.tcp_proxy",
        "envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy",
    ),
    (
        "envoy.filters.http.router",
        "envoy.extensions.filters.http.router.v3.Router",
    ),
];
/// The most remarks of each sort in the answer to one write.
const MAX_REMARKS: usize = 10;

/// Envoy's configuration, or a piece of it, in a spec.
enum Piece<'s> {
    /// The text of a message of this type.
    Message(&'static str, &'s str),
    /// The text of what is merged into one.
    Part(&'static str, &'s str),
    /// The text of a resource that names its type.
    Resource(&'s str),
    /// A JSON patch of a message, if its type is known.
    JsonPatch(Option<&'static str>, &'s Value),
}

impl Piece<'_> {
    fn check(&self) -> Result<Findings, native::NativeError> {
        // That a text can be read was checked with the rest of the spec.
        let parsed = |text, check: &dyn Fn(&Value) -> _| {
            yaml::parse_snippet(text)
                .map_or_else(|_| Ok(Findings::default()), |value| check(&value))
        };
        match *self {
            Piece::Message(message, text) => {
                parsed(text, &|value| native::check(message, value, false))
            }
            Piece::Part(message, text) => {
                parsed(text, &|value| native::check(message, value, true))
            }
            Piece::Resource(text) => parsed(text, &native::check_resource),
            Piece::JsonPatch(message, patch) => {
                native::check_at(None, patch["from"].text(), &Value::Null)?;
                native::check_at(
                    message.filter(|_| !patch["value"].is_null()),
                    patch["path"].text(),
                    &patch["value"],
                )
            }
        }
    }
}

fn modification<'s>(at: &Path, item: &'s Value, found: &mut Vec<(Path, Piece<'s>)>) {
    for (part, message) in PARTS {
        let change = &item[part];
        let at = at.field(part);
        match (
            change["operation"]
                .as_str()
                .map(str::to_ascii_lowercase)
                .as_deref(),
            change["value"].as_str(),
        ) {
            (None | Some("remove"), _) => {}
            (Some("patch"), Some(text)) => {
                found.push((at.field("value"), Piece::Part(message, text)))
            }
            (_, Some(text)) => found.push((at.field("value"), Piece::Message(message, text))),
            (_, None) => {
                let of_filter = || {
                    FILTERS
                        .iter()
                        .find(|(name, _)| change["match"]["name"] == *name)
                        .map(|(_, message)| *message)
                };
                let message = if part.ends_with("Filter") {
                    of_filter()
                } else {
                    Some(message)
                };
                let patches = change["jsonPatches"].items().iter().enumerate();
                found.extend(patches.map(|(i, patch)| {
                    (
                        at.field("jsonPatches").index(i),
                        Piece::JsonPatch(message, patch),
                    )
                }));
            }
        }
    }
}

fn find(kind: Kind, spec: &Value) -> Vec<(Path, Piece<'_>)> {
    let list = |path: &str| {
        spec.pointer(path)
            .and_then(Value::as_array)
            .into_iter()
            .flatten()
            .enumerate()
    };
    let mut found = Vec::new();
    match kind {
        Kind::MeshProxyPatch => {
            let at = Path::of("spec.default.appendModifications");
            list("/default/appendModifications")
                .for_each(|(i, item)| modification(&at.index(i), item, &mut found));
        }
        Kind::ProxyTemplate => {
            for (i, item) in list("/conf/resources") {
                let text = item
                    .get("resource")
                    .and_then(Value::as_str)
                    .unwrap_or_default();
                found.push((
                    Path::of("conf.resources").index(i).field("resource"),
                    Piece::Resource(text),
                ));
            }
            list("/conf/modifications").for_each(|(i, item)| {
                modification(&Path::of("conf.modifications").index(i), item, &mut found)
            });
        }
        _ => {}
    }
    found
}

/// Whether the Envoy resources in a spec are what they should be. Envoy's types are loaded with the
/// first one, which takes its time.
pub(crate) fn check(kind: Kind, spec: &Value) -> Vec<Violation> {
    let mut out = Violations::new();
    for (at, piece) in find(kind, spec) {
        if let Err(error) = piece.check() {
            out.add(at, format!("native Envoy resource is not valid: {error}"));
        }
    }
    out.into_vec()
}

/// What the writer of a MeshProxyPatch should know about the Envoy resources in it.
#[derive(Debug, Default)]
pub(crate) struct PatchRemarks {
    /// Fields in a `value` that are ignored. They go with the other unknown fields of the body.
    pub warnings: Vec<String>,
    /// Remarks on what Kuma's contract accepts without a warning.
    pub cautions: Vec<String>,
}

impl PatchRemarks {
    /// The remarks on a spec that has passed the checks.
    pub fn of(kind: Kind, spec: &Value) -> Self {
        let mut remarks = PatchRemarks::default();
        for (at, piece) in if kind == Kind::MeshProxyPatch {
            find(kind, spec)
        } else {
            Vec::new()
        } {
            let Findings {
                unknown,
                incomplete,
            } = piece.check().unwrap_or_default();
            let list = if matches!(piece, Piece::JsonPatch(..)) {
                &mut remarks.cautions
            } else {
                &mut remarks.warnings
            };
            list.extend(unknown.iter().map(|field| {
                format!(
                    "{at}: Envoy has no field {}, so it is ignored",
                    field.escape_default()
                )
            }));
            remarks.cautions.extend(incomplete.map(|why| {
                format!(
                    "{at}: Envoy will reject this unless a later modification completes it: \
                     {why:.500}"
                )
            }));
        }
        remarks.warnings.truncate(MAX_REMARKS);
        remarks.cautions.truncate(MAX_REMARKS);
        remarks
    }
}

//! Envoy resources in specs: a proxy that gets one which Envoy does not take keeps an old configuration, so it is refused here.

use ikada_envoy::native;
use ikada_model::{Kind, Violation, Violations, violation::Path, yaml};
use serde_json::Value;

/// Types of what can be modified, by the name of the part.
const PARTS: [(&str, &str); 5] = [
    ("cluster", "envoy.config.cluster.v3.Cluster"),
    ("listener", "envoy.config.listener.v3.Listener"),
    ("networkFilter", "envoy.config.listener.v3.Filter"),
    ("httpFilter", "envoy.extensions.filters.network.http_connection_manager.v3.HttpFilter"),
    ("virtualHost", "envoy.config.route.v3.VirtualHost"),
];

/// What a text stands for.
#[derive(Clone, Copy)]
enum Form {
    /// A message of this type.
    Message(&'static str),
    /// What is merged into one.
    Part(&'static str),
    /// A resource that names its type.
    Resource,
}

/// An Envoy resource where it was found.
type Found = (Path, Form, String);

fn modification(at: &Path, item: &Value, found: &mut Vec<Found>) {
    for (part, message) in PARTS {
        let Some((operation, text)) = item.get(part).and_then(|m| Some((m.get("operation")?.as_str()?, m.get("value")?.as_str()?))) else { continue };
        let form = match operation.to_ascii_lowercase().as_str() {
            "remove" => continue,
            "patch" => Form::Part(message),
            _ => Form::Message(message),
        };
        found.push((at.field(part).field("value"), form, text.to_owned()));
    }
}

fn find(kind: Kind, spec: &Value) -> Vec<Found> {
    let list = |path: &str| spec.pointer(path).and_then(Value::as_array).into_iter().flatten().enumerate();
    let mut found = Vec::new();
    match kind {
        Kind::MeshProxyPatch => {
            let at = Path::of("spec.default.appendModifications");
            list("/default/appendModifications").for_each(|(i, item)| modification(&at.index(i), item, &mut found));
        }
        Kind::ProxyTemplate => {
            for (i, item) in list("/conf/resources") {
                let text = item.get("resource").and_then(Value::as_str).unwrap_or_default();
                found.push((Path::of("conf.resources").index(i).field("resource"), Form::Resource, text.to_owned()));
            }
            list("/conf/modifications").for_each(|(i, item)| modification(&Path::of("conf.modifications").index(i), item, &mut found));
        }
        _ => {}
    }
    found
}

fn check_all(found: Vec<Found>) -> Vec<Violation> {
    let mut out = Violations::new();
    for (at, form, text) in found {
        // That it can be read was checked with the rest of the spec.
        let Ok(value) = yaml::parse_snippet(&text) else { continue };
        let checked = match form {
            Form::Message(message) => native::check(message, &value, false),
            Form::Part(message) => native::check(message, &value, true),
            Form::Resource => native::check_resource(&value),
        };
        if let Err(error) = checked {
            out.add(at, format!("native Envoy resource is not valid: {error}"));
        }
    }
    out.into_vec()
}

/// What [`check`] finds, on this thread.
pub fn check_blocking(kind: Kind, spec: &Value) -> Vec<Violation> {
    check_all(find(kind, spec))
}

/// Whether the Envoy resources in a spec are what they should be. Envoy's types are loaded with the first one, which takes its time: not on the
/// threads that serve everybody.
pub async fn check(kind: Kind, spec: &Value) -> Result<(), Vec<Violation>> {
    let found = find(kind, spec);
    if found.is_empty() {
        return Ok(());
    }
    let failed = |e: tokio::task::JoinError| vec![Violation::new("", format!("native Envoy resources could not be checked: {e}"))];
    let broken = tokio::task::spawn_blocking(move || check_all(found)).await.map_err(failed)?;
    if broken.is_empty() { Ok(()) } else { Err(broken) }
}

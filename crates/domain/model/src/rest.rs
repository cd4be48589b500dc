//! The REST form of resources.

use crate::{
    UnmarshalError,
    kind::{Body, Kind},
    kinds::{
        self, mesh_external_service::MeshExternalService,
        mesh_multi_zone_service::MeshMultiZoneService, mesh_service::MeshService,
    },
    kri::{Kri, sni},
    labels::Labels,
    meta::META_KEYS,
    resource::{Json, Key, Resource},
    time::{Timestamp, TimestampError},
};
use serde_json::{Map, Value, json};
use std::borrow::Cow;

/// The resource as REST shows it. `status` is the stored status merged with the fast-changing one.
pub fn to_value(r: &Resource, status: &Value) -> Value {
    let mut m = meta(r);
    match r.kind().descriptor().body {
        Body::Flat => {
            if let Value::Object(spec) = r.spec.parsed() {
                for (k, v) in spec {
                    m.entry(k).or_insert(v);
                }
            }
        }
        Body::Spec => {
            m.insert("spec".into(), r.spec.parsed());
        }
        Body::SpecStatus => {
            m.insert("spec".into(), r.spec.parsed());
            m.insert("status".into(), status_with_defaults(r.kind(), status));
        }
    }
    Value::Object(m)
}

/// The metadata part alone.
pub fn meta(r: &Resource) -> Map<String, Value> {
    let mut m = Map::new();
    m.insert("type".into(), r.kind().name().into());
    if r.kind().is_mesh_scoped() {
        m.insert("mesh".into(), r.mesh().into());
    }
    m.insert("name".into(), r.name().into());
    m.insert("creationTime".into(), r.creation_time.to_string().into());
    m.insert(
        "modificationTime".into(),
        r.modification_time.to_string().into(),
    );
    if !r.labels.is_empty() {
        m.insert("labels".into(), json!(shown_labels(r)));
    }
    if !r.kind().descriptor().short.is_empty() {
        m.insert("kri".into(), Kri::of(r).to_string().into());
    }
    let snis = snis(r);
    if !snis.is_empty() {
        m.insert("snis".into(), Value::Array(snis));
    }
    m
}

/// The labels of a resource as users see them.
pub fn shown_labels(r: &Resource) -> Cow<'_, Labels> {
    match r.kind() {
        Kind::Mesh => Cow::Owned(kinds::mesh::shown_labels(&r.labels)),
        _ => Cow::Borrowed(&r.labels),
    }
}

/// Status fields that are present even when nothing is known.
fn status_with_defaults(kind: Kind, status: &Value) -> Value {
    let mut s = match status {
        Value::Object(m) => m.clone(),
        _ => Map::new(),
    };
    match kind {
        Kind::MeshService => {
            s.entry("tls").or_insert_with(|| json!({}));
            s.entry("dataplaneProxies").or_insert_with(|| json!({}));
        }
        Kind::MeshExternalService => {
            s.entry("vip").or_insert_with(|| json!({}));
        }
        Kind::Workload => {
            s.entry("dataplaneProxies")
                .or_insert_with(|| json!({"connected": 0, "healthy": 0, "total": 0}));
        }
        _ => {}
    }
    Value::Object(s)
}

fn snis(r: &Resource) -> Vec<Value> {
    let entry = |port: u64, section: &str| {
        json!({
            "port": port,
            "sni": sni(r.kind(), r.mesh(), r.display_name(), &r.labels, section),
        })
    };
    match r.kind() {
        Kind::MeshService => {
            let Some(ms) = r.view::<MeshService>() else {
                return Vec::new();
            };
            let mut ports: Vec<_> = ms.ports.iter().collect();
            ports.sort_by_key(|p| p.port);
            ports
                .iter()
                .map(|p| entry(p.port.into(), &p.section()))
                .collect()
        }
        Kind::MeshExternalService => {
            let port = r
                .view::<MeshExternalService>()
                .map(|s| s.traffic.port)
                .filter(|p| *p > 0);
            port.map(|p| entry(p.into(), &p.to_string()))
                .into_iter()
                .collect()
        }
        Kind::MeshMultiZoneService => {
            let Some(service) = r.view::<MeshMultiZoneService>() else {
                return Vec::new();
            };
            let mut ports: Vec<_> = service
                .ports()
                .iter()
                .map(|p| (p.port, p.section()))
                .collect();
            ports.sort();
            ports
                .iter()
                .map(|(n, section)| entry((*n).into(), section))
                .collect()
        }
        _ => Vec::new(),
    }
}

/// Why a JSON value is not the REST form of a resource.
#[derive(Debug, thiserror::Error)]
pub enum VerbatimError {
    #[error("a resource must be a JSON object")]
    NotAnObject,
    #[error("a resource must have a \"type\"")]
    MissingType,
    #[error("unknown resource type {type_name:?}")]
    UnknownType { type_name: String },
    #[error("a {kind} must have a \"name\"")]
    MissingName { kind: Kind },
    #[error("spec of {kind} {name:?}: {cause}")]
    Spec {
        kind: Kind,
        name: String,
        cause: UnmarshalError,
    },
    #[error("labels of {kind} {name:?}: {cause}")]
    Labels {
        kind: Kind,
        name: String,
        cause: serde_json::Error,
    },
    #[error("{field} must be a string, got {value}")]
    TimeNotAString { field: String, value: String },
    #[error(transparent)]
    Time(#[from] TimestampError),
}

/// A resource read verbatim from its REST form: nothing is computed or validated beyond the shape,
/// and defaults are only those that decoding fills in (those of the schemas of `spec`-bodied
/// kinds).
/// Used for bundles.
pub fn from_value_verbatim(body: &Value) -> Result<Resource, VerbatimError> {
    let Value::Object(m) = body else {
        return Err(VerbatimError::NotAnObject);
    };
    let text = |k: &str| m.get(k).and_then(Value::as_str);
    let type_name = text("type").ok_or(VerbatimError::MissingType)?;
    let kind = Kind::by_name(type_name).ok_or_else(|| VerbatimError::UnknownType {
        type_name: type_name.to_owned(),
    })?;
    let name = text("name").ok_or(VerbatimError::MissingName { kind })?;
    let mesh = text("mesh").filter(|s| !s.is_empty()).unwrap_or("default");
    let (spec, status) = match kind.descriptor().body {
        Body::Flat => {
            let spec: Map<_, _> = m
                .iter()
                .filter(|(k, _)| !META_KEYS.contains(&k.as_str()))
                .map(|(k, v)| (k.clone(), v.clone()))
                .collect();
            (Value::Object(spec), Value::Null)
        }
        _ => {
            let spec = m.get("spec").cloned().unwrap_or_else(|| json!({}));
            let spec =
                kinds::spec_of(kind)
                    .canonical(&spec)
                    .map_err(|cause| VerbatimError::Spec {
                        kind,
                        name: name.to_owned(),
                        cause,
                    })?;
            (spec, m.get("status").cloned().unwrap_or(Value::Null))
        }
    };
    let time = |k: &str| match m.get(k) {
        None | Some(Value::Null) => Ok(Timestamp::ZERO),
        Some(Value::String(s)) => Timestamp::parse(s).map_err(VerbatimError::Time),
        Some(other) => Err(VerbatimError::TimeNotAString {
            field: k.to_owned(),
            value: other.to_string(),
        }),
    };
    let labels: Labels = match m.get("labels") {
        None | Some(Value::Null) => Labels::new(),
        Some(v) => serde_json::from_value(v.clone()).map_err(|cause| VerbatimError::Labels {
            kind,
            name: name.to_owned(),
            cause,
        })?,
    };
    let mut r =
        Resource::new(Key::new(kind, mesh, name), Json::from_value(&spec)).with_labels(labels);
    r.creation_time = time("creationTime")?;
    r.modification_time = time("modificationTime")?;
    if !status.is_null() {
        r.status = Json::from_value(&status);
    }
    Ok(r)
}

//! Describes the bodies whose schema depends on the kind of the path.

use crate::{
    base::reply::{Content, Describe, Schemas},
    handlers::reads::kubernetes::KubernetesObject,
};
use http::StatusCode;
use ikada_api_types::{
    common::WriteResult,
    insights::{ServiceInsight, ZoneSync},
};
use ikada_model::Kind;
use serde_json::{Map, Value, json};

fn reference(name: &str) -> Value {
    json!({"$ref": format!("#/components/schemas/{name}")})
}

fn has_path(kind: &Kind) -> bool {
    !kind.descriptor().path.is_empty()
}

/// The schema of a kind as the API shows it. Some insights have more there than Kuma's messages
/// have.
pub fn shown(kind: Kind, schemas: &mut Schemas) -> Value {
    let mut schema = kind.json_schema();
    let properties = &mut schema["properties"];
    match kind {
        Kind::ServiceInsight => return schemas.inline::<ServiceInsight>(),
        Kind::MeshService => {
            // The model's struct has only the part of the status that generation reads.
            for (like, field) in [
                (Kind::Workload, "dataplaneProxies"),
                (Kind::MeshExternalService, "addresses"),
                (Kind::MeshExternalService, "hostnameGenerators"),
            ] {
                properties["status"]["properties"][field] =
                    like.json_schema()["properties"]["status"]["properties"][field].take();
            }
        }
        Kind::ZoneInsight => properties["sync"] = schemas.of::<ZoneSync>(),
        Kind::DataplaneInsight | Kind::ZoneIngressInsight | Kind::ZoneEgressInsight => {
            properties["lastError"] = json!({
                "type": "string",
                "description": "Why the proxy does not have its current configuration.",
            });
            properties["ackedRevision"] = json!({
                "type": "integer",
                "description": "With lastError, the last revision that the proxy had.",
            });
            properties["warnings"] = json!({
                "type": "array",
                "items": {"type": "string"},
                "description": "What is amiss in its configuration.",
            });
            properties["leftOut"] = json!({
                "type": "array",
                "description": "What exceeds its share of the proxy's generation budget.",
                "items": {
                    "type": "object",
                    "properties": {
                        "resource": {"type": "string", "description": "The largest cause."},
                        "message": {"type": "string", "description": "What the proxy lacks."},
                    },
                },
            });
            properties["sourceAddress"] = json!({
                "type": "string",
                "description": "The IP address from which the proxy connects.",
            });
            properties["staleAddress"] = json!({
                "type": "string",
                "description": "Its registered address, if it no longer connects from that.",
            });
            properties["nameConflict"] = json!({
                "type": "object",
                "description": "Another proxy with this name is turned away.",
                "properties": {
                    "address": {
                        "type": "string",
                        "description": "The address of the proxy that has the name.",
                    },
                    "otherAddress": {
                        "type": "string",
                        "description": "The address of the proxy that is turned away.",
                    },
                    "lastSeen": {
                        "type": "string",
                        "description": "When that proxy last tried to connect.",
                    },
                },
            });
            if kind == Kind::ZoneIngressInsight {
                properties["tunnels"] = tunnel_report();
            }
            if kind == Kind::DataplaneInsight {
                properties["firstUse"] = schemas.of::<ikada_api_types::loaded::FirstUseInsight>();
            }
        }
        _ => {}
    }
    schema
}

fn tunnel_report() -> Value {
    let text = |description: &str| json!({"type": "string", "description": description});
    json!({
        "type": "object",
        "description": "The state of its tunnels. It is current only while the ingress is online.",
        "properties": {
            "key": text("The SHA-256 of its public key."),
            "ports": {
                "type": "object",
                "additionalProperties": {"type": "integer"},
                "description": "Its port for each closed zone.",
            },
            "links": {
                "type": "array",
                "description": "Its tunnels with each other ingress.",
                "items": {
                    "type": "object",
                    "properties": {
                        "zone": text("The zone of the other ingress."),
                        "key": text("The key of the other ingress."),
                        "state": text("It is `up`, or says why there is no tunnel."),
                        "since": text("When it got this state."),
                        "detail": text("The error, or the HTTP proxy that is in use."),
                    },
                },
            },
            "problem": text("A fault that concerns all its tunnels."),
        },
    })
}

/// The schema of a resource with its insight, if the kind has overviews.
fn overview(kind: Kind, schemas: &mut Schemas) -> Option<(String, Value)> {
    let (insight, name, spec_field, insight_field) = overview_of(kind)?;
    let mut split = |kind: Kind| {
        let all = if let Value::Object(all) = shown(kind, schemas)["properties"].take() {
            all
        } else {
            Map::new()
        };
        let is_meta = |field: &str| {
            matches!(
                field,
                "type" | "mesh" | "name" | "creationTime" | "modificationTime" | "labels" | "kri"
            )
        };
        all.into_iter()
            .partition::<Map<String, Value>, _>(|(field, _)| is_meta(field))
    };
    let (mut properties, spec) = split(kind);
    let (_, observed) = split(insight);
    properties.insert(
        "type".into(),
        json!({"type": "string", "enum": [name], "description": "The kind of the overview."}),
    );
    properties.insert(
        spec_field.into(),
        json!({
            "type": "object",
            "properties": spec,
            "description": "The resource, without its metadata.",
        }),
    );
    properties.insert(
        insight_field.into(),
        json!({
            "type": "object",
            "properties": observed,
            "description": "Its insight, once it has one.",
        }),
    );
    let description = format!("A {kind} with what the control plane has observed of it.");
    Some((
        name.to_owned(),
        json!({
            "type": "object",
            "description": description,
            "properties": properties,
            "required": ["type", "name", spec_field],
        }),
    ))
}

/// The named schemas of all kinds and their overviews.
pub fn definitions(schemas: &mut Schemas) -> Map<String, Value> {
    let mut all = Map::new();
    for kind in Kind::all().filter(has_path) {
        all.insert(kind.name().to_owned(), shown(kind, schemas));
        all.extend(overview(kind, schemas));
    }
    all
}

fn resource(schemas: &Schemas) -> Value {
    match schemas.kind {
        Some(kind) => reference(kind.name()),
        None => {
            json!({
                "anyOf": Kind::all().filter(has_path).map(
                    |kind| reference(kind.name())
                ).collect::<Vec<_>>(),
            })
        }
    }
}

fn overview_reference(schemas: &Schemas) -> Value {
    schemas.kind.and_then(overview_of).map_or_else(
        || json!({"type": "object"}),
        |(_, name, ..)| reference(name),
    )
}

fn page(item: Value) -> Vec<Content> {
    let properties = json!({
        "total": {
            "type": "integer",
            "minimum": 0,
            "description": "The number of items on all pages.",
        },
        "items": {"type": "array", "items": item, "description": "The items of this page."},
        "next": {
            "type": ["string", "null"],
            "description": "The URL of the next page, if there is one.",
        },
    });
    vec![Content::json(
        json!({"type": "object", "properties": properties, "required": ["total", "items", "next"]}),
    )]
}

/// A resource of the path's kind, or of any kind if the path has none. It may be in Kubernetes'
/// form.
pub struct OneResource;

impl Describe for OneResource {
    fn describe(schemas: &mut Schemas) -> Vec<Content> {
        vec![Content::json(
            json!({"anyOf": [resource(schemas), schemas.of::<KubernetesObject>()]}),
        )]
    }
}

/// A page of resources.
pub struct ResourcePage;

impl Describe for ResourcePage {
    fn describe(schemas: &mut Schemas) -> Vec<Content> {
        page(resource(schemas))
    }
}

/// A resource with its insight.
pub struct OneOverview;

impl Describe for OneOverview {
    fn describe(schemas: &mut Schemas) -> Vec<Content> {
        vec![Content::json(overview_reference(schemas))]
    }
}

/// A page of resources with their insights.
pub struct OverviewPage;

impl Describe for OverviewPage {
    fn describe(schemas: &mut Schemas) -> Vec<Content> {
        page(overview_reference(schemas))
    }
}

/// The body of a PUT.
pub struct ResourceToWrite;

impl Describe for ResourceToWrite {
    fn describe(schemas: &mut Schemas) -> Vec<Content> {
        vec![Content::json(resource(schemas))]
    }
}

/// The answer to a PUT or DELETE.
pub struct Written;

impl Describe for Written {
    fn describe(schemas: &mut Schemas) -> Vec<Content> {
        let statuses: &[StatusCode] = if schemas.method == http::Method::PUT {
            &[StatusCode::OK, StatusCode::CREATED]
        } else {
            &[StatusCode::OK]
        };
        statuses
            .iter()
            .map(|status| Content::json(schemas.of::<WriteResult>()).with_status(*status))
            .collect()
    }
}

/// Insight kind, `type`, key of the base and key of the insight of an overview.
pub(crate) fn overview_of(kind: Kind) -> Option<(Kind, &'static str, &'static str, &'static str)> {
    match kind {
        Kind::Dataplane => Some((
            Kind::DataplaneInsight,
            "DataplaneOverview",
            "dataplane",
            "dataplaneInsight",
        )),
        Kind::Zone => Some((Kind::ZoneInsight, "ZoneOverview", "zone", "zoneInsight")),
        Kind::ZoneIngress => Some((
            Kind::ZoneIngressInsight,
            "ZoneIngressOverview",
            "zoneIngress",
            "zoneIngressInsight",
        )),
        Kind::ZoneEgress => Some((
            Kind::ZoneEgressInsight,
            "ZoneEgressOverview",
            "zoneEgress",
            "zoneEgressInsight",
        )),
        _ => None,
    }
}

//! The OpenAPI 3.1 document, which follows from the table of endpoints, and the JSON Schemas of the
//! kinds.

mod parameters;

use crate::{
    base::{
        body,
        call::Call,
        endpoint::Endpoint,
        error::{ApiError, title},
        reply::{Content, Json, Prepared, Schemas},
    },
    endpoints,
    handlers::reads::kind_bodies,
};
use http::StatusCode;
use ikada_api_types::common::ErrorBody;
use ikada_model::Kind;
use schemars::generate::SchemaSettings;
use serde_json::{Map, Value, json};
use std::sync::OnceLock;

const DESCRIPTION: &str = "The REST API of an Ikada control plane. It includes the API of Kuma on \
                           Universal. Every node answers every request.";

/// The generators of schemas. A field with a default is optional in a request, and always present
/// in a response.
struct Generators {
    requests: Schemas,
    responses: Schemas,
}

fn schemas(settings: SchemaSettings) -> Schemas {
    let settings = settings.with(|settings| {
        settings.definitions_path = "/components/schemas".into();
        settings.meta_schema = None;
    });
    Schemas {
        generator: settings.into_generator(),
        kind: None,
        method: http::Method::GET,
    }
}

fn media(forms: &[&Content]) -> Map<String, Value> {
    forms
        .iter()
        .filter(|form| !form.media_type.is_empty())
        .map(|form| (form.media_type.to_owned(), json!({"schema": form.schema})))
        .collect()
}

fn responses(forms: &[Content]) -> Value {
    let error = json!({"$ref": "#/components/responses/Error"});
    let mut all = json!({"4XX": error, "5XX": error});
    for form in forms {
        let mut response =
            json!({"description": form.description.or(form.status.canonical_reason())});
        let content = media(
            &forms
                .iter()
                .filter(|other| other.status == form.status)
                .collect::<Vec<_>>(),
        );
        if !content.is_empty() {
            response["content"] = content.into();
        }
        response["headers"] = json!({"Ikada-Revision": {"$ref": "#/components/headers/Revision"}});
        all[form.status.as_str()] = response;
    }
    all
}

/// One operation of a row. `kind` is given if the row has an operation for each kind.
fn operation(area: &str, row: &Endpoint, kind: Option<Kind>, generators: &mut Generators) -> Value {
    for schemas in [&mut generators.requests, &mut generators.responses] {
        schemas.kind = kind.or(row.fixed_kind);
        schemas.method = row.method.clone();
    }
    let fill = |text: &str| text.replace("{Kind}", kind.map_or("", Kind::name));
    let description = fill(row.description);
    let mut operation = json!({
        "operationId": fill(row.id),
        "tags": [area],
        "summary": description.split_once(". ").map_or(
            description.trim_end_matches('.'),
            |(first, _)| first
        ),
        "description": description,
        "parameters": parameters::of(row, kind.is_none()),
        "responses": responses(&(row.response)(&mut generators.responses)),
    });
    if let Some(request) = row.request {
        operation["requestBody"] = json!({
            "required": true,
            "content": media(&request(&mut generators.requests).iter().collect::<Vec<_>>()),
        });
    }
    if row.permission.is_open() {
        operation["security"] = json!([]);
    }
    if row.dials_out {
        operation["x-ikada-connects-to-other-hosts"] = true.into();
    }
    operation
}

fn paths(generators: &mut Generators) -> Value {
    let mut paths = json!({});
    for area in endpoints::areas() {
        for row in area.rows.iter().filter(|row| !row.id.is_empty()) {
            let kinds: Vec<Option<Kind>> = if row.id.contains("{Kind}") {
                row.served_kinds().into_iter().map(Some).collect()
            } else {
                vec![None]
            };
            for kind in kinds {
                let path = kind.map_or_else(
                    || row.path.to_owned(),
                    |kind| row.path.replace("{kind}", kind.descriptor().path),
                );
                paths[path][row.method.as_str().to_lowercase()] =
                    operation(area.name, row, kind, generators);
            }
        }
    }
    paths
}

/// The OpenAPI document. It has no `servers`, so its paths are relative to the root of the server.
pub fn document() -> Value {
    let settings = SchemaSettings::draft2020_12;
    let mut generators = Generators {
        requests: schemas(settings().for_deserialize()),
        responses: schemas(settings().for_serialize()),
    };
    let paths = paths(&mut generators);
    let error = generators.responses.of::<ErrorBody>();
    let kinds = kind_bodies::definitions(&mut generators.responses);
    // A type that is used in both directions gets the schema of the request, which is the wider
    // one.
    let mut named = generators.responses.generator.take_definitions(true);
    named.extend(generators.requests.generator.take_definitions(true));
    debug_assert_eq!(
        kinds.keys().find(|kind| named.contains_key(*kind)),
        None,
        "a type has the name of a kind"
    );
    named.extend(kinds);
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Ikada",
            "version": env!("CARGO_PKG_VERSION"),
            "description": DESCRIPTION,
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "tags": endpoints::areas().iter().map(
            |area| json!({"name": area.name})
        ).collect::<Vec<_>>(),
        "security": [{"userToken": []}, {}],
        "paths": paths,
        "components": {
            "schemas": named,
            "parameters": parameters::shared(),
            "securitySchemes": {
                "userToken": {
                    "type": "http",
                    "scheme": "bearer",
                    "bearerFormat": "JWT",
                    "description": "A user token.",
                },
            },
            "headers": {
                "Revision": {
                    "description": "The revision of a write, or the one that a read is true at.",
                    "schema": {"type": "integer"},
                },
            },
            "responses": {
                "Error": {
                    "description": "The request failed. The body is text only for an unknown path, \
                                    method or media type.",
                    "content": {
                        "application/json": {"schema": error},
                        "text/plain": {"schema": {"type": "string"}},
                    },
                },
            },
        },
    })
}

/// `GET /openapi.json`
pub(crate) async fn answer(call: Call) -> Result<Prepared<Json<Map<String, Value>>>, ApiError> {
    // A `LazyLock` would compile every handler into the unit tests.
    static TEXT: OnceLock<String> = OnceLock::new();
    let options = &call.state.options;
    let url = options
        .root_url
        .as_deref()
        .unwrap_or(&options.base_path)
        .trim_end_matches('/');
    let servers = json!([{"url": if url.is_empty() { "/" } else { url }}]);
    let write = move || {
        let text = TEXT.get_or_init(|| document().to_string());
        format!("{{\"servers\":{servers},{}", text.trim_start_matches('{'))
    };
    let text = ikada_shares::spawn_blocking(write)
        .await
        .map_err(|e| ApiError::internal(title::GET, e))?;
    Ok(body::with_type(StatusCode::OK, "application/json", text).into())
}

/// `GET /_schemas/{kind}`
pub(crate) async fn schema(call: Call) -> Result<Prepared<Json<Map<String, Value>>>, ApiError> {
    Ok(body::json(StatusCode::OK, &call.target.kind.editor_schema()).into())
}

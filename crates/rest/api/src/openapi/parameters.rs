//! The parameters of operations: those of the path, those of the row, and those that every read
//! has.

use crate::base::{
    endpoint::{Endpoint, Param, Values},
    interest::Watches,
};
use serde_json::{Value, json};

const READ: Param = Param::new(
    "Ikada-Read",
    Values::OneOf(&["linearizable", "local", "stale"]),
    "The read level. `linearizable`, the default, needs a quorum. `local` needs contact with the \
     leader. `stale` needs nothing.",
);
const INDEX: Param = Param::number(
    "index",
    "Waits until something that the request reads has changed after this revision.",
);
const WAIT: Param = Param::text(
    "wait",
    "How long to wait for a change, such as `30s`, which is the default. It needs `index`, and is \
     at most `5m`.",
);

fn schema(values: Values) -> Value {
    match values {
        Values::Text => json!({"type": "string"}),
        Values::Texts => json!({"type": "array", "items": {"type": "string"}}),
        Values::Flag => json!({"type": "boolean"}),
        // Clients in JavaScript could not represent a larger bound.
        Values::Number(min, max) if max >= 1 << 53 => {
            json!({"type": "integer", "format": "int64", "minimum": min})
        }
        Values::Number(min, max) => json!({"type": "integer", "minimum": min, "maximum": max}),
        Values::OneOf(words) => json!({"type": "string", "enum": words}),
        Values::Map => json!({"type": "object", "additionalProperties": {"type": "string"}}),
    }
}

fn parameter(place: &str, param: &Param) -> Value {
    let mut shown = json!({
        "name": param.name,
        "in": place,
        "description": param.description,
        "required": param.is_required,
        "schema": schema(param.values),
    });
    if param.values == Values::Map {
        shown["style"] = "deepObject".into();
        shown["explode"] = true.into();
    }
    shown
}

fn of_path(row: &Endpoint, name: &str) -> Value {
    let description = match name {
        "mesh" => "The name of the mesh.",
        "kind" => "The path of the kind, as `/_resources` lists it.",
        "name" => "The name of the resource.",
        "kri" => "The Kuma resource identifier.",
        "inbound" => "The KRI of the inbound, as `_layout` lists it.",
        "outbound" => "The KRI of the destination, as `_layout` lists it.",
        "route" => "The KRI of the route, as `_routes` lists it.",
        _ => "The identifier, as the corresponding list has it.",
    };
    let mut schema = json!({"type": "string", "minLength": 1});
    if name == "kind" {
        schema["enum"] = row
            .served_kinds()
            .iter()
            .map(|kind| kind.descriptor().path)
            .collect();
    }
    json!({
        "name": name,
        "in": "path",
        "required": true,
        "description": description,
        "schema": schema,
    })
}

/// The parameters that operations refer to.
pub fn shared() -> Value {
    json!({
        "Read": parameter("header", &READ),
        "Index": parameter("query", &INDEX),
        "Wait": parameter("query", &WAIT),
    })
}

/// The parameters of a row. `has_kind` says whether `{kind}` is still in its path.
pub fn of(row: &Endpoint, has_kind: bool) -> Vec<Value> {
    let names = row
        .path
        .split('{')
        .skip(1)
        .filter_map(|rest| Some(rest.split_once('}')?.0));
    let mut all: Vec<Value> = names
        .filter(|name| has_kind || *name != "kind")
        .map(|name| of_path(row, name))
        .collect();
    all.extend(row.params.iter().map(|param| parameter("query", param)));
    all.extend(
        row.header_params
            .iter()
            .map(|param| parameter("header", param)),
    );
    let shared: &[&str] = match row.watches {
        Watches::Nothing => &[],
        Watches::Stream => &["Read"],
        _ => &["Read", "Index", "Wait"],
    };
    all.extend(
        shared
            .iter()
            .map(|name| json!({"$ref": format!("#/components/parameters/{name}")})),
    );
    all
}

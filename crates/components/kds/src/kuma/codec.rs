//! Requests and resources as Kuma writes them.

use crate::{
    intake::{MAX_COMMAND, Rejection, Sent, parse_json},
    item::Item,
    machine::LinkError,
    proto::kuma::{Any, KumaResource, Meta, Named},
};
use bytes::Bytes;
use ikada_model::{
    Json, Key, Kind, Resource,
    kinds::{self, Shape},
    protobuf::{Message, Type, field, wire},
    rest,
};
use ikada_request_budget::{SMALL, cost};
use prost::Message as _;
use serde_json::Value;
use sha2::{Digest, Sha256};

const TYPE_PREFIX: &str = "type.googleapis.com/";
const KUMA_RESOURCE: &str = "type.googleapis.com/kuma.mesh.v1alpha1.KumaResource";

static NODE: Message = Message {
    name: "envoy.config.core.v3.Node",
    fields: &[
        field(1, "id", Type::String),
        field(3, "metadata", Type::Struct),
    ],
};
static STATUS: Message = Message {
    name: "google.rpc.Status",
    fields: &[field(2, "message", Type::String)],
};
static REQUEST: Message = Message {
    name: "envoy.service.discovery.v3.DeltaDiscoveryRequest",
    fields: &[
        field(1, "node", Type::Message(&NODE)),
        field(2, "typeUrl", Type::String),
        field(3, "resourceNamesSubscribe", Type::List(&Type::String)),
        field(6, "responseNonce", Type::String),
        field(7, "errorDetail", Type::Message(&STATUS)),
    ],
};

/// A request, from its JSON form.
pub fn encode_request(request: &Value) -> Result<Bytes, LinkError> {
    wire::encode(&REQUEST, request)
        .map(Bytes::from)
        .map_err(|e| LinkError(format!("a request cannot be written: {e}")))
}

/// The JSON form of a request.
pub fn decode_request(bytes: &[u8]) -> Result<Value, LinkError> {
    wire::decode(&REQUEST, bytes).map_err(|e| LinkError(format!("a request cannot be read: {e}")))
}

/// Of kinds whose spec is protobuf on the wire; that of the others is JSON.
pub fn message_of(kind: Kind) -> Option<&'static Message> {
    match kinds::spec_of(kind).shape {
        Shape::Flat(message) => Some(message),
        Shape::Spec(_) => None,
    }
}

/// Ends with a dot for what is in no mesh.
pub(crate) fn wire_name(key: &Key) -> String {
    format!("{}.{}", key.name, key.mesh)
}

/// The keys that such a name may stand for, the likeliest first: old meshes have dots in their
/// names.
pub(crate) fn keys_of(kind: Kind, name: &str) -> impl Iterator<Item = Key> {
    let readings = if kind.is_mesh_scoped() { 8 } else { 1 };
    name.rmatch_indices('.')
        .take(readings)
        .filter_map(move |(at, _)| Some(Key::new(kind, name.get(at + 1..)?, name.get(..at)?)))
}

fn json(text: String) -> Any {
    Any {
        type_url: String::new(),
        value: text.into(),
    }
}

/// Why resources cannot be sent to Kuma.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EncodeError {
    #[error("{key} cannot be sent: {cause}")]
    Resource {
        key: Box<Key>,
        cause: Box<wire::WireError>,
    },
    #[error(
        "{kind} is not synced: Kuma needs all in one message, of {size} bytes; raise \
         kds.maxMsgSize ({limit}) on both sides"
    )]
    ResponseTooLarge {
        kind: Kind,
        size: usize,
        limit: usize,
    },
}

/// One of the resources of a response.
pub fn encode_resource(item: &Item) -> Result<Bytes, EncodeError> {
    let key = &item.key;
    let spec = match message_of(key.kind) {
        Some(message) => {
            let value =
                wire::encode(message, &item.spec.parsed()).map_err(|e| EncodeError::Resource {
                    key: Box::new(key.clone()),
                    cause: Box::new(e),
                })?;
            Any {
                type_url: format!("{TYPE_PREFIX}{}", message.name),
                value: value.into(),
            }
        }
        None => json(item.spec.text().to_owned()),
    };
    // A kind with a status has one on the wire as it has on REST, also an empty one.
    let shown = rest::to_value(
        &Resource::new(key.clone(), Json::default()),
        &item.status.as_ref().map(Json::parsed).unwrap_or_default(),
    );
    let meta = Meta {
        name: key.name.to_string(),
        mesh: key.mesh.to_string(),
        labels: item.labels.clone(),
    };
    let value = KumaResource {
        meta: Some(meta),
        spec: Some(spec),
        status: shown.get("status").map(|s| json(s.to_string())),
    }
    .encode_to_vec();
    let version = hex::encode(Sha256::digest(&value));
    let resource = Some(Any {
        type_url: KUMA_RESOURCE.to_owned(),
        value: value.into(),
    });
    Ok(Named {
        version,
        resource,
        name: wire_name(key),
    }
    .encode_to_vec()
    .into())
}

fn decode_spec(kind: Kind, spec: &Any, max_cost: usize) -> Result<Value, Rejection> {
    match message_of(kind) {
        Some(message) if spec.type_url.rsplit('/').next() != Some(message.name) => {
            Err(Rejection::WrongMessage {
                expected: message.name,
            })
        }
        Some(_) if spec.value.len() > MAX_COMMAND => Err(Rejection::TooLarge {
            size: spec.value.len(),
        }),
        Some(message) => {
            // Protobuf does not show what is an object. One tree is a fraction of the whole cost.
            let tree = wire::decode(message, &spec.value)?;
            if spec.value.len() > SMALL {
                cost::of_json(tree.to_string().as_bytes(), 0).check_resource_costs(max_cost)?;
            }
            Ok(tree)
        }
        None => parse_json(&spec.value, max_cost),
    }
}

/// The outer error: not even its name can be read.
pub(crate) fn decode_resource(
    kind: Kind,
    bytes: Bytes,
    max_cost: usize,
) -> Result<(Key, Result<Sent, Rejection>), LinkError> {
    let any = Named::decode(bytes)?
        .resource
        .filter(|any| any.type_url == KUMA_RESOURCE)
        .ok_or("a resource is no KumaResource")?;
    let KumaResource { meta, spec, status } = KumaResource::decode(any.value)?;
    let meta = meta.ok_or("a resource has no name")?;
    let key = Key::new(kind, &meta.mesh, &meta.name);
    let spec = decode_spec(kind, &spec.unwrap_or_default(), max_cost);
    Ok((
        key,
        spec.and_then(|spec| {
            Ok(Sent {
                labels: meta.labels,
                spec,
                status: parse_json(&status.unwrap_or_default().value, max_cost)?,
            })
        }),
    ))
}

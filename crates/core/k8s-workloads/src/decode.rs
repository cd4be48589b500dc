//! Decodes the API server's JSON into the structs of `k8s-openapi`.

use k8s_openapi::{
    api::{
        core::v1::{Node, Pod, Service},
        discovery::v1::EndpointSlice,
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Map, Value};
use serde_path_to_error::{Path, Segment};
use std::borrow::Cow;

/// Each invalid field costs another pass over the object, so their number is limited.
const MAX_INVALID_FIELDS: usize = 16;
/// No conversion reads these fields of a status, and a writer can add any number of them.
const STATUS_TIMES: [&str; 6] = [
    "finishedAt",
    "lastHeartbeatTime",
    "lastProbeTime",
    "lastTransitionTime",
    "startTime",
    "startedAt",
];

/// An object has too many invalid fields.
pub type DecodeError = serde_path_to_error::Error<serde_json::Error>;

/// Decodes an object, and treats an invalid field as absent. Other JSON counts as empty.
///
/// The structs have many fields that Ikada never reads, and are stricter than the API server about
/// a few, such as a timestamp on 9999-12-31. Such a field must not hide a Pod from the mesh.
pub fn decode<T: DeserializeOwned>(object: &Value) -> Result<T, DecodeError> {
    let mut object = match object {
        Value::Object(_) => Cow::Borrowed(object),
        _ => Cow::Owned(Value::Object(Map::new())),
    };
    let mut removed = 0;
    loop {
        let error = match serde_path_to_error::deserialize(&*object) {
            Ok(decoded) => return Ok(decoded),
            Err(error) => error,
        };
        if removed == MAX_INVALID_FIELDS || remove_field(object.to_mut(), error.path()).is_none() {
            return Err(error);
        }
        if removed == 0
            && let Some(status) = object.to_mut().get_mut("status")
        {
            remove_times(status);
        }
        removed += 1;
    }
}

fn remove_times(status: &mut Value) {
    match status {
        Value::Object(fields) => {
            fields.retain(|name, _| !STATUS_TIMES.contains(&name.as_str()));
            fields.values_mut().for_each(remove_times);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_times),
        _ => {}
    }
}

/// Removes the innermost field on a path. It never removes a single item of a list, because
/// injection finds a decoded container in the JSON by its index.
fn remove_field(object: &mut Value, path: &Path) -> Option<Value> {
    let mut parents: Vec<&Segment> = path.iter().collect();
    let name = loop {
        if let Segment::Map { key } = parents.pop()? {
            break key;
        }
    };
    let mut parent = object;
    for segment in parents {
        parent = match segment {
            Segment::Map { key } => parent.get_mut(key)?,
            Segment::Seq { index } => parent.get_mut(index)?,
            _ => return None,
        };
    }
    parent.as_object_mut()?.remove(name)
}

/// Decodes only the metadata of an object.
pub fn decode_metadata(object: &Value) -> Result<ObjectMeta, DecodeError> {
    #[derive(Deserialize)]
    struct Partial {
        #[serde(default)]
        metadata: ObjectMeta,
    }
    Ok(decode::<Partial>(object)?.metadata)
}

/// The kinds of objects that the conversions read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ObjectKind {
    Namespace,
    Node,
    Pod,
    Service,
    EndpointSlice,
    ReplicaSet,
    Job,
}

impl ObjectKind {
    pub fn from_name(name: &str) -> Option<ObjectKind> {
        Some(match name {
            "Namespace" => ObjectKind::Namespace,
            "Node" => ObjectKind::Node,
            "Pod" => ObjectKind::Pod,
            "Service" => ObjectKind::Service,
            "EndpointSlice" => ObjectKind::EndpointSlice,
            "ReplicaSet" => ObjectKind::ReplicaSet,
            "Job" => ObjectKind::Job,
            _ => return None,
        })
    }
}

/// An object from a watch. These structs are large, so the cache keeps only a summary of each.
#[derive(Debug)]
pub enum Object {
    Namespace(ObjectMeta),
    Node(Box<Node>),
    Pod(Box<Pod>),
    Service(Box<Service>),
    EndpointSlice(Box<EndpointSlice>),
    ReplicaSet(ObjectMeta),
    Job(ObjectMeta),
}

impl Object {
    pub fn decode(kind: ObjectKind, json: &Value) -> Result<Object, DecodeError> {
        Ok(match kind {
            ObjectKind::Namespace => Object::Namespace(decode_metadata(json)?),
            ObjectKind::Node => Object::Node(decode(json)?),
            ObjectKind::Pod => Object::Pod(decode(json)?),
            ObjectKind::Service => Object::Service(decode(json)?),
            ObjectKind::EndpointSlice => Object::EndpointSlice(decode(json)?),
            ObjectKind::ReplicaSet => Object::ReplicaSet(decode_metadata(json)?),
            ObjectKind::Job => Object::Job(decode_metadata(json)?),
        })
    }

    pub(crate) fn metadata(&self) -> &ObjectMeta {
        match self {
            Object::Namespace(metadata) | Object::ReplicaSet(metadata) | Object::Job(metadata) => {
                metadata
            }
            Object::Node(node) => &node.metadata,
            Object::Pod(pod) => &pod.metadata,
            Object::Service(service) => &service.metadata,
            Object::EndpointSlice(slice) => &slice.metadata,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn invalid_and_unknown_fields_count_as_absent() {
        let odd = json!({
            "metadata": {"labels": {"app": "web", "version": null}},
            "spec": {"containers": [{"name": "app", "args": ["a", 1], "future": true}]},
            "status": {"podIP": "10.1.0.1", "startTime": "9999-12-31T23:59:59Z"},
        });
        let plain = json!({
            "metadata": {"labels": {"app": "web"}},
            "spec": {"containers": [{"name": "app"}]},
            "status": {"podIP": "10.1.0.1"},
        });
        assert_eq!(decode::<Pod>(&odd).unwrap(), decode::<Pod>(&plain).unwrap());
    }

    #[test]
    fn any_number_of_times_in_a_status_may_be_invalid() {
        let condition = json!({"type": "Ready", "lastTransitionTime": "9999-12-31T23:59:59Z"});
        let pod: Pod = decode(&json!({"status": {"conditions": vec![condition; 200]}})).unwrap();
        assert_eq!(pod.status.unwrap().conditions.unwrap().len(), 200);
    }

    #[test]
    fn too_many_invalid_fields_are_an_error() {
        let pod = |count| json!({"spec": {"containers": vec![json!({"name": 1}); count]}});
        assert!(decode::<Pod>(&pod(MAX_INVALID_FIELDS)).is_ok());
        assert!(decode::<Pod>(&pod(MAX_INVALID_FIELDS + 1)).is_err());
    }
}

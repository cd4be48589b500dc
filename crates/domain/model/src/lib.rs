//! Kuma's resources: the registry of kinds, their metadata, their REST form and their validation.
//!
//! It uses no clock, I/O or randomness. Names, defaults and error messages are those of Kuma
//! 2.14.3.

pub mod access;
pub mod blame;
pub mod checks;
pub mod decode;
pub mod duration;
pub mod envoy_rules;
pub mod forwarding;
pub mod hidden;
pub mod hostname;
pub mod ident;
mod json_ext;
pub mod kind;
pub mod kinds;
pub mod kri;
pub mod labels;
pub mod meta;
mod native;
mod once;
pub mod own_fields;
pub mod pem;
pub mod plain_text;
pub mod policy;
pub mod protobuf;
pub mod protocol;
pub mod proxy;
pub mod release;
pub mod request_path;
pub mod resource;
pub mod rest;
pub mod schema;
mod shared_labels;
pub mod spelling;
pub mod time;
pub mod tunnel;
pub mod unknown;
mod unmarshal;
pub mod url;
pub mod violation;

pub use dataplane::Dataplane;
pub use dataplane_insight::DataplaneInsight;
pub use decode::{DecodeError, Decoded};
pub use duration::GoDuration;
pub use ikada_go_compat::{
    self as go, json as go_json, regex as go_regex, template as go_template, yaml,
};
pub use ikada_text::escape;
pub use json_ext::JsonExt;
pub use kind::{Kind, Scope};
pub use kinds::{dataplane, dataplane_insight, mesh, mesh_service};
pub use kri::Kri;
pub use labels::Labels;
pub use labels::Mode;
pub use mesh::Mesh;
pub use mesh_service::MeshService;
pub use policy::{
    matches::{Match, MatchType, ValueMatch},
    target_ref::{BackendRef, Tags, TargetRef, TargetRefKind},
};
pub use proxy::{ProxyId, ProxyKind};
pub use resource::{Json, Key, Resource, View};
pub use shared_labels::SharedLabels;
pub use time::{Timestamp, now};
pub use unmarshal::UnmarshalError;
pub use violation::{Violation, Violations};

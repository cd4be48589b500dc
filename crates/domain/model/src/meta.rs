//! What every body says besides its spec: type, name, mesh, labels, times.

use crate::{
    UnmarshalError, go,
    labels::{DISPLAY_NAME, Labels},
    time::Timestamp,
};
use serde_json::Value;

/// Keys of a body that are no part of a spec; in flat kinds everything else is.
pub const META_KEYS: &[&str] = &[
    "type",
    "mesh",
    "name",
    "creationTime",
    "modificationTime",
    "labels",
    "kri",
    "snis",
];

/// Who the resource is. With empty meta (`ValidateContext::default()`) rules on names do not fire;
/// Kuma validates a body that way before it knows whether the write creates or updates, and again
/// with the real meta.
#[derive(Clone, Copy, Debug, Default)]
pub struct ValidateContext<'a> {
    /// Mesh, or "".
    pub mesh: &'a str,
    /// Name, or "".
    pub name: &'a str,
    /// Labels; `None` = none.
    pub labels: Option<&'a Labels>,
}

impl<'a> ValidateContext<'a> {
    /// Label `kuma.io/display-name`, else the name.
    pub fn display_name(&self) -> &'a str {
        self.labels
            .and_then(|l| l.get(DISPLAY_NAME))
            .filter(|n| !n.is_empty())
            .map_or(self.name, String::as_str)
    }
}

/// Meta data of a body.
pub(crate) struct Meta {
    pub type_name: String,
    pub name: String,
    pub mesh: Option<String>,
    pub labels: Labels,
}

impl Meta {
    pub(crate) fn read(body: &Value) -> Result<Meta, UnmarshalError> {
        let Value::Object(map) = body else {
            return Err(UnmarshalError::WrongType {
                json_type: go::json_type(body),
                go_type: "v1alpha1.ResourceMeta",
            });
        };
        let text = |key: &str| match map.get(key) {
            None | Some(Value::Null) => Ok(None),
            Some(Value::String(s)) => Ok(Some(s.clone())),
            Some(other) => Err(field_error(other, key, "string")),
        };
        for key in ["creationTime", "modificationTime"] {
            if let Some(t) = text(key)? {
                Timestamp::parse(&t).map_err(|_| UnmarshalError::MetaTime { text: t })?;
            }
        }
        let mut labels = Labels::new();
        match map.get("labels") {
            None | Some(Value::Null) => {}
            Some(Value::Object(m)) => {
                for (k, v) in m {
                    let v = match v {
                        Value::String(s) => s.clone(),
                        Value::Null => String::new(),
                        other => return Err(field_error(other, "labels", "string")),
                    };
                    labels.insert(k.clone(), v);
                }
            }
            Some(other) => return Err(field_error(other, "labels", "map[string]string")),
        }
        Ok(Meta {
            type_name: text("type")?.unwrap_or_default(),
            name: text("name")?.unwrap_or_default(),
            mesh: text("mesh")?.filter(|m| !m.is_empty()),
            labels,
        })
    }
}

fn field_error(value: &Value, field: &str, go_type: &'static str) -> UnmarshalError {
    UnmarshalError::MetaField {
        json_type: go::json_type(value),
        field: field.to_owned(),
        go_type,
    }
}

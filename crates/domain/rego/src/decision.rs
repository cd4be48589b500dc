//! What modules say about a request.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The answer to a request, with the fields of a result of OPA's Envoy plugin.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decision {
    /// The request passes.
    pub allowed: bool,
    /// The package that denies it.
    pub package: Option<String>,
    /// The status of a denial.
    pub status: u16,
    /// The body of a denial.
    pub body: String,
    /// The headers of a denial, or those that are set on a request that passes.
    pub headers: Vec<(String, String)>,
    /// `request_headers_to_remove`.
    pub headers_to_remove: Vec<String>,
    /// `response_headers_to_add`.
    pub response_headers: Vec<(String, String)>,
    /// `query_parameters_to_set`.
    pub query: Vec<(String, String)>,
    /// `query_parameters_to_remove`.
    pub query_to_remove: Vec<String>,
    /// The fields of `dynamic_metadata`, each with its value as JSON text.
    pub metadata: Vec<(String, String)>,
}

impl Decision {
    pub fn denial(status: u16) -> Decision {
        Decision {
            status,
            ..Decision::default()
        }
    }

    /// Adds the edits of another package that allows the request.
    pub fn add(&mut self, other: Decision) {
        self.headers.extend(other.headers);
        self.headers_to_remove.extend(other.headers_to_remove);
        self.response_headers.extend(other.response_headers);
        self.query.extend(other.query);
        self.query_to_remove.extend(other.query_to_remove);
        self.metadata.extend(other.metadata);
    }

    /// Adds the edits of a later program, except for the headers and parameters that this decision
    /// sets or removes.
    pub fn add_weaker(&mut self, mut other: Decision) {
        let is_free = untouched_by(&self.headers, &self.headers_to_remove);
        other.headers.retain(|(name, _)| is_free(name));
        other.headers_to_remove.retain(|name| is_free(name));
        let is_free = untouched_by(&self.query, &self.query_to_remove);
        other.query.retain(|(name, _)| is_free(name));
        other.query_to_remove.retain(|name| is_free(name));
        let is_free = untouched_by(&self.metadata, &[]);
        other.metadata.retain(|(name, _)| is_free(name));
        self.add(other);
    }
}

fn untouched_by(set: &[(String, String)], removed: &[String]) -> impl Fn(&str) -> bool + use<> {
    let names = set.iter().map(|(name, _)| name).chain(removed);
    let names: BTreeSet<String> = names.map(|name| name.to_ascii_lowercase()).collect();
    move |name| !names.contains(&name.to_ascii_lowercase())
}

mod result {
    use super::Decision;
    use crate::ResultError;
    use ikada_model::kinds::mesh_opa::is_known_status;
    use serde_json::Value;

    impl Decision {
        /// Reads the value of a rule `allow`.
        pub fn of(result: &Value) -> Result<Decision, ResultError> {
            if let Value::Bool(allowed) = *result {
                return Ok(Decision {
                    allowed,
                    ..Decision::denial(403)
                });
            }
            let status = match &result["http_status"] {
                Value::Null => 403,
                given => given
                    .as_u64()
                    .and_then(|n| u16::try_from(n).ok())
                    .filter(|n| is_known_status((*n).into()))
                    .ok_or(ResultError::UnknownStatus)?,
            };
            Ok(Decision {
                allowed: result["allowed"]
                    .as_bool()
                    .ok_or(ResultError::NotADecision)?,
                package: None,
                status,
                body: texts(result, "body")?.concat(),
                headers: headers(result, "headers")?,
                headers_to_remove: texts(result, "request_headers_to_remove")?,
                response_headers: headers(result, "response_headers_to_add")?,
                query: pairs(result, "query_parameters_to_set")?,
                query_to_remove: texts(result, "query_parameters_to_remove")?,
                metadata: metadata(result)?,
            })
        }
    }

    fn metadata(result: &Value) -> Result<Vec<(String, String)>, ResultError> {
        let field = "dynamic_metadata";
        let encoded = |(name, value): (&String, &Value)| (name.clone(), value.to_string());
        match &result[field] {
            Value::Null => Ok(Vec::new()),
            Value::Object(fields) => Ok(fields.iter().map(encoded).collect()),
            _ => Err(ResultError::NotAnObject {
                field: field.to_owned(),
            }),
        }
    }

    fn one_or_many(value: &Value) -> &[Value] {
        match value {
            Value::Null => &[],
            Value::Array(items) => items,
            one => std::slice::from_ref(one),
        }
    }

    fn texts(object: &Value, field: &str) -> Result<Vec<String>, ResultError> {
        one_or_many(&object[field])
            .iter()
            .map(|item| {
                item.as_str()
                    .map(str::to_owned)
                    .ok_or_else(|| ResultError::NotText {
                        field: field.to_owned(),
                    })
            })
            .collect()
    }

    fn pairs(result: &Value, field: &str) -> Result<Vec<(String, String)>, ResultError> {
        let mut all = Vec::new();
        for object in one_or_many(&result[field]) {
            for name in object
                .as_object()
                .ok_or_else(|| ResultError::NotAnObject {
                    field: field.to_owned(),
                })?
                .keys()
            {
                all.extend(
                    texts(object, name)?
                        .into_iter()
                        .map(|value| (name.clone(), value)),
                );
            }
        }
        Ok(all)
    }

    /// A value may come from the request, and Envoy does not check it.
    fn headers(result: &Value, field: &str) -> Result<Vec<(String, String)>, ResultError> {
        let is_name = |name: &str| {
            !name.is_empty()
                && name
                    .bytes()
                    .all(|b| b.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&b))
        };
        let checked = |(name, value): (String, String)| match is_name(&name)
            && !value.contains(|c: char| c.is_ascii_control() && c != '\t')
        {
            true => Ok((name.to_ascii_lowercase(), value)),
            false => Err(ResultError::InvalidHeader {
                field: field.to_owned(),
            }),
        };
        pairs(result, field)?.into_iter().map(checked).collect()
    }
}

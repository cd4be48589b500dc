//! The document `input`, in the form of OPA's Envoy plugin.

mod body;
mod multipart;
#[cfg(test)]
mod tests;
mod url;

use crate::evaluator;
use ikada_rego::Request;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use serde_json::Value;
use std::collections::BTreeMap;
use url::Segments;

const ESCAPED_IN_PATHS: &AsciiSet = &CONTROLS.add(b' ').add(b'#').add(b'%').add(b'?');

/// Why a request gets 400 without a decision. A module could miss what a lenient server reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    #[error("The method has a small letter.")]
    Method,
    #[error("The path, the query or the form has an invalid percent escape.")]
    Escape,
    #[error("The query or the form has a semicolon that is not escaped.")]
    Semicolon,
    #[error("The path has a hidden segment \"..\".")]
    HiddenParent,
    #[error("The content type is invalid or ambiguous.")]
    ContentType,
    #[error("The encoding or the character set of the body is not supported.")]
    Encoding,
    #[error("The JSON of the body is not valid.")]
    Json,
    #[error("The multipart body is not valid.")]
    Multipart,
}

/// What modules see of a request.
pub struct Input {
    /// It has every field but `parsed_body`.
    document: Value,
    /// serde_json would round its numbers, and gives one key a meaning of its own.
    parsed_body: evaluator::Value,
    malformed: Option<Malformed>,
    lenient_path: Option<Vec<String>>,
}

/// The parts of a request that need parsing.
struct Parsed {
    path: Segments,
    query: Value,
    body: evaluator::Value,
    is_truncated: bool,
}

impl Parsed {
    fn of(request: &Request) -> Result<Parsed, Malformed> {
        if request.method.bytes().any(|byte| byte.is_ascii_lowercase()) {
            return Err(Malformed::Method);
        }

        let (path, query) = request.path.split_once('?').unwrap_or((&request.path, ""));
        let is_truncated = request.is_truncated();
        Ok(Parsed {
            path: Segments::parse(path)?,
            query: url::form(query.as_bytes())?,
            body: if is_truncated {
                evaluator::Value::Null
            } else {
                body::parse(request)?
            },
            is_truncated,
        })
    }
}

impl From<Request> for Input {
    fn from(request: Request) -> Input {
        let parsed = Parsed::of(&request);
        let malformed = parsed.as_ref().err().copied();
        let mut document = request.into_document();
        let parsed = parsed.ok();
        if let Some(parsed) = &parsed {
            document["parsed_path"] = parsed.path.exact.as_slice().into();
            document["parsed_query"] = parsed.query.clone();
            document["truncated_body"] = parsed.is_truncated.into();
        }
        Input {
            document,
            parsed_body: parsed
                .as_ref()
                .map_or(evaluator::Value::Null, |parsed| parsed.body.clone()),
            malformed,
            lenient_path: parsed.and_then(|parsed| parsed.path.lenient),
        }
    }
}

impl Input {
    /// The whole document, as the evaluator reads it.
    pub(crate) fn value(&self) -> evaluator::Value {
        let fields = self.document.as_object().into_iter().flatten();
        let mut fields: BTreeMap<evaluator::Value, evaluator::Value> = fields
            .map(|(name, value)| (name.as_str().into(), value.into()))
            .collect();
        fields.insert("parsed_body".into(), self.parsed_body.clone());
        fields.into()
    }

    /// Why the request must be rejected.
    pub fn malformed(&self) -> Option<Malformed> {
        self.malformed
    }

    /// The same request with the path that a lenient server reads, such as `/admin` for
    /// `/admin;x`. It is `None` if that is the same path. The modules must allow both.
    pub fn lenient(&self) -> Option<Input> {
        let segments = self.lenient_path.as_ref()?;
        let mut document = self.document.clone();
        let http = &mut document["attributes"]["request"]["http"];
        let mut path: String = segments
            .iter()
            .map(|segment| format!("/{}", utf8_percent_encode(segment, ESCAPED_IN_PATHS)))
            .collect();
        let exact = http["path"].as_str().unwrap_or_default();
        path.push_str(exact.find('?').map_or("", |start| &exact[start..]));
        if let Some(header) = http["headers"].get_mut(":path") {
            *header = path.as_str().into();
        }
        http["path"] = path.into();
        document["parsed_path"] = segments.as_slice().into();
        Some(Input {
            document,
            parsed_body: self.parsed_body.clone(),
            malformed: None,
            lenient_path: None,
        })
    }
}

//! Replaces private keys and other inline secrets in a response by stand-ins. The router applies it
//! to every response for a caller who may not read Secrets. It works on the JSON text, so it covers
//! every endpoint, and streams need not be parsed as a whole.

use crate::base::error::{ApiError, title};
use axum::{
    body::{Body, HttpBody},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use futures::StreamExt;
use http::header;
use ikada_admission::hidden::stand_in;
use ikada_model::hidden::{self, Position};

/// A larger body is searched off the threads that serve requests, in bytes.
const LARGE_BODY: usize = 256 << 10;
/// How a validation error ends the label of a key's PEM block, as in `block 2 (EC PRIVATE KEY)`.
const PEM_LABEL: &str = "PRIVATE KEY)";

/// Redacts a response of JSON or of server-sent events. Other content types are Envoy's statistics
/// and tokens that the caller asked for. `sees_keys` is asked again for each piece of a stream.
/// `on_shown` is called before the first key leaves.
pub async fn response(
    response: Response,
    sees_keys: impl Fn() -> bool + Send + 'static,
    on_shown: impl FnOnce() + Send + 'static,
) -> Response {
    let content_type = response
        .headers()
        .get(header::CONTENT_TYPE)
        .map_or(&[][..], |value| value.as_bytes());
    if !content_type.starts_with(b"application/json")
        && !content_type.starts_with(b"text/event-stream")
    {
        return response;
    }
    let (head, body) = response.into_parts();
    let mut redactor = Redactor::default();
    let mut on_shown = Some(on_shown);
    let mut push = move |piece: Bytes| {
        redactor.shows_keys = sees_keys();
        let out = redactor.push(&piece);
        if let Some(on_shown) = on_shown.take_if(|_| redactor.has_shown_key) {
            on_shown();
        }
        out
    };
    if body.size_hint().exact().is_none() {
        return Response::from_parts(
            head,
            Body::from_stream(
                body.into_data_stream()
                    .map(move |piece| piece.map(&mut push)),
            ),
        );
    }
    let mut whole = move |text: Bytes| {
        if may_hold_key(&text) {
            push(text)
        } else {
            text
        }
    };
    let redacted = match axum::body::to_bytes(body, usize::MAX).await {
        Ok(text) if text.len() <= LARGE_BODY => Ok(whole(text)),
        Ok(text) => ikada_shares::spawn_blocking(move || whole(text))
            .await
            .map_err(|e| ApiError::internal(title::GET, e)),
        Err(e) => Err(ApiError::internal(title::GET, e)),
    };
    redacted.map_or_else(IntoResponse::into_response, |text| {
        Response::from_parts(head, text.into())
    })
}

/// Redacts a complete JSON text.
pub fn whole(text: Bytes) -> Bytes {
    if may_hold_key(&text) {
        Redactor::default().push(&text)
    } else {
        text
    }
}

fn may_hold_key(text: &[u8]) -> bool {
    std::str::from_utf8(text).ok().is_none_or(hidden::may_hold)
}

/// An object or list that is open.
struct Container {
    position: Position,
    is_object: bool,
    /// In an object: the name of the field whose value comes next. It is `None` where a name is
    /// expected.
    field: Option<String>,
    /// In a JSON Patch operation: the position that its `path` gives its `value`. The API writes
    /// `path` first.
    patched: Option<Position>,
}

impl Container {
    fn position_of_value(&self) -> Position {
        match self.field.as_deref() {
            Some(name) => self
                .patched
                .filter(|_| name == "value")
                .unwrap_or_else(|| self.position.field(name)),
            None => self.position,
        }
    }
}

/// Rewrites JSON that arrives in pieces. Text outside of strings, such as the field names of
/// server-sent events, passes unchanged.
#[derive(Default)]
struct Redactor {
    open: Vec<Container>,
    /// The string that is being read, with its opening quote. It is empty between strings.
    literal: Vec<u8>,
    is_escaped: bool,
    /// It only follows the position, so that it can begin to redact at any piece.
    shows_keys: bool,
    has_shown_key: bool,
}

impl Redactor {
    fn push(&mut self, piece: &[u8]) -> Bytes {
        let mut out = Vec::with_capacity(piece.len());
        for &byte in piece {
            if self.literal.is_empty() && byte != b'"' {
                self.between_strings(byte);
                out.push(byte);
                continue;
            }
            let is_end = byte == b'"' && !self.is_escaped && !self.literal.is_empty();
            self.is_escaped = byte == b'\\' && !self.is_escaped;
            self.literal.push(byte);
            if is_end {
                let replacement = self.end_string();
                out.extend_from_slice(
                    replacement
                        .as_ref()
                        .map_or(&self.literal[..], |text| text.as_bytes()),
                );
                self.literal.clear();
            }
        }
        out.into()
    }

    fn next_position(&self) -> Position {
        self.open
            .last()
            .map(Container::position_of_value)
            .unwrap_or_default()
    }

    fn between_strings(&mut self, byte: u8) {
        match byte {
            b'{' | b'[' => self.open.push(Container {
                position: self.next_position(),
                is_object: byte == b'{',
                field: None,
                patched: None,
            }),
            b'}' | b']' => drop(self.open.pop()),
            b',' => self
                .open
                .last_mut()
                .into_iter()
                .for_each(|container| container.field = None),
            _ => {}
        }
    }

    /// The JSON that replaces the string which has just ended, if that is a secret.
    fn end_string(&mut self) -> Option<String> {
        let text = serde_json::from_slice(&self.literal)
            .unwrap_or_else(|_| String::from_utf8_lossy(&self.literal).into_owned());
        match self.open.last_mut() {
            Some(object) if object.is_object && object.field.is_none() => {
                object.field = Some(text);
                return None;
            }
            Some(object) if object.field.as_deref() == Some("path") => {
                object.patched = Some(object.position.patched(&text))
            }
            _ => {}
        }
        let position = self.next_position();
        if self.shows_keys && self.has_shown_key {
            return None;
        }
        let form = position.secret_form(&text)?;
        // A message may name the label of a PEM block without quoting the block.
        if !text.contains("BEGIN") && !text.contains("END") && text.contains(PEM_LABEL) {
            position.secret_form(&text.replace(PEM_LABEL, ")"))?;
        }
        self.has_shown_key |= self.shows_keys;
        (!self.shows_keys).then(|| format!("\"{}\"", hidden::write(&stand_in(&text), form)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::Kind;
    use serde_json::json;

    #[test]
    fn an_error_that_only_names_a_key_stays_readable() {
        let is_hidden = |body: serde_json::Value| {
            String::from_utf8_lossy(&whole(body.to_string().into())).contains(hidden::MARK)
        };
        assert!(!is_hidden(
            json!({"reason": "block 2 (EC PRIVATE KEY) is not a certificate"})
        ));
        assert!(is_hidden(
            json!({"reason": "block 2 (EC PRIVATE KEY) is -----BEGIN EC PRIVATE KEY-----MHcC"})
        ));
        assert!(is_hidden(
            json!({"password": {"inlineString": "(PRIVATE KEY)"}})
        ));
    }

    /// A PUT restores the stand-ins that it finds by a walk over the stored tree, so both must find
    /// the same secrets.
    #[test]
    fn text_in_any_pieces_is_redacted_as_the_tree_is() {
        let document = json!({
            "a \"quoted\\": ["{[,\\", 1, null, {"value": "-----BEGIN EC PRIVATE KEY-----\nMHcC"}],
            "conf": {"cert": {"inline": "Y2VydA=="}, "key": {"inline": "a2V5"}, "other": "é"},
            "diff": [
                {"op": "add", "path": "/password/inlineString", "value": "hunter2"},
                {"op": "add", "path": "/name", "value": "x"},
            ],
            "privateKey": {"insecureInline": {"value": "hunter2"}, "type": "InsecureInline"},
            "secret": [{"inline_string": "hunter2"}, "name"],
        });
        let mut hidden = document.clone();
        ikada_admission::hidden::hide(Kind::Mesh, "inline", &mut hidden);
        assert_eq!(hidden.to_string().matches(hidden::MARK).count(), 4);
        let event = |data: &serde_json::Value| {
            format!("event: put\nid: 7\ndata: {data}\n\n: alive\n\ndata: {data:#}\n\n")
        };
        for size in [1, 2, 7, 4096] {
            let mut redactor = Redactor::default();
            let text: Vec<u8> = event(&document)
                .as_bytes()
                .chunks(size)
                .flat_map(|piece| redactor.push(piece))
                .collect();
            assert_eq!(String::from_utf8(text).unwrap(), event(&hidden));
        }
    }
}

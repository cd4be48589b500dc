//! How answers are written.

use axum::{body::Body, response::Response};
use http::{HeaderValue, StatusCode, header};
use serde::{Serialize, Serializer, ser::SerializeMap};
use serde_json::{Value, ser::PrettyFormatter};

/// Keys of a resource in the order of the wire; the rest follows sorted.
const ORDER: &[&str] = &[
    "type",
    "mesh",
    "name",
    "creationTime",
    "modificationTime",
    "labels",
    "kri",
    "snis",
];

/// A resource (or overview) with its metadata first.
pub struct Ordered(pub Value);

impl Serialize for Ordered {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        let Value::Object(m) = &self.0 else {
            return self.0.serialize(s);
        };
        let mut out = s.serialize_map(Some(m.len()))?;
        for key in ORDER {
            if let Some(v) = m.get(*key) {
                out.serialize_entry(key, v)?;
            }
        }
        for (k, v) in m.iter().filter(|(k, _)| !ORDER.contains(&k.as_str())) {
            out.serialize_entry(k, v)?;
        }
        out.end()
    }
}

/// A page of a list.
#[derive(Serialize)]
pub struct List {
    /// Items of all pages.
    pub total: usize,
    /// Items of this page.
    pub items: Vec<Ordered>,
    /// URL of the next page.
    pub next: Option<String>,
}

/// The same text as that of a [`List`] with at least one item. Each item is rendered when the
/// client is ready for it, so the answer never is in memory as a whole.
pub fn streamed_list(
    total: usize,
    items: impl Iterator<Item = Ordered> + Send + 'static,
    next: Option<String>,
) -> Response {
    let head = format!("{{\n \"total\": {total},\n \"items\": [");
    let tail = format!("\n ],\n \"next\": {}\n}}\n", Value::from(next));
    let items = items.enumerate().map(|(index, item)| {
        let text = pretty(&item)?;
        let mut piece = String::from(if index == 0 { "" } else { "," });
        for line in String::from_utf8_lossy(&text).lines() {
            piece.extend(["\n  ", line]);
        }
        Ok::<_, serde_json::Error>(piece)
    });

    let pieces = std::iter::once(Ok(head)).chain(items).chain([Ok(tail)]);
    let body = Body::from_stream(futures::stream::iter(pieces));
    with_type(StatusCode::OK, "application/json", body)
}

/// Pretty JSON: one space of indent, trailing newline.
pub fn pretty(value: &impl Serialize) -> Result<Vec<u8>, serde_json::Error> {
    let mut out = Vec::with_capacity(512);
    pretty_to(&mut out, value)?;
    Ok(out)
}

/// [`pretty`] for any writer.
pub fn pretty_to(
    mut out: impl std::io::Write,
    value: &impl Serialize,
) -> Result<(), serde_json::Error> {
    value.serialize(&mut serde_json::Serializer::with_formatter(
        &mut out,
        PrettyFormatter::with_indent(b" "),
    ))?;
    out.write_all(b"\n").map_err(serde_json::Error::io)
}

/// A JSON answer.
pub fn json(status: StatusCode, value: &impl Serialize) -> Response {
    encoded_json(status, pretty(value))
}

/// The part of [`json`] that is compiled once for all types.
fn encoded_json(status: StatusCode, encoded: Result<Vec<u8>, serde_json::Error>) -> Response {
    let (status, bytes) = match encoded {
        Ok(b) => (status, b),
        Err(e) => {
            tracing::error!(
                target: "ikada_api::body",
                error = %e,
                "an answer cannot be encoded as JSON"
            );
            (StatusCode::INTERNAL_SERVER_ERROR, b"{}\n".to_vec())
        }
    };
    with_type(status, "application/json", bytes)
}

/// The JSON answer of a write that has nothing to say.
pub fn nothing(status: StatusCode) -> Response {
    with_type(status, "application/json", "{}\n")
}

/// A plain-text answer of the router itself; not the JSON error body.
pub fn plain(status: StatusCode, text: &'static str) -> Response {
    with_type(status, "text/plain; charset=utf-8", text)
}

/// Server-sent events, which no proxy on the way may cache or buffer.
pub fn event_stream(events: Body) -> Response {
    let mut response = with_type(StatusCode::OK, "text/event-stream", events);
    let headers = response.headers_mut();
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}

/// Any answer.
pub fn with_type(
    status: StatusCode,
    content_type: &'static str,
    bytes: impl Into<Body>,
) -> Response {
    let mut r = Response::new(bytes.into());
    *r.status_mut() = status;
    r.headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    r
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[tokio::test]
    async fn a_streamed_list_has_the_text_of_a_whole_one() {
        let items = || (0..3).map(|n| Ordered(json!({"name": "a\nb", "spec": {"n": [n]}})));
        for next in [None, Some("http://h/x?offset=3".to_owned())] {
            let streamed = streamed_list(7, items(), next.clone()).into_body();
            let whole = List {
                total: 7,
                items: items().collect(),
                next,
            };

            let text = axum::body::to_bytes(streamed, usize::MAX).await.unwrap();
            assert_eq!(text, pretty(&whole).unwrap());
        }
    }

    #[test]
    fn one_space_metadata_first_no_escaping() {
        let v =
            json!({"spec":{"b":1,"a":[]},"name":"n","type":"T","kri":"k","mesh":"m&","labels":{}});
        let text = String::from_utf8(pretty(&Ordered(v)).unwrap()).unwrap();
        let want = "{\n \"type\": \"T\",\n \"mesh\": \"m&\",\n \"name\": \"n\",\n \"labels\": \
                    {},\n \"kri\": \"k\",\n \"spec\": {\n  \"a\": [],\n  \"b\": 1\n }\n}\n";
        assert_eq!(text, want);
    }
}

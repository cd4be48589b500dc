//! The types in which handlers take and give bodies. Each can describe itself for the OpenAPI
//! document.

use crate::base::{body, error::ApiError};
use axum::response::Response;
use bytes::Bytes;
use http::StatusCode;
use ikada_model::Kind;
use schemars::{JsonSchema, SchemaGenerator};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use std::marker::PhantomData;

/// Collects the named schemas of the OpenAPI document.
pub struct Schemas {
    pub(crate) generator: SchemaGenerator,
    /// The kind of the operation that is being described, if it has one.
    pub kind: Option<Kind>,
    /// The method of that operation.
    pub method: http::Method,
}

impl Schemas {
    /// The schema of a type, usually as a reference.
    pub fn of<T: JsonSchema>(&mut self) -> Value {
        self.generator.subschema_for::<T>().to_value()
    }
    /// The schema of a type, written out.
    pub fn inline<T: JsonSchema>(&mut self) -> Value {
        T::json_schema(&mut self.generator).to_value()
    }
}

/// One form that a body can have.
pub struct Content {
    /// The status of a response. Requests ignore it.
    pub status: StatusCode,
    /// The media type. It is empty if the body is not described.
    pub media_type: &'static str,
    /// The JSON Schema.
    pub schema: Value,
    /// What the response means. The default is the name of its status.
    pub description: Option<&'static str>,
}

impl Content {
    /// JSON with the status 200.
    pub fn json(schema: Value) -> Self {
        Content {
            status: StatusCode::OK,
            media_type: "application/json",
            schema,
            description: None,
        }
    }
    /// A body that is not JSON, with the status 200.
    pub fn other(media_type: &'static str) -> Self {
        Content {
            status: StatusCode::OK,
            media_type,
            schema: json!({"type": "string"}),
            description: None,
        }
    }
    /// The same with another status.
    #[must_use]
    pub fn with_status(self, status: StatusCode) -> Self {
        Content { status, ..self }
    }
}

/// The description of a successful response.
pub trait Describe: 'static {
    /// Every form that the response can have.
    fn describe(schemas: &mut Schemas) -> Vec<Content>;
}

/// What a handler returns.
pub trait Reply: Describe + Send {
    /// Encodes it.
    fn into_response(self) -> Response;
}

/// What a handler takes as the body of its request.
pub trait RequestBody: Sized + Send + 'static {
    /// Decodes it. `title` is the title of the error.
    fn read(bytes: Bytes, title: &str) -> Result<Self, ApiError>;
    /// Every form that the request can have.
    fn describe_request(schemas: &mut Schemas) -> Vec<Content>;
}

/// A JSON request body, or a JSON response with the status 200. An empty request body counts as
/// `{}`.
pub struct Json<T>(pub T);

impl<T: JsonSchema + 'static> Describe for Json<T> {
    fn describe(schemas: &mut Schemas) -> Vec<Content> {
        vec![Content::json(schemas.of::<T>())]
    }
}

impl<T: Serialize + JsonSchema + Send + 'static> Reply for Json<T> {
    fn into_response(self) -> Response {
        body::json(StatusCode::OK, &self.0)
    }
}

/// Decodes a JSON request body. `title` is the title of the error.
pub fn read_json<T: DeserializeOwned>(bytes: &[u8], title: &str) -> Result<T, ApiError> {
    serde_json::from_slice(if bytes.is_empty() { b"{}" } else { bytes }).map_err(|e| {
        let detail = format!("the body cannot be read: {e}");
        ApiError::new(StatusCode::BAD_REQUEST, title, detail)
    })
}

impl<T: DeserializeOwned + JsonSchema + Send + 'static> RequestBody for Json<T> {
    fn read(bytes: Bytes, title: &str) -> Result<Self, ApiError> {
        read_json(&bytes, title).map(Json)
    }
    fn describe_request(schemas: &mut Schemas) -> Vec<Content> {
        Self::describe(schemas)
    }
}

/// A JSON response with the status 201.
pub struct Created<T>(pub T);

impl<T: JsonSchema + 'static> Describe for Created<T> {
    fn describe(schemas: &mut Schemas) -> Vec<Content> {
        vec![Content::json(schemas.of::<T>()).with_status(StatusCode::CREATED)]
    }
}

impl<T: Serialize + JsonSchema + Send + 'static> Reply for Created<T> {
    fn into_response(self) -> Response {
        body::json(StatusCode::CREATED, &self.0)
    }
}

/// A response of plain text.
pub struct Text(pub String);

impl Describe for Text {
    fn describe(_: &mut Schemas) -> Vec<Content> {
        vec![Content::other("text/plain")]
    }
}

impl Reply for Text {
    fn into_response(self) -> Response {
        body::with_type(StatusCode::OK, "text/plain", self.0)
    }
}

/// A response that the handler has built itself, because it is a stream or has headers. `D`
/// describes it.
pub struct Prepared<D>(Response, PhantomData<fn() -> D>);

impl<D> From<Response> for Prepared<D> {
    fn from(response: Response) -> Self {
        Prepared(response, PhantomData)
    }
}

impl<D: Describe> Describe for Prepared<D> {
    fn describe(schemas: &mut Schemas) -> Vec<Content> {
        D::describe(schemas)
    }
}

impl<D: Describe> Reply for Prepared<D> {
    fn into_response(self) -> Response {
        self.0
    }
}

/// A request body that the handler decodes itself, because it has errors of its own or checks
/// something else first. `D` describes it.
pub struct Unparsed<D>(pub Bytes, PhantomData<fn() -> D>);

impl<T: DeserializeOwned> Unparsed<Json<T>> {
    /// Decodes the body.
    pub fn parse(&self) -> Result<T, serde_json::Error> {
        serde_json::from_slice(&self.0)
    }
}

impl<D: Describe> RequestBody for Unparsed<D> {
    fn read(bytes: Bytes, _: &str) -> Result<Self, ApiError> {
        Ok(Unparsed(bytes, PhantomData))
    }
    fn describe_request(schemas: &mut Schemas) -> Vec<Content> {
        D::describe(schemas)
    }
}

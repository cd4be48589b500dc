//! What a handler knows about its request.

use crate::base::{
    caller::Caller, consistency::Reading, endpoint::Endpoint, error::ApiError, list::Query,
    origin::OverTls, path::Target, state::ApiState,
};
use http::{header, request::Parts};
use ikada_world::World;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// A request whose caller has the permission of its endpoint.
pub struct Call {
    /// The server.
    pub state: Arc<ApiState>,
    /// Who asks.
    pub caller: Caller,
    /// What the path names.
    pub target: Target,
    /// The query.
    pub query: Query,
    /// The method, URI and headers.
    pub parts: Parts,
    /// The read level, and the revision that the client has.
    pub reading: Reading,
    /// The row of the table.
    pub endpoint: &'static Endpoint,
    pub(crate) awaited: Option<Arc<World>>,
    /// The estimate with which its handler runs, in bytes.
    pub(crate) reserved_bytes: usize,
    /// It is cancelled when nobody waits for the response any more. The router ends only reads
    /// then.
    pub(crate) abandoned: CancellationToken,
}

impl Call {
    /// For an endpoint that watches something, the world at the request's read level. For others,
    /// whatever this node has applied.
    pub fn world(&self) -> Arc<World> {
        self.awaited
            .clone()
            .unwrap_or_else(|| self.state.replicator.world())
    }

    /// A world that has every acknowledged write. The error is a 503 without a quorum.
    pub async fn fresh_world(&self) -> Result<Arc<World>, ApiError> {
        self.state.fresh_world(self.endpoint.error_title).await
    }

    /// A boolean parameter of the query, in any of Go's spellings.
    pub fn flag(&self, name: &str, default: bool) -> Result<bool, ApiError> {
        match self.query.get(name) {
            None | Some("") => Ok(default),
            Some("0" | "f" | "F" | "false" | "FALSE" | "False") => Ok(false),
            Some("1" | "t" | "T" | "true" | "TRUE" | "True") => Ok(true),
            Some(_) => Err(ApiError::bad_request(format!(
                "bad request: unsupported value for query parameter '{name}'"
            ))),
        }
    }

    /// The scheme, host and path of the request, for links. Behind a reverse proxy they follow from
    /// `apiServer.rootUrl`.
    pub fn url(&self) -> String {
        let parts = &self.parts;
        let options = &self.state.options;
        if let Some(root) = &options.root_url {
            let path = parts.uri.path().trim_start_matches('/');
            return format!(
                "{root}/{}",
                path.strip_prefix(options.base_path.trim_matches('/'))
                    .unwrap_or(path)
                    .trim_start_matches('/')
            );
        }
        let scheme = if parts.extensions.get::<OverTls>().is_some() {
            "https"
        } else {
            "http"
        };
        let host = parts
            .headers
            .get(header::HOST)
            .and_then(|h| h.to_str().ok())
            .or_else(|| parts.uri.authority().map(|a| a.as_str()));
        format!("{scheme}://{}{}", host.unwrap_or(""), parts.uri.path())
    }

    /// The path of the endpoint with the kind filled in, as Kuma's errors name it.
    pub fn template(&self) -> String {
        self.endpoint
            .path
            .replace("{kind}", self.target.param("kind"))
    }
}

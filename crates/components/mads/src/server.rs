//! The two HTTP endpoints. Neither has authentication, so each bounds what a request may take.

use crate::{discovery::Discovery, request::DiscoveryRequest};
use bytes::Bytes;
use http::{
    HeaderValue, Method, Request, Response, StatusCode, Uri,
    header::{ALLOW, CONTENT_TYPE},
    request::Parts,
};
use http_body::Body;
use ikada_model::go;
use ikada_request_budget::{Load, SMALL, read_body};
use ikada_world::Replicator;
use percent_encoding::percent_decode_str;
use serde_json::json;
use std::{fmt::Display, sync::Arc, time::Duration};
use tokio::{sync::Semaphore, task::JoinError, time::timeout};
use tokio_util::sync::CancellationToken;

/// The path that Prometheus' `kuma_sd_configs` calls.
pub const MADS_PATH: &str = "/v3/discovery:monitoringassignments";
/// The path for Prometheus' `http_sd_configs`.
pub const HTTP_SD_PATH: &str = "/http_sd";

const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest wait of one request. Prometheus asks for two minutes by default.
const MAX_FETCH_TIMEOUT: Duration = Duration::from_secs(600);
const JSON: &str = "application/json";
const TEXT: &str = "text/plain; charset=utf-8";

/// The settings of a [`Server`].
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The shortest time between two updates for waiting requests.
    pub refresh_interval: Duration,
    /// How long a request without `fetch-timeout` waits for a change.
    pub default_fetch_timeout: Duration,
    /// How many requests may wait at a time. Further ones get their 304 at once, and so fall back
    /// to polling.
    pub waiters: usize,
}

/// Answers the requests of the MADS port.
pub struct Server {
    discovery: Discovery,
    default_fetch_timeout: Duration,
    waiters: Semaphore,
    load: Load,
    stop: CancellationToken,
}

/// An answer in the form of Kuma's API errors.
struct Failure {
    status: StatusCode,
    title: &'static str,
    detail: String,
}

impl Failure {
    fn bad_request(title: &'static str, detail: impl Display) -> Failure {
        Failure {
            status: StatusCode::BAD_REQUEST,
            title,
            detail: detail.to_string(),
        }
    }
}

impl From<JoinError> for Failure {
    fn from(e: JoinError) -> Failure {
        Failure {
            status: StatusCode::INTERNAL_SERVER_ERROR,
            title: "Could not list the targets",
            detail: e.to_string(),
        }
    }
}

impl Server {
    /// Creates a server that costs nothing until it is asked. Waiting requests get a 304 when
    /// `stop` is cancelled.
    pub fn new(
        store: Arc<dyn Replicator>,
        options: Options,
        load: Load,
        stop: CancellationToken,
    ) -> Server {
        let Options {
            refresh_interval,
            default_fetch_timeout,
            waiters,
        } = options;
        Server {
            discovery: Discovery::new(store, refresh_interval),
            default_fetch_timeout,
            waiters: Semaphore::new(waiters),
            load,
            stop,
        }
    }

    /// Answers a request.
    pub async fn handle<B>(&self, request: Request<B>) -> Response<Bytes>
    where
        B: Body<Data = Bytes> + Unpin,
        B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        let (head, body) = request.into_parts();
        let answer = match head.uri.path() {
            MADS_PATH if head.method != Method::POST => Ok(only("POST")),
            MADS_PATH if !has_json(&head) => Ok(response(
                StatusCode::UNSUPPORTED_MEDIA_TYPE,
                TEXT,
                "415: Unsupported Media Type",
            )),
            MADS_PATH => {
                match read_body(&self.load, &head.headers, body, SMALL, BODY_TIMEOUT).await {
                    Ok(body) => self.mads(&head.uri, &body.bytes).await,
                    Err(e) => Err(Failure {
                        status: e.status(),
                        title: "Could not read request body",
                        detail: e.to_string(),
                    }),
                }
            }
            HTTP_SD_PATH if head.method != Method::GET => Ok(only("GET")),
            HTTP_SD_PATH => self.http_sd(&head.uri).await,
            _ => Ok(response(StatusCode::NOT_FOUND, TEXT, "404: Page Not Found")),
        };
        answer.unwrap_or_else(
            |Failure {
                 status,
                 title,
                 detail,
             }| {
                response(
                    status,
                    JSON,
                    json!({
                        "type": "",
                        "status": 0,
                        "title": title,
                        "detail": detail,
                        "details": detail,
                    })
                    .to_string(),
                )
            },
        )
    }

    async fn mads(&self, uri: &Uri, body: &[u8]) -> Result<Response<Bytes>, Failure> {
        let request = DiscoveryRequest::parse(body)
            .map_err(|e| Failure::bad_request("Could not parse request body", e))?;
        let wait = self.fetch_timeout(uri)?;
        let mut list = self.discovery.list(&request.client).await?;
        if list.version == request.version {
            let Some(_waiter) = self.waiters.try_acquire().ok().filter(|_| !wait.is_zero()) else {
                return Ok(not_modified());
            };
            // A waiting request must not keep an outdated list in memory.
            drop(list);
            let next = timeout(
                wait,
                self.discovery.next_list(&request.client, &request.version),
            );
            let Some(Ok(next)) = self.stop.run_until_cancelled(next).await else {
                return Ok(not_modified());
            };
            list = next?;
        }
        // Kuma sends this JSON as plain text too.
        Ok(response(
            StatusCode::OK,
            TEXT,
            list.mads(&request.resource_names),
        ))
    }

    fn fetch_timeout(&self, uri: &Uri) -> Result<Duration, Failure> {
        let given = parameters(uri)
            .into_iter()
            .find(|(name, _)| name == "fetch-timeout")
            .filter(|(_, value)| !value.is_empty());
        let nanos = given.map(|(_, text)| go::parse_duration(&text)).transpose();
        let nanos = nanos.map_err(|e| Failure::bad_request("Could not parse fetch-timeout", e))?;
        Ok(nanos
            .map_or(self.default_fetch_timeout, |nanos| {
                Duration::from_nanos(u64::try_from(nanos).unwrap_or(0))
            })
            .min(MAX_FETCH_TIMEOUT))
    }

    async fn http_sd(&self, uri: &Uri) -> Result<Response<Bytes>, Failure> {
        let mut client = String::new();
        for (name, value) in parameters(uri) {
            // A mistyped name would silently give the default client's targets.
            if name != "client_id" {
                return Err(Failure::bad_request(
                    "Could not parse the query",
                    format!("unknown parameter {name:?}: the only one is client_id"),
                ));
            }
            client = value;
        }
        Ok(response(
            StatusCode::OK,
            JSON,
            self.discovery.list(&client).await?.http_sd(),
        ))
    }
}

fn parameters(uri: &Uri) -> Vec<(String, String)> {
    let decode = |text: &str| {
        percent_decode_str(&text.replace('+', " "))
            .decode_utf8_lossy()
            .into_owned()
    };
    let pairs = uri
        .query()
        .unwrap_or_default()
        .split('&')
        .filter(|pair| !pair.is_empty());
    pairs
        .map(|pair| pair.split_once('=').unwrap_or((pair, "")))
        .map(|(name, value)| (decode(name), decode(value)))
        .collect()
}

fn has_json(head: &Parts) -> bool {
    let media_type = head
        .headers
        .get(CONTENT_TYPE)
        .and_then(|value| value.to_str().ok()?.split(';').next());
    media_type.is_some_and(|media_type| media_type.trim().eq_ignore_ascii_case(JSON))
}

fn response(
    status: StatusCode,
    content_type: &'static str,
    body: impl Into<Bytes>,
) -> Response<Bytes> {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

fn not_modified() -> Response<Bytes> {
    let mut response = Response::new(Bytes::new());
    *response.status_mut() = StatusCode::NOT_MODIFIED;
    response
}

fn only(method: &'static str) -> Response<Bytes> {
    let mut response = response(
        StatusCode::METHOD_NOT_ALLOWED,
        TEXT,
        "405: Method Not Allowed",
    );
    response
        .headers_mut()
        .insert(ALLOW, HeaderValue::from_static(method));
    response
}

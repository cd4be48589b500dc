//! A connection of a zone to one node of its global.

use super::{
    activity::Activity,
    diagnosis,
    socket::{GlobalDialer, GlobalSocket},
    stream::{
        BATCHES, CLUSTER, HEALTH_CHECK, LINEAGE, Messages, OUTGOING, PROBE, RENEWED_TOKEN, Raw,
    },
    tokens,
};
use crate::{
    export::HASH_SUFFIX,
    machine::{End, LinkError, shortened},
    protocol::Protocol,
};
use bytes::Bytes;
use futures::{FutureExt, StreamExt, future::BoxFuture};
use http::{Uri, uri::PathAndQuery};
use hyper_util::rt::TokioIo;
use ikada_config_types::kds::{Dialing, GlobalAddress, UnreadableFile, parse_address};
use ikada_model::JsonExt;
use ikada_request_budget::grpc::Intake;
use ikada_world::World;
use ikada_zone_state::zones::{self, GlobalAccess, Incarnation, Membership, incarnation};
use parking_lot::Mutex;
use std::{fmt, io, net::SocketAddr, sync::Arc, time::Duration};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Code, Request, Response, Status,
    client::Grpc,
    codec::{CompressionEncoding, EncodeBody},
    metadata::MetadataMap,
    transport::{Channel, Endpoint},
};

/// Kuma ends a connection that pings more often than every 15 s.
const PING: Duration = Duration::from_secs(16);
const PONG: Duration = Duration::from_secs(15);
/// How long the test of a `grpc://` address for TLS may be silent.
const TLS_TEST_SILENCE: Duration = Duration::from_secs(2);

/// How to reach the global, from the settings and from what the zone was told when it joined. Files
/// are read again at each call.
pub(super) fn access(dialing: &Dialing, world: &World) -> Result<GlobalAccess, LinkError> {
    let joined = match zones::membership(world) {
        Some(Membership::Joined(access)) => access,
        _ => GlobalAccess::default(),
    };
    Ok(tokens::with_renewed(
        dialing.over(joined, ikada_fs::read_text)?,
        world,
    ))
}

impl From<UnreadableFile> for LinkError {
    fn from(e: UnreadableFile) -> Self {
        LinkError(e.to_string())
    }
}

/// Explains a connection that ended before the first response. For a `grpc://` address it tries a
/// TLS handshake, and sends nothing over it.
async fn closed_early(address: &str, detail: &str) -> LinkError {
    if let Ok(plain) = parse_address(address)
        && !plain.is_secure
    {
        let dialer = GlobalDialer {
            address: &GlobalAddress {
                is_secure: true,
                ..plain
            },
            access: &GlobalAccess {
                skip_verify: true,
                ..GlobalAccess::default()
            },
            limit: TLS_TEST_SILENCE,
        };
        if dialer.open_directly().await.is_ok() {
            return diagnosis::NEEDS_TLS.into();
        }
    }
    diagnosis::of_early_close(&shortened(detail))
}

fn metadata(
    end: &End,
    incarnation: Option<Incarnation>,
    token: &str,
) -> Result<MetadataMap, LinkError> {
    let lineage = end.lineage.join(",");
    let bearer = format!("Bearer {token}");
    let version = end.introduction.version["version"].text();
    let own = [
        ("client-id", end.zone.as_str()),
        ("kds-version", "v3"),
        ("version", version),
        (CLUSTER, &end.cluster),
        (LINEAGE, &lineage),
    ];
    let features = ["zone-ping-health", HASH_SUFFIX].map(|feature| ("features", feature));
    let mut all = MetadataMap::new();
    if let Some(value) = incarnation.and_then(|incarnation| incarnation.header().parse().ok()) {
        all.insert(incarnation::HEADER, value);
    }
    for (name, value) in own
        .into_iter()
        .chain(features)
        .chain((!token.is_empty()).then_some(("authorization", bearer.as_str())))
    {
        all.append(
            name,
            value
                .parse()
                .map_err(|_| "the token must be one line of text")?,
        );
    }
    Ok(all)
}

#[derive(Clone)]
pub(super) struct Connection {
    channel: Channel,
    grpc: Grpc<Channel>,
    /// The token in it changes when it is renewed.
    metadata: Arc<Mutex<MetadataMap>>,
    /// What the global has announced in its health check.
    pub incarnation: Option<Incarnation>,
    pub address: Arc<str>,
    /// The socket to which `address` has led. Through a proxy it is unknown.
    pub peer: Option<SocketAddr>,
    /// The global has shown a certificate that the zone trusts.
    pub is_verified: bool,
    pub activity: Activity,
}

/// By the features of the global. A proxy on the way may have joined them with commas.
fn common_protocol(headers: &tonic::metadata::MetadataMap) -> Protocol {
    let mut features = headers
        .get_all("features")
        .into_iter()
        .filter_map(|line| line.to_str().ok())
        .flat_map(|line| line.split(','));
    if features.any(|feature| feature.trim() == BATCHES) {
        Protocol::Ikada
    } else {
        Protocol::Kuma
    }
}

impl Connection {
    /// Each step fails when it has been silent for `silence_limit`.
    pub async fn open(
        address: &str,
        access: &GlobalAccess,
        end: &End,
        own: Option<Incarnation>,
        silence_limit: Duration,
    ) -> Result<Connection, LinkError> {
        let parsed = parse_address(address).map_err(|e| LinkError(e.to_string()))?;
        let dialer = GlobalDialer {
            address: &parsed,
            access,
            limit: silence_limit,
        };
        let GlobalSocket {
            stream,
            peer,
            activity,
        } = dialer.open().await?;

        let GlobalAddress {
            is_secure,
            host,
            port,
        } = parsed;
        let failed = |e: &dyn fmt::Display| LinkError(format!("cannot connect: {e}"));
        let mut socket = Some(stream);
        // The library must not connect again by itself: the next connection may be to another
        // address.
        let once = tower::service_fn(move |_: Uri| {
            std::future::ready(
                socket
                    .take()
                    .map(TokioIo::new)
                    .ok_or_else(|| io::Error::other("closed")),
            )
        });
        let origin = format!(
            "{}://{host}:{port}",
            if is_secure { "https" } else { "http" }
        )
        .parse::<Uri>()
        .map_err(|e| failed(&e))?;
        let endpoint = Endpoint::from_shared(format!("http://{host}:{port}"))
            .map_err(|e| failed(&e))?
            .origin(origin);
        let channel = endpoint
            .http2_keep_alive_interval(PING)
            .keep_alive_timeout(PONG)
            .connect_with_connector(once)
            .await;
        let channel = match channel {
            Ok(channel) => channel,
            Err(error) => return Err(closed_early(address, &error.to_string()).await),
        };
        let gzip = CompressionEncoding::Gzip;
        let grpc = Grpc::new(channel.clone())
            .send_compressed(gzip)
            .accept_compressed(gzip)
            .max_decoding_message_size(end.max_message);
        let metadata = Arc::new(Mutex::new(metadata(end, own, &access.token)?));
        Ok(Connection {
            channel,
            grpc,
            metadata,
            incarnation: None,
            address: address.into(),
            peer,
            is_verified: is_secure && !access.skip_verify,
            activity,
        })
    }

    /// Adds what the address itself suggests about a failure.
    pub fn hinted(address: &str, error: LinkError) -> LinkError {
        match parse_address(address) {
            Ok(GlobalAddress { port, .. }) => diagnosis::with_port_hint(error, port),
            Err(_) => error,
        }
    }

    /// Explains why the first call on this connection failed.
    pub async fn explain(&self, status: Status) -> LinkError {
        if std::error::Error::source(&status).is_some() {
            return closed_early(&self.address, status.message()).await;
        }
        let metadata = self.metadata.lock().clone();
        let zone = metadata
            .get("client-id")
            .and_then(|zone| zone.to_str().ok())
            .unwrap_or_default();
        match status.code() {
            Code::Unauthenticated => {
                LinkError(tokens::with_advice(&shortened(status.message()), zone))
            }
            _ => status.into(),
        }
    }

    /// A unary call without a request body.
    pub async fn call(mut self, path: &'static str) -> Result<Response<Bytes>, Status> {
        let request = self.request(Bytes::new()).await?;
        self.grpc
            .unary(request, PathAndQuery::from_static(path), Raw)
            .await
    }

    async fn request<T>(&mut self, message: T) -> Result<Request<T>, Status> {
        self.grpc
            .ready()
            .await
            .map_err(|e| Status::from_error(e.into()))?;
        Ok(Request::from_parts(
            self.metadata.lock().clone(),
            Default::default(),
            message,
        ))
    }

    /// What the global speaks, and its answer.
    pub async fn check_health(&mut self) -> Result<(Protocol, Bytes), Status> {
        match self.clone().call(HEALTH_CHECK).await {
            Ok(answer) => {
                self.incarnation = answer
                    .metadata()
                    .get(incarnation::HEADER)
                    .and_then(|value| Incarnation::from_header(value.as_bytes()));
                Ok((common_protocol(answer.metadata()), answer.into_inner()))
            }
            // Kuma makes the Zone when a stream opens, and may not take a health check before.
            Err(status) if matches!(status.code(), Code::Unimplemented | Code::NotFound) => {
                Ok((Protocol::Kuma, Bytes::new()))
            }
            Err(status) => Err(status),
        }
    }

    /// Asks the global for a renewed token.
    pub async fn renew_token(mut self) -> Result<String, LinkError> {
        let mut request = self.request(Bytes::new()).await?;
        request.metadata_mut().insert(
            RENEWED_TOKEN,
            tonic::metadata::MetadataValue::from_static("wanted"),
        );
        let answer = self
            .grpc
            .unary(request, PathAndQuery::from_static(PROBE), Raw)
            .await?;
        let token = answer
            .metadata()
            .get(RENEWED_TOKEN)
            .and_then(|token| token.to_str().ok());
        Ok(token
            .ok_or("this node of the global runs a version that renews no tokens")?
            .to_owned())
    }

    /// Sends this token in all further calls.
    pub fn use_token(&self, token: &str) {
        if let Ok(value) = format!("Bearer {token}").parse() {
            self.metadata.lock().insert("authorization", value);
        }
    }

    /// Where to put messages, and the call that sends them.
    pub fn stream(
        &self,
        path: &'static str,
        intake: Intake,
    ) -> (
        mpsc::Sender<Bytes>,
        BoxFuture<'static, Result<Messages, Status>>,
    ) {
        let (tx, messages) = mpsc::channel(OUTGOING);
        let channel = self.channel.clone();
        let body = EncodeBody::new_client(
            Raw,
            ReceiverStream::new(messages).map(Ok),
            Some(CompressionEncoding::Gzip),
            None,
        );
        // The call is made without tonic's client, which would decompress and buffer the responses
        // outside the memory budget.
        let mut request = http::Request::new(tonic::body::Body::new(body));
        *request.method_mut() = http::Method::POST;
        *request.uri_mut() = Uri::from_static(path);
        *request.version_mut() = http::Version::HTTP_2;
        *request.headers_mut() = self.metadata.lock().clone().into_headers();
        for (name, value) in [
            ("te", "trailers"),
            ("content-type", "application/grpc"),
            ("grpc-encoding", "gzip"),
            ("grpc-accept-encoding", "gzip"),
        ] {
            request
                .headers_mut()
                .insert(name, http::HeaderValue::from_static(value));
        }
        let opened = async move {
            let response = tower::ServiceExt::oneshot(channel, request)
                .await
                .map_err(|e| Status::from_error(e.into()))?;
            Ok(intake.response(response)?.into_body())
        };
        (tx, opened.boxed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_global_is_spoken_to_in_what_both_know() {
        let with = |features: &[&str]| {
            let mut headers = tonic::metadata::MetadataMap::new();
            for feature in features {
                headers.append("features", feature.parse().unwrap());
            }
            common_protocol(&headers)
        };
        assert_eq!(with(&["ikada-batches-2", "ikada-batches"]), Protocol::Ikada);
        assert_eq!(with(&["ikada-batches-2, ikada-batches"]), Protocol::Ikada);
        assert_eq!(with(&["ikada-batches-2"]), Protocol::Kuma);
    }
}

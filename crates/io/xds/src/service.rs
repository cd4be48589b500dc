//! The gRPC service.

use crate::{
    grpc::{ResponseBody, pipe},
    machine::Variant,
    options::Options,
    source::Source,
    stream::{Incoming, run},
};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response, header};
use http_body::Body;
use ikada_request_budget::grpc::{Intake, Messages};
use std::{
    future::{Ready, ready},
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll},
};
use tonic::{Status, codegen::Service, server::NamedService};

/// Request extension with the peer's address, for connections that tonic's own transport did not
/// accept.
#[derive(Debug, Clone, Copy)]
pub struct PeerAddr(pub SocketAddr);

/// Request extension with the revision of the source that the client says it has.
#[derive(Debug, Clone, Copy)]
pub struct PeerRevision(pub u64);

/// Request extension with the stage that the client says it is in. Only the source interprets it.
#[derive(Debug, Clone)]
pub struct PeerStage(pub String);

/// The service over a source: a tower service of `http::Request`s, for tonic's router or for
/// routing by hand (path [`PATH`]`/…`). Cheap to clone. Needs a tokio runtime: one task per stream.
#[derive(Debug)]
pub struct Ads<S>(Arc<Inner<S>>);

/// Path of the service; the method follows after a slash.
pub const PATH: &str = "/envoy.service.discovery.v3.AggregatedDiscoveryService";

#[derive(Debug)]
struct Inner<S> {
    source: Arc<S>,
    options: Arc<Options>,
    intake: Intake,
    streams: AtomicU64,
}

impl<S> Clone for Ads<S> {
    fn clone(&self) -> Self {
        Ads(self.0.clone())
    }
}

/// The service over a source.
pub fn service<S: Source>(source: Arc<S>, options: Options) -> Ads<S> {
    let intake = Intake::new(options.load.clone(), options.max_request_bytes).within_budget();
    Ads(Arc::new(Inner {
        source,
        options: Arc::new(options),
        intake,
        streams: AtomicU64::new(0),
    }))
}

impl<S> NamedService for Ads<S> {
    const NAME: &'static str = "envoy.service.discovery.v3.AggregatedDiscoveryService";
}

impl<S: Source> Ads<S> {
    fn start<B>(&self, variant: Variant, request: Request<Messages<B>>) -> ResponseBody
    where
        B: Body<Data = Bytes> + Unpin + Send + 'static,
        B::Error: Into<tonic::codegen::StdError>,
    {
        let id = self.0.streams.fetch_add(1, Ordering::Relaxed) + 1;
        let (mut parts, requests) = request.into_parts();
        let peer = parts.extensions.get::<PeerAddr>().map(|p| p.0);
        let incoming = Incoming {
            id,
            variant,
            requests,
            credential: credential(&parts.headers),
            peer,
            revision: parts.extensions.get::<PeerRevision>().map(|r| r.0),
            stage: parts.extensions.remove::<PeerStage>().map(|stage| stage.0),
            permit: parts.extensions.remove::<crate::StreamPermit>(),
        };
        self.0.options.counts(variant).started();
        let (responses, body) = pipe();
        tokio::spawn(run(
            self.0.source.clone(),
            self.0.options.clone(),
            incoming,
            responses,
        ));
        body
    }
}

fn credential(headers: &HeaderMap) -> Result<Option<String>, Status> {
    let mut values = headers.get_all(header::AUTHORIZATION).iter();
    let Some(one) = values.next() else {
        return Ok(None);
    };
    let more = values.count();
    if more > 0 {
        return Err(Status::unauthenticated(format!(
            "authentication failed: request must have exactly 1 \"authorization\" header, got {}",
            more + 1
        )));
    }
    match one.to_str() {
        Ok(text) => Ok(Some(text.to_owned())),
        Err(_) => Err(Status::unauthenticated(
            "authentication failed: the \"authorization\" header is not text",
        )),
    }
}

impl<S: Source, B> Service<Request<B>> for Ads<S>
where
    B: Body<Data = Bytes> + Unpin + Send + 'static,
    B::Error: Into<tonic::codegen::StdError>,
{
    type Response = Response<ResponseBody>;
    type Error = !;
    type Future = Ready<Result<Self::Response, !>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let mut response = match self.0.intake.accept(request) {
            Ok(request) => Response::new(
                match request.uri().path().strip_prefix(PATH).unwrap_or_default() {
                    "/DeltaAggregatedResources" => self.start(Variant::Delta, request),
                    "/StreamAggregatedResources" => self.start(Variant::StateOfTheWorld, request),
                    _ => ResponseBody::ended(Status::unimplemented("no such method")),
                },
            ),
            Err(rejection) => {
                let mut response = Response::new(ResponseBody::ended(rejection.status));
                *response.status_mut() = rejection.http_status;
                response
            }
        };
        response.headers_mut().insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("application/grpc"),
        );
        for name in [
            ikada_first_use::HEADER,
            ikada_first_use::catalogue::HEADER,
            ikada_first_use::listed::HEADER,
        ] {
            response
                .headers_mut()
                .insert(name, HeaderValue::from_static("1"));
        }
        ready(Ok(response))
    }
}

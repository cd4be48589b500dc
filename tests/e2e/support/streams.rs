//! ADS clients without an Envoy: many streams over few TLS connections.

use anyhow::{Context, Result};
use envoy_types::pb::{
    envoy::{
        config::{cluster::v3::Cluster, core::v3::Node},
        service::discovery::v3::{
            DeltaDiscoveryRequest, DeltaDiscoveryResponse,
            aggregated_discovery_service_client::AggregatedDiscoveryServiceClient,
        },
    },
    google::protobuf::{Struct, Value as Pb, value::Kind},
};
use hyper_util::rt::TokioIo;
use ikada_harness::init;
use ikada_message::message;
use prost::Message;
use rustls::{
    DigitallySignedStruct, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    pki_types::{CertificateDer, ServerName, UnixTime},
};
use serde_json::Value;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{net::TcpStream, sync::mpsc};
use tokio_rustls::client::TlsStream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Request, Status, Streaming,
    transport::{Channel, Endpoint},
};

/// Takes any server certificate.
#[derive(Debug)]
struct AnyServer;

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }
    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }
    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }
    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![
            SignatureScheme::ECDSA_NISTP256_SHA256,
            SignatureScheme::RSA_PSS_SHA256,
            SignatureScheme::RSA_PKCS1_SHA256,
        ]
    }
}

/// A TLS connection to a port of this machine, with HTTP/2 (`h2`) or HTTP/1.1 (`http/1.1`) agreed
/// on and nothing said yet.
pub async fn tls(port: u16, protocol: &str) -> Result<TlsStream<TcpStream>> {
    init();
    let mut config = rustls::ClientConfig::builder_with_provider(
        rustls::crypto::aws_lc_rs::default_provider().into(),
    )
    .with_safe_default_protocol_versions()
    .unwrap()
    .dangerous()
    .with_custom_certificate_verifier(Arc::new(AnyServer))
    .with_no_client_auth();
    config.alpn_protocols = vec![protocol.as_bytes().to_vec()];
    let tcp = TcpStream::connect(("127.0.0.1", port)).await?;
    Ok(tokio_rustls::TlsConnector::from(Arc::new(config))
        .connect("localhost".try_into()?, tcp)
        .await?)
}

/// One connection for many streams.
pub async fn connect(port: u16) -> Result<Channel> {
    let connector = tower::service_fn(move |_| async move {
        tls(port, "h2")
            .await
            .map(TokioIo::new)
            .map_err(std::io::Error::other)
    });
    Endpoint::from_static("http://localhost")
        .connect_with_connector(connector)
        .await
        .context("connection to the DP server")
}

/// An open stream. Dropping it ends it.
pub struct AdsStream {
    requests: mpsc::Sender<DeltaDiscoveryRequest>,
    responses: Streaming<DeltaDiscoveryResponse>,
}

impl AdsStream {
    /// Opens a delta stream for a dataplane that it brings along, and asks for clusters.
    pub async fn open(
        channel: &Channel,
        dataplane: &Value,
        token: Option<&str>,
    ) -> Result<AdsStream, Status> {
        let text = |t: &str| {
            message!(Pb {
                kind: Some(Kind::StringValue(t.to_owned())),
            })
        };
        let fields = [
            ("dataplane.type".to_owned(), text("dataplane")),
            (
                "dataplane.resource".to_owned(),
                text(&dataplane.to_string()),
            ),
        ];
        let part = |k: &str| dataplane.get(k).and_then(Value::as_str).unwrap_or("");
        let node = message!(Node {
            id: format!("{}.{}", part("mesh"), part("name")),
            metadata: Some(message!(Struct {
                fields: fields.into(),
            })),
        });
        let (requests, rx) = mpsc::channel(4);
        let first = message!(DeltaDiscoveryRequest {
            node: Some(node),
            type_url: "type.googleapis.com/envoy.config.cluster.v3.Cluster".to_owned(),
            resource_names_subscribe: vec!["*".to_owned()],
        });
        requests
            .send(first)
            .await
            .map_err(|_| Status::cancelled("closed"))?;
        let mut request = Request::new(ReceiverStream::new(rx));
        if let Some(token) = token {
            let value = token
                .parse()
                .map_err(|_| Status::invalid_argument("the token is not text"))?;
            request.metadata_mut().insert("authorization", value);
        }
        let responses = AggregatedDiscoveryServiceClient::new(channel.clone())
            .delta_aggregated_resources(request)
            .await?
            .into_inner();
        Ok(AdsStream {
            requests,
            responses,
        })
    }
    /// The next response, acknowledged. `None` when the server ended the stream without a status.
    pub async fn next(&mut self) -> Result<Option<DeltaDiscoveryResponse>, Status> {
        let response = self.responses.message().await?;
        if let Some(r) = &response {
            let ack = message!(DeltaDiscoveryRequest {
                type_url: r.type_url.clone(),
                response_nonce: r.nonce.clone(),
            });
            self.requests.send(ack).await.ok();
        }
        Ok(response)
    }
}

/// Types that a proxy asks for, in the order in which Envoy does.
const TYPES: [&str; 4] = [
    "type.googleapis.com/envoy.config.cluster.v3.Cluster",
    "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment",
    "type.googleapis.com/envoy.config.listener.v3.Listener",
    "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.Secret",
];

/// A proxy without an Envoy: it asks for what Envoy asks for, keeps what it gets, and says what it
/// has when it connects again.
pub struct Proxy {
    node: Node,
    /// Secrets that its listeners and clusters refer to.
    secrets: Vec<String>,
    /// Version by name, by type in the order of asking.
    pub has: [BTreeMap<String, String>; 4],
}

/// What a proxy was sent.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Received {
    /// Names of resources, by type.
    pub resources: [Vec<String>; 4],
    /// Names of resources that were removed.
    pub removed: usize,
    /// Bytes of the responses.
    pub bytes: usize,
}

impl Received {
    /// Number of resources.
    pub fn len(&self) -> usize {
        self.resources.iter().map(Vec::len).sum()
    }
    /// With what came later.
    pub fn add(&mut self, more: Received) {
        self.resources
            .iter_mut()
            .zip(more.resources)
            .for_each(|(all, new)| all.extend(new));
        self.removed += more.removed;
        self.bytes += more.bytes;
    }
    /// Nothing was sent.
    pub fn is_empty(&self) -> bool {
        self.len() + self.removed == 0
    }
}

impl Proxy {
    /// One that has nothing yet. `metadata` is beside what tells the dataplane.
    pub fn new(dataplane: &Value, metadata: &[(&str, &str)], secrets: &[&str]) -> Proxy {
        let text = |t: &str| {
            message!(Pb {
                kind: Some(Kind::StringValue(t.to_owned())),
            })
        };
        let mut fields = vec![
            ("dataplane.type".to_owned(), text("dataplane")),
            (
                "dataplane.resource".to_owned(),
                text(&dataplane.to_string()),
            ),
        ];
        fields.extend(metadata.iter().map(|(k, v)| ((*k).to_owned(), text(v))));
        let part = |k: &str| dataplane.get(k).and_then(Value::as_str).unwrap_or("");
        let metadata = Some(message!(Struct {
            fields: fields.into_iter().collect(),
        }));
        let node = message!(Node {
            id: format!("{}.{}", part("mesh"), part("name")),
            metadata,
        });
        Proxy {
            node,
            secrets: secrets.iter().map(|s| (*s).to_owned()).collect(),
            has: Default::default(),
        }
    }

    fn endpoints(&self) -> Vec<String> {
        self.has[1].keys().cloned().collect()
    }

    /// Connects and takes all that it is sent, until `quiet` has passed without anything. The
    /// stream stays open with the result.
    pub async fn connect(
        &mut self,
        channel: &Channel,
        quiet: Duration,
    ) -> Result<(Received, Connected), Status> {
        let (requests, rx) = mpsc::channel(64);
        let resumes = self.has.iter().any(|t| !t.is_empty());
        for (at, url) in TYPES.iter().enumerate() {
            let subscribe = match at {
                1 if !resumes => continue,
                1 => self.endpoints(),
                3 => self.secrets.clone(),
                _ => vec![],
            };
            let request = message!(DeltaDiscoveryRequest {
                node: (at == 0).then_some(self.node.clone()),
                type_url: (*url).to_owned(),
                resource_names_subscribe: subscribe,
                initial_resource_versions: self.has[at].clone().into_iter().collect(),
            });
            requests
                .send(request)
                .await
                .map_err(|_| Status::cancelled("closed"))?;
        }
        let request = Request::new(ReceiverStream::new(rx));
        let responses = AggregatedDiscoveryServiceClient::new(channel.clone())
            .delta_aggregated_resources(request)
            .await?
            .into_inner();
        let mut connected = Connected {
            requests,
            responses,
        };
        let received = self.take(&mut connected, quiet).await?;
        Ok((received, connected))
    }

    /// Takes what comes on an open stream, until `quiet` has passed without anything.
    pub async fn take(
        &mut self,
        stream: &mut Connected,
        quiet: Duration,
    ) -> Result<Received, Status> {
        let mut received = Received::default();
        while let Ok(response) = tokio::time::timeout(quiet, stream.responses.message()).await {
            let Some(r) = response? else {
                return Err(Status::cancelled("ended by the server"));
            };
            let at = TYPES
                .iter()
                .position(|t| *t == r.type_url)
                .ok_or_else(|| Status::internal(format!("not asked for: {}", r.type_url)))?;
            received.bytes += r.encoded_len();
            received.removed += r.removed_resources.len();
            let mut subscribe = Vec::new();
            for name in &r.removed_resources {
                self.has[at].remove(name);
            }
            for resource in r.resources {
                if at == 0 {
                    let body = resource.resource.map(|a| a.value).unwrap_or_default();
                    let cluster = Cluster::decode(body.as_slice())
                        .map_err(|e| Status::internal(e.to_string()))?;
                    if cluster.eds_cluster_config.is_some()
                        && !self.has[1].contains_key(&resource.name)
                    {
                        subscribe.push(resource.name.clone());
                    }
                }
                received.resources[at].push(resource.name.clone());
                self.has[at].insert(resource.name, resource.version);
            }
            let ack = message!(DeltaDiscoveryRequest {
                type_url: r.type_url,
                response_nonce: r.nonce,
            });
            stream.requests.send(ack).await.ok();
            if !subscribe.is_empty() {
                let more = message!(DeltaDiscoveryRequest {
                    type_url: TYPES[1].to_owned(),
                    resource_names_subscribe: subscribe,
                });
                stream.requests.send(more).await.ok();
            }
        }
        Ok(received)
    }
}

/// An open stream of a [`Proxy`].
pub struct Connected {
    requests: mpsc::Sender<DeltaDiscoveryRequest>,
    responses: Streaming<DeltaDiscoveryResponse>,
}

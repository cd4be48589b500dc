//! The clusters of a MeshGateway's `directBackends`. Their endpoints are resources of their own, so
//! that a new endpoint closes no connection to the others.

use super::{
    certificates::{self, CertificateError, MOST_CHECKED, STEPS_OF_CHECK},
    client_cas,
};
use crate::{
    CredentialsFlaw, Read, clusters,
    context::{Generated, type_urls},
    destination::{
        endpoints::lb_endpoint,
        external::{Caller, credentials::Credentials, tls},
    },
    memo::{ByPtr, Remembered},
    view::{MeshView, ProxyView},
    wire::{
        naming::gateway_cluster,
        proto::{string_struct, u32v},
        resources::{ClusterItem, Protocol, ProxyPart, encoded},
    },
};
use envoy_types::pb::envoy::config::{
    cluster::v3::cluster::DiscoveryType,
    core::v3::{Locality, TransportSocket},
    endpoint::v3::{ClusterLoadAssignment, LbEndpoint, LocalityLbEndpoints},
};
use ikada_message::message;
use ikada_model::{
    BackendRef, Kind, Resource, Tags,
    kinds::{
        mesh_external_service::{SanMatch, SanMatchType, Tls, Verification, VerificationMode},
        mesh_gateway::{self, BackendTls, DataSource, DirectBackend, MeshGateway},
    },
    labels::TAG_SERVICE,
};
use ikada_pki::PemPair;
use ikada_policy::{
    budget,
    gateway::{Listener, direct_backend},
};
use ikada_world::World;
use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

/// The key in the metadata of these clusters. Its field `flaw` says why one has no endpoints.
pub const DIRECT_BACKEND_METADATA: &str = "ikada.direct_backend";

/// Why a backend that needs TLS is not called.
#[derive(Debug, thiserror::Error)]
enum TlsError {
    #[error("None of the backend's tls.caCertificateRefs is usable")]
    NoCa,
    #[error("The gateway's backendClientCertificate is unusable")]
    NoClientCertificate,
    #[error(transparent)]
    SystemCas(#[from] tls::NoSystemCas),
}

/// A direct backend, as one listener calls it.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Direct {
    spec: Arc<DirectBackend>,
    client_certificate: Option<Arc<DataSource>>,
    /// The listener passes the client's own TLS through.
    is_passthrough: bool,
}

impl Direct {
    pub(super) fn of(
        listener: &Listener<'_>,
        route: &Resource,
        reference: &BackendRef,
    ) -> Option<Direct> {
        Some(Direct {
            spec: direct_backend(listener.gateway, route, reference)?.clone(),
            client_certificate: listener.gateway.backend_client_certificate().cloned(),
            is_passthrough: listener.spec.protocol == mesh_gateway::Protocol::Tls
                && !listener.spec.terminates_tls(),
        })
    }

    fn tls(&self) -> Option<&BackendTls> {
        self.spec.tls.as_ref().filter(|_| !self.is_passthrough)
    }

    /// The tags by which policies select it.
    pub(super) fn tags(&self) -> Tags {
        Tags::from([(TAG_SERVICE.to_owned(), self.spec.service())])
    }

    /// The name differs with and without TLS, and from that of the same service in the mesh. So no
    /// cluster gets endpoints that were meant for another transport.
    pub(super) fn cluster_name(&self, listener: &Listener<'_>) -> String {
        let mut tags = self.tags();
        let DirectBackend { name, port, .. } = &*self.spec;
        let variant = format!("{name}:{port}:{}", self.tls().is_some());
        tags.insert(DIRECT_BACKEND_METADATA.to_owned(), variant);
        gateway_cluster(&tags, &listener.tags)
    }

    pub(super) fn protocol(&self, is_http: bool) -> Protocol {
        match (is_http, self.spec.http2) {
            (false, _) => Protocol::Tcp,
            (true, false) => Protocol::Http,
            (true, true) => Protocol::Http2,
        }
    }

    /// Without its certificates the cluster is static and empty, so that its calls fail. An EDS
    /// cluster could keep its earlier endpoints.
    pub(super) fn cluster(&self, proxy: &ProxyView<'_>, name: &str) -> ClusterItem {
        let mut notes = Tags::new();
        let mut item = match self.tls().map(|conf| self.socket(proxy, conf)).transpose() {
            Ok(socket) => {
                let mut item = clusters::eds(name);
                item.cluster.transport_socket = socket;
                item
            }
            Err(flaw) => {
                notes.insert("flaw".to_owned(), flaw.to_string());
                let mut item = ClusterItem::new(name, DiscoveryType::Static, ProxyPart::System);
                item.cluster.load_assignment = Some(assignment(name, &BTreeMap::new()));
                item
            }
        };
        let metadata = item.cluster.metadata.get_or_insert_default();
        metadata
            .filter_metadata
            .insert(DIRECT_BACKEND_METADATA.to_owned(), string_struct(&notes));
        item
    }

    pub(super) fn endpoints(&self, name: &str) -> Generated {
        let weights = addresses(&self.spec.endpoints).map(|address| (address, 1));
        encoded(
            type_urls::ENDPOINT,
            name,
            &assignment(name, &weights.collect()),
        )
    }

    fn socket(
        &self,
        proxy: &ProxyView<'_>,
        conf: &BackendTls,
    ) -> Result<TransportSocket, TlsError> {
        let mut credentials = Credentials::default();
        if !conf.system_ca_certificates {
            let bundle = client_cas::bundle(proxy, &conf.ca_certificate_refs);
            credentials.ca = Some(bundle.ok_or(TlsError::NoCa)?);
        }
        if let Some(source) = &self.client_certificate {
            let pair = client_certificate(proxy, source);
            credentials.client = Some(pair.ok_or(TlsError::NoClientCertificate)?);
        }
        let names = conf.subject_alt_names.iter().map(|name| SanMatch {
            kind: SanMatchType::Exact,
            value: name.clone(),
        });
        let settings = Tls {
            verification: Some(Verification {
                mode: VerificationMode::Secured,
                subject_alt_names: Some(names.collect()),
                ..Verification::default()
            }),
            ..Tls::default()
        };
        // Envoy offers the cluster's version of HTTP by ALPN.
        Ok(tls::upstream(
            &Caller::of(proxy),
            tls::Style::Egress,
            &conf.hostname,
            &settings,
            &credentials,
        )?)
    }
}

/// The addresses without any IPv6 scope, which Envoy does not get.
pub(super) fn addresses(written: &[String]) -> impl Iterator<Item = SocketAddr> {
    let all = written
        .iter()
        .filter_map(|text| text.parse::<SocketAddr>().ok());
    all.map(|address| SocketAddr::new(address.ip(), address.port()))
}

pub(super) fn assignment(name: &str, weights: &BTreeMap<SocketAddr, u32>) -> ClusterLoadAssignment {
    let no_tags = Tags::new();
    let endpoints = weights.iter().map(|(address, weight)| {
        let ip = address.ip().to_string();
        message!(LbEndpoint {
            load_balancing_weight: u32v(*weight),
            ..lb_endpoint((&ip, address.port().into()), &no_tags, &no_tags, 1)
        })
    });
    // Under a MeshLoadBalancingStrategy, a locality without a weight may get no calls.
    let locality = message!(LocalityLbEndpoints {
        locality: Some(Locality::default()),
        load_balancing_weight: u32v(1),
        lb_endpoints: endpoints.collect(),
    });
    message!(ClusterLoadAssignment {
        cluster_name: name.to_owned(),
        endpoints: vec![locality],
    })
}

/// All backends of a gateway share the check of its key.
#[derive(PartialEq, Eq, Hash)]
struct ClientCertificateKey {
    mesh: String,
    source: ByPtr<DataSource>,
}

impl Remembered for ClientCertificateKey {
    type Value = Option<PemPair>;
    const NAME: &'static str = "gateway_client_certificates";
    fn weight(&self, pair: &Option<PemPair>) -> usize {
        pair.as_ref()
            .map_or(0, |pair| pair.cert_pem.len() + pair.key_pem.len())
    }
}

fn client_certificate(mesh_view: &MeshView<'_>, source: &Arc<DataSource>) -> Option<PemPair> {
    let key = ClientCertificateKey {
        mesh: mesh_view.mesh_name.to_owned(),
        source: ByPtr(source.clone()),
    };
    let found = mesh_view.remembered(key, |mesh_view| {
        budget::for_kind(Kind::MeshGateway, || budget::steps(STEPS_OF_CHECK));
        let loaded = certificates::load(source, |name| {
            mesh_view.world.reader.read(Read::Secret(name.into()));
            mesh_view
                .world
                .find(Kind::Secret, mesh_view.mesh_name, name)
        });
        Ok(loaded.ok().map(|(_, pair)| pair))
    });
    found.ok().flatten()
}

/// Why a MeshGateway cannot use a certificate that it names for its direct backends.
pub fn backend_tls_flaw(world: &World, gateway: &Resource) -> Option<CredentialsFlaw> {
    let spec = gateway.view::<MeshGateway>()?;
    let find_secret = |name: &str| world.find(Kind::Secret, gateway.mesh(), name);
    let flaw = |field: &str, error: CertificateError| CredentialsFlaw {
        why: format!("conf.{field}: {error}"),
        lacks_secret: matches!(error, CertificateError::MissingSecret { .. }),
        needs_stapling: false,
    };
    if let Some(source) = spec.backend_client_certificate()
        && let Err(error) = certificates::load(source, find_secret)
    {
        return Some(flaw("backendClientCertificate", error));
    }
    let backends = spec.direct_backends().iter().enumerate();
    let sources = backends.flat_map(|(at, backend)| {
        let all = backend
            .tls
            .iter()
            .flat_map(|conf| &conf.ca_certificate_refs);
        all.enumerate().map(move |(i, source)| (at, i, source))
    });
    sources.take(MOST_CHECKED).find_map(|(at, i, source)| {
        let error = client_cas::load(source, find_secret).err()?;
        let field = format!("directBackends[{at}].tls.caCertificateRefs[{i}]");
        Some(flaw(&field, error))
    })
}

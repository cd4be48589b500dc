//! A call to explain, and why there may be no answer.

use crate::Request;
use ikada_envoy::GenerateError;
use ikada_model::{Dataplane, Kind, Resource};
use ikada_traffic::{DESTINATION_KINDS, Destination, ServiceReference};
use ikada_world::World;
use std::net::{IpAddr, SocketAddr};

/// A call to explain.
#[derive(Clone, Debug, Default)]
pub struct Question {
    /// The mesh of the client.
    pub mesh: String,
    /// The name of a Dataplane, or of a service or workload whose first healthy Dataplane is taken.
    /// An IP address that names none of those is a client without a sidecar.
    pub client: String,
    /// On a global, the zone in which to look for the client. Any zone will do if it is empty.
    pub zone: String,
    /// The name of the destination, or its address and port. [`CallExplainer::resolve`] accepts
    /// all forms of a reference.
    pub service: String,
    /// The zone of the destination, if it is a MeshService. Any zone will do if it is empty.
    pub service_zone: String,
    /// Which of the services with that name is meant. It takes the place of `service_zone`.
    pub reference: Option<ServiceReference>,
    /// One of the destination's ports.
    pub port: Option<u32>,
    /// The request, for HTTP services.
    pub request: Request,
    /// The request's path is only a default. If a gateway does not route it to the service, the
    /// path of a route that leads there is taken.
    pub any_path: bool,
    /// The port of one listener of the client.
    pub listener: Option<u32>,
}

impl Question {
    /// Asks about the calls of a stored Dataplane to exactly this destination, on any path.
    pub fn to(client: &Resource, destination: &Destination) -> Question {
        Question {
            mesh: client.mesh().to_owned(),
            client: client.name().to_owned(),
            service: destination.name().to_owned(),
            reference: Some(ServiceReference::of_destination(destination)),
            port: match destination {
                Destination::Service(_) => None,
                Destination::Resource { port, .. } | Destination::ByAddress { port, .. } => {
                    Some(*port)
                }
            },
            any_path: true,
            ..Question::default()
        }
    }

    /// Asks about the calls of a Dataplane to an address.
    pub fn to_address(client: &Resource, address: SocketAddr) -> Question {
        Question {
            mesh: client.mesh().to_owned(),
            client: client.name().to_owned(),
            service: address.to_string(),
            ..Question::default()
        }
    }

    /// The destination, if it is an address and a port.
    pub fn address(&self) -> Option<SocketAddr> {
        let address: SocketAddr = self.service.parse().ok()?;
        Some(SocketAddr::new(address.ip().to_canonical(), address.port()))
    }

    /// The client, if it is an address.
    pub(super) fn client_address(&self) -> Option<IpAddr> {
        let address: IpAddr = self.client.trim_matches(['[', ']']).parse().ok()?;
        Some(address.to_canonical())
    }

    /// The destination, if it is an address whose port is not in `service`.
    pub(super) fn host_address(&self) -> Option<IpAddr> {
        self.service.trim_matches(['[', ']']).parse().ok()
    }

    /// The destination as it is written in `service_zone` and `service`. `ikadactl` splits it at
    /// the first slash, so the zone may also be a kind.
    pub fn written_reference(&self) -> ServiceReference {
        match self.service_zone.as_str() {
            "" => ServiceReference::parse(&self.service),
            zone => ServiceReference::parse(&format!("{zone}/{}", self.service)),
        }
    }

    pub(super) fn destination(&self) -> ServiceReference {
        self.reference
            .clone()
            .unwrap_or_else(|| self.written_reference())
    }

    pub(super) fn no_client(&self) -> WhyError {
        WhyError::NoClient {
            mesh: self.mesh.clone(),
            name: self.client.clone(),
        }
    }
}

/// Why a question has no answer.
#[derive(Debug, thiserror::Error)]
pub enum WhyError {
    /// The client does not exist.
    #[error("mesh {mesh:?} has no Dataplane, service or workload named {name:?}")]
    NoClient {
        /// The mesh.
        mesh: String,
        /// The name that was asked for.
        name: String,
    },
    /// Only the MeshService of the client exists.
    #[error(
        "the client {0:?} has a MeshService but no Dataplane, so its sidecar has stopped or has \
         never started"
    )]
    StoppedClient(String),
    /// The zone of the client or of the service does not exist.
    #[error("this control plane knows no zone named {0:?}")]
    NoZone(String),
    /// One destination is needed, and each of these texts selects one that the name fits.
    #[error("the name fits several destinations, so write one of these: {}", .0.join(", "))]
    Ambiguous(Vec<String>),
    /// The destination is an address without a port.
    #[error("a call by address needs a port, as in {}", SocketAddr::new(*.0, 8080))]
    NoPort(IpAddr),
    /// The service does not exist.
    #[error("mesh {mesh:?} has no service named {name:?}{}", .port.map(|port| format!(" with port {port}")).unwrap_or_default())]
    NoService {
        /// The mesh.
        mesh: String,
        /// The name that was asked for.
        name: String,
        /// The port that was asked for.
        port: Option<u32>,
    },
    /// The client's configuration cannot be generated.
    #[error("the client's configuration cannot be generated: {0}")]
    Generation(#[from] GenerateError),
}

impl WhyError {
    /// The end of the message, which names a client or a service with a similar name. It may be
    /// empty.
    pub fn suggestion(&self, world: &World) -> String {
        let (mesh, name, kinds) = match self {
            WhyError::NoClient { mesh, name } => (mesh, name, &[Kind::Dataplane][..]),
            WhyError::NoService { mesh, name, .. } => (mesh, name, &DESTINATION_KINDS[..]),
            _ => return String::new(),
        };
        let named = kinds
            .iter()
            .flat_map(|kind| world.list_in(*kind, mesh))
            .map(|r| r.display_name().to_owned());
        let services = world
            .list_in(Kind::Dataplane, mesh)
            .filter_map(|r| Some(r.view::<Dataplane>()?.identities(&r.labels)))
            .flatten();
        ikada_model::spelling::suggestion(name, services.chain(named))
    }
}

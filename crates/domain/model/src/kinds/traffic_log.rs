//! TrafficLog: which logging backend of the mesh gets the access logs of clients.

use super::{
    KindSpec,
    mesh::Mesh,
    mesh_access_log::{Backend, BackendType, File, Format, FormatType, Tcp},
    mesh_gateway::Selector,
    selectors,
};
use crate::{
    JsonExt,
    kind::Kind,
    protobuf::Proto,
    resource::{Resource, View},
};
use serde::Deserialize;

/// Makes clients log their requests and connections. MeshAccessLog is its successor.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.TrafficLog")]
pub struct TrafficLog {
    /// Selects the clients by the tags of their inbounds.
    #[proto(1)]
    pub sources: Vec<Selector>,
    /// Selects the services that the clients call.
    #[proto(2)]
    pub destinations: Vec<Selector>,
    /// Where the entries go.
    #[proto(3)]
    pub conf: Conf,
}

impl View for TrafficLog {
    const KIND: Kind = Kind::TrafficLog;

    fn parse(resource: &Resource) -> Option<Self> {
        resource.parse_spec()
    }
}

/// Where the entries go.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.TrafficLog.Conf")]
pub struct Conf {
    /// The name of a logging backend of the Mesh. The default is its `logging.defaultBackend`.
    #[proto(1)]
    pub backend: String,
}

impl Conf {
    /// The backend of the mesh as a MeshAccessLog has it. `None` if the mesh has no such backend.
    pub fn successor(&self, mesh: &Mesh) -> Option<Backend> {
        let logging = mesh.logging.as_ref()?;
        let name = if self.backend.is_empty() {
            &logging.default_backend
        } else {
            &self.backend
        };
        let backend = logging
            .backends
            .iter()
            .find(|backend| backend.name == *name)?;
        let plain = Some(backend.format.clone()).filter(|format| !format.is_empty());
        let format = plain.is_some().then_some(Format {
            format_type: FormatType::Plain,
            plain,
            json: None,
            omit_empty_values: None,
        });
        let field = |name: &str| {
            Some(backend.conf.as_ref()?[name].text().to_owned()).filter(|value| !value.is_empty())
        };
        let (backend_type, file, tcp) = match backend.kind.as_str() {
            "file" => (
                BackendType::File,
                Some(File {
                    path: field("path")?,
                    format,
                }),
                None,
            ),
            "tcp" => (
                BackendType::Tcp,
                None,
                Some(Tcp {
                    address: field("address")?,
                    format,
                }),
            ),
            _ => return None,
        };
        Some(Backend {
            backend_type,
            file,
            tcp,
            open_telemetry: None,
        })
    }
}

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate: |_, spec, out| selectors::outbound(spec, out),
    ..KindSpec::message::<TrafficLog>(Kind::TrafficLog)
};

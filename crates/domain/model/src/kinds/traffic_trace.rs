//! TrafficTrace: which tracing backend of the mesh gets the spans of a proxy.

use super::{
    KindSpec,
    mesh::{
        Mesh, TracingBackend,
        rules::{DATADOG_CONF, ZIPKIN_CONF},
    },
    mesh_gateway::Selector,
    mesh_trace::{self as successor, BackendType, Datadog, Sampling, Zipkin, ZipkinVersion},
    selectors::{self, Needs},
};
use crate::{
    JsonExt,
    kind::Kind,
    policy::common::IntOrString,
    protobuf::{Proto, canonicalize},
    resource::{Resource, View},
};
use serde::Deserialize;

/// Makes proxies send spans of HTTP requests. Only the closest match of a proxy applies. MeshTrace
/// is its successor.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.TrafficTrace")]
pub struct TrafficTrace {
    /// Selects the proxies by the tags of their inbounds.
    #[proto(1)]
    pub selectors: Vec<Selector>,
    /// Where the spans go.
    #[proto(3)]
    pub conf: Conf,
}

impl View for TrafficTrace {
    const KIND: Kind = Kind::TrafficTrace;

    fn parse(resource: &Resource) -> Option<Self> {
        resource.parse_spec()
    }
}

/// Where the spans go.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.TrafficTrace.Conf")]
pub struct Conf {
    /// The name of a tracing backend of the Mesh. The default is its `tracing.defaultBackend`.
    #[proto(1)]
    pub backend: String,
}

impl Conf {
    /// The backend of the mesh that it names.
    pub fn backend<'m>(&self, mesh: &'m Mesh) -> Option<&'m TracingBackend> {
        let tracing = mesh.tracing.as_ref()?;
        let name = if self.backend.is_empty() {
            &tracing.default_backend
        } else {
            &self.backend
        };
        tracing
            .backends
            .iter()
            .find(|backend| backend.name == *name)
    }

    /// The conf of a MeshTrace with the same backend. `None` if the mesh has no such backend.
    pub fn successor(&self, mesh: &Mesh) -> Option<successor::Conf> {
        let backend = self.backend(mesh)?;
        let (backend_type, zipkin, datadog) = match backend.kind.as_str() {
            "zipkin" => {
                let conf = canonicalize(&ZIPKIN_CONF, backend.conf.as_ref()?).ok()?;
                let zipkin = Zipkin {
                    url: conf["url"].text().to_owned(),
                    trace_id_128bit: conf["traceId128bit"].is_true().then_some(true),
                    api_version: (conf["apiVersion"].text() == "httpProto")
                        .then_some(ZipkinVersion::HttpProto),
                    shared_span_context: conf["sharedSpanContext"].as_bool(),
                };
                (BackendType::Zipkin, Some(zipkin), None)
            }
            "datadog" => {
                let conf = canonicalize(&DATADOG_CONF, backend.conf.as_ref()?).ok()?;
                let host = conf["address"].text();
                let port = conf["port"].number();
                let url = format!("http://{}", crate::url::join_host_port(host, port));
                (
                    BackendType::Datadog,
                    None,
                    Some(Datadog {
                        url,
                        split_service: conf["splitService"].is_true().then_some(true),
                    }),
                )
            }
            _ => return None,
        };
        Some(successor::Conf {
            backends: Some(vec![successor::Backend {
                backend_type,
                zipkin,
                datadog,
                open_telemetry: None,
            }]),
            sampling: backend.sampling.map(|percent| Sampling {
                overall: Some(IntOrString::of_decimal(percent)),
                client: None,
                random: None,
            }),
            tags: None,
        })
    }
}

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate: |_, spec, out| selectors::check(spec, "selectors", Needs::Tag, out),
    ..KindSpec::message::<TrafficTrace>(Kind::TrafficTrace)
};

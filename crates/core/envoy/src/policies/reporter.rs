//! What logs and traces say of the proxy that makes them.

use super::{
    collector::{self, Target},
    trace::Tracer,
};
use crate::{view::ProxyView, wire::naming::socket_path};
use ikada_model::{
    Kind, Kri, kinds::mesh_access_log, labels, policy::otel::Collector, url::join_host_port,
};
use ikada_policy::{PolicySpec, TypedMatch, budget};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Facts of one proxy: what is made with them is for it alone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Reporter {
    pub(super) mesh: String,
    pub(super) zone: String,
    /// Identifier of its workload; empty when it has none.
    pub(super) workload: String,
    /// Its service, or `unknown`.
    pub(super) service: String,
    pub(super) address: String,
    /// Where the sidecar takes entries that it sends on over TCP.
    pub(super) socket: String,
    /// OpenTelemetry collectors of logs with their clusters, by how policies name them.
    pub(super) collectors: BTreeMap<String, (String, Target)>,
    /// Where its spans go.
    pub(super) tracer: Option<Tracer>,
}

/// How a policy names a collector.
pub(super) fn key(collector: &Collector) -> String {
    serde_json::to_string(collector).unwrap_or_default()
}

impl Reporter {
    /// Of a proxy that these policies select.
    pub(crate) fn new(proxy: &ProxyView<'_>, logs: &TypedMatch, traces: &TypedMatch) -> Reporter {
        let resource = proxy.context.dataplane;
        let label = |key: &str| resource.label(key).unwrap_or_default().to_owned();
        let workload = Some(label(labels::WORKLOAD))
            .filter(|w| !w.is_empty())
            .map(|name| Kri {
                kind: Kind::Workload,
                mesh: proxy.mesh_name.to_owned(),
                zone: label(labels::ZONE),
                namespace: label(labels::NAMESPACE),
                name,
                section: String::new(),
            });
        let address = &proxy.dataplane.networking.address;
        let file = format!("kuma-al-{}-{}", resource.name(), proxy.mesh_name);
        Reporter {
            mesh: proxy.mesh_name.to_owned(),
            zone: label(labels::ZONE),
            workload: workload.map(|kri| kri.to_string()).unwrap_or_default(),
            service: proxy.dataplane.identifying_service(),
            address: proxy.world.resolve(address).unwrap_or(address).to_owned(),
            socket: socket_path(&proxy.context.metadata.workdir, &file),
            collectors: budget::for_kind(Kind::MeshAccessLog, || {
                budget::temporary(|| collectors(proxy, logs))
            }),
            tracer: Tracer::new(proxy, traces),
        }
    }
}

impl Reporter {
    /// What a TrafficLog says of a proxy. It has no zone or workload, and prefers the advertised
    /// address.
    pub(crate) fn of_legacy(proxy: &ProxyView<'_>) -> Reporter {
        let nothing = TypedMatch::default();
        let advertised = &proxy.dataplane.networking.advertised_address;
        let mut reporter = Reporter {
            zone: String::new(),
            workload: String::new(),
            ..Reporter::new(proxy, &nothing, &nothing)
        };
        if !advertised.is_empty() {
            reporter.address = proxy
                .world
                .resolve(advertised)
                .unwrap_or(advertised)
                .to_owned();
        }
        reporter
    }
    /// All its requests are traced.
    pub(crate) fn traces(&self) -> bool {
        self.tracer.is_some()
    }
}

/// The collectors that MeshAccessLogs name, numbered in the order of the policies. Several names of
/// one place have one cluster.
fn collectors(proxy: &ProxyView<'_>, logs: &TypedMatch) -> BTreeMap<String, (String, Target)> {
    let mut all: BTreeMap<String, (String, Target)> = BTreeMap::new();
    let mut clusters: Vec<Target> = Vec::new();
    let networking = &proxy.dataplane.networking;
    let has_inbounds = !networking.inbound.is_empty()
        || !networking.listeners.is_empty()
        || proxy.dataplane.is_builtin_gateway();
    for policy in logs.policies.iter() {
        let Some(spec) = policy.view::<PolicySpec>() else {
            continue;
        };
        let inbound = spec
            .from
            .iter()
            .map(|item| item.conf.clone())
            .chain(spec.rules.iter().map(|rule| rule.default.tree()));
        for conf in inbound
            .filter(|_| has_inbounds)
            .chain(spec.to.iter().map(|item| item.conf.clone()))
        {
            let conf: mesh_access_log::Conf = super::conf::read(&conf);
            for given in conf
                .backends
                .iter()
                .flatten()
                .filter_map(|b| Some(&b.open_telemetry.as_ref()?.collector))
            {
                let Some(mut target) = collector::resolve(proxy, given) else {
                    continue;
                };
                let is_inline = given.endpoint().is_some();
                if is_inline {
                    target.name = join_host_port(&target.host, target.port);
                }
                budget::steps(clusters.len() / 2);
                let n = clusters
                    .iter()
                    .position(|known| *known == target)
                    .unwrap_or_else(|| {
                        clusters.push(target.clone());
                        clusters.len() - 1
                    });
                let name = match proxy.naming.unified {
                    true if is_inline => format!("system_meshaccesslog_{}", target.clean_name()),
                    true => format!("system_meshaccesslog_otel_{}", target.clean_name()),
                    false => format!("meshaccesslog:opentelemetry:{n}"),
                };
                all.insert(key(given), (name, target));
            }
        }
    }
    all
}

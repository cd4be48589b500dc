//! The calls and messages of the gRPC methods that proxies and zones use. The list of methods is
//! fixed, so no client can add a label.

use ikada_xds::CallCounts;
use parking_lot::RwLock;
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{MetricType, counter::ConstCounter},
    registry::Registry,
};
use std::{fmt, sync::Arc};

/// The families, in the order of [`CallCounts::read`]. The encoder adds `_total`.
const FAMILIES: [(&str, &str); 3] = [
    ("grpc_server_started", "gRPC calls that were started"),
    (
        "grpc_server_msg_received",
        "gRPC messages that were received",
    ),
    ("grpc_server_msg_sent", "gRPC messages that were sent"),
];

#[derive(Debug)]
struct Method {
    path: &'static str,
    is_unary: bool,
    counts: Arc<CallCounts>,
}

/// The counts of each method.
#[derive(Debug)]
pub struct GrpcMetrics {
    /// Delta ADS.
    pub delta_xds: Arc<CallCounts>,
    /// State-of-the-world ADS.
    pub full_xds: Arc<CallCounts>,
    /// The stream of health discovery.
    pub health: Arc<CallCounts>,
    methods: RwLock<Vec<Method>>,
}

impl GrpcMetrics {
    pub(super) fn new(registry: &mut Registry) -> Arc<Self> {
        let of_proxies = [
            "/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources",
            "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources",
            "/envoy.service.health.v3.HealthDiscoveryService/StreamHealthCheck",
        ]
        .map(|path| Method {
            path,
            is_unary: false,
            counts: Arc::default(),
        });
        let [delta_xds, full_xds, health] =
            of_proxies.each_ref().map(|method| method.counts.clone());
        let methods = RwLock::new(of_proxies.into());
        let metrics = Arc::new(GrpcMetrics {
            delta_xds,
            full_xds,
            health,
            methods,
        });
        registry.register_collector(Box::new(metrics.clone()));
        metrics
    }

    /// Counts the calls of another method.
    pub fn add_method(&self, path: &'static str, is_unary: bool) {
        self.methods.write().push(Method {
            path,
            is_unary,
            counts: Arc::default(),
        });
    }

    /// The counts of the method with this path, if the control plane has it.
    pub fn method(&self, path: &str) -> Option<Arc<CallCounts>> {
        self.methods
            .read()
            .iter()
            .find(|method| method.path == path)
            .map(|method| method.counts.clone())
    }
}

impl Collector for GrpcMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        let methods = self.methods.read();
        let called: Vec<_> = methods
            .iter()
            .map(|method| (method, method.counts.read()))
            .filter(|(_, [started, ..])| *started > 0)
            .collect();
        for (column, (name, help)) in FAMILIES.into_iter().enumerate() {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            for (method, counts) in &called {
                let (service, name) = method
                    .path
                    .trim_start_matches('/')
                    .split_once('/')
                    .unwrap_or_default();
                let labels = [
                    ("grpc_method", name),
                    ("grpc_service", service),
                    (
                        "grpc_type",
                        if method.is_unary {
                            "unary"
                        } else {
                            "bidi_stream"
                        },
                    ),
                ];
                ConstCounter::new(counts[column]).encode(family.encode_family(&labels)?)?;
            }
        }
        Ok(())
    }
}

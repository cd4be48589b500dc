//! OpenTelemetry export. Envoy sends spans and logs to a socket of this program, which sends them
//! to the collector that a MeshOpenTelemetryBackend and the `OTEL_EXPORTER_OTLP_…` variables of
//! this machine name together.

mod backend;
mod environment;
mod exporter;
mod relay;

pub use backend::{Backend, Document};
pub use environment::Environment;
pub use exporter::Exporter;
pub use ikada_otlp_client::Signal;
pub use relay::relay;

//! The control plane's own metrics and traces: the sections `tracing:` and `metrics:`, and the
//! `OTEL_` variables.

use super::load::Values;
use std::{collections::BTreeMap, fmt};

/// The `OTEL_` variables of the environment, which `ikada-otlp` reads.
#[derive(Clone, Default)]
pub struct OtelVariables(pub BTreeMap<String, String>);

impl OtelVariables {
    pub(super) fn of(env: &[(String, String)]) -> Self {
        OtelVariables(
            env.iter()
                .filter(|(name, _)| name.starts_with("OTEL_"))
                .cloned()
                .collect(),
        )
    }
}

/// Shows only the names, because the values can hold credentials.
impl fmt::Debug for OtelVariables {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

/// What the control plane reports about itself.
#[derive(Clone, Debug)]
pub struct Telemetry {
    /// `tracing.openTelemetry.enabled`.
    pub exports_traces: bool,
    /// `tracing.openTelemetry.endpoint`.
    pub trace_endpoint: Option<String>,
    /// `multizone.global.kds.tracing.enabled`.
    pub traces_kds: bool,
    /// `metrics.openTelemetry.enabled`.
    pub exports_metrics: bool,
    /// `metrics.controlPlane.reportResourcesCount`.
    pub counts_resources: bool,
    /// OpenTelemetry's own settings.
    pub variables: OtelVariables,
}

impl Telemetry {
    pub(super) fn read(v: &Values, variables: OtelVariables) -> Telemetry {
        Telemetry {
            exports_traces: v.flag("tracing.openTelemetry.enabled"),
            trace_endpoint: v.optional("tracing.openTelemetry.endpoint"),
            traces_kds: v.flag("multizone.global.kds.tracing.enabled"),
            exports_metrics: v.flag("metrics.openTelemetry.enabled"),
            counts_resources: v.flag("metrics.controlPlane.reportResourcesCount"),
            variables,
        }
    }
}

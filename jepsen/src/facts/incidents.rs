//! The events of a run with `--incidents`: what was injected, and what the tools made of it.
//!
//! The types of the tools' answers repeat the documented JSON, and share no code with the product.

use super::{CallPath, Seconds};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, fmt};

/// What is true during one step. It follows from the injected faults alone.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct InjectedIncident {
    pub fault: String,
    /// The roots. A step without a fault has none.
    pub causes: Vec<TrueCause>,
    /// The fault makes these true as well, but they do not identify it.
    pub consequences: Vec<TrueCause>,
    /// The calls whose rates are compared. A service is given by its name or its id.
    pub tallied: Vec<CallPath>,
    /// The clients whose sidecars the global may be unable to read. They need no row.
    pub unreadable: Vec<String>,
    /// The services that have a fault. With the cause `unknown`, they are the place.
    #[serde(default)]
    pub services: BTreeSet<String>,
    /// The healthy services that fail whenever their own calls do.
    #[serde(default)]
    pub callers: BTreeSet<String>,
    /// The step has several faults, of which any may be shown first.
    #[serde(default)]
    pub is_pair: bool,
}

/// A cause, and where it is.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TrueCause {
    /// A value of the API's `IncidentCause`.
    pub cause: String,
    /// The places that a tool may name. Without `zone` and `policy`, it must name them all.
    pub proxies: Vec<TruePlace>,
    pub zone: Option<String>,
    pub service: Option<String>,
    pub policy: Option<String>,
}

/// A proxy, or the application behind it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TruePlace {
    /// The values of the API's `HopRole` that fit it.
    pub roles: Vec<String>,
    pub name: String,
    pub zone: String,
    pub ip: String,
}

/// The end of a step. It is recorded before the repair.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct IncidentEnd {}

/// A command that names the causes of incidents.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DiagnosisCommand {
    Top,
    Check,
}

impl DiagnosisCommand {
    pub const ALL: [DiagnosisCommand; 2] = [DiagnosisCommand::Top, DiagnosisCommand::Check];
}

impl fmt::Display for DiagnosisCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// One answer of a tool on the global.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ToolDiagnosis {
    pub tool: DiagnosisCommand,
    pub began: Seconds,
    /// The findings of `check`, without the warnings that preceded all faults.
    pub findings: BTreeSet<String>,
    pub report: DiagnosisReport,
}

/// What a tool printed. `check` has only the incidents.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct DiagnosisReport {
    pub incidents: Vec<ReportedIncident>,
    /// Milliseconds since 1970.
    pub time: i64,
    pub window_seconds: Seconds,
    pub clients: Vec<ReportedCalls>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ReportedIncident {
    pub cause: String,
    pub places: Vec<ReportedPlace>,
    pub services: Vec<ReportedName>,
    pub policies: Vec<ReportedName>,
}

impl fmt::Display for ReportedIncident {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.cause)?;
        for place in &self.places {
            write!(f, " at {}", place.role)?;
            for part in [&place.name, &place.zone, &place.address]
                .into_iter()
                .flatten()
            {
                write!(f, " {part}")?;
            }
        }
        for policy in &self.policies {
            write!(f, " by {}", policy.name)?;
        }
        match self.services.first() {
            Some(service) => write!(f, " for {}", service.name),
            None => Ok(()),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ReportedPlace {
    pub role: String,
    pub name: Option<String>,
    pub zone: Option<String>,
    pub address: Option<String>,
}

/// A service or a policy.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ReportedName {
    pub name: String,
    /// Only a service has it.
    pub id: Option<String>,
}

/// A row of `top`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ReportedCalls {
    pub client: ReportedName,
    pub service: ReportedName,
    pub rates: CallRates,
}

/// The calls that end per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct CallRates {
    pub calls: f64,
    pub failed: f64,
}

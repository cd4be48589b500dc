//! The workloads of each machine, for `ikadactl inspect machines` and `top`.

use ikada_model::{Dataplane, Labels, labels::DISPLAY_NAME};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The workloads of a mesh whose Dataplanes have one proven address in one zone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MachineWorkloads {
    /// The address of the machine.
    pub address: String,
    /// Its zone.
    pub zone: String,
    /// Its workloads.
    pub workloads: Vec<MachineWorkload>,
}

/// A sidecar and the processes that it serves.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MachineWorkload {
    /// The name of its Dataplane in its zone.
    pub name: String,
    /// The service as which it calls.
    pub service: String,
    /// The ports that the mesh offers. A service that only calls has none.
    pub ports: Vec<u32>,
    /// Its units, users and containers, or `whole machine`, as its sidecar reports them. Only a
    /// transparent sidecar of `ikada-dp` 0.7.0 or later does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub processes: Option<String>,
}

impl MachineWorkload {
    /// Describes the Dataplane that is stored with this name and these labels.
    pub fn new(
        name: &str,
        labels: &Labels,
        dataplane: &Dataplane,
        processes: Option<String>,
    ) -> MachineWorkload {
        let name = labels.get(DISPLAY_NAME).map_or(name, String::as_str);
        let services = Vec::from_iter(dataplane.identities(labels));

        MachineWorkload {
            name: name.to_owned(),
            service: services.join(","),
            ports: dataplane.networking.ports().map(|it| it.port).collect(),
            processes,
        }
    }
}

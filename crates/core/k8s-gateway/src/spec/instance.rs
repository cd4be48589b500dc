//! The specs of MeshGatewayConfig and MeshGatewayInstance. Their CRDs do not check the templates,
//! so a field of the wrong type counts as absent.

use ikada_k8s_resources::{Metadata, lenient};
use ikada_model::Labels;
use serde::Deserialize;
use serde_json::{Map, Value};

/// The spec of a MeshGatewayConfig.
#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ConfigSpec {
    #[serde(deserialize_with = "lenient::field")]
    pub cross_mesh: bool,
    /// The other fields become the spec of each MeshGatewayInstance as they are.
    #[serde(flatten)]
    pub instance: Map<String, Value>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct InstanceSpec {
    #[serde(deserialize_with = "lenient::field")]
    pub replicas: Option<i32>,
    #[serde(deserialize_with = "lenient::field")]
    pub service_type: Option<String>,
    #[serde(deserialize_with = "lenient::strings")]
    pub tags: Labels,
    /// The resources stay JSON, so that the API server rejects a misspelt limit.
    #[serde(deserialize_with = "lenient::field")]
    pub resources: Option<Map<String, Value>>,
    #[serde(deserialize_with = "lenient::field")]
    pub service_template: ServiceTemplate,
    #[serde(deserialize_with = "lenient::field")]
    pub pod_template: PodTemplate,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ServiceTemplate {
    #[serde(deserialize_with = "lenient::field")]
    pub metadata: Metadata,
    #[serde(deserialize_with = "lenient::field")]
    pub spec: ServiceOverrides,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ServiceOverrides {
    #[serde(rename = "loadBalancerIP", deserialize_with = "lenient::field")]
    pub load_balancer_ip: Option<String>,
    #[serde(deserialize_with = "lenient::field")]
    pub external_traffic_policy: Option<String>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodTemplate {
    #[serde(deserialize_with = "lenient::field")]
    pub metadata: Metadata,
    #[serde(deserialize_with = "lenient::field")]
    pub spec: PodOverrides,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodOverrides {
    #[serde(deserialize_with = "lenient::field")]
    pub service_account_name: Option<String>,
    #[serde(deserialize_with = "lenient::field")]
    pub security_context: PodSecurity,
    #[serde(deserialize_with = "lenient::field")]
    pub container: ContainerOverrides,
    /// These three stay JSON, so that the API server rejects a mistake in them.
    pub node_selector: Option<Value>,
    pub tolerations: Option<Value>,
    pub affinity: Option<Value>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodSecurity {
    pub fs_group: Option<i64>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ContainerOverrides {
    #[serde(deserialize_with = "lenient::field")]
    pub security_context: ContainerSecurity,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ContainerSecurity {
    pub read_only_root_filesystem: Option<bool>,
}

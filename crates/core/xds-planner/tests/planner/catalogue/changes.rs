//! Random changes among which transparent proxies, virtual addresses and patches are common.

use crate::{
    node::{delete, put},
    random::{MESHES, Random},
};
use ikada_envoy::POLICIES;
use ikada_model::{Json, Kind, labels};
use ikada_world::Op;
use serde_json::{Value, json};

const MESH: &str = MESHES[0];

impl Random<'_> {
    pub fn catalogue_operation(&mut self, has_zones: bool) -> Op {
        let kinds = POLICIES.iter().map(|policy| policy.kind);
        let kinds: Vec<Kind> = kinds.chain([Kind::MeshHTTPRoute; 4]).collect();
        let kind = kinds[self.number(kinds.len())];
        let operation = match self.number(100) {
            0..12 => {
                let name = self.service();
                self.mesh_service(MESH, name)
            }
            12..15 => self.direct_external_service(),
            15..20 => self.patch(),
            20..25 if kind != Kind::MeshHealthCheck => self.wide_policy(kind),
            20..50 => self.policy_of(kind, MESH),
            50..70 if has_zones => self.zone_operation(),
            _ => self.operation(),
        };
        self.suit(operation)
    }

    /// Mostly makes a Dataplane transparent without lists, and gives a service its own address.
    pub fn suit(&mut self, operation: Op) -> Op {
        let Op::Put(mut put) = operation else {
            return operation;
        };
        if put.key.kind == Kind::Dataplane && self.chance(92) {
            let mut spec = put.spec.parsed();
            spec["networking"]["transparentProxying"] =
                json!({"redirectPortInbound": 15006, "redirectPortOutbound": 15001});
            put.spec = spec.into();
        }
        if put.key.kind == Kind::Mesh && self.chance(90) {
            let text = put.spec.text().replace("ReachableBackends", "Everywhere");
            put.spec = Json::from_text(&text).unwrap();
        }
        if put.key.kind.descriptor().is_destination() && self.chance(85) {
            let is_of_kubernetes = put.key.kind == Kind::MeshService && self.chance(25);
            let network = if is_of_kubernetes {
                "10.96.0"
            } else {
                "241.0.0"
            };
            put.status = Some(Json::from(json!({
                "vips": [{"ip": format!("{network}.{}", self.number(12))}],
                "addresses": [{"hostname": format!("{}.mesh.local", put.key.name)}],
                "tls": {"status": self.one(&["Ready", "NotReady"])},
            })));
            if is_of_kubernetes {
                put.labels
                    .insert(labels::KUBERNETES_UID.into(), "uid".into());
                put.labels.insert(
                    labels::MANAGED_BY.into(),
                    labels::KUBERNETES_CONTROLLER.into(),
                );
            }
        }
        let kind = put.key.kind;
        if kind == Kind::TrafficRoute && self.chance(90) {
            return delete(kind, MESH, &put.key.name);
        }
        let has_namespace =
            kind.is_target_ref_policy() || matches!(kind, Kind::MeshService | Kind::Dataplane);
        if has_namespace && self.chance(45) {
            put.labels.insert(labels::NAMESPACE.into(), "ns".into());
            put.labels
                .insert(labels::DISPLAY_NAME.into(), put.key.name.to_string());
            if kind.is_target_ref_policy() {
                put.labels.insert(
                    labels::POLICY_ROLE.into(),
                    self.one(&["producer", "consumer"]).into(),
                );
            }
        }
        Op::Put(put)
    }

    fn direct_external_service(&mut self) -> Op {
        let verification = self.chance(30).then(|| json!({"caCert": {"secret": "ca"}}));
        let spec = json!({
            "match": {"type": "HostnameGenerator", "port": 80, "protocol": "http"},
            "endpoints": [{"address": "192.0.2.7", "port": 80}],
            "direct": self.chance(70),
            "tls": {"enabled": self.chance(50), "verification": verification},
        });
        put(Kind::MeshExternalService, MESH, self.service(), spec)
    }

    fn patch(&mut self) -> Op {
        if self.chance(40) {
            return delete(Kind::MeshProxyPatch, MESH, "patch");
        }
        let modifications = self.several(2, Random::modification);
        let spec = json!({"default": {"appendModifications": modifications}});
        put(Kind::MeshProxyPatch, MESH, "patch", spec)
    }

    fn modification(&mut self) -> Value {
        let matching = match self.number(4) {
            0 => json!({}),
            1 => json!({"origin": "inbound"}),
            _ => json!({"origin": "outbound"}),
        };
        let (part, operation, value) = match self.number(12) {
            0 | 1 => (
                "cluster",
                "Patch",
                json!({"per_connection_buffer_limit_bytes": 7}),
            ),
            2 | 3 => (
                "listener",
                "Patch",
                json!({"perConnectionBufferLimitBytes": 8}),
            ),
            4 | 5 => (
                "virtualHost",
                "Patch",
                json!({"retryPolicy": {"numRetries": 9}}),
            ),
            6 | 7 => (
                "httpFilter",
                "AddLast",
                http_filter("cors.v3.Cors", json!({})),
            ),
            8 => (
                "cluster",
                "Add",
                json!({"name": "auth", "connectTimeout": "1s"}),
            ),
            9 => (
                "httpFilter",
                "AddFirst",
                http_filter("lua.v3.Lua", json!({})),
            ),
            _ => ("httpFilter", "AddFirst", ask(self.one(&["auth", "web"]))),
        };
        json!({part: {"operation": operation, "match": matching, "value": value.to_string()}})
    }
}

pub fn http_filter(message: &str, mut config: Value) -> Value {
    config["@type"] = format!("type.googleapis.com/envoy.extensions.filters.http.{message}").into();
    json!({"name": message, "typedConfig": config})
}

/// A filter that calls a cluster.
pub fn ask(cluster: &str) -> Value {
    let config = json!({"grpc_service": {"envoy_grpc": {"cluster_name": cluster}}});
    http_filter("ext_authz.v3.ExtAuthz", config)
}

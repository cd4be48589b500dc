//! The Deployment and the Service of a MeshGatewayInstance.

use crate::{
    Id, Input, Plan, Type,
    objects::{is_controlled, text_or},
    status::{Conditions, Problem},
};
use ikada_k8s_resources::mesh_of;
use ikada_model::{
    Dataplane, Json, Key, Kind, Labels, Resource,
    checks::{list, number, text},
    ident,
    kinds::mesh_gateway::MeshGateway,
    labels::{MESH, TAG_SERVICE, ZONE},
};
use ikada_policy::select::selected_gateway;
use serde_json::{Value, json};
use std::collections::BTreeSet;

const CONTAINER: &str = "kuma-gateway";
const GATEWAY: &str = "kuma.io/gateway";
const INJECTION: &str = "kuma.io/sidecar-injection";
pub(crate) const NO_ADDRESS: &str = "LoadBalancerAddressNotReady";

/// The `kuma.io/service` of its proxies.
pub(crate) fn service_tag(id: &Id) -> String {
    format!("{}_{}_svc", id.name, id.namespace)
}

pub(crate) fn check_name(id: &Id) -> Result<(), Problem> {
    let errors = ident::dns1035_errors(&id.name);
    if errors.is_empty() {
        Ok(())
    } else {
        Err(Problem::new(
            "Invalid",
            format!("its Service cannot have this name: {}", errors.join("; ")),
        ))
    }
}

/// A map of strings with some entries that its writer cannot change.
fn with(given: &Value, fixed: &[(&str, &str)]) -> Labels {
    let given = given
        .as_object()
        .into_iter()
        .flatten()
        .filter_map(|(name, value)| Some((name.as_str(), value.as_str()?)));
    given
        .chain(fixed.iter().copied())
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect()
}

struct Instance<'a> {
    id: &'a Id,
    object: &'a Value,
    mesh: String,
    tags: Labels,
    ports: BTreeSet<u32>,
    container: Value,
}

impl<'a> Instance<'a> {
    fn read(input: Input<'_>, id: &'a Id, object: &'a Value) -> Result<Self, Problem> {
        check_name(id)?;
        for of in [Type::Service, Type::Deployment] {
            if input
                .objects
                .get(&Id { of, ..id.clone() })
                .is_some_and(|other| !is_controlled(other, id))
            {
                return Err(Problem::new(
                    "NameInUse",
                    format!(
                        "a {} of this name exists, and does not belong to the gateway",
                        of.kind()
                    ),
                ));
            }
        }
        let mesh = mesh_of(object, input.objects.namespace(&id.namespace));
        let tags = with(&object["spec"]["tags"], &[(TAG_SERVICE, &service_tag(id))]);
        let zone = [(ZONE, input.zone.admission.zone.as_str())];
        let spec = json!({
            "networking": {"gateway": {"type": "BUILTIN", "tags": with(&json!(tags), &zone)}},
        });
        let proxy = Resource::new(
            Key::new(Kind::Dataplane, &mesh, &id.name),
            Json::from_value(&spec),
        )
        .with_labels(with(&Value::Null, &zone));
        let gateway = proxy.view::<Dataplane>().and_then(|dataplane| {
            selected_gateway(input.world, &proxy, dataplane)?.view::<MeshGateway>()
        });
        let gateway = gateway.ok_or_else(|| {
            Problem::new(
                "NoGatewayMatched",
                format!("no MeshGateway of the mesh {mesh:?} selects its tags"),
            )
        })?;
        let annotations = with(
            &object["spec"]["podTemplate"]["metadata"]["annotations"],
            &[],
        );
        let container =
            (input.container)(&mesh, &annotations).map_err(|why| Problem::new("Invalid", why))?;
        Ok(Instance {
            id,
            object,
            mesh,
            tags,
            ports: gateway
                .listeners()
                .iter()
                .map(|listener| listener.port)
                .collect(),
            container,
        })
    }

    fn owned(&self, of: Type) -> (Id, Value) {
        let id = Id {
            of,
            ..self.id.clone()
        };
        let mut object = id.object();
        object["metadata"]["ownerReferences"] = self.id.as_owner(self.object);
        (id, object)
    }

    fn service(&self) -> (Id, Value) {
        let spec = &self.object["spec"];
        let (id, mut service) = self.owned(Type::Service);
        let template = &spec["serviceTemplate"];
        let kind = text_or(spec, "serviceType", "LoadBalancer");
        service["metadata"]["labels"] = json!(with(&template["metadata"]["labels"], &[]));
        service["metadata"]["annotations"] = json!(with(
            &template["metadata"]["annotations"],
            &[(GATEWAY, "builtin")]
        ));
        let port = |port: &u32| {
            let mut entry = json!({
                "name": port.to_string(),
                "protocol": "TCP",
                "port": port,
                "targetPort": port,
            });
            if kind == "NodePort" {
                entry["nodePort"] = json!(port);
            }
            entry
        };
        // An application's Pods may have the same `app`.
        let selector = json!({"app": self.id.name, INJECTION: "disabled"});
        service["spec"] = json!({
            "type": kind,
            "selector": selector,
            "ports": self.ports.iter().map(port).collect::<Vec<_>>(),
        });
        if let Some(address) = template["spec"]["loadBalancerIP"]
            .as_str()
            .filter(|_| kind == "LoadBalancer")
        {
            service["spec"]["loadBalancerIP"] = address.into();
        }
        (id, service)
    }

    fn deployment(&self) -> (Id, Value) {
        let spec = &self.object["spec"];
        let (id, mut deployment) = self.owned(Type::Deployment);
        let mut container = self.container.clone();
        let metadata = &spec["podTemplate"]["metadata"];
        let given = &spec["podTemplate"]["spec"];
        container["name"] = CONTAINER.into();
        container["volumeMounts"] = json!([{"name": "tmp", "mountPath": "/tmp"}]);
        container["securityContext"]["capabilities"]["add"] = json!(["NET_BIND_SERVICE"]);
        if let Some(is_read_only) =
            given["container"]["securityContext"]["readOnlyRootFilesystem"].as_bool()
        {
            container["securityContext"]["readOnlyRootFilesystem"] = is_read_only.into();
        }
        if spec["resources"].is_object() {
            container["resources"] = spec["resources"].clone();
        }
        let memory =
            json!({"resourceFieldRef": {"containerName": CONTAINER, "resource": "limits.memory"}});
        let limit =
            json!({"name": "KUMA_DATAPLANE_RESOURCES_MAX_MEMORY_BYTES", "valueFrom": memory});
        container["env"] = list(&container, "env")
            .iter()
            .cloned()
            .chain([limit])
            .collect();

        let sysctls = json!([{"name": "net.ipv4.ip_unprivileged_port_start", "value": "0"}]);
        let mut pod = json!({
            "containers": [container],
            "volumes": [{"name": "tmp", "emptyDir": {}}],
            "securityContext": {"sysctls": sysctls},
        });
        if let Some(group) = given["securityContext"]["fsGroup"].as_i64() {
            pod["securityContext"]["fsGroup"] = group.into();
        }
        if let Some(account) = given["serviceAccountName"].as_str() {
            pod["serviceAccountName"] = account.into();
        }
        let labels = with(
            &metadata["labels"],
            &[
                ("app", &self.id.name),
                (MESH, &self.mesh),
                (INJECTION, "disabled"),
            ],
        );
        let annotations = with(
            &metadata["annotations"],
            &[
                (GATEWAY, "builtin"),
                ("kuma.io/tags", &json!(self.tags).to_string()),
            ],
        );
        deployment["spec"] = json!({
            "replicas": spec["replicas"].as_u64().unwrap_or(1),
            "selector": {"matchLabels": {"app": self.id.name}},
            "template": {"metadata": {"labels": labels, "annotations": annotations}, "spec": pod},
        });
        (id, deployment)
    }
}

fn deployed<'a>(input: Input<'a>, of: Type, instance: &Id) -> &'a Value {
    input
        .objects
        .get(&Id {
            of,
            ..instance.clone()
        })
        .filter(|object| is_controlled(object, instance))
        .unwrap_or(&Value::Null)
}

/// The addresses of its Service, as a Gateway's status has them.
pub(crate) fn addresses(input: Input<'_>, instance: &Id) -> Vec<Value> {
    let service = deployed(input, Type::Service, instance);
    let balanced = list(&service["status"]["loadBalancer"], "ingress").iter();
    let all: Vec<(&str, &str)> = match text(&service["spec"], "type") {
        "LoadBalancer" => balanced
            .flat_map(|at| {
                [
                    ("IPAddress", text(at, "ip")),
                    ("Hostname", text(at, "hostname")),
                ]
            })
            .collect(),
        _ => vec![("IPAddress", text(&service["spec"], "clusterIP"))],
    };
    all.into_iter()
        .filter(|(_, value)| !value.is_empty())
        .take(16)
        .map(|(kind, value)| json!({"type": kind, "value": value}))
        .collect()
}

fn not_ready(input: Input<'_>, instance: &Instance<'_>) -> Option<Problem> {
    let ports = list(
        &deployed(input, Type::Service, instance.id)["spec"],
        "ports",
    )
    .iter()
    .map(|port| number(port, "port"));
    if !ports.eq(instance.ports.iter().map(|port| u64::from(*port))) {
        Some(Problem::new(
            "ServiceNotReady",
            "its Service does not have the ports of the listeners yet: see its Events",
        ))
    } else if number(
        &deployed(input, Type::Deployment, instance.id)["status"],
        "availableReplicas",
    ) == 0
    {
        Some(Problem::new(
            "DeploymentNotAvailable",
            "its Deployment has no available Pod",
        ))
    } else {
        addresses(input, instance.id)
            .is_empty()
            .then(|| Problem::new(NO_ADDRESS, "its Service has no address"))
    }
}

/// Why an instance does not take traffic.
pub(crate) fn obstacle(input: Input<'_>, id: &Id, object: &Value) -> Option<Problem> {
    Instance::read(input, id, object).map_or_else(Some, |instance| not_ready(input, &instance))
}

/// Adds the objects and the status of each instance. Only Kubernetes deletes them, with the
/// instance, so a mistake costs no address.
pub(crate) fn deploy(input: Input<'_>, plan: &mut Plan) {
    for (id, object) in input
        .objects
        .of(Type::Instance)
        .filter(|(_, object)| object["metadata"]["deletionTimestamp"].is_null())
    {
        let instance = Instance::read(input, id, object);
        plan.wanted.extend(
            instance
                .iter()
                .flat_map(|instance| [instance.service(), instance.deployment()]),
        );
        let mut conditions = Conditions::of(object, &object["status"], input.now);
        conditions.unless(
            "Ready",
            instance
                .map_or_else(Some, |instance| not_ready(input, &instance))
                .as_ref(),
        );
        let balancer = json!({
            "ingress": list(
                &deployed(input, Type::Service, id)["status"]["loadBalancer"],
                "ingress"
            ),
        });
        plan.set_status(
            id,
            object,
            json!({"conditions": conditions.into_value(), "loadBalancer": balancer}),
        );
    }
}

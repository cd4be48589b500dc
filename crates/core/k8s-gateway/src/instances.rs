//! The Deployment and the Service of a MeshGatewayInstance.

use crate::{
    Id, Input, Plan, Type,
    backends::Transport,
    object::{self, Content, Object},
    spec::instance::InstanceSpec,
    status::{Address, Conditions, InstanceStatus, Problem},
};
use ikada_k8s_annotations::{GATEWAY, INJECTION, TAGS};
use ikada_k8s_resources::{lenient, metadata::set_owner};
use ikada_model::{
    Dataplane, Json, Key, Kind, Labels, Resource, ident,
    kinds::mesh_gateway::MeshGateway,
    labels::{MESH, TAG_SERVICE, ZONE},
};
use ikada_policy::select::selected_gateway;
use k8s_openapi::{
    api::{
        apps::v1::{Deployment, DeploymentSpec},
        core::v1::{
            Container, EmptyDirVolumeSource, EnvVar, EnvVarSource, LoadBalancerStatus,
            PodSecurityContext, PodSpec, PodTemplateSpec, ResourceFieldSelector, Service,
            ServicePort, ServiceSpec, Sysctl, Volume, VolumeMount,
        },
    },
    apimachinery::pkg::{
        apis::meta::v1::{LabelSelector, ObjectMeta},
        util::intstr::IntOrString,
    },
};
use serde_json::{Value, json};
use std::collections::BTreeSet;

const CONTAINER: &str = "kuma-gateway";
const TMP_VOLUME: &str = "tmp";
/// It has the saved configuration with its private keys, so it is in memory.
const STATE_VOLUME: &str = "state";
/// The API server stores this for an instance without `replicas`, so it counts as unset.
const DEFAULT_REPLICAS: i32 = 1;
/// The annotation of a Deployment whose instance sets the number of its Pods.
const FIXED_REPLICAS: &str = "ikada.io/fixed-replicas";
pub(crate) const LOAD_BALANCER: &str = "LoadBalancer";
/// The status of a Gateway can have this many addresses.
const MAX_ADDRESSES: usize = 16;
pub(crate) const GATEWAY_NAME: &str = "gateway.networking.k8s.io/gateway-name";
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

fn string_map(entries: &[(&str, &str)]) -> Labels {
    entries
        .iter()
        .map(|&(name, value)| (name.to_owned(), value.to_owned()))
        .collect()
}

/// Adds to a user's map the entries that the user cannot change.
fn with(given: &Labels, fixed: &[(&str, &str)]) -> Labels {
    let mut all = given.clone();
    all.extend(string_map(fixed));
    all
}

fn empty_volume(name: &str, medium: Option<&str>) -> Volume {
    Volume {
        name: name.to_owned(),
        empty_dir: Some(EmptyDirVolumeSource {
            medium: medium.map(str::to_owned),
            size_limit: None,
        }),
        ..Volume::default()
    }
}

struct Instance<'a> {
    id: &'a Id,
    spec: &'a InstanceSpec,
    mesh: &'a str,
    tags: Labels,
    ports: Vec<(i32, Transport)>,
    container: Container,
}

impl<'a> Instance<'a> {
    fn read(
        input: Input<'a>,
        id: &'a Id,
        object: &'a Object,
        spec: &'a InstanceSpec,
    ) -> Result<Self, Problem> {
        check_name(id)?;
        for of in [Type::Service, Type::Deployment] {
            if input
                .objects
                .get(&id.with_type(of))
                .is_some_and(|other| !other.is_controlled_by(id))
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
        let mesh = object.metadata.mesh(input.objects.namespace(&id.namespace));
        let tags = with(&spec.tags, &[(TAG_SERVICE, &service_tag(id))]);
        let zone = [(ZONE, input.zone.admission.zone.as_str())];
        let proxy_spec = json!({
            "networking": {"gateway": {"type": "BUILTIN", "tags": with(&tags, &zone)}},
        });
        let proxy = Resource::new(
            Key::new(Kind::Dataplane, mesh, &id.name),
            Json::from_value(&proxy_spec),
        )
        .with_labels(string_map(&zone));
        let gateway = proxy.view::<Dataplane>().and_then(|dataplane| {
            selected_gateway(input.world, &proxy, dataplane)?.view::<MeshGateway>()
        });
        let gateway = gateway.ok_or_else(|| {
            Problem::new(
                "NoGatewayMatched",
                format!("no MeshGateway of the mesh {mesh:?} selects its tags"),
            )
        })?;
        let container = (input.container)(mesh, &spec.pod_template.metadata.annotations)
            .map_err(|error| Problem::new("Invalid", error.to_string()))?;
        let tcp = gateway.listeners().iter();
        let tcp = tcp.map(|listener| (listener.port.cast_signed(), Transport::Tcp));
        let udp = gateway.udp_listeners().iter();
        let udp = udp.map(|listener| (listener.port.cast_signed(), Transport::Udp));
        Ok(Instance {
            id,
            spec,
            mesh,
            tags,
            ports: ordered_ports(input, id, tcp.chain(udp)),
            container,
        })
    }

    fn metadata(&self) -> ObjectMeta {
        ObjectMeta {
            name: Some(self.id.name.clone()),
            namespace: Some(self.id.namespace.clone()),
            ..ObjectMeta::default()
        }
    }

    fn service(&self) -> Service {
        let template = &self.spec.service_template;
        let kind = self.spec.service_type.as_deref().unwrap_or(LOAD_BALANCER);
        let port = |&(port, transport): &(i32, Transport)| ServicePort {
            name: Some(match transport {
                Transport::Tcp => port.to_string(),
                Transport::Udp => format!("{port}-udp"),
            }),
            protocol: Some(transport.name().to_owned()),
            port,
            target_port: Some(IntOrString::Int(port)),
            node_port: (kind == "NodePort").then_some(port),
            ..ServicePort::default()
        };
        let annotations = with(&template.metadata.annotations, &[(GATEWAY.key, "builtin")]);
        // An application's Pods may have the same `app`.
        let selector = string_map(&[("app", &self.id.name), (INJECTION.key, "disabled")]);
        let address = template.spec.load_balancer_ip.clone();
        let external_traffic_policy = match kind {
            "ClusterIP" => None,
            _ => template.spec.external_traffic_policy.clone(),
        };
        Service {
            metadata: ObjectMeta {
                labels: Some(template.metadata.labels.clone()),
                annotations: Some(annotations),
                ..self.metadata()
            },
            spec: Some(ServiceSpec {
                type_: Some(kind.to_owned()),
                selector: Some(selector),
                ports: Some(self.ports.iter().map(port).collect()),
                load_balancer_ip: address.filter(|_| kind == LOAD_BALANCER),
                external_traffic_policy,
                ..ServiceSpec::default()
            }),
            status: None,
        }
    }

    fn container(&self) -> Container {
        let mut container = self.container.clone();
        container.name = CONTAINER.to_owned();
        let mount = |name: &str, path: &str| VolumeMount {
            name: name.to_owned(),
            mount_path: path.to_owned(),
            ..VolumeMount::default()
        };
        container.volume_mounts = Some(vec![
            mount(TMP_VOLUME, "/tmp"),
            mount(STATE_VOLUME, "/var/lib/ikada-dp"),
        ]);

        let security = container.security_context.get_or_insert_default();
        let capabilities = security.capabilities.get_or_insert_default();
        capabilities.add = Some(vec!["NET_BIND_SERVICE".to_owned()]);
        let given = &self.spec.pod_template.spec.container.security_context;
        if given.read_only_root_filesystem.is_some() {
            security.read_only_root_filesystem = given.read_only_root_filesystem;
        }

        let memory_limit = ResourceFieldSelector {
            container_name: Some(CONTAINER.to_owned()),
            resource: "limits.memory".to_owned(),
            divisor: None,
        };
        container.env.get_or_insert_default().push(EnvVar {
            name: "KUMA_DATAPLANE_RESOURCES_MAX_MEMORY_BYTES".to_owned(),
            value: None,
            value_from: Some(EnvVarSource {
                resource_field_ref: Some(memory_limit),
                ..EnvVarSource::default()
            }),
        });
        container
    }

    fn pod_template(&self) -> PodTemplateSpec {
        let given = &self.spec.pod_template;
        let labels = with(
            &given.metadata.labels,
            &[
                ("app", &self.id.name),
                (MESH, self.mesh),
                (INJECTION.key, "disabled"),
            ],
        );
        let annotations = with(
            &given.metadata.annotations,
            &[
                (GATEWAY.key, "builtin"),
                (TAGS.key, &json!(self.tags).to_string()),
            ],
        );
        let low_ports = Sysctl {
            name: "net.ipv4.ip_unprivileged_port_start".to_owned(),
            value: "0".to_owned(),
        };
        PodTemplateSpec {
            metadata: Some(ObjectMeta {
                labels: Some(labels),
                annotations: Some(annotations),
                ..ObjectMeta::default()
            }),
            spec: Some(PodSpec {
                containers: vec![self.container()],
                volumes: Some(vec![
                    empty_volume(TMP_VOLUME, None),
                    empty_volume(STATE_VOLUME, Some("Memory")),
                ]),
                security_context: Some(PodSecurityContext {
                    sysctls: Some(vec![low_ports]),
                    fs_group: given.spec.security_context.fs_group,
                    ..PodSecurityContext::default()
                }),
                service_account_name: given.spec.service_account_name.clone(),
                ..PodSpec::default()
            }),
        }
    }

    fn deployment(&self, stored: Option<&Object>) -> Value {
        let given = &self.spec.pod_template.metadata;
        let mut metadata = self.metadata();
        // Gateway API puts a Gateway's labels on everything that is deployed for it.
        if given.label(GATEWAY_NAME).is_some() {
            metadata.labels = Some(given.labels.clone());
            metadata.annotations = Some(given.annotations.clone());
        }

        let mut replicas = self
            .spec
            .replicas
            .filter(|count| *count != DEFAULT_REPLICAS);
        let annotations = metadata.annotations.get_or_insert_default();
        annotations.remove(FIXED_REPLICAS);
        if let Some(count) = replicas {
            annotations.insert(FIXED_REPLICAS.to_owned(), count.to_string());
        } else if stored.is_some_and(|it| it.metadata.annotation(FIXED_REPLICAS).is_some()) {
            // Omitting the field would keep the old number if it has a second field manager.
            replicas = Some(DEFAULT_REPLICAS);
        }
        metadata.annotations.take_if(|all| all.is_empty());

        let deployment = Deployment {
            metadata,
            spec: Some(DeploymentSpec {
                replicas,
                selector: LabelSelector {
                    match_labels: Some(string_map(&[("app", &self.id.name)])),
                    match_expressions: None,
                },
                template: self.pod_template(),
                ..DeploymentSpec::default()
            }),
            status: None,
        };
        let mut deployment = json!(deployment);
        let pod = &mut deployment["spec"]["template"]["spec"];
        let overrides = &self.spec.pod_template.spec;
        for (field, value) in [
            ("nodeSelector", &overrides.node_selector),
            ("tolerations", &overrides.tolerations),
            ("affinity", &overrides.affinity),
        ] {
            if let Some(value) = value {
                pod[field] = value.clone();
            }
        }
        // The user's resources keep their unknown fields.
        if let Some(resources) = &self.spec.resources {
            pod["containers"][0]["resources"] = json!(resources);
        }
        deployment
    }
}

/// Returns the Service or the Deployment that the cluster has for an instance.
fn deployed<'a>(input: Input<'a>, of: Type, instance: &Id) -> Option<&'a Content> {
    let object = input.objects.get(&instance.with_type(of))?;
    object.is_controlled_by(instance).then_some(&object.content)
}

fn deployed_service<'a>(input: Input<'a>, instance: &Id) -> Option<&'a object::Service> {
    match deployed(input, Type::Service, instance)? {
        Content::Service(service) => Some(service),
        _ => None,
    }
}

fn deployed_ports(input: Input<'_>, instance: &Id) -> Vec<(i32, Transport)> {
    let ports = deployed_service(input, instance).and_then(|it| it.spec.ports.as_deref());
    let ports = ports.unwrap_or_default().iter();
    ports
        .filter_map(|port| Some((port.port, Transport::of(port)?)))
        .collect()
}

/// Kuma gives each listener the node port at the same position, so during a takeover the ports
/// follow the listeners. Otherwise they keep their order, and new ones come last.
fn ordered_ports(
    input: Input<'_>,
    instance: &Id,
    of_listeners: impl Iterator<Item = (i32, Transport)>,
) -> Vec<(i32, Transport)> {
    let mut seen = BTreeSet::new();
    let mut ports: Vec<_> = of_listeners.filter(|port| seen.insert(*port)).collect();
    if !input.takeover.is_on() {
        let deployed = deployed_ports(input, instance);
        ports.sort_by_cached_key(|port| {
            let position = deployed.iter().position(|it| it == port);
            (position.unwrap_or(usize::MAX), *port)
        });
    }
    ports
}

fn available_replicas(input: Input<'_>, instance: &Id) -> i32 {
    match deployed(input, Type::Deployment, instance) {
        Some(Content::Deployment(status)) => status.available_replicas.unwrap_or(0),
        _ => 0,
    }
}

/// Returns the addresses of an instance's Service, for the status of its Gateway.
pub(crate) fn addresses(input: Input<'_>, instance: &Id) -> Vec<Address> {
    let Some(service) = deployed_service(input, instance) else {
        return Vec::new();
    };
    let assigned = |address: &Option<String>| address.clone().filter(|address| !address.is_empty());
    let mut all = Vec::new();
    if service.spec.type_.as_deref() == Some(LOAD_BALANCER) {
        for ingress in &service.ingress {
            all.extend(assigned(&ingress.ip).map(Address::Ip));
            all.extend(assigned(&ingress.hostname).map(Address::Hostname));
        }
    } else {
        all.extend(assigned(&service.spec.cluster_ip).map(Address::Ip));
    }
    all.truncate(MAX_ADDRESSES);
    all
}

fn not_ready(input: Input<'_>, instance: &Instance<'_>) -> Option<Problem> {
    let ports = BTreeSet::from_iter(deployed_ports(input, instance.id));
    if ports != instance.ports.iter().copied().collect() {
        Some(Problem::new(
            "ServiceNotReady",
            "its Service does not have the ports of the listeners yet: see its Events",
        ))
    } else if available_replicas(input, instance.id) == 0 {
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
pub(crate) fn obstacle(input: Input<'_>, id: &Id, object: &Object) -> Option<Problem> {
    let Content::Instance(spec) = &object.content else {
        return None;
    };
    Instance::read(input, id, object, spec)
        .map_or_else(Some, |instance| not_ready(input, &instance))
}

/// Adds the objects and the status of each instance. Only Kubernetes deletes them, with the
/// instance, so a mistake costs no address.
pub(crate) fn deploy(input: Input<'_>, plan: &mut Plan) {
    for (id, object) in input.objects.of(Type::Instance) {
        let spec = match &object.content {
            Content::Instance(spec) if object.metadata.deletion_timestamp.is_none() => spec,
            _ => continue,
        };
        let problem = match Instance::read(input, id, object, spec) {
            Ok(instance) => {
                let stored = input.objects.get(&id.with_type(Type::Deployment));
                for (of, mut owned) in [
                    (Type::Service, json!(instance.service())),
                    (Type::Deployment, instance.deployment(stored)),
                ] {
                    set_owner(&mut owned, &id.as_owner(object));
                    plan.wanted.insert(id.with_type(of), owned);
                }
                not_ready(input, &instance)
            }
            Err(problem) => Some(problem),
        };
        let stored: InstanceStatus = lenient::read(&object.status);
        let mut conditions = Conditions::of(object, &stored.conditions, input.now);
        conditions.unless("Ready", problem.as_ref());
        let ingress = deployed_service(input, id).map(|service| service.ingress.clone());
        let status = InstanceStatus {
            conditions: conditions.into_vec(),
            load_balancer: LoadBalancerStatus {
                ingress: Some(ingress.unwrap_or_default()),
            },
        };
        plan.set_status(id, object, &status);
    }
}

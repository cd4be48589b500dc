//! What the controllers add to the resources that a Kubernetes zone derives from its Services and
//! Pods.

use ikada_model::{
    Dataplane, Kind, MeshService, Resource, Tags,
    dataplane::Inbound,
    kinds::status::{Address, AddressOrigin},
    labels,
    mesh::installed,
    mesh_service::LabelSelector,
};
use ikada_world::{NamespacedTag, SelectorTerm, World};
use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

/// The default HostnameGenerators of Universal. Their names have no namespace, so the Services of
/// two namespaces would compete for them.
pub const UNIVERSAL_GENERATORS: [&str; 2] = [
    "local-universal-mesh-service",
    installed::UNIVERSAL_GENERATOR,
];

/// The name by which a VM, which cannot ask the cluster's DNS, calls a Service.
pub fn address(service: &Resource, spec: &MeshService) -> Option<Address> {
    let name = service.label(labels::SERVICE_NAME)?;
    let namespace = service.namespace();
    let hostname = match &spec.selector.dataplane_ref {
        Some(pod) => format!(
            "{}.{name}.{namespace}.svc.mesh.local",
            pod.name.rsplit_once('.')?.0
        ),
        None => format!("{name}.{namespace}.svc.mesh.local"),
    };
    Some(Address {
        hostname,
        origin: AddressOrigin::Kubernetes,
        hostname_generator_ref: None,
    })
}

/// A MeshService of the Pods that join or leave a Service while its selector switches.
pub fn switching_pods(service: &Resource) -> Option<MeshService> {
    let name = service.label(labels::SERVICE_NAME)?;
    let match_labels = [
        (labels::NAMESPACE.to_owned(), service.namespace().to_owned()),
        (
            format!("{}{name}", labels::SWITCHING_PREFIX),
            "true".to_owned(),
        ),
    ]
    .into();

    let mut spec = MeshService::default();
    spec.selector.dataplane_labels = Some(LabelSelector { match_labels });
    Some(spec)
}

/// The names of the MeshServices of Services that select a Dataplane, or that it joins or leaves.
pub fn selecting(world: &World, dataplane: &Resource) -> Vec<String> {
    if NamespacedTag::of(dataplane).is_empty() {
        return Vec::new();
    }
    let takes = |spec: &MeshService| spec.selector.inbounds(dataplane).is_some();
    let selects = |service: &Resource| {
        service.view::<MeshService>().is_some_and(takes)
            || switching_pods(service).as_ref().is_some_and(takes)
    };

    let names: BTreeSet<&str> = candidates(world, dataplane)
        .filter(|service| service.is_derived_from_kubernetes() && selects(service))
        .map(|service| service.name())
        .collect();
    names.into_iter().map(str::to_owned).collect()
}

/// At least the MeshServices of [`selecting`], from the indexes.
fn candidates<'w>(
    world: &'w World,
    dataplane: &'w Resource,
) -> impl Iterator<Item = &'w Arc<Resource>> {
    let mesh = dataplane.mesh();
    let by_selector = SelectorTerm::of_selected(dataplane)
        .into_iter()
        .chain([SelectorTerm::of_name(dataplane.name())])
        .flat_map(move |term| world.selecting(Kind::MeshService, mesh, term));

    let switched = dataplane
        .labels
        .keys()
        .filter_map(|label| label.strip_prefix(labels::SWITCHING_PREFIX))
        .flat_map(move |name| {
            let wanted = Tags::from([(labels::SERVICE_NAME.to_owned(), name.to_owned())]);
            world.candidates(Kind::MeshService, mesh, &wanted)
        });
    by_selector.chain(switched)
}

/// The addresses and ports by which the cluster's DNS leads to an inbound of a Pod, each with the
/// tags of the instances behind it.
pub fn cluster_addresses(pod: &Resource, inbound: &Inbound) -> Option<Vec<(IpAddr, u32, Tags)>> {
    pod.kubernetes_uid()?;
    let cluster_ips = pod.label(&format!(
        "{}{}",
        labels::CLUSTER_IP_PREFIX,
        inbound.tags.get(labels::SERVICE_NAME)?
    ))?;
    let service_port = inbound.tags.get(labels::SERVICE_PORT)?.parse().ok()?;
    let tags = |keys: &[&str]| {
        let mut tags = inbound.tags.clone();
        tags.retain(|key, _| keys.contains(&key.as_str()));
        tags
    };
    if cluster_ips != "None" {
        let ips = cluster_ips.split('_');
        let ips = ips.filter_map(|ip| ip.replace('-', ":").parse().ok());
        let tags = tags(&[labels::TAG_SERVICE]);
        return Some(ips.map(|ip| (ip, service_port, tags.clone())).collect());
    }
    // The clients of a headless Service dial the Pod's own port. Kuma takes only that of the
    // Service, so its users dial that one.
    let networking = &pod.view::<Dataplane>()?.networking;
    let address = networking.address.parse().ok()?;
    let tags = tags(&[labels::TAG_SERVICE, labels::TAG_INSTANCE]);
    let mut all = vec![(address, inbound.port, tags.clone())];
    if networking.inbound.iter().all(|it| it.port != service_port) {
        all.push((address, service_port, tags));
    }
    Some(all)
}

#[cfg(test)]
mod tests {
    use crate::{
        ServiceOptions,
        changes::{Dirty, Work},
        planner::MeshPlanner,
        testing::{apply, changed, dataplane, labelled, put},
    };
    use ikada_model::{Json, Key, Kind, labels};
    use ikada_policy::legacy::addresses::Table;
    use ikada_world::{Op, Put, World};
    use serde_json::{Value, json};

    const OWNED: [(&str, &str); 2] = [(labels::KUBERNETES_UID, "1"), (labels::NAMESPACE, "shop")];

    fn pod(name: &str, service: &str, cluster_ip: &str, state: &str) -> Op {
        let tags = json!({
            "app": service,
            labels::NAMESPACE: "shop",
            labels::SERVICE_NAME: service,
            labels::SERVICE_PORT: "80",
            labels::TAG_INSTANCE: name,
            labels::TAG_SERVICE: format!("{service}_shop_svc_80"),
        });
        let spec = json!({
            "networking": {
                "address": "10.1.0.5",
                "inbound": [{"port": 8080, "state": state, "tags": tags}],
            },
        });
        let label = format!("{}{service}", labels::CLUSTER_IP_PREFIX);
        labelled(
            put(Kind::Dataplane, "m", &format!("{name}.shop"), spec),
            &[
                OWNED[0],
                OWNED[1],
                (labels::WORKLOAD, "sa"),
                (&label, cluster_ip),
            ],
        )
    }

    fn derived(kind: Kind, name: &str, spec: Value, status: Value) -> Op {
        let own = [
            (labels::MANAGED_BY, labels::KUBERNETES_CONTROLLER),
            (labels::SERVICE_NAME, name),
            (labels::DISPLAY_NAME, name),
        ];
        let Op::Put(put) = labelled(
            put(kind, "m", &format!("{name}.shop"), spec),
            &[&OWNED[..], &own[..]].concat(),
        ) else {
            unreachable!()
        };
        Op::Put(Put {
            status: Some(Json::from_value(&status)),
            ..put
        })
    }

    fn planned(world: &World, planner: &mut MeshPlanner, work: &Work) -> World {
        let plan = planner.plan(world, "m", work, &ServiceOptions::default());
        assert_eq!(plan.notes, Vec::<String>::new());
        apply(world, plan.ops)
    }

    #[test]
    fn clients_accept_a_pod_while_it_joins_or_leaves_their_service() {
        let selector = json!({"dataplaneTags": {"app": "blue", labels::NAMESPACE: "shop"}});
        let spec = json!({"selector": selector, "ports": [{"port": 80, "targetPort": 8080}]});
        let mode = json!({"meshServices": {"mode": "Exclusive"}});
        let label = format!("{}active", labels::SWITCHING_PREFIX);
        let green = || pod("green-1", "green", "", "Ready");
        let all = vec![
            put(Kind::Mesh, "", "m", mode),
            derived(Kind::MeshService, "active", spec, json!({})),
            pod("blue-1", "blue", "", "Ready"),
            labelled(green(), &[OWNED[0], OWNED[1], (&label, "true")]),
        ];
        let accepts_green = |world: &World| {
            let active = world.find(Kind::MeshService, "m", "active.shop").unwrap();
            active.spec.text().contains("green_shop_svc_80")
        };
        let mut planner = MeshPlanner::new(&ServiceOptions::default(), &mut Vec::new());

        let world = planned(&apply(&World::empty(), all), &mut planner, &Work::WHOLE);
        assert!(accepts_green(&world));
        let switching = world.find(Kind::Dataplane, "m", "green-1.shop").unwrap();
        assert_eq!(super::selecting(&world, switching), ["active.shop"]);

        let world = planned(&apply(&world, vec![green()]), &mut planner, &Work::WHOLE);
        assert!(!accepts_green(&world));
    }

    #[test]
    fn a_pod_is_compared_only_with_the_services_that_may_select_it() {
        let service = |name: &str, selector: Value| {
            derived(
                Kind::MeshService,
                name,
                json!({"selector": selector}),
                json!({}),
            )
        };
        let by_tag = |app: &str| json!({"dataplaneTags": {"app": app, labels::NAMESPACE: "shop"}});
        let by_name = |pod: &str| json!({"dataplaneRef": {"name": format!("{pod}.shop")}});
        let by_label =
            |key: &str, value: &str| json!({"dataplaneLabels": {"matchLabels": {key: value}}});
        let mut all = vec![
            put(Kind::Mesh, "", "m", json!({})),
            pod("blue-1", "blue", "", "Ready"),
            service("by-label", by_label(labels::WORKLOAD, "sa")),
            service("by-name", by_name("blue-1")),
            service("by-tag", by_tag("blue")),
            service("of-namespace", by_label(labels::NAMESPACE, "shop")),
        ];
        for other in (0..20).map(|number| format!("other-{number}")) {
            all.extend([
                service(
                    &format!("{other}-label"),
                    by_label(labels::WORKLOAD, &other),
                ),
                service(&format!("{other}-name"), by_name(&other)),
                service(&format!("{other}-tag"), by_tag(&other)),
            ]);
        }
        let world = apply(&World::empty(), all);
        let pod = world.find(Kind::Dataplane, "m", "blue-1.shop").unwrap();

        let expected = ["by-label", "by-name", "by-tag", "of-namespace"];
        let expected = expected.map(|name| format!("{name}.shop"));
        assert_eq!(super::selecting(&world, pod), expected);
        assert_eq!(super::candidates(&world, pod).count(), expected.len());
    }

    #[test]
    fn the_installed_generators_add_the_own_zone_to_names_and_keep_virtual_ips() {
        let service = |name: &str, ip: &str, more: &[(&str, &str)]| {
            let status = json!({"vips": [{"ip": ip}]});
            let Op::Put(mut put) = derived(Kind::MeshService, name, json!({}), status) else {
                unreachable!()
            };
            let common = [(labels::ORIGIN, "zone"), (labels::ZONE, "default")];
            for (key, value) in common.iter().chain(more) {
                put.labels.insert((*key).to_owned(), (*value).to_owned());
            }
            Op::Put(put)
        };
        let of_service = [
            (labels::ENV, "kubernetes"),
            ("k8s.kuma.io/is-headless-service", "false"),
        ];
        let of_pod = [
            (labels::ENV, "kubernetes"),
            ("k8s.kuma.io/is-headless-service", "true"),
            ("statefulset.kubernetes.io/pod-name", "db-0"),
        ];
        let mode = json!({"meshServices": {"mode": "Exclusive"}});
        let all = vec![
            put(Kind::Mesh, "", "m", mode),
            service("web", "10.96.0.7", &of_service),
            service("db", "10.1.0.5", &of_pod),
            // It pretends to be the service of the machine.
            service("pay", "10.96.0.8", &[(labels::ENV, "universal")]),
            dataplane("vm", "pay", 80),
        ];
        let mut planner = MeshPlanner::new(&ServiceOptions::default(), &mut Vec::new());
        let before = planned(&apply(&World::empty(), all), &mut planner, &Work::WHOLE);

        let generators = super::installed::hostname_generators().map(|it| {
            let name = it["name"].as_str().unwrap();
            put(Kind::HostnameGenerator, "", name, it["spec"].clone())
        });
        let after = apply(&before, generators.into());
        let after = planned(&after, &mut planner, &Work::WHOLE);

        for (name, host) in [
            ("web.shop", "web.shop.svc.default.mesh.local"),
            ("db.shop", "db-0.db.shop.svc.default.mesh.local"),
            ("pay.shop", "pay.shop.svc.mesh.local"),
            ("pay", "pay.svc.default.mesh.local"),
        ] {
            let [old, new] = [&before, &after]
                .map(|world| world.status_of(world.find(Kind::MeshService, "m", name).unwrap()));
            assert_eq!(new["addresses"][0]["hostname"], host);
            assert_eq!(new["vips"], old["vips"]);
        }
    }

    #[test]
    fn services_keep_their_cluster_ips_and_vms_get_generated_services() {
        let selector = json!({"dataplaneTags": {"app": "web", labels::NAMESPACE: "shop"}});
        let spec = json!({"selector": selector, "ports": [{"port": 80, "targetPort": 8080}]});
        let generator = json!({
            "selector": {"meshService": {"matchLabels": {}}},
            "template": "{{ .DisplayName }}.svc.mesh.local",
        });
        let all = vec![
            put(
                Kind::Mesh,
                "",
                "m",
                json!({"meshServices": {"mode": "Exclusive"}}),
            ),
            put(
                Kind::HostnameGenerator,
                "",
                super::UNIVERSAL_GENERATORS[0],
                generator,
            ),
            derived(
                Kind::MeshService,
                "web",
                spec,
                json!({"vips": [{"ip": "10.96.0.7"}]}),
            ),
            derived(Kind::Workload, "sa", json!({}), json!({})),
            pod("web-1", "web", "", "NotReady"),
            dataplane("vm", "web", 80),
        ];
        let mut planner = MeshPlanner::new(&ServiceOptions::default(), &mut Vec::new());
        let world = planned(&apply(&World::empty(), all), &mut planner, &Work::WHOLE);
        let status = |world: &World, kind, name: &str| {
            world.status_of(world.get(&Key::new(kind, "m", name)).unwrap())
        };
        for (name, ip, host) in [
            ("web.shop", "10.96.0.7", "web.shop.svc.mesh.local"),
            ("web", "241.14.157.226", "web.svc.mesh.local"),
        ] {
            let status = status(&world, Kind::MeshService, name);
            assert_eq!(
                (&status["vips"], &status["addresses"][0]["hostname"]),
                (&json!([{"ip": ip}]), &json!(host))
            );
            assert_eq!(status["addresses"].as_array().unwrap().len(), 1);
        }
        assert_eq!(
            (
                world.list(Kind::MeshService).count(),
                world.list(Kind::Workload).count()
            ),
            (2, 1)
        );
        assert_eq!(
            status(&world, Kind::Workload, "sa.shop")["dataplaneProxies"]["total"],
            1
        );

        let (world, changes) = changed(&world, vec![pod("web-1", "web", "", "Ready")]);
        let mut dirty = Dirty::default();
        dirty.touched(&changes, &world);
        assert!(
            !planner
                .plan(
                    &world,
                    "m",
                    &Work {
                        derived: None,
                        ..dirty.meshes["m"].clone()
                    },
                    &ServiceOptions::default()
                )
                .whole
        );
        let world = planned(&world, &mut planner, &dirty.meshes["m"]);
        assert_eq!(
            world
                .find(Kind::MeshService, "m", "web.shop")
                .unwrap()
                .spec
                .parsed()["state"],
            "Available"
        );
        assert_eq!(
            planner
                .plan(&world, "m", &Work::WHOLE, &ServiceOptions::default())
                .ops,
            []
        );
    }

    #[test]
    fn a_mesh_without_mesh_services_has_the_addresses_of_the_cluster() {
        let Op::Put(mut forged) = pod("vm", "other", "10.96.0.9", "Ready") else {
            unreachable!()
        };
        forged.labels.remove(labels::KUBERNETES_UID);
        let mesh = put(Kind::Mesh, "", "m", json!({}));
        let all = vec![
            mesh,
            pod("web-1", "web", "10.96.0.7_fd00--7", "Ready"),
            pod("db-0", "db", "None", "Ready"),
            Op::Put(forged),
        ];
        let world = planned(
            &apply(&World::empty(), all),
            &mut MeshPlanner::new(&ServiceOptions::default(), &mut Vec::new()),
            &Work::WHOLE,
        );
        let entries = Table::of(&world, "m").entries;
        let real: Vec<_> = entries
            .values()
            .filter(|e| !e.address.starts_with("240."))
            .flat_map(|e| {
                e.outbounds
                    .iter()
                    .map(|to| json!([e.address, to.port, to.tag_set]))
            })
            .collect();
        let db = json!({labels::TAG_SERVICE: "db_shop_svc_80", labels::TAG_INSTANCE: "db-0"});
        let web = json!({labels::TAG_SERVICE: "web_shop_svc_80"});
        assert_eq!(
            real,
            [
                json!(["10.1.0.5", 80, db]),
                json!(["10.1.0.5", 8080, db]),
                json!(["10.96.0.7", 80, web]),
                json!(["fd00::7", 80, web]),
            ]
        );
    }
}

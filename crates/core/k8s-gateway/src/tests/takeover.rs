//! Plans for a cluster that Kuma has served.

use super::{listed, object};
use crate::{CONTROLLER, Id, Input, Objects, Plan, Planner, TakeoverMode, Type, id::OWNER};
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_k8s_resources::{Zone, webhooks::with_objects};
use ikada_model::{Timestamp, yaml};
use ikada_world::{Capabilities, World};
use serde_json::{Value, json};
use std::{collections::BTreeMap, time::SystemTime};

const OUTER: &str = "outer-shop-0a1b2c3d";
const INNER: &str = "inner-shop-web.shop";
const FINALIZER: &str = "gateway-exists-finalizer.gateway.networking.k8s.io";

/// One leader's planner, and the API server's objects.
struct KumaCluster {
    mode: TakeoverMode,
    planner: Planner,
    objects: Objects,
    stored: BTreeMap<Id, Value>,
}

fn id(of: Type, place: &str) -> Id {
    let (namespace, name) = place.split_once('/').unwrap_or(("", place));
    Id::new(of, namespace, name)
}

impl KumaCluster {
    fn new(mode: TakeoverMode) -> Self {
        let mut cluster = KumaCluster {
            mode,
            planner: Planner::default(),
            objects: listed(&[]),
            stored: BTreeMap::new(),
        };
        cluster.add(Type::Namespace, "shop", "{}");
        cluster.add(
            Type::Service,
            "shop/web",
            "{selector: {app: web}, ports: [{port: 80, appProtocol: http}]}",
        );
        cluster.add(
            Type::GatewayClass,
            "kuma",
            &format!("{{controllerName: {CONTROLLER}}}"),
        );
        cluster.edit(Type::GatewayClass, "kuma", |class| {
            class["metadata"]["finalizers"] = json!([FINALIZER, "other"]);
        });

        let gateway = "{gatewayClassName: kuma, listeners: [{name: a, port: 8081, protocol: HTTP}, \
            {name: b, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: my-site}]}}]}";
        cluster.add(Type::Gateway, "shop/gw", gateway);
        cluster.add_certificate("shop/my-site");
        cluster.add(Type::Instance, "shop/gw", "{}");
        cluster.edit(Type::Instance, "shop/gw", |instance| {
            instance["metadata"]["ownerReferences"] = json!([{"kind": "Gateway", "name": "gw"}]);
        });

        cluster.add_route("shop/outer", "{name: gw}", OUTER, "{kind: Mesh}");
        let service = "{group: '', kind: Service, name: web}";
        cluster.add_route(
            "shop/inner",
            service,
            INNER,
            "{kind: MeshService, name: web_shop_svc_80}",
        );
        cluster
    }

    fn put(&mut self, of: Type, object: Value) {
        self.stored.insert(Id::of(of, &object), object.clone());
        self.objects.apply(of, object);
    }

    fn add(&mut self, of: Type, place: &str, spec: &str) {
        self.put(of, object(of, place, spec).1);
    }

    fn edit(&mut self, of: Type, place: &str, change: impl FnOnce(&mut Value)) {
        let mut object = self.stored[&id(of, place)].clone();
        change(&mut object);
        self.put(of, object);
    }

    fn remove(&mut self, id: &Id) {
        self.stored.remove(id);
        self.objects.remove(id);
    }

    fn add_certificate(&mut self, place: &str) {
        let pair =
            ikada_pki::self_signed_server(&["site".to_owned()], &[], SystemTime::now()).unwrap();
        let data = json!({
            "tls.crt": STANDARD.encode(&pair.cert_pem),
            "tls.key": STANDARD.encode(&pair.key_pem),
        });
        self.put(
            Type::Certificate,
            id(Type::Certificate, place).object(json!({"data": data})),
        );
    }

    /// Adds an HTTPRoute with Kuma's status and Kuma's MeshHTTPRoute.
    fn add_route(&mut self, place: &str, parent: &str, generated: &str, target: &str) {
        let rule = "{matches: [{path: {value: /api}}], backendRefs: [{name: web, port: 80}]}";
        self.add(
            Type::HttpRoute,
            place,
            &format!("{{parentRefs: [{parent}], rules: [{rule}]}}"),
        );
        let conditions = ["Accepted", "ResolvedRefs"]
            .map(|kind| json!({"type": kind, "status": "True", "observedGeneration": 1}));
        self.edit(Type::HttpRoute, place, |route| {
            route["metadata"]["generation"] = 1.into();
            route["status"]["parents"] = json!([{
                "parentRef": yaml::parse(parent).unwrap(),
                "controllerName": CONTROLLER,
                "conditions": conditions,
            }]);
        });

        let generated = format!("kuma-system/{generated}");
        self.add(
            Type::MeshRoute,
            &generated,
            &format!("{{to: [{{targetRef: {target}}}]}}"),
        );
        self.edit(Type::MeshRoute, &generated, |route| {
            route["metadata"]["labels"][OWNER] = id(Type::HttpRoute, place).as_label().into();
        });
    }

    fn plan(&mut self) -> Plan {
        let mut stored: Vec<Value> = self.stored.values().cloned().collect();
        stored.push(json!({
            "apiVersion": "kuma.io/v1alpha1",
            "kind": "Mesh",
            "metadata": {"name": "default"},
            "spec": {"meshServices": {"mode": "Exclusive"}},
        }));
        self.planner.plan(Input {
            zone: &Zone::default(),
            objects: &self.objects,
            world: &with_objects(&Zone::default(), &World::empty(), &stored),
            members: &Capabilities::default(),
            container: &|_, _| Ok(Default::default()),
            takeover: self.mode,
            now: Timestamp::from_millis(1500),
        })
    }

    fn settle(&mut self) {
        for _ in 0..4 {
            let plan = self.plan();
            for (id, object) in plan.wanted {
                self.put(id.of, object);
            }
            for (id, status) in plan.statuses {
                let mut object = self.stored[&id].clone();
                object["status"] = status;
                self.put(id.of, object);
            }
            plan.deleted.iter().for_each(|id| self.remove(id));
        }
    }

    fn restart(&mut self, mode: TakeoverMode) {
        self.mode = mode;
        self.planner = Planner::default();
        self.stored.keys().for_each(|id| self.objects.touch(id));
        self.settle();
    }

    fn names(&self, of: Type) -> Vec<&str> {
        self.objects
            .of(of)
            .map(|(id, _)| id.name.as_str())
            .collect()
    }

    fn first_spec(&self, of: Type) -> &Value {
        &self.stored[self.objects.of(of).next().unwrap().0]["spec"]
    }
}

fn taken_over() -> KumaCluster {
    let mut cluster = KumaCluster::new(TakeoverMode::Forward);
    cluster.settle();
    cluster
}

#[test]
fn kumas_routes_stay_under_each_leader_of_a_takeover() {
    let mut cluster = taken_over();
    cluster.restart(TakeoverMode::Reverse);

    assert_eq!(cluster.names(Type::MeshRoute), [INNER, OUTER]);
}

#[test]
fn kumas_routes_go_only_after_their_successors_exist() {
    let mut cluster = KumaCluster::new(TakeoverMode::Off);
    assert_eq!(cluster.plan().deleted, []);

    cluster.restart(TakeoverMode::Off);
    let names = cluster.names(Type::MeshRoute);
    assert_eq!(names.len(), 3);
    assert!(!names.contains(&INNER) && !names.contains(&OUTER));
}

#[test]
fn a_route_from_kuma_keeps_sending_unmatched_requests_to_its_service() {
    let mut cluster = taken_over();
    cluster.restart(TakeoverMode::Off);

    let spec = cluster.first_spec(Type::MeshRoute).to_string();
    assert!(spec.contains("producer"));
    assert!(!spec.contains("rejectUnmatched"));
}

#[test]
fn an_edited_route_on_a_service_selects_no_gateway_of_kuma() {
    let mut cluster = taken_over();
    cluster.edit(Type::HttpRoute, "shop/inner", |route| {
        route["metadata"]["generation"] = 2.into()
    });
    cluster.settle();

    assert!(!cluster.names(Type::MeshRoute).contains(&INNER));
    assert_eq!(
        cluster.first_spec(Type::MeshRoute)["targetRef"],
        json!({"kind": "Dataplane"})
    );
}

#[test]
fn an_edited_route_has_the_zone_in_which_kuma_resolves_its_backends() {
    let mut cluster = taken_over();
    cluster.edit(Type::HttpRoute, "shop/inner", |route| {
        route["metadata"]["generation"] = 2.into();
    });
    cluster.settle();

    let (_, route) = cluster.objects.of(Type::MeshRoute).next().unwrap();
    assert_eq!(route.metadata.label("kuma.io/zone"), Some("default"));
}

#[test]
fn kumas_route_goes_with_its_source_its_parent_or_its_backend() {
    for (of, place) in [
        (Type::HttpRoute, "shop/outer"),
        (Type::Gateway, "shop/gw"),
        (Type::Service, "shop/web"),
    ] {
        let mut cluster = taken_over();
        cluster.remove(&id(of, place));
        cluster.settle();

        assert!(!cluster.names(Type::MeshRoute).contains(&OUTER), "{place}");
    }
}

#[test]
fn kumas_route_goes_when_one_listener_no_longer_allows_it() {
    let mut cluster = taken_over();
    cluster.edit(Type::Gateway, "shop/gw", |gateway| {
        gateway["spec"]["listeners"][1]["allowedRoutes"]["kinds"] = json!([{"kind": "GRPCRoute"}]);
    });
    cluster.settle();

    assert!(!cluster.names(Type::MeshRoute).contains(&OUTER));
}

#[test]
fn kumas_route_goes_when_its_service_gets_another_port() {
    let mut cluster = taken_over();
    let ports = "[{port: 80, appProtocol: http}, {port: 81, appProtocol: http}]";
    cluster.add(Type::Service, "shop/web", &format!("{{ports: {ports}}}"));
    cluster.settle();

    assert!(!cluster.names(Type::MeshRoute).contains(&INNER));
}

#[test]
fn the_pod_template_stays_as_kuma_wrote_it_until_the_takeover_ends() {
    let mut cluster = taken_over();
    assert_eq!(*cluster.first_spec(Type::Instance), json!({}));

    cluster.restart(TakeoverMode::Off);
    assert!(cluster.first_spec(Type::Instance)["podTemplate"].is_object());
}

#[test]
fn ports_keep_the_order_by_which_kuma_assigns_node_ports() {
    let mut cluster = taken_over();
    cluster.restart(TakeoverMode::Off);

    assert_eq!(cluster.first_spec(Type::Service)["ports"][0]["port"], 8081);
}

#[test]
fn the_copy_of_a_certificate_keeps_kumas_name() {
    let mut cluster = taken_over();
    cluster.add_certificate("shop-my/site");
    cluster.restart(TakeoverMode::Off);

    assert_eq!(cluster.names(Type::MeshSecret), ["gapi-shop-my-site"]);
}

#[test]
fn a_copy_does_not_take_a_name_that_fits_another_secret() {
    let mut cluster = KumaCluster::new(TakeoverMode::Forward);
    cluster.add_certificate("shop-my/site");
    cluster.settle();

    assert!(cluster.names(Type::MeshSecret)[0].starts_with("gapi-shop-my-site-"));
}

#[test]
fn kumas_finalizer_goes_with_the_last_gateway_or_the_takeover() {
    let released = BTreeMap::from([(id(Type::GatewayClass, "kuma"), vec!["other".to_owned()])]);
    let mut cluster = taken_over();
    assert!(cluster.plan().finalizers.is_empty());

    cluster.remove(&id(Type::Gateway, "shop/gw"));
    assert_eq!(cluster.plan().finalizers, released);
    assert_eq!(
        KumaCluster::new(TakeoverMode::Off).plan().finalizers,
        released
    );
}

#[test]
fn the_way_back_reports_what_kuma_would_not_manage() {
    let mut cluster = KumaCluster::new(TakeoverMode::Reverse);
    cluster.add(
        Type::GrpcRoute,
        "shop/rpc",
        "{parentRefs: [{name: gw}], rules: [{}]}",
    );
    cluster.edit(Type::Gateway, "shop/gw", |gateway| {
        gateway["spec"]["listeners"][0]["protocol"] = "UDP".into();
    });
    cluster.add(
        Type::UdpRoute,
        "shop/dns",
        "{parentRefs: [{name: gw}], rules: [{}]}",
    );
    let problems = cluster.plan().problems;

    for reported in [
        id(Type::GrpcRoute, "shop/rpc"),
        id(Type::Gateway, "shop/gw"),
    ] {
        let problem = problems[&reported].as_deref().unwrap_or_default();
        assert!(
            problem.contains("before you go back"),
            "{reported}: {problem}"
        );
    }
}

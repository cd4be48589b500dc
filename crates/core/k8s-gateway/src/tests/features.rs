//! What Gateway API's own suite does not try: mistakes, other tenants, and upgrades.

use super::{
    example::{Cluster, id},
    object,
};
use crate::Type;
use ikada_admission::{Context, Origin, WriteRequest, admit_blocking};
use ikada_k8s_resources::{Zone, read};
use ikada_model::{Json, Key, Kind, Labels, Resource};
use serde_json::{Value, json};

fn assert_admitted(cluster: &Cluster, types: &[Type]) {
    for (id, object) in cluster
        .stored
        .iter()
        .filter(|(id, _)| types.contains(&id.of))
    {
        let wanted = read(&Zone::default(), object).unwrap_or_else(|why| panic!("{id}: {why}"));
        let labels = Labels::new();
        let request = WriteRequest::new(Origin::File, &wanted.key, &labels, &wanted.spec);
        admit_blocking(Context::offline(), request).unwrap_or_else(|why| panic!("{id}: {why}"));
    }
}

fn hostnames(conf: &Value) -> Vec<&str> {
    let listeners = conf["listeners"].as_array().unwrap().iter();
    listeners
        .map(|listener| listener["hostname"].as_str().unwrap())
        .collect()
}

#[test]
fn the_example_becomes_valid_resources() {
    let mut cluster = Cluster::example();
    assert_admitted(
        &cluster,
        &[Type::MeshGateway, Type::MeshRoute, Type::MeshTcpRoute],
    );
    let conf = cluster.conf();
    assert_eq!(
        hostnames(&conf),
        [
            "www.example.com",
            "api.example.com",
            "db.example.com",
            "*",
            "*"
        ]
    );
    assert_eq!(
        conf["udpListeners"][0]["backends"],
        json!([{"weight": 3, "endpoints": ["10.1.0.5:5353"]}])
    );
    assert_eq!(conf["directBackends"][0]["tls"]["hostname"], "web.internal");
    assert_eq!(
        conf["directBackends"][1],
        json!({"name": "web_shop_svc_80", "endpoints": ["10.1.0.5:8080"]})
    );
}

#[test]
fn a_backend_with_a_sidecar_or_the_label_of_a_mesh_gets_no_plain_text() {
    let mut cluster = Cluster::example();
    let key = Key::new(Kind::Dataplane, "default", "web-a.shop");
    let dataplane = Resource::new(key, Json::from_value(&json!({})));
    cluster.world = cluster.world.clone().with_resource(dataplane);
    cluster.step();
    assert!(cluster.conf()["directBackends"][1].is_null());

    let mut cluster = Cluster::example();
    cluster.edit(&id(Type::Service, "shop/web"), |service| {
        service["metadata"]["labels"]["kuma.io/mesh"] = "default".into();
    });
    assert!(cluster.conf()["directBackends"][1].is_null());
}

#[test]
fn a_gateway_gets_no_plain_text_where_sidecars_get_none() {
    let resource =
        |kind, mesh, name| Resource::new(Key::new(kind, mesh, name), Json::from_value(&json!({})));
    let mut service = resource(Kind::MeshService, "default", "web.shop");
    service.status = Json::from_value(&json!({"vips": [{"ip": "10.96.0.7"}]}));
    let unready_sidecar = resource(Kind::Dataplane, "default", "web-b.shop");
    let label = ("ikada.io/plain-text".to_owned(), "forbidden".to_owned());
    let forbidding = resource(Kind::Mesh, "", "default").with_labels([label].into());
    let gets_plain_text = |stored: &[&Resource]| {
        let mut cluster = Cluster::example();
        for resource in stored {
            cluster.world = cluster.world.clone().with_resource((*resource).clone());
        }
        cluster.edit(&id(Type::EndpointSlice, "shop/web-1"), |slice| {
            slice["endpoints"][1]["targetRef"] = json!({"kind": "Pod", "name": "web-b"});
        });
        !cluster.conf()["directBackends"][1].is_null()
    };

    assert!(!gets_plain_text(&[&service, &unready_sidecar]));
    assert!(!gets_plain_text(&[&service, &forbidding]));
    // The first sidecar of a rollout is not ready yet, so the Service is still outside the mesh.
    assert!(gets_plain_text(&[&unready_sidecar]));
}

#[test]
fn a_missing_ca_closes_what_it_protects() {
    let mut cluster = Cluster::example();
    cluster.delete(&id(Type::ConfigMap, "shop/ca"));
    assert_eq!(cluster.conf()["directBackends"][0]["endpoints"], json!([]));
    cluster.assert_problem(
        &id(Type::BackendTlsPolicy, "shop/web"),
        "there is no ConfigMap shop/ca",
    );

    // Another team's TLSRoute does not get the name of the closed listener.
    cluster.delete(&id(Type::ConfigMap, "infra/ca"));
    cluster.edit(&id(Type::TlsRoute, "shop/web"), |route| {
        route["spec"]["hostnames"][0] = "www.example.com".into();
    });
    let conf = cluster.conf();
    for listener in conf["listeners"].as_array().unwrap() {
        assert_ne!(listener["protocol"], "HTTPS");
        assert_ne!(listener["tags"]["gateways.kuma.io/route"], "shop_web");
    }
    cluster.assert_problem(&id(Type::TlsRoute, "shop/web"), "gets www.example.com");
}

#[test]
fn an_endpoint_cannot_be_the_gateway_itself() {
    let mut cluster = Cluster::example();
    for address in ["127.0.0.1", "0.0.0.0", "::ffff:127.0.0.1", "fe80::1"] {
        cluster.edit(&id(Type::EndpointSlice, "shop/web-1"), |slice| {
            slice["endpoints"][0]["addresses"][0] = address.into();
        });
        assert_eq!(cluster.conf()["directBackends"][1]["endpoints"], json!([]));
    }
}

#[test]
fn a_gateway_cannot_set_the_annotations_of_the_mesh() {
    let mut cluster = Cluster::example();
    let gateway = id(Type::Gateway, "infra/edge");
    cluster.edit(&gateway, |gateway| {
        let annotations = &mut gateway["spec"]["infrastructure"]["annotations"];
        annotations["kuma.io/sidecar-env-vars"] = "A=b".into();
    });
    cluster.assert_problem(&gateway, "kuma.io/sidecar-env-vars");
    let spec = &cluster.stored[&gateway.with_type(Type::Instance)]["spec"];
    assert_eq!(
        spec["podTemplate"]["metadata"]["annotations"],
        json!({"owner": "infra"})
    );
}

#[test]
fn one_namespace_cannot_fill_a_gateway() {
    let mut cluster = Cluster::example();
    for route in 0..20 {
        let spec = "{parentRefs: [{name: edge, namespace: infra}], rules: [{}]}";
        let (of, mut flood) = object(Type::TlsRoute, &format!("a/flood-{route}"), spec);
        let names = (0..500).map(|name| format!("{name}.{route}.example.org"));
        flood["spec"]["hostnames"] = names.collect();
        cluster.put((of, flood));
    }
    let conf = cluster.conf();
    assert!(hostnames(&conf).contains(&"db.example.com"));
    assert!(conf.to_string().len() < 300 << 10);
    assert_admitted(&cluster, &[Type::MeshGateway]);
    cluster.assert_problem(&id(Type::Gateway, "infra/edge"), "TLSRoute a/flood");
    cluster.assert_problem(&id(Type::TlsRoute, "a/flood-9"), "is full");
}

#[test]
fn a_route_that_lacks_a_grant_is_a_problem_until_it_has_one() {
    let mut cluster = Cluster::example();
    cluster.put(object(
        Type::Service,
        "bank/db",
        "{ports: [{port: 80, appProtocol: http}]}",
    ));
    let spec = "{parentRefs: [{group: '', kind: Service, name: web}], \
                rules: [{backendRefs: [{name: db, namespace: bank, port: 80}]}]}";
    cluster.put(object(Type::HttpRoute, "shop/mesh", spec));
    cluster.assert_problem(
        &id(Type::HttpRoute, "shop/mesh"),
        "no ReferenceGrant allows",
    );
    let grant = "{from: [{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: shop}], \
                 to: [{kind: Service}]}";
    cluster.put(object(Type::ReferenceGrant, "bank/shop", grant));
    cluster.settle();
    assert!(cluster.problems.is_empty(), "{:?}", cluster.problems);
}

#[test]
fn a_route_from_an_earlier_release_still_passes_unmatched_requests_on() {
    let mut cluster = Cluster::example();
    let spec = "{parentRefs: [{group: '', kind: Service, name: web}], \
                rules: [{matches: [{method: PUT}]}]}";
    cluster.put(object(Type::HttpRoute, "shop/mesh", spec));
    let mut ids = cluster.step().wanted.into_keys();
    let generated = ids.find(|id| id.of == Type::MeshRoute).unwrap();
    let rejects = |cluster: &Cluster| {
        cluster.stored[&generated]
            .to_string()
            .contains("rejectUnmatched")
    };
    assert!(rejects(&cluster));

    cluster.edit(&generated, |object| {
        object["spec"]["to"][0]["rules"][0]["default"] = json!({});
    });
    let route = id(Type::HttpRoute, "shop/mesh");
    cluster.assert_problem(&route, "add a rule without matches");
    assert!(!rejects(&cluster));

    cluster.edit(&route, |route| route["spec"]["rules"] = json!([{}]));
    cluster.settle();
    assert!(rejects(&cluster) && cluster.problems.is_empty());
}

#[test]
fn conditions_of_other_controllers_stay_in_their_place() {
    let mut cluster = Cluster::example();
    let gateway = id(Type::Gateway, "infra/edge");
    let foreign = json!({
        "type": "example.com/Dns",
        "status": "True",
        "reason": "Published",
        "message": "",
        "lastTransitionTime": "2026-01-01T00:00:00Z",
    });
    cluster.edit(&gateway, |gateway| {
        gateway["status"]["conditions"][0] = foreign.clone()
    });
    cluster.settle();
    let conditions = cluster.stored[&gateway]["status"]["conditions"]
        .as_array()
        .unwrap();
    assert_eq!(conditions[0], foreign);
    assert!(conditions.iter().any(|one| one["type"] == "Accepted"));
}

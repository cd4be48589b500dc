//! Against messages that the real types encode.

use super::*;
use envoy_types::pb::{
    envoy::{
        config::{
            cluster::v3::{
                Cluster,
                cluster::{ClusterDiscoveryType, DiscoveryType, EdsClusterConfig},
            },
            core::v3::{TransportSocket, transport_socket},
            endpoint::v3::{ClusterLoadAssignment, LbEndpoint, LocalityLbEndpoints},
            listener::v3::{Filter, FilterChain, Listener, filter},
        },
        extensions::{
            filters::network::http_connection_manager::v3::{
                HttpConnectionManager, Rds, http_connection_manager::RouteSpecifier,
            },
            transport_sockets::tls::v3::{
                CommonTlsContext, DownstreamTlsContext, SdsSecretConfig, Secret,
                UpstreamTlsContext,
                common_tls_context::{CombinedCertificateValidationContext, ValidationContextType},
            },
        },
        service::discovery::v3::{
            DeltaDiscoveryRequest, DeltaDiscoveryResponse, DiscoveryRequest, DiscoveryResponse,
            Resource,
        },
    },
    google::protobuf::Any,
};
use ikada_message::message;

fn any(t: &str, m: &impl prost::Message) -> Any {
    message!(Any {
        type_url: format!("type.googleapis.com/{t}"),
        value: m.encode_to_vec(),
    })
}

fn sds(name: &str) -> SdsSecretConfig {
    message!(SdsSecretConfig {
        name: name.into(),
        sds_config: Some(Default::default()),
    })
}

fn context() -> CommonTlsContext {
    let combined = message!(CombinedCertificateValidationContext {
        validation_context_sds_secret_config: Some(sds("ca")),
    });
    message!(CommonTlsContext {
        tls_certificate_sds_secret_configs: vec![sds("identity")],
        validation_context_type: Some(ValidationContextType::CombinedValidationContext(combined)),
    })
}

fn socket(context: Any) -> Option<TransportSocket> {
    Some(message!(TransportSocket {
        name: "tls".into(),
        config_type: Some(transport_socket::ConfigType::TypedConfig(context)),
    }))
}

fn cluster(name: &str, service: &str) -> Vec<u8> {
    let upstream = message!(UpstreamTlsContext {
        common_tls_context: Some(context()),
    });
    message!(Cluster {
        name: name.into(),
        cluster_discovery_type: Some(ClusterDiscoveryType::Type(DiscoveryType::Eds as i32)),
        eds_cluster_config: Some(message!(EdsClusterConfig {
            service_name: service.into(),
        })),
        transport_socket: socket(any(
            "envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext",
            &upstream,
        )),
    })
    .encode_to_vec()
}

fn assignment(name: &str, endpoints: usize) -> Vec<u8> {
    let lb_endpoints = vec![LbEndpoint::default(); endpoints];
    message!(ClusterLoadAssignment {
        cluster_name: name.into(),
        endpoints: vec![message!(LocalityLbEndpoints { lb_endpoints })],
    })
    .encode_to_vec()
}

fn listener() -> Vec<u8> {
    let rds = message!(Rds {
        route_config_name: "routes".into(),
    });
    let hcm = message!(HttpConnectionManager {
        route_specifier: Some(RouteSpecifier::Rds(rds)),
    });
    let config = any(
        "envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager",
        &hcm,
    );
    let downstream = message!(DownstreamTlsContext {
        common_tls_context: Some(context()),
    });
    let chain = message!(FilterChain {
        filters: vec![message!(Filter {
            name: "hcm".into(),
            config_type: Some(filter::ConfigType::TypedConfig(config)),
        })],
        transport_socket: socket(any(
            "envoy.extensions.transport_sockets.tls.v3.DownstreamTlsContext",
            &downstream,
        )),
    });
    message!(Listener {
        name: "inbound".into(),
        filter_chains: vec![chain],
    })
    .encode_to_vec()
}

fn delta(t: Type, nonce: &str, resources: &[(&str, &str, Vec<u8>)], removed: &[&str]) -> Vec<u8> {
    let resources = resources.iter().map(|(name, version, value)| {
        message!(Resource {
            name: (*name).into(),
            version: (*version).into(),
            resource: Some(message!(Any {
                type_url: t.url().into(),
                value: value.clone(),
            })),
        })
    });
    message!(DeltaDiscoveryResponse {
        type_url: t.url().into(),
        nonce: nonce.into(),
        resources: resources.collect(),
        removed_resources: removed.iter().map(|r| (*r).into()).collect(),
    })
    .encode_to_vec()
}

fn sotw(t: Type, nonce: &str, resources: &[Vec<u8>]) -> Vec<u8> {
    let resources = resources.iter().map(|value| {
        message!(Any {
            type_url: t.url().into(),
            value: value.clone(),
        })
    });
    message!(DiscoveryResponse {
        version_info: format!("v{nonce}"),
        type_url: t.url().into(),
        nonce: nonce.into(),
        resources: resources.collect(),
    })
    .encode_to_vec()
}

fn take(client: &mut Client, body: &[u8]) -> (Vec<DeltaDiscoveryRequest>, Vec<Type>) {
    let response = Response::read(Variant::Delta, body).unwrap().unwrap();
    let out = client.accept(&response);
    (
        out.requests
            .iter()
            .map(|r| DeltaDiscoveryRequest::decode(&**r).unwrap())
            .collect(),
        out.acknowledged,
    )
}

fn names(mut names: Vec<String>) -> String {
    names.sort();
    names.join(",")
}

/// Type, added names, nonce of each request.
fn said(requests: Vec<DeltaDiscoveryRequest>) -> Vec<(Type, String, String)> {
    requests
        .into_iter()
        .map(|r| {
            (
                Type::by_url(&r.type_url).unwrap(),
                names(r.resource_names_subscribe),
                r.response_nonce,
            )
        })
        .collect()
}

fn expect(said: &[(Type, String, String)], expected: &[(Type, &str, &str)]) {
    let said: Vec<_> = said
        .iter()
        .map(|(t, n, nonce)| (*t, n.as_str(), nonce.as_str()))
        .collect();
    assert_eq!(said, expected);
}

/// A new delta client that has taken everything.
fn configured() -> Client {
    let mut c = Client::new(Variant::Delta, true);
    let node = message!(envoy_types::pb::envoy::config::core::v3::Node { id: "m.n".into() })
        .encode_to_vec();
    let first = DeltaDiscoveryRequest::decode(&*c.start(&node, false)[0]).unwrap();
    assert_eq!(
        (first.node.unwrap().id.as_str(), first.type_url.as_str()),
        ("m.n", Type::Cluster.url())
    );

    let clusters = [
        ("a", "1", cluster("a", "")),
        ("b", "1", cluster("b", "eds-b")),
    ];
    let (requests, acknowledged) = take(&mut c, &delta(Type::Cluster, "n1", &clusters, &[]));
    expect(
        &said(requests),
        &[
            (Type::Endpoints, "a,eds-b", ""),
            (Type::Secret, "ca,identity", ""),
        ],
    );
    assert!(
        acknowledged.is_empty() && c.is_warming(),
        "the clusters are not warm"
    );

    let (requests, acknowledged) = take(
        &mut c,
        &delta(
            Type::Endpoints,
            "n2",
            &[("a", "1", assignment("a", 3))],
            &[],
        ),
    );
    expect(&said(requests), &[(Type::Endpoints, "", "n2")]);
    assert_eq!(acknowledged, [Type::Endpoints]);
    let (requests, acknowledged) = take(
        &mut c,
        &delta(
            Type::Endpoints,
            "n3",
            &[("eds-b", "00000000000000af", assignment("eds-b", 2))],
            &[],
        ),
    );
    expect(
        &said(requests),
        &[
            (Type::Endpoints, "", "n3"),
            (Type::Cluster, "", "n1"),
            (Type::Listener, "", ""),
        ],
    );
    assert_eq!(acknowledged, [Type::Endpoints, Type::Cluster]);

    let (requests, _) = take(
        &mut c,
        &delta(Type::Listener, "n4", &[("inbound", "1", listener())], &[]),
    );
    expect(
        &said(requests),
        &[(Type::Route, "routes", ""), (Type::Listener, "", "n4")],
    );
    let wanted = Expected {
        reach: 1,
        instances: 3,
        mtls: true,
    };
    assert!(!c.is_configured(&wanted), "secrets and routes are missing");
    take(
        &mut c,
        &delta(
            Type::Secret,
            "n5",
            &[
                ("ca", "1", Secret::default().encode_to_vec()),
                ("identity", "1", vec![]),
            ],
            &[],
        ),
    );
    take(
        &mut c,
        &delta(Type::Route, "n6", &[("routes", "1", vec![])], &[]),
    );
    assert!(c.is_configured(&wanted));
    assert!(
        !c.is_configured(&Expected { reach: 2, ..wanted }),
        "the other service has two endpoints"
    );
    assert!(c.is_configured(&Expected {
        reach: 2,
        instances: 2,
        mtls: true
    }));
    assert_eq!(c.counts(), [2, 2, 1, 1, 2]);
    c
}

#[test]
fn a_new_proxy_asks_for_what_clusters_and_listeners_refer_to() {
    configured();
}

#[test]
fn a_changed_cluster_waits_for_its_endpoints_and_a_removed_one_takes_them_along() {
    let mut c = configured();
    let (requests, _) = take(
        &mut c,
        &delta(Type::Cluster, "n7", &[("a", "1", cluster("a", ""))], &[]),
    );
    expect(&said(requests), &[(Type::Cluster, "", "n7")]);
    let (requests, acknowledged) = take(
        &mut c,
        &delta(Type::Cluster, "n8", &[("a", "2", cluster("a", ""))], &[]),
    );
    assert!(requests.is_empty() && acknowledged.is_empty(), "it changed");
    let (requests, _) = take(&mut c, &delta(Type::Cluster, "n9", &[], &["a"]));
    assert_eq!(requests[0].resource_names_unsubscribe, ["a"]);
    expect(
        &said(requests),
        &[
            (Type::Endpoints, "", ""),
            (Type::Cluster, "", "n8"),
            (Type::Cluster, "", "n9"),
        ],
    );
    assert_eq!(c.counts(), [1, 1, 1, 1, 2]);
    let (_, acknowledged) = take(
        &mut c,
        &delta(
            Type::Cluster,
            "n10",
            &[("b", "2", cluster("b", "eds-b"))],
            &[],
        ),
    );
    assert!(acknowledged.is_empty());
    let mut out = Outcome::default();
    c.warm(&mut out);
    assert_eq!(
        out.acknowledged,
        [Type::Cluster],
        "it does not wait for ever"
    );
}

#[test]
fn a_proxy_that_comes_back_says_what_it_has() {
    let mut c = configured();
    let requests: Vec<_> = c
        .start(b"", true)
        .iter()
        .map(|r| DeltaDiscoveryRequest::decode(&**r).unwrap())
        .collect();
    let initial = |i: usize| {
        let mut all: Vec<_> = requests[i]
            .initial_resource_versions
            .iter()
            .map(|(k, v)| format!("{k}={v}"))
            .collect();
        all.sort();
        all.join(",")
    };
    assert_eq!(initial(0), "a=1,b=1");
    assert_eq!(initial(1), "a=1,eds-b=00000000000000af");
    expect(
        &said(requests.clone()),
        &[
            (Type::Cluster, "", ""),
            (Type::Endpoints, "a,eds-b", ""),
            (Type::Listener, "", ""),
            (Type::Route, "routes", ""),
            (Type::Secret, "ca,identity", ""),
        ],
    );
    let wanted = Expected {
        reach: 1,
        instances: 3,
        mtls: true,
    };
    assert!(c.is_configured(&wanted), "nothing need be sent");
    take(
        &mut c,
        &delta(Type::Cluster, "1", &[("a", "2", cluster("a", ""))], &[]),
    );
    assert!(!c.is_configured(&wanted), "a cluster changed meanwhile");
    assert_eq!(c.start(b"", false).len(), 1, "as a new process");
    assert_eq!(c.counts(), [0; 5]);
}

#[test]
fn the_valid_part_of_a_rejected_response_is_applied() {
    let mut c = configured();
    let valid = ["d", "e"].map(|name| (name, "1", cluster(name, "")));
    let body = delta(
        Type::Cluster,
        "n7",
        &[&[("c", "1", cluster("c", ""))][..], &valid].concat(),
        &["a"],
    );
    let out = c.reject(
        &Response::read(Variant::Delta, &body).unwrap().unwrap(),
        "no",
    );
    let nack = DeltaDiscoveryRequest::decode(&**out.requests.last().unwrap()).unwrap();
    assert_eq!(
        (
            nack.response_nonce.as_str(),
            nack.error_detail.unwrap().message.as_str()
        ),
        ("n7", "c: no")
    );
    let clusters = c.kinds[Type::Cluster as usize]
        .known
        .keys()
        .map(|name| name.to_string())
        .collect();
    assert_eq!(
        (names(clusters), out.acknowledged),
        ("b,d,e".to_owned(), vec![])
    );
}

#[test]
fn the_state_of_the_world_says_what_is_gone() {
    let mut c = Client::new(Variant::Sotw, true);
    c.start(b"", false);
    let mut take = |body: Vec<u8>| {
        let out = c.accept(&Response::read(Variant::Sotw, &body).unwrap().unwrap());
        let requests: Vec<_> = out
            .requests
            .iter()
            .map(|r| DiscoveryRequest::decode(&**r).unwrap())
            .collect();
        let text = |r: DiscoveryRequest| {
            format!(
                "{:?} {} {} {}",
                Type::by_url(&r.type_url).unwrap(),
                names(r.resource_names),
                r.response_nonce,
                r.version_info
            )
        };
        (
            requests.into_iter().map(text).collect::<Vec<_>>(),
            c.counts(),
        )
    };
    let (requests, _) = take(sotw(
        Type::Cluster,
        "1",
        &[cluster("a", ""), cluster("b", "")],
    ));
    assert_eq!(requests, ["Endpoints a,b  ", "Secret ca,identity  "]);
    let (requests, _) = take(sotw(
        Type::Endpoints,
        "2",
        &[assignment("a", 1), assignment("b", 1)],
    ));
    assert_eq!(
        requests,
        ["Endpoints a,b 2 v2", "Cluster  1 v1", "Listener   "]
    );
    let (requests, counts) = take(sotw(Type::Cluster, "3", &[cluster("b", "")]));
    assert_eq!(requests, ["Endpoints b 2 v2", "Cluster  3 v3"]);
    assert_eq!(counts, [1, 1, 0, 0, 0]);
}

#[test]
fn anything_may_come_in() {
    assert!(Response::read(Variant::Delta, &[0xff]).is_err());
    assert!(
        Response::read(Variant::Delta, b"").unwrap().is_none(),
        "no type"
    );
    let mut c = configured();
    let whole = delta(Type::Listener, "n", &[("x", "1", listener())], &[]);
    for cut in 0..whole.len() {
        if let Ok(Some(r)) = Response::read(Variant::Delta, &whole[..cut]) {
            c.accept(&r);
        }
    }
}

#[test]
fn a_report_names_the_clusters_and_assignments_of_the_services_in_use() {
    let request = configured().report_loaded(&["b".to_owned()]);
    assert_eq!(
        DeltaDiscoveryRequest::decode(&*request).unwrap().type_url,
        ikada_first_use::REPORT_TYPE
    );
    let report = ikada_first_use::Report::decode(
        wire::one(&request, ikada_first_use::REPORT_FIELD).unwrap(),
    )
    .unwrap();
    assert_eq!(
        (names(report.clusters), names(report.endpoints)),
        ("b".to_owned(), "eds-b".to_owned())
    );
}

use super::*;
use crate::scenario::{Scenario, Variant};
use envoy_types::pb::envoy::service::discovery::v3::DeltaDiscoveryRequest;
use ikada_first_use::catalogue::{Page, Row};

fn topology() -> Topology {
    let text = "{name: t, services: 3, instances: 1, reach: {services: 1}, installed: {}}";
    Topology::new(&Scenario::parse(text).unwrap())
}

fn headers(names: &[&'static str]) -> HeaderMap {
    names
        .iter()
        .map(|name| (http::HeaderName::from_static(name), 1.into()))
        .collect()
}

fn response(type_url: &str, resources: &[(&str, u64, &[u8])]) -> Vec<u8> {
    let mut response = Message::default();
    for (name, version, body) in resources {
        response.message(2, |resource| {
            resource.text(1, &format!("{version:016x}"));
            resource.message(2, |any| any.bytes(2, body));
            resource.text(3, name);
        });
    }
    response.text(4, type_url);
    response.text(5, NONCE);
    response.0
}

fn decode(request: &[u8]) -> DeltaDiscoveryRequest {
    DeltaDiscoveryRequest::decode(request).unwrap()
}

fn report_in(request: &[u8]) -> Report {
    Report::decode(wire::one(request, REPORT_FIELD).unwrap()).unwrap()
}

#[test]
fn a_sidecar_subscribes_reports_and_resumes() {
    let topology = topology();
    let mut client = Client::new(Variant::Delta, true);
    let mut sidecar = Sidecar::new(&topology, 0, "ours");
    let mut first = Vec::new();
    sidecar.start(&client, &mut first);
    assert_eq!(report_in(&first).generator, "ours");
    assert!(report_in(&first).services.is_empty());
    let both = headers(&[ikada_first_use::HEADER, catalogue::HEADER]);
    let requests = sidecar.on_headers(&client, &both);
    assert_eq!(decode(&requests[0]).resource_names_subscribe, ["*"]);

    let manifest = Manifest {
        generator: "theirs".into(),
        secrets: vec!["ca".into()],
        ..Manifest::default()
    };
    let manifest = response(TYPE_URL, &[(MANIFEST, 1, &manifest.encode_to_vec())]);
    let requests = sidecar.on_response(&mut client, &manifest, |_| {}).unwrap();
    assert_eq!(decode(&requests[0]).resource_names_subscribe, ["ca"]);
    assert_eq!(decode(&requests[1]).response_nonce, NONCE);
    assert!(sidecar.load(&client).is_none(), "the pages are missing");
    for table in [Table::Addresses, Table::Destinations] {
        let page = response(TYPE_URL, &[(&table.page_of("svc-1"), 3, b"")]);
        sidecar.on_response(&mut client, &page, |_| {}).unwrap();
    }
    assert_eq!(
        report_in(&sidecar.load(&client).unwrap()).services,
        ["svc-1"]
    );
    assert!(!sidecar.is_current());
    let requests = sidecar
        .on_response(&mut client, &response(REPORT_TYPE, &[]), |_| {})
        .unwrap();
    assert_eq!(report_in(&requests[0]).listeners.len(), 1);
    assert_eq!(
        sidecar.expected().reach,
        1,
        "the node has another generator"
    );

    sidecar.start(&client, &mut first);
    assert_eq!(report_in(&first).services, ["svc-1"]);
    let claimed = decode(&sidecar.on_headers(&client, &both)[0]).initial_resource_versions;
    assert_eq!(claimed.len(), 3);
    assert_eq!(claimed[MANIFEST], "0000000000000001");

    sidecar.start(&client, &mut first);
    assert!(
        sidecar
            .on_headers(&client, &headers(&[ikada_first_use::HEADER]))
            .is_empty()
    );
    assert_eq!(
        sidecar.expected().reach,
        3,
        "an older node sends every service"
    );
}

#[test]
fn a_change_for_another_version_drops_the_page() {
    let row = |id: usize| Row {
        service: "svc-1".into(),
        id: id.to_string(),
        value: Some("value".into()),
    };
    let mut page = Page::empty("addresses/0");
    page.change((0..100).map(row).collect()).unwrap();
    let before = page.version();
    let whole = response(TYPE_URL, &[(page.name(), before, page.whole())]);
    page.change(vec![row(100)]).unwrap();
    let change = response(
        TYPE_URL,
        &[(page.name(), page.version(), &page.since(before).unwrap())],
    );

    let topology = topology();
    let mut client = Client::new(Variant::Delta, true);
    let mut sidecar = Sidecar::new(&topology, 0, "ours");
    let applied = [&whole, &change, &change]
        .map(|response| sidecar.on_response(&mut client, response, |_| {}).is_ok());
    assert_eq!(applied, [true, true, false]);
    assert!(sidecar.versions.is_empty());
}

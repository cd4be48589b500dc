//! Which addresses of a proxy the nodes record as proven.

use super::{
    grants::{bench, token},
    *,
};
use ikada_admission::{Context, Origin, WriteRequest, admit};
use ikada_message::message;
use ikada_model::{
    dataplane::{addresses::REPORTS_ADDRESSES_FEATURE, exclusions::EXCLUSIONS_KEY},
    labels::{BY_ADDRESS, DEFAULTS, INSTANCES},
};
use ikada_topology::ServiceInstance;
use std::net::SocketAddr;

const MAIN: &str = "192.0.2.1";
const FLOATING: &str = "192.0.2.100";
const BRIDGE: &str = "172.17.0.1";
const NAT: &str = "198.51.100.1";
const STRANGER: &str = "203.0.113.5";

fn peer(address: &str) -> Option<SocketAddr> {
    Some(SocketAddr::new(address.parse().unwrap(), 40000))
}

fn dataplane(address: &str) -> Value {
    let mut web = resource("web");
    web["networking"]["address"] = address.into();
    web
}

/// The proxy `web`, in a mesh with Ikada's mode whose nodes require tokens.
struct Machine {
    bench: Bench,
    token: String,
    reports_addresses: bool,
    exclusions: Option<&'static str>,
}

impl Machine {
    async fn with_token_for(networks: &[&str]) -> Machine {
        let bench = bench().await;
        let claims = json!({
            "Mesh": "default",
            "Tags": {"kuma.io/service": ["web"]},
            "Addresses": networks,
        });
        let machine = Machine {
            token: token(&bench, claims),
            bench,
            reports_addresses: true,
            exclusions: None,
        };
        machine.set_mode("ikada").await;
        machine
    }

    async fn set_mode(&self, mode: &str) {
        let mesh = self.bench.store.world().mesh("default").cloned().unwrap();
        let mut put = Put::replacing(&mesh, mesh.spec.clone());
        put.labels.insert(DEFAULTS.to_owned(), mode.to_owned());
        self.bench.apply(vec![Op::Put(put)]).await;
    }

    async fn connect(&self, from: &str, sent: Option<&Value>) -> session::ProxySession {
        use envoy_types::pb::google::protobuf::{ListValue, Struct, Value as Pb, value::Kind};

        let metadata = match sent {
            Some(sent) => json!({"dataplane.resource": sent.to_string()}),
            None => json!({}),
        };
        let mut open = self.bench.opening("web", &metadata, false);
        open.credential = Some(self.token.clone());
        open.peer = peer(from);
        if self.reports_addresses {
            let values = vec![message!(Pb {
                kind: Some(Kind::StringValue(REPORTS_ADDRESSES_FEATURE.to_owned())),
            })];
            let features = message!(Pb {
                kind: Some(Kind::ListValue(message!(ListValue { values }))),
            });
            let fields = &mut open.node.metadata.as_mut().unwrap().fields;
            fields.insert("features".to_owned(), features);
        }

        if let Some(text) = self.exclusions {
            let value = |kind| message!(Pb { kind: Some(kind) });
            let entry = (
                EXCLUSIONS_KEY.to_owned(),
                value(Kind::StringValue(text.to_owned())),
            );
            let dynamic = Kind::StructValue(message!(Struct {
                fields: [entry].into(),
            }));
            let fields = &mut open.node.metadata.as_mut().unwrap().fields;
            fields.insert("dynamicMetadata".to_owned(), value(dynamic));
        }

        let source = ProxySource(self.bench.proxies.clone());
        source.open(open).await.unwrap()
    }

    /// Returns the unproven addresses.
    async fn report(&self, from: &str, addresses: &[&str]) -> Vec<String> {
        let addresses = Vec::from_iter(addresses.iter().map(|it| it.parse().unwrap()));
        let id = self.bench.id("web");
        let proxies = &self.bench.proxies;

        let unproven = proxies
            .report_addresses(&id, Some(&self.token), peer(from), &addresses)
            .await;
        unproven.unwrap().iter().map(IpAddr::to_string).collect()
    }

    /// Writes the Dataplane as REST does.
    async fn store_as_operator(&self, labels: &Labels, address: &str) {
        let spec = Json::from_value(&json!({"networking": dataplane(address)["networking"]}));
        let key = self.bench.id("web").key();
        let context = Context {
            settings: &ikada_admission::Settings::default(),
            members: &self.bench.store.member_capabilities(),
            world: &self.bench.store.world(),
            now: now(),
        };

        let admitted = admit(
            context,
            WriteRequest::new(Origin::Rest, &key, labels, &spec),
        )
        .await;
        self.bench.apply(admitted.unwrap().into_ops()).await;
    }

    fn listed(&self) -> Vec<String> {
        let stored = self.bench.dataplane("web").unwrap();
        ServiceInstance::all_of(&stored)
            .flat_map(|instance| instance.listed_addresses())
            .map(|address| address.ip().to_string())
            .collect()
    }
}

#[tokio::test]
async fn a_registration_proves_the_address_from_which_it_comes() {
    let machine = Machine::with_token_for(&[]).await;

    machine.connect(MAIN, Some(&dataplane(MAIN))).await;

    assert_eq!(machine.listed(), [MAIN]);
}

#[tokio::test]
async fn a_token_cannot_claim_a_strangers_address() {
    let machine = Machine::with_token_for(&[]).await;
    let mut forged = dataplane(STRANGER);
    forged["labels"] = json!({
        format!("address.ikada.io/{STRANGER}"): "proven",
        INSTANCES: BY_ADDRESS,
        "kuma.io/env": "kubernetes",
    });

    machine.connect(MAIN, Some(&forged)).await;
    assert!(machine.listed().is_empty(), "by its registration");

    assert_eq!(machine.report(MAIN, &[STRANGER]).await, [STRANGER]);
    assert!(machine.listed().is_empty(), "by a report");

    machine.connect(MAIN, None).await;
    machine.report(MAIN, &[]).await;
    assert!(
        machine.listed().is_empty(),
        "as if an operator had stored it"
    );

    machine.store_as_operator(&Labels::new(), STRANGER).await;
    assert!(machine.listed().is_empty(), "by an operator's edit");
}

#[tokio::test]
async fn labels_that_were_planted_at_a_node_of_0_6_0_are_not_kept() {
    let machine = Machine::with_token_for(&[]).await;
    let spec = json!({"networking": dataplane(STRANGER)["networking"]});
    let planted = (format!("address.ikada.io/{STRANGER}"), "proven".to_owned());
    let key = machine.bench.id("web").key();
    let put = Put::new(key, Labels::from([planted]), Json::from_value(&spec));
    machine.bench.apply(vec![Op::Put(put)]).await;

    machine.connect(MAIN, None).await;
    machine.report(MAIN, &[MAIN]).await;

    assert_eq!(machine.listed(), [MAIN]);
}

#[tokio::test]
async fn a_report_needs_the_proxys_own_token() {
    let machine = Machine::with_token_for(&[]).await;
    machine.connect(MAIN, Some(&dataplane(MAIN))).await;
    let bench = &machine.bench;
    let other = json!({"Mesh": "default", "Tags": {"kuma.io/service": ["db"]}});
    let addresses = [FLOATING.parse().unwrap()];

    for token in [None, Some(token(bench, other))] {
        let id = bench.id("web");
        let report =
            bench
                .proxies
                .report_addresses(&id, token.as_deref(), peer(FLOATING), &addresses);
        assert!(report.await.is_err());
    }

    assert_eq!(machine.listed(), [MAIN]);
}

#[tokio::test]
async fn a_second_address_is_listed_from_its_proof_until_the_machine_loses_it() {
    let machine = Machine::with_token_for(&[]).await;
    machine.connect(MAIN, Some(&dataplane(MAIN))).await;
    let all = [BRIDGE, MAIN, FLOATING];

    assert_eq!(machine.report(MAIN, &all).await, [BRIDGE, FLOATING]);
    assert_eq!(machine.listed(), [MAIN]);

    assert_eq!(machine.report(FLOATING, &all).await, [BRIDGE]);
    assert_eq!(machine.listed(), [MAIN, FLOATING]);

    machine.report(MAIN, &[BRIDGE, MAIN]).await;
    assert_eq!(machine.listed(), [MAIN]);
    assert_eq!(machine.report(MAIN, &all).await, [BRIDGE, FLOATING]);
}

#[tokio::test]
async fn a_proxy_that_returns_from_elsewhere_loses_nothing_and_causes_no_write() {
    let machine = Machine::with_token_for(&[]).await;
    machine.connect(MAIN, Some(&dataplane(MAIN))).await;
    machine.report(FLOATING, &[MAIN, FLOATING]).await;
    let version = machine.bench.dataplane("web").unwrap().version;

    machine.connect(NAT, Some(&dataplane(MAIN))).await;
    machine.report(NAT, &[MAIN, FLOATING]).await;

    assert_eq!(machine.listed(), [MAIN, FLOATING]);
    assert_eq!(machine.bench.dataplane("web").unwrap().version, version);
}

#[tokio::test]
async fn a_former_main_address_is_forgotten() {
    let machine = Machine::with_token_for(&[]).await;
    machine.connect(MAIN, Some(&dataplane(MAIN))).await;

    machine.connect(FLOATING, Some(&dataplane(FLOATING))).await;

    assert_eq!(machine.listed(), [FLOATING]);
}

#[tokio::test]
async fn a_proxy_that_no_longer_reports_is_listed_only_where_it_binds() {
    let mut machine = Machine::with_token_for(&[]).await;
    machine.connect(MAIN, Some(&dataplane(MAIN))).await;
    machine.report(FLOATING, &[MAIN, FLOATING]).await;

    machine.reports_addresses = false;
    machine.connect(MAIN, Some(&dataplane(MAIN))).await;

    assert_eq!(machine.listed(), [MAIN]);
}

#[tokio::test]
async fn the_address_of_a_nat_is_not_listed_and_the_one_behind_it_is_reported_as_unproven() {
    let machine = Machine::with_token_for(&[]).await;

    machine.connect(NAT, Some(&dataplane(MAIN))).await;

    assert_eq!(machine.report(NAT, &[]).await, [MAIN]);
    assert!(machine.listed().is_empty());
}

#[tokio::test]
async fn a_token_proves_the_proxys_addresses_within_its_networks() {
    let machine = Machine::with_token_for(&["192.0.2.0/24", "2001:db8::7"]).await;

    machine.connect(NAT, Some(&dataplane(MAIN))).await;
    assert_eq!(machine.listed(), [MAIN]);

    let all = [BRIDGE, MAIN, "2001:db8::7", "2001:db8::8"];
    assert_eq!(machine.report(NAT, &all).await, [BRIDGE, "2001:db8::8"]);
    assert_eq!(machine.listed(), [MAIN, "2001:db8::7"]);
}

#[tokio::test]
async fn many_unproven_addresses_displace_no_proven_one() {
    let machine = Machine::with_token_for(&[]).await;
    machine.connect(MAIN, Some(&dataplane(MAIN))).await;
    let bridges = Vec::from_iter((17..60).map(|network| format!("172.{network}.0.1")));
    let mut all = Vec::from_iter(bridges.iter().map(String::as_str));
    all.extend([MAIN, FLOATING]);

    machine.report(FLOATING, &all).await;
    machine.report(MAIN, &all).await;

    assert_eq!(machine.listed(), [MAIN, FLOATING]);
}

#[tokio::test]
async fn an_operators_dataplane_counts_as_it_is_stored() {
    let machine = Machine::with_token_for(&[]).await;

    machine.store_as_operator(&Labels::new(), MAIN).await;
    assert_eq!(machine.listed(), [MAIN]);

    machine.connect(NAT, None).await;
    machine.report(FLOATING, &[FLOATING]).await;
    assert_eq!(machine.listed(), [MAIN, FLOATING]);

    let as_read = machine.bench.dataplane("web").unwrap().labels.clone();
    machine.store_as_operator(&as_read, "192.0.2.2").await;
    assert_eq!(machine.listed(), ["192.0.2.2", FLOATING]);
}

#[tokio::test]
async fn nothing_is_recorded_until_the_mesh_gets_ikadas_mode() {
    let machine = Machine::with_token_for(&[]).await;
    machine.set_mode("kuma").await;
    let stop = CancellationToken::new();
    tokio::spawn(machine.bench.proxies.clone().run_addresses(stop.clone()));

    let _session = machine.connect(MAIN, Some(&dataplane(MAIN))).await;
    assert!(machine.report(MAIN, &[MAIN, BRIDGE]).await.is_empty());
    let stored = machine.bench.dataplane("web").unwrap();
    assert_eq!(stored.label(INSTANCES), None);

    machine.set_mode("ikada").await;
    eventually("the address is listed", LIMIT, || {
        machine.listed() == [MAIN]
    })
    .await;
    stop.cancel();
}

#[tokio::test]
async fn a_transparent_proxy_is_listed_only_if_it_says_that_its_port_is_redirected() {
    let mut machine = Machine::with_token_for(&[]).await;
    let mut sent = dataplane(MAIN);
    sent["networking"]["transparentProxying"] =
        json!({"redirectPortInbound": 15006, "redirectPortOutbound": 15001});

    for (exclusions, is_listed) in [
        (None, false),
        (Some("22"), true),
        (Some("22,8000-8999"), false),
        (Some(""), true),
    ] {
        machine.exclusions = exclusions;
        machine.connect(MAIN, Some(&sent)).await;
        machine.report(MAIN, &[MAIN]).await;

        assert_eq!(machine.listed() == [MAIN], is_listed, "{exclusions:?}");
    }
}

#[tokio::test]
async fn an_operators_write_keeps_the_exclusions_that_the_proxy_has_reported() {
    let mut machine = Machine::with_token_for(&[]).await;
    machine.store_as_operator(&Labels::new(), MAIN).await;
    machine.exclusions = Some("8080");
    let _session = machine.connect(MAIN, None).await;
    eventually("the port is unlisted", LIMIT, || {
        machine.listed().is_empty()
    })
    .await;

    machine.store_as_operator(&Labels::new(), MAIN).await;

    assert!(machine.listed().is_empty());
}

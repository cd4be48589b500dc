//! A node stores what an ingress reports about its own tunnels, and nothing that others report.

use super::*;
use crate::connect::replicas::{OnlineShare, ReplicaShares};
use envoy_types::pb::google::protobuf::{self, ListValue, value};
use ikada_model::{
    ProxyKind, Timestamp,
    kinds::zone_proxy_insight::ZoneProxyInsight,
    tunnel::{self, LinkState, TunnelLink, TunnelReport},
};
use ikada_pki::token::unverified_claims;
use std::net::SocketAddr;
use tonic::Code;

const HOUR: Duration = Duration::from_secs(3600);

fn id(name: &str) -> ProxyId {
    ProxyId {
        kind: ProxyKind::Ingress,
        mesh: "".into(),
        name: name.into(),
    }
}

fn ingress(name: &str) -> Value {
    json!({
        "type": "ZoneIngress",
        "name": name,
        "networking": {"address": "192.0.2.1", "port": 10001, "closed": true},
    })
}

fn report(state: LinkState) -> TunnelReport {
    let link = TunnelLink {
        zone: "cloud".to_owned(),
        key: "b".repeat(64),
        state,
        since: Timestamp::from_millis(1_700_000_000_000),
        detail: String::new(),
    };
    TunnelReport {
        key: "a".repeat(64),
        links: vec![link],
        ..TunnelReport::default()
    }
}

/// A machine with a token and a connection to the node.
struct Machine {
    token: String,
    peer: Option<SocketAddr>,
}

impl Machine {
    async fn enroll(b: &Bench, name: &str, port: u16) -> Machine {
        let defaults = ikada_config::Config::load(None, [], &ikada_config::Flags::default());
        b.proxies.require(&defaults.unwrap().0);

        let claims = json!({"Name": name, "Zone": "default", "Scope": ["ingress"]});
        Machine {
            token: b.proxies.enroll(claims, HOUR, HOUR).await.unwrap(),
            peer: Some(SocketAddr::from(([192, 0, 2, 1], port))),
        }
    }

    fn token_id(&self) -> Option<Box<str>> {
        let claims = unverified_claims(&self.token).unwrap();
        claims["jti"].as_str().map(Box::from)
    }

    async fn open(
        &self,
        b: &Bench,
        resource: &Value,
        feature: &str,
    ) -> Result<session::ProxySession, Status> {
        let value = |kind| message!(protobuf::Value { kind: Some(kind) });
        let values = vec![value(value::Kind::StringValue(feature.to_owned()))];
        let features = value(value::Kind::ListValue(message!(ListValue { values })));
        let is_ingress = resource["type"] == "ZoneIngress";
        let metadata = json!({
            "dataplane.proxyType": if is_ingress { "ingress" } else { "dataplane" },
            "dataplane.resource": resource.to_string(),
        });

        let mut open = b.opening(resource["name"].as_str().unwrap(), &metadata, false);
        open.peer = self.peer;
        open.credential = Some(self.token.clone());
        let fields = &mut open.node.metadata.as_mut().unwrap().fields;
        fields.insert("features".to_owned(), features);
        ProxySource(b.proxies.clone()).open(open).await
    }

    async fn connect(&self, b: &Bench, name: &str) -> session::ProxySession {
        self.open(b, &ingress(name), tunnel::FEATURE).await.unwrap()
    }

    async fn upload(&self, b: &Bench, id: &ProxyId, report: TunnelReport) -> Result<(), Status> {
        let token = Some(self.token.as_str());
        let recorded = (b.proxies).record_tunnels(id, token, self.peer, report, now());
        recorded.await
    }
}

async fn stored(b: &Bench) -> ZoneProxyInsight {
    b.proxies.flush_insights().await;
    let world = b.store.world();
    let insight = world.get(&id("in").insight()).unwrap();
    insight.view::<ZoneProxyInsight>().unwrap().clone()
}

/// Writes what the leader's controller would.
async fn publish_key(b: &Bench) {
    let registered = b.store.world().get(&id("in").key()).unwrap().clone();
    let mut spec = registered.spec.parsed();
    spec["tunnel"] = json!({"key": "a".repeat(64)});
    let put = Put::replacing(&registered, Json::from_value(&spec));
    b.apply(vec![Op::Put(put)]).await;
}

/// A node with the ingress `in`, which has reported a tunnel that is up.
async fn reported() -> (Bench, Machine, session::ProxySession) {
    let b = grants::bench().await;
    let machine = Machine::enroll(&b, "in", 4000).await;
    let session = machine.connect(&b, "in").await;

    let up = report(LinkState::Up);
    machine.upload(&b, &id("in"), up.clone()).await.unwrap();
    assert_eq!(stored(&b).await.tunnels, Some(up.into()));
    (b, machine, session)
}

#[tokio::test]
async fn nobody_else_reports_for_an_ingress() {
    let (b, machine, _session) = reported().await;
    let neighbour = Machine::enroll(&b, "other", 4000).await;
    let _other = neighbour.connect(&b, "other").await;
    let clone = Machine {
        token: machine.token.clone(),
        peer: Some(SocketAddr::from(([192, 0, 2, 1], 4001))),
    };
    let workload = Machine {
        token: grants::token(&b, json!({"Type": "ingress"})),
        peer: machine.peer,
    };
    let sidecar = workload.open(&b, &resource("web"), tunnel::FEATURE).await;
    let _sidecar = sidecar.unwrap();

    for (sender, subject, code) in [
        (&neighbour, id("in"), Code::Unauthenticated),
        (&clone, id("in"), Code::Unavailable),
        (&workload, id("in"), Code::Unauthenticated),
        (&workload, b.id("web"), Code::FailedPrecondition),
    ] {
        let sent = sender.upload(&b, &subject, report(LinkState::Silent)).await;
        assert_eq!(sent.unwrap_err().code(), code, "{subject}");
    }
}

#[tokio::test]
async fn an_ingress_cannot_register_for_another_zone() {
    let b = grants::bench().await;
    let machine = Machine::enroll(&b, "in", 4000).await;

    for (field, value) in [
        ("zone", json!("bank")),
        ("labels", json!({"kuma.io/zone": "bank"})),
        ("labels", json!({"kuma.io/origin": "global"})),
    ] {
        let mut forged = ingress("in");
        forged[field] = value;
        let opened = machine.open(&b, &forged, tunnel::FEATURE).await;
        assert!(opened.is_err(), "{forged}");
    }
}

#[tokio::test]
async fn a_registration_neither_sets_nor_drops_the_published_key() {
    let b = grants::bench().await;
    let machine = Machine::enroll(&b, "in", 4000).await;
    let registered = || b.store.world().get(&id("in").key()).unwrap().clone();
    let mut sent = ingress("in");
    sent["tunnel"] = json!({"key": "c".repeat(64)});

    let _first = machine.open(&b, &sent, tunnel::FEATURE).await.unwrap();
    assert_eq!(registered().spec.value()["tunnel"], Value::Null);

    publish_key(&b).await;
    let version = registered().version;

    let _second = machine.open(&b, &sent, tunnel::FEATURE).await.unwrap();
    let _third = machine.connect(&b, "in").await;
    assert_eq!(registered().version, version);
}

#[tokio::test]
async fn a_report_keeps_its_token_across_streams_until_it_is_sent_again() {
    let (mut b, first, _session) = reported().await;
    let options = ProxiesOptions {
        instance_id: "another node".into(),
        ..b.proxies.options.clone()
    };
    b.proxies = Proxies::new(b.store.clone(), options, Arc::new(Metrics::default()));
    let second = Machine::enroll(&b, "in", 4001).await;

    let _second = second.connect(&b, "in").await;
    let kept = stored(&b).await;
    assert_eq!(kept.subscriptions.len(), 2);
    assert_eq!(kept.tunnels, Some(report(LinkState::Up).into()));
    assert_eq!(kept.tunnels_token_id, first.token_id());

    let same = report(LinkState::Up);
    second.upload(&b, &id("in"), same).await.unwrap();
    assert_eq!(stored(&b).await.tunnels_token_id, second.token_id());
}

#[tokio::test]
async fn an_ingress_with_a_key_stays_as_long_as_one_with_few_replicas() {
    let (b, _machine, _session) = reported().await;
    let replica = Machine::enroll(&b, "other", 4001).await;
    let _replica = replica.connect(&b, "other").await;
    b.proxies.flush_insights().await;
    let shares = async || {
        let counted = ReplicaShares::count(b.store.world(), "default".into(), [id("in")].into());
        counted.await.unwrap()
    };
    assert_eq!(shares().await.share(&id("in")), OnlineShare::AtLeastHalf);

    publish_key(&b).await;

    assert_eq!(shares().await.share(&id("in")), OnlineShare::Some);
}

#[tokio::test]
async fn a_program_without_tunnels_has_no_report() {
    let (b, machine, _session) = reported().await;

    let stock = machine.open(&b, &ingress("in"), "another-feature").await;
    let _stock = stock.unwrap();

    assert_eq!(stored(&b).await.tunnels, None);
    let sent = machine.upload(&b, &id("in"), report(LinkState::Up)).await;
    assert_eq!(sent.unwrap_err().code(), Code::FailedPrecondition);
}

#[tokio::test]
async fn reports_in_quick_succession_cause_one_write_of_the_last() {
    let (b, machine, _session) = reported().await;
    tokio::time::pause();
    tokio::time::sleep(Duration::from_secs(2)).await;
    let upload = async |state| machine.upload(&b, &id("in"), report(state)).await.unwrap();

    upload(LinkState::Up).await;
    assert_eq!(b.proxies.flush_insights().await, 0);
    upload(LinkState::Silent).await;
    assert_eq!(b.proxies.flush_insights().await, 1);

    upload(LinkState::Refused).await;
    upload(LinkState::Rejected).await;
    assert_eq!(b.proxies.flush_insights().await, 0);

    tokio::time::sleep(Duration::from_secs(2)).await;
    let last = report(LinkState::Rejected);
    assert_eq!(stored(&b).await.tunnels, Some(last.into()));
}

#[tokio::test]
async fn the_times_of_a_report_follow_the_nodes_clock() {
    let b = grants::bench().await;
    let machine = Machine::enroll(&b, "in", 4000).await;
    let _session = machine.connect(&b, "in").await;
    let began = now();
    let sent = report(LinkState::Up);
    let slow_clock = sent.links[0].since;

    let token = Some(machine.token.as_str());
    let subject = id("in");
    let recorded = (b.proxies).record_tunnels(&subject, token, machine.peer, sent, slow_clock);
    recorded.await.unwrap();

    assert!(stored(&b).await.tunnels.unwrap().links[0].since >= began);
}

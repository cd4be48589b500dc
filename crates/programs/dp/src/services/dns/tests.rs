use super::*;
use hickory_proto::{
    op::{Edns, MessageType, OpCode, Query},
    rr::{Name, RData, RecordType},
};
use proptest::prelude::*;
use serde_json::{Value, json};

fn server(records: Value, upstream: &[SocketAddr]) -> Arc<Server> {
    let records = serde_json::from_value(json!({"records": records, "ttl": 30})).unwrap();
    let upstream = Upstream::new(upstream.to_vec(), "/dev/null".into());
    Server::new(
        Vec::new(),
        tokio::sync::watch::channel(Some(Arc::new(records))).1,
        upstream,
        Arc::default(),
        Arc::default(),
        false,
        false,
    )
}

async fn start(records: Value, upstream: &[SocketAddr]) -> SocketAddr {
    loop {
        // The port that UDP gets may be taken for TCP.
        let Ok((udp, tcp)) = sockets::bind(([127, 0, 0, 1], 0).into(), false) else {
            continue;
        };
        let address = udp.local_addr().unwrap();
        tokio::spawn(server(records, upstream).serve(udp, tcp));
        return address;
    }
}

fn question(name: &str, kind: RecordType) -> Vec<u8> {
    Message::new(7, MessageType::Query, OpCode::Query)
        .add_query(Query::query(Name::from_ascii(name).unwrap(), kind))
        .to_vec()
        .unwrap()
}

async fn ask(server: SocketAddr, name: &str, kind: RecordType, transport: Transport) -> Message {
    let client = Upstream::new(Vec::new(), "/dev/null".into());
    Message::from_vec(
        &client
            .ask(&[server], &question(name, kind), transport)
            .await
            .unwrap(),
    )
    .unwrap()
}

fn addresses(answer: &Message) -> Vec<String> {
    assert_eq!(answer.response_code, ResponseCode::NoError);
    answer
        .answers
        .iter()
        .map(|record| record.data.to_string())
        .collect()
}

#[test]
fn the_names_of_the_catalogue_are_joined_with_those_of_the_document() {
    let records = json!([
        {"name": "both.mesh", "ips": ["240.0.0.1", "241.0.0.1", "fd00::1"]},
        {"name": "*.mesh", "ips": ["240.0.0.2"]},
    ]);
    let records: Records = serde_json::from_value(json!({"records": records})).unwrap();
    let in_catalogue = |name: &str| match name {
        "both.mesh" | "web.mesh" | "*.web.mesh" => {
            vec![[241, 0, 0, 1].into(), "::ffff:f100:1".parse().unwrap()]
        }
        _ => Vec::new(),
    };
    let resolve = |name: &str| {
        let question = Message::from_vec(&question(name, RecordType::A)).unwrap();
        records
            .addresses(&question, in_catalogue)
            .map(|all| format!("{all:?}"))
    };
    for name in ["WEB.Mesh.", "a.b.web.mesh."] {
        assert_eq!(resolve(name).unwrap(), "[241.0.0.1, ::ffff:241.0.0.1]");
    }
    assert_eq!(
        resolve("both.mesh.").unwrap(),
        "[240.0.0.1, 241.0.0.1, fd00::1, ::ffff:241.0.0.1]"
    );
    assert_eq!(resolve("other.mesh.").unwrap(), "[240.0.0.2]");
    assert_eq!(resolve("example.com."), None);
}

#[tokio::test]
async fn names_of_the_mesh_are_answered_and_others_handed_on() {
    let broken = start(Value::Null, &[]).await;
    let outside = start(json!([{"name": "*.example", "ips": ["192.0.2.1"]}]), &[]).await;
    let own = start(
        json!([{"name": "web.mesh", "ips": ["241.0.0.1", "::ffff:f100:1"]}]),
        &[broken, outside],
    )
    .await;
    for transport in [Transport::Udp, Transport::Tcp] {
        let answer = ask(own, "WeB.mesh.", RecordType::A, transport).await;
        assert_eq!(addresses(&answer), ["241.0.0.1"]);
        assert!(
            answer.authoritative
                && answer.answers[0].ttl == 30
                && answer.queries[0].name().to_ascii() == "WeB.mesh."
        );
        assert_eq!(
            addresses(&ask(own, "web.mesh.", RecordType::AAAA, transport).await),
            ["::ffff:241.0.0.1"]
        );
        assert!(addresses(&ask(own, "web.mesh.", RecordType::MX, transport).await).is_empty());
        assert_eq!(
            addresses(&ask(own, "a.b.example.", RecordType::A, transport).await),
            ["192.0.2.1"]
        );
        assert_eq!(
            ask(own, "nobody.", RecordType::A, transport)
                .await
                .response_code,
            ResponseCode::ServFail
        );
    }
}

/// A name server whose responses have this code, and are not authoritative.
async fn answering_with(code: ResponseCode) -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    tokio::spawn(async move {
        let mut query = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut query).await {
            let question = Message::from_vec(&query[..length]).unwrap();
            let answer = records::reply(&question, code).to_vec().unwrap();
            socket.send_to(&answer, client).await.unwrap();
        }
    });
    address
}

#[tokio::test]
async fn the_mesh_owns_only_the_addresses_of_a_real_domain() {
    use RecordType::{A, AAAA, ANY, CAA, HTTPS, MX, NS, SOA, SRV, TXT};
    let names = [
        "partner.example",
        "*.partner.example",
        "web.mesh",
        "web.svc.mesh.local",
    ];
    let records = names.map(|name| json!({"name": name, "ips": ["240.0.0.1"]}));
    let own = start(
        json!(records),
        &[answering_with(ResponseCode::NoError).await],
    )
    .await;
    for kind in [A, AAAA, ANY, CAA, HTTPS, MX, NS, SOA, SRV, TXT] {
        let is_address = [A, AAAA, ANY].contains(&kind);
        for (name, is_local) in [
            ("Partner.example.", is_address),
            ("_dmarc.partner.example.", is_address),
            ("web.MESH.", true),
            ("web.svc.mesh.local.", true),
        ] {
            let answer = ask(own, name, kind, Transport::Udp).await;
            assert_eq!(answer.response_code, ResponseCode::NoError);
            assert_eq!(answer.authoritative, is_local, "{name} {kind}");
        }
    }
}

#[tokio::test]
async fn another_server_can_fail_but_cannot_deny_a_name_of_the_mesh() {
    use ResponseCode::{NXDomain, NoError, ServFail};
    for (name, upstream, expected) in [
        ("web.corp.", NXDomain, NoError),
        ("web.corp.", ServFail, ServFail),
        ("other.corp.", NXDomain, NXDomain),
    ] {
        let records = json!([{"name": "web.corp", "ips": ["241.0.0.1"]}]);
        let own = start(records, &[answering_with(upstream).await]).await;
        let answer = ask(own, name, RecordType::MX, Transport::Udp).await;
        assert_eq!(answer.response_code, expected, "{name}");
    }
}

#[tokio::test]
async fn a_long_answer_needs_tcp() {
    let ips: Vec<String> = (0..100).map(|n| format!("241.0.0.{n}")).collect();
    let own = start(json!([{"name": "many.mesh", "ips": ips}]), &[]).await;
    assert!(
        ask(own, "many.mesh.", RecordType::A, Transport::Udp)
            .await
            .truncation
    );
    assert_eq!(
        addresses(&ask(own, "many.mesh.", RecordType::A, Transport::Tcp).await),
        ips
    );
}

#[tokio::test]
async fn names_of_the_mesh_are_not_handed_on_before_there_are_records() {
    let outside = start(json!([{"name": "*.local", "ips": ["192.0.2.1"]}]), &[]).await;
    let own = Server::new(
        Vec::new(),
        tokio::sync::watch::channel(None).1,
        Upstream::new(vec![outside], "/dev/null".into()),
        Arc::default(),
        Arc::default(),
        false,
        false,
    );
    for (name, code) in [
        ("web.svc.mesh.local.", ResponseCode::ServFail),
        ("printer.local.", ResponseCode::NoError),
    ] {
        let answer = own
            .answer(&question(name, RecordType::A), Transport::Udp)
            .await
            .unwrap();
        assert_eq!(Message::from_vec(&answer).unwrap().response_code, code);
    }
}

async fn answer_to(query: &[u8]) -> Message {
    let server = server(json!([{"name": "web.mesh", "ips": ["241.0.0.1"]}]), &[]);
    Message::from_vec(&server.answer(query, Transport::Udp).await.unwrap()).unwrap()
}

fn with_edns(name: &str, version: u8, bits: bool) -> Vec<u8> {
    let mut edns = Edns::new();
    edns.set_version(version).set_dnssec_ok(bits);
    let mut message = Message::from_vec(&question(name, RecordType::A)).unwrap();
    message.metadata.checking_disabled = bits;
    message.set_edns(edns).to_vec().unwrap()
}

#[tokio::test]
async fn answers_and_errors_copy_the_do_and_cd_bits() {
    for (name, code) in [
        ("web.mesh.", ResponseCode::NoError),
        ("elsewhere.", ResponseCode::ServFail),
    ] {
        for bits in [false, true] {
            let answer = answer_to(&with_edns(name, 0, bits)).await;
            let dnssec_ok = answer.edns.as_ref().unwrap().flags().dnssec_ok;
            assert_eq!(
                (
                    answer.response_code,
                    dnssec_ok,
                    answer.checking_disabled,
                    answer.authentic_data
                ),
                (code, bits, bits, false)
            );
        }
    }
    let cut = answer_to(&with_edns("web.mesh.", 0, true)[..15]).await;
    assert_eq!(
        (cut.id, cut.response_code, cut.checking_disabled),
        (7, ResponseCode::FormErr, true)
    );
}

#[tokio::test]
async fn an_unknown_edns_version_gets_badvers() {
    let answer = answer_to(&with_edns("web.mesh.", 1, false)).await;
    assert_eq!(
        (
            u16::from(answer.response_code),
            answer.edns.as_ref().unwrap().version(),
            answer.answers.len()
        ),
        (16, 0, 0)
    );
}

#[tokio::test]
async fn nodata_has_an_soa_record_with_the_ttl() {
    let soa = answer_to(&question("web.mesh.", RecordType::SOA))
        .await
        .answers;
    let RData::SOA(data) = &soa[0].data else {
        panic!("{soa:?}");
    };
    assert_eq!(
        (soa[0].name.to_ascii().as_str(), soa[0].ttl, data.minimum),
        ("web.mesh.", 30, 30)
    );
    for kind in [RecordType::AAAA, RecordType::HTTPS] {
        let answer = answer_to(&question("web.mesh.", kind)).await;
        assert_eq!(
            (addresses(&answer).len(), &answer.authorities[..]),
            (0, &soa[..])
        );
    }
    assert!(
        answer_to(&question("web.mesh.", RecordType::A))
            .await
            .authorities
            .is_empty()
    );
}

proptest! {
    #![proptest_config(crate::seeded())]
    #[test]
    fn damaged_questions_get_an_answer_and_nothing_else_does(edits in prop::collection::vec((0..26usize, any::<u8>()), 0..4), length in 0..60usize) {
        let mut bytes = question("web.mesh.", RecordType::A);
        edits.into_iter().for_each(|(at, byte)| bytes[at] = byte);
        bytes.truncate(length);
        let server = server(json!([{"name": "web.mesh", "ips": ["241.0.0.1"]}]), &[]);
        let answer = futures::executor::block_on(server.answer(&bytes, Transport::Udp));
        prop_assert_eq!(answer.is_some(), records::is_question(&bytes));
        prop_assert!(answer.is_none_or(|answer| answer[..2] == bytes[..2] && !records::is_question(&answer)));
    }
}

#[tokio::test]
async fn an_address_that_appears_later_is_served() {
    let free = SocketAddr::from(([127, 0, 0, 1], ikada_testkit::free_port().unwrap()));
    let looks = AtomicU64::new(0);
    let wanted =
        move || Vec::from_iter((looks.fetch_add(1, Ordering::Relaxed) > 0).then_some(free));
    tokio::spawn(server(json!([]), &[]).run(true, wanted));
    let connects = async {
        while TcpStream::connect(free).await.is_err() {
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(Duration::from_secs(60), connects).await.unwrap();
}

use super::*;
use crate::join::args::parse_flags;
use ikada_enroll::SidecarPorts;
use std::collections::BTreeMap;

fn port(port: u16, protocol: &str, is_implied: bool) -> SidecarPort {
    SidecarPort {
        port,
        protocol: protocol.to_owned(),
        is_implied,
    }
}

fn role(ports: Vec<SidecarPort>) -> ProxyRole {
    ProxyRole::Sidecar {
        workload: Workload {
            mesh: "default".to_owned(),
            service: "web".to_owned(),
            tags: BTreeMap::new(),
            labels: BTreeMap::new(),
        },
        ports: SidecarPorts::new(ports),
    }
}

fn join(port: SidecarPort, flags: &str, earlier: Option<&Value>) -> Value {
    build(vec![port], flags, earlier)
}

/// The token lets the machine choose the label `rack`.
fn build(ports: Vec<SidecarPort>, flags: &str, earlier: Option<&Value>) -> Value {
    let args = parse_flags(flags);
    let role = role(ports);
    let claims = DataplaneClaims {
        labels: Some([("rack".to_owned(), vec!["*".to_owned()])].into()),
        ..DataplaneClaims::default()
    };
    let builder = DefinitionBuilder {
        role: &role,
        claims,
        args: &args,
        earlier: earlier.unwrap_or(&Value::Null),
        address: IpAddr::from([192, 0, 2, 1]),
    };
    builder.build("web-1", None).unwrap()
}

#[test]
fn a_second_join_keeps_the_flags_of_the_first_and_the_operators_fields() {
    let flags = "--service-port 81 --service-probe /up --outbound 5432:db:5432";
    let mut first = join(port(80, "http", false), flags, None);
    first["labels"]["rack"] = json!("a");
    first["networking"]["inbound"][0]["name"] = json!("main");
    first["networking"]["transparentProxying"] = json!({"directAccessServices": ["db"]});

    let second = join(port(80, "tcp", true), "", Some(&first));

    assert_eq!(second, first);
}

#[test]
fn a_second_join_changes_what_it_is_told() {
    let first = join(port(80, "http", false), "--service-port 81", None);

    let second = join(port(80, "tcp", false), "--service-port 82", Some(&first));

    let inbound = &second["networking"]["inbound"][0];
    assert_eq!(inbound["servicePort"], 82);
    assert_eq!(inbound["tags"]["kuma.io/protocol"], "tcp");
}

#[test]
fn another_port_keeps_only_a_service_port_that_was_given() {
    for (flags, expected) in [("--service-port 81", 81), ("", 90)] {
        let first = join(port(80, "tcp", true), flags, None);

        let second = join(port(90, "tcp", true), "", Some(&first));

        assert_eq!(second["networking"]["inbound"][0]["servicePort"], expected);
    }
}

#[test]
fn labels_and_tags_that_the_token_does_not_allow_go() {
    let expected = join(port(80, "tcp", true), "", None);
    let mut first = expected.clone();
    first["labels"]["team"] = json!("shop");
    first["networking"]["inbound"][0]["tags"]["version"] = json!("v1");

    assert_eq!(join(port(80, "tcp", true), "", Some(&first)), expected);
}

#[test]
fn a_second_join_keeps_the_metrics_port() {
    let mut first = join(port(80, "tcp", true), "", None);
    first["labels"][labels::METRICS_PORT] = json!("15103");

    assert_eq!(join(port(80, "tcp", true), "", Some(&first)), first);
}

#[test]
fn a_service_without_a_port_enrolls_none_until_a_token_has_one() {
    let first = build(Vec::new(), "--transparent-proxy", None);
    let expected = join(port(80, "http", true), "", None);

    let repeated = build(Vec::new(), "--transparent-proxy", Some(&first));
    let with_port = join(port(80, "http", true), "", Some(&first));

    assert!(inbound_ports(&first).is_empty());
    assert_eq!(repeated, first);
    assert_eq!(with_port, expected);
}

#[test]
fn a_token_without_a_port_opens_no_port_and_needs_a_way_to_call() {
    let with_port = join(port(80, "tcp", true), "", None);
    let check = |flags, earlier: &Value| {
        check_without_ports(&role(Vec::new()), &parse_flags(flags), earlier)
            .map_err(|error| error.to_string())
    };

    let opening = check("--transparent-proxy", &with_port).unwrap_err();
    let useless = check("", &Value::Null).unwrap_err();

    assert!(opening.contains("enroll web --port 80"), "{opening}");
    assert!(useless.contains("no way to call"), "{useless}");
    assert_eq!(check("--outbound 1:db:1", &Value::Null), Ok(()));
}

fn ingress(role: &ProxyRole, flags: &str, earlier: &Value) -> anyhow::Result<Value> {
    let args = parse_flags(flags);
    check_flags(role, &args)?;
    check_stays_closed(role, earlier)?;
    let builder = DefinitionBuilder {
        role,
        claims: DataplaneClaims::default(),
        args: &args,
        earlier,
        address: IpAddr::from([192, 0, 2, 1]),
    };
    builder.build("ingress-1", None)
}

#[test]
fn an_ingress_that_becomes_closed_advertises_nothing() {
    let flags = "--advertised-address west.test --advertised-port 443";
    let open = ingress(&ProxyRole::Ingress { port: 10001 }, flags, &Value::Null).unwrap();
    let role = ProxyRole::ClosedIngress { port: 10001 };

    let closed = ingress(&role, "", &open).unwrap();
    let rejection = ingress(&role, flags, &open).unwrap_err().to_string();

    assert_eq!(closed["networking"], json!({"port": 10001, "closed": true}));
    assert!(rejection.contains("closed ingress"), "{rejection}");
}

#[test]
fn the_token_of_an_open_ingress_does_not_open_a_closed_one() {
    let closed = ingress(&ProxyRole::ClosedIngress { port: 10001 }, "", &Value::Null).unwrap();

    let opened = ingress(&ProxyRole::Ingress { port: 10001 }, "", &closed);

    let rejection = opened.unwrap_err().to_string();
    assert!(rejection.contains("--ingress --closed"), "{rejection}");
}

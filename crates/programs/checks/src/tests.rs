use super::*;
use crate::validity::DAY;
use ikada_api_types::protection::{Gap, GapCause, Unexamined};
use ikada_model::{Json, Key, Kind, Labels, Mode, now};
use ikada_world::{Command, EntryMeta, Op, Put, World};
use serde_json::{Value, json};
use std::{path::Path, time::Duration};

const ZONE: Mode = Mode::Zone { federated: false };

pub(crate) fn world(resources: &[(Kind, &str, &str, Value)]) -> World {
    let put = |(kind, mesh, name, spec): &(Kind, &str, &str, Value)| {
        Op::Put(Put::new(
            Key::new(*kind, mesh, name),
            Labels::new(),
            Json::from_value(spec),
        ))
    };
    World::empty()
        .apply(
            EntryMeta {
                index: 1,
                time: now(),
            },
            &Command {
                id: [1; 16],
                ops: resources.iter().map(put).collect(),
            },
        )
        .0
}

fn days_later(days: i64) -> Timestamp {
    Timestamp(now().0 + days * DAY * 1_000_000_000)
}

#[track_caller]
fn assert_findings(found: &[Finding], expected: &[(Topic, Severity, &str)]) {
    let is_it = |(found, (topic, severity, text)): (&Finding, &(Topic, Severity, &str))| {
        (found.topic, found.severity) == (*topic, *severity)
            && found.message.contains(text)
            && !found.fix.is_empty()
    };
    assert!(
        found.len() == expected.len() && found.iter().zip(expected).all(is_it),
        "{found:#?}"
    );
}

#[test]
fn the_notice_before_an_expiry_fits_the_lifetime() {
    let of = |purpose, from, until| {
        Credential {
            purpose,
            owner: None,
            validity: Validity { from, until },
        }
        .finding(Timestamp(0))
    };
    let severity = |life: i64, left: i64| {
        of(Purpose::ProxyToken, left - life, left).map(|finding| finding.severity)
    };
    let warning = Some(Severity::Warning);
    let critical = Some(Severity::Critical);
    assert_eq!(
        [31, 29, 6, -1].map(|days| severity(3650 * DAY, days * DAY)),
        [None, warning, critical, critical]
    );
    assert_eq!(
        [23, 5, 3, 1].map(|hours| severity(DAY, hours * 3600)),
        [None, None, warning, critical]
    );
    assert_eq!(of(Purpose::ProxyToken, i64::MIN, i64::MAX), None);
    let is_found_when_new = |purpose| of(purpose, 0, 4 * DAY).is_some();
    assert_eq!(
        [
            Purpose::IdentityCa,
            Purpose::Server("the API"),
            Purpose::Gateway
        ]
        .map(is_found_when_new),
        [true, true, false]
    );
}

#[test]
fn a_slow_answer_is_not_taken_for_a_wrong_clock() {
    let offset = |theirs| {
        cluster::clock_offset(
            Timestamp::from_millis(theirs),
            Timestamp::from_millis(100_000),
            Timestamp::from_millis(102_500),
        )
    };
    assert_eq!(
        [100_000, 102_400, 110_000, 30_000].map(offset),
        [0, 0, 7_500, -70_000]
    );
}

#[test]
fn the_quota_is_reported_before_it_is_reached() {
    let severity = |size| node::quota(size, Some(100)).map(|finding| finding.severity);

    assert_eq!(severity(79), None);
    assert_eq!(severity(80), Some(Severity::Warning));
    assert_eq!([95, 300].map(severity), [Some(Severity::Critical); 2]);
}

#[test]
fn a_disk_is_reported_before_it_is_full() {
    let severity = |free_mib: u64, total_mib: u64| {
        node::disk(Path::new("/d"), (free_mib << 20, total_mib << 20))
            .map(|finding| finding.severity)
    };
    assert_eq!(
        [5000, 1000, 100].map(|free| severity(free, 1_000_000)),
        [None, Some(Severity::Warning), Some(Severity::Critical)]
    );
    assert_eq!([severity(500, 1000), severity(0, 0)], [None, None]);
}

#[test]
fn a_failed_backup_becomes_critical_when_the_newest_is_old() {
    let severity = |error: Option<&str>, overdue| {
        let interval = Duration::from_secs(3600);
        let overdue = Duration::from_secs(overdue);
        node::backup(&BackupFacts {
            directory: "/b".into(),
            interval,
            newest: None,
            error: error.map(str::to_owned),
            overdue,
        })
        .map(|finding| finding.severity)
    };
    assert_eq!(
        [severity(None, 5), severity(Some("full"), 5)],
        [None, Some(Severity::Warning)]
    );
    assert_eq!(
        [severity(None, 4000), severity(Some("full"), 4000)],
        [Some(Severity::Critical); 2]
    );
}

#[test]
fn a_node_reports_slow_syncs_and_lists_the_token_that_expires_first_at_the_top() {
    let ends_in = |purpose, days: i64| Credential {
        purpose,
        owner: None,
        validity: Validity {
            from: (days - 365) * DAY,
            until: days * DAY,
        },
    };
    let server = Purpose::Server("the DP server");
    let proxy = Purpose::ProxyToken;
    let facts = |syncs| NodeFacts {
        syncs,
        median_sync: Duration::from_millis(80),
        credentials: vec![
            ends_in(proxy, 20),
            ends_in(proxy, 300),
            ends_in(proxy, -3),
            ends_in(server, -9),
        ],
        ..NodeFacts::default()
    };
    let expected = [
        (Topic::Disks, Severity::Warning, "80 ms"),
        (Topic::Certificates, Severity::Critical, "the DP server"),
        (Topic::Tokens, Severity::Critical, "expired 3 days ago"),
        (Topic::Tokens, Severity::Warning, "expires in 20 days"),
    ];
    assert_findings(&facts(100).report(Timestamp(0)).findings, &expected);
    assert_findings(&facts(99).report(Timestamp(0)).findings, &expected[1..]);
}

#[test]
fn a_ca_that_expires_or_is_missing_is_found() {
    let ca = ikada_pki::builtin_ca(
        "m",
        0,
        Duration::from_secs(365 * 86_400),
        std::time::SystemTime::now(),
    )
    .unwrap();
    let mesh = |cert: Value| {
        let backend = json!({
            "name": "ca",
            "type": "provided",
            "conf": {"cert": cert, "key": {"inlineString": ca.key_pem}},
        });
        world(&[(
            Kind::Mesh,
            "",
            "m",
            json!({"mtls": {"enabledBackend": "ca", "backends": [backend]}}),
        )])
    };
    let good = mesh(json!({"inlineString": ca.cert_pem}));
    assert_findings(&certificates::findings(&good, ZONE, now()), &[]);
    assert_findings(
        &certificates::findings(&good, ZONE, days_later(345)),
        &[(Topic::Certificates, Severity::Warning, "expires in")],
    );
    assert_findings(
        &certificates::findings(&mesh(json!({"secret": "gone"})), ZONE, now()),
        &[(Topic::Certificates, Severity::Critical, "cannot issue")],
    );
}

#[test]
fn zones_that_are_offline_frozen_or_incomplete_are_found() {
    let of = |insight: Value| {
        zones::findings(
            &world(&[
                (Kind::Zone, "", "west", json!({})),
                (Kind::ZoneInsight, "", "west", insight),
            ]),
            Mode::Global,
            "",
            now(),
        )
    };
    let online = json!([{
        "connectTime": now(),
        "version": {"kumaCp": {"version": "2.14.3", "kumaCpGlobalCompatible": true}},
    }]);
    assert_findings(&of(json!({"subscriptions": online})), &[]);
    let running = |version: &str| {
        let stream = json!({"connectTime": now(), "version": {"kumaCp": {"version": version}}});
        of(json!({"subscriptions": [stream]}))
    };
    assert_findings(&running("2.13.10"), &[]);
    assert_findings(
        &running("2.15.0"),
        &[(Topic::Versions, Severity::Warning, "treated as Kuma 2.14")],
    );
    assert_findings(
        &of(json!({"subscriptions": [{"disconnectTime": days_later(-3)}]})),
        &[(Topic::Zones, Severity::Critical, "for 3 days")],
    );
    let sync = json!({
        "heldByPeer": {"frozen": true, "reason": "restored"},
        "refusedCount": 2,
        "refused": ["x"],
        "behindSince": days_later(-1),
    });
    let expected = [
        (Severity::Warning, "unacknowledged"),
        (Severity::Critical, "frozen"),
        (Severity::Warning, "2 resources"),
    ];
    assert_findings(
        &of(json!({"subscriptions": online, "sync": sync})),
        &expected.map(|(severity, text)| (Topic::Zones, severity, text)),
    );
}

#[test]
fn a_zone_counts_as_connected_only_when_its_newest_stream_has_synced() {
    let of = |stream: Value, stalled_before: u64| {
        let pending = json!({
            "subscription": "a",
            "since": days_later(-3),
            "stalled": true,
            "stalledBefore": stalled_before,
        });
        let insight = json!({"subscriptions": [stream], "sync": {"pending": pending}});
        let world = world(&[
            (Kind::Zone, "", "west", json!({})),
            (Kind::ZoneInsight, "", "west", insight),
        ]);
        zones::findings(&world, Mode::Global, "", now())
    };
    let open = json!({"id": "a", "connectTime": now()});
    let just_closed = json!({"id": "a", "disconnectTime": now()});
    let long_closed = json!({"id": "a", "disconnectTime": days_later(-1)});

    for (stream, stalled_before, text) in [
        (&open, 0, "has a connection, but has not synced"),
        (&open, 1, "2 connections in a row"),
        (&just_closed, 2, "3 connections in a row"),
        (&long_closed, 2, "no connection to the global for 3 days"),
    ] {
        let found = of(stream.clone(), stalled_before);
        assert_findings(&found, &[(Topic::Zones, Severity::Critical, text)]);
    }

    let of_earlier_release = json!({"id": "b", "connectTime": now()});
    assert_findings(&of(of_earlier_release, 2), &[]);
}

#[test]
fn an_offline_proxy_is_reported_without_its_earlier_faults() {
    let of = |subscription: Value, is_overloaded| {
        let certificate = json!({
            "lastCertificateRegeneration": days_later(-2),
            "certificateExpirationTime": days_later(-1),
        });
        let insight = json!({
            "subscriptions": [subscription],
            "lastError": "port in use",
            "mTLS": certificate,
        });
        let gateway = json!({"networking": {"gateway": {"tags": {"kuma.io/service": "edge"}}}});
        let world = world(&[
            (Kind::Mesh, "", "m", json!({})),
            (Kind::Dataplane, "m", "web", gateway),
            (Kind::DataplaneInsight, "m", "web", insight),
        ]);
        let visibility = ikada_health::Visibility {
            zone: Some("east".to_owned()),
            is_current: true,
            has_insights: true,
            instances: None,
        };
        proxies::findings(
            &world,
            &Survey::of(&world, visibility),
            is_overloaded,
            now(),
        )
    };
    let expected = [
        (Severity::Critical, "none of its 1 proxies"),
        (Severity::Critical, "0 of 1"),
        (Severity::Warning, "not connected"),
    ];
    let expected = expected.map(|(severity, text)| (Topic::Proxies, severity, text));
    for is_overloaded in [false, true] {
        let closed = json!({"connectTime": now(), "disconnectTime": now()});
        let found = of(closed, is_overloaded);
        assert_findings(&found, &expected);
        for finding in found {
            assert_eq!(finding.fix == overload::WAITING_FIX, is_overloaded);
        }
    }
    let expected = [
        (Topic::Proxies, Severity::Critical, "port in use"),
        (Topic::Versions, Severity::Warning, "2.9.0"),
        (Topic::Certificates, Severity::Critical, "expired"),
    ];
    assert_findings(
        &of(
            json!({"connectTime": now(), "version": {"kumaDp": {"version": "2.9.0"}}}),
            false,
        ),
        &expected,
    );
}

#[test]
fn a_report_lists_the_worst_findings_and_counts_the_rest() {
    let mut findings = vec![Cause::DiskFull.finding(Severity::Warning, "", "", ""); 30];
    findings.push(Cause::DiskFull.finding(Severity::Critical, "", "", ""));
    let mut report = CheckReport::new(String::new(), false);
    [Topic::Zones, Topic::Disks]
        .into_iter()
        .for_each(|topic| report.add(topic, &findings));
    assert_eq!(
        (
            report.status,
            report.checks[0].findings[0].severity,
            report.checks[0].omitted
        ),
        (Severity::Critical, Severity::Critical, 11)
    );
    report.ignore(&[Topic::Disks]);
    assert_eq!((report.status, report.checks.len()), (Severity::Ok, 1));
}

#[test]
fn a_service_that_waits_too_long_for_its_virtual_ip_is_found() {
    let world = world(&[
        (Kind::Mesh, "", "m", json!({})),
        (Kind::MeshExternalService, "m", "db", json!({})),
    ]);
    let of = |mode, time| {
        Vec::from_iter(
            of_controllers(&world, mode, time)
                .into_iter()
                .map(|(_, finding)| finding),
        )
    };
    assert_findings(&of(ZONE, Timestamp(0)), &[]);
    assert_findings(&of(Mode::Global, days_later(1)), &[]);
    assert_findings(
        &of(ZONE, days_later(1)),
        &[(Topic::Policies, Severity::Critical, "no virtual IP")],
    );
}

#[test]
fn a_node_without_quorum_calls_nothing_of_its_state_ok() {
    let unknown = report(&[], true, false, now())
        .checks
        .into_iter()
        .filter(|check| check.status == Severity::Warning)
        .map(|check| check.topic);
    assert_eq!(
        Vec::from_iter(unknown),
        [Topic::Zones, Topic::Proxies, Topic::Policies]
    );
}

#[test]
fn each_instance_is_judged_by_what_it_calls_and_each_service_by_what_it_selects() {
    let proxy = |name: &'static str, address: &str, calls: &str| {
        let inbound = json!([{"port": 80, "tags": {"kuma.io/service": "web"}}]);
        let outbound = json!([{
            "port": 10_001,
            "backendRef": {"kind": "MeshService", "name": calls, "port": 80},
        }]);
        (
            Kind::Dataplane,
            "m",
            name,
            json!({"networking": {"address": address, "inbound": inbound, "outbound": outbound}}),
        )
    };
    let service = |name: &'static str, selector: Value| {
        (
            Kind::MeshService,
            "m",
            name,
            json!({"selector": selector, "ports": [{"port": 80}]}),
        )
    };
    let world = world(&[
        (Kind::Mesh, "", "m", json!({})),
        proxy("a", "10.0.0.1", "web"),
        proxy("b", "10.0.0.2", "gone"),
        proxy("c", "10.0.0.3", "web"),
        proxy("d", "10.0.0.4", "gone"),
        service("web", json!({"dataplaneTags": {"kuma.io/service": "web"}})),
        service("by-name", json!({"dataplaneRef": {"name": "c"}})),
        service(
            "by-tag",
            json!({"dataplaneTags": {"kuma.io/service": "db"}}),
        ),
        service(
            "by-workload",
            json!({"dataplaneLabels": {"matchLabels": {"kuma.io/workload": "db"}}}),
        ),
    ]);
    let mut subjects = Vec::from_iter(
        policies::findings(&world, ZONE)
            .into_iter()
            .map(|finding| finding.subject),
    );
    let faulty = [
        (Kind::Dataplane, "b"),
        (Kind::Dataplane, "d"),
        (Kind::MeshService, "by-tag"),
        (Kind::MeshService, "by-workload"),
    ];
    subjects.sort();
    assert_eq!(
        subjects,
        faulty.map(|(kind, name)| Key::new(kind, "m", name).to_string())
    );
}

#[test]
fn a_rate_limit_service_that_fails_now_and_then_is_reported() {
    let mut calls = RateLimitCalls::default();
    let key = Key::new(Kind::Dataplane, "m", "web");
    let states = [(10, 3), (20, 3), (900, 4), (950, 4)].map(|(ok, error)| {
        calls.read(&format!(
            "cluster.a.ratelimit.ok: {ok}\ncluster.a.ratelimit.error: {error}"
        ));
        (calls.finding(&key).is_some(), calls.may_be_old())
    });
    assert_eq!(
        states,
        [(true, true), (false, false), (true, false), (false, false)]
    );
}

#[test]
fn a_resource_with_a_gap_is_reported_once_and_an_unexamined_mesh_is_unknown() {
    let key = |name: &str| Key::new(Kind::MeshTLS, "m", name);
    let world = world(&["open", "unused"].map(|name| (Kind::MeshTLS, "m", name, json!({}))));
    let gap = |name: &str, cause| Gap {
        resource: (&key(name)).into(),
        cause,
        message: String::new(),
        advice: String::new(),
        proxies: Vec::new(),
        total_proxies: 0,
    };
    let protection = Protection {
        zone_overrides: Vec::new(),
        gaps: vec![
            gap("open", GapCause::NoCertificate),
            gap("unused", GapCause::SelectsNoProxy),
        ],
        unknown: vec![Unexamined {
            mesh: "large".to_owned(),
            reason: "the time ran out".to_owned(),
        }],
    };
    let idle = ["open", "unused"].map(|name| {
        Cause::PolicyNoEffect.finding(Severity::Warning, key(name), policies::WHOLLY_IDLE, "")
    });
    let found = protections::findings(&world, ZONE, &protection, idle.into());
    assert_eq!(
        Vec::from_iter(found.iter().map(|it| format!("{} {}", it.id, it.subject))),
        [
            r#"policies-unknown Mesh "large""#,
            r#"protection-gap MeshTLS "open" in mesh "m""#,
            r#"policy-no-effect MeshTLS "unused" in mesh "m""#,
        ]
    );
}

#[test]
fn a_signing_key_that_is_no_key_is_critical_until_a_newer_one_replaces_it() {
    let key = |name, data: &str| {
        (
            Kind::Secret,
            "m",
            name,
            ikada_world::secrets::spec(data.as_bytes()).parsed(),
        )
    };
    let mut stored = vec![
        (Kind::Mesh, "", "m", json!({})),
        key("dataplane-token-signing-key-m-9", "no key"),
    ];
    assert_findings(
        &signing_keys::findings(&world(&stored)),
        &[(Topic::Tokens, Severity::Critical, "no RSA private key")],
    );
    let pem = ikada_pki::token::generate_signing_key().unwrap();
    stored.push(key("dataplane-token-signing-key-m-10", &pem));
    assert_findings(&signing_keys::findings(&world(&stored)), &[]);
}

#[test]
fn a_denial_that_a_kuma_zone_ignores_is_a_protection_gap() {
    let gaps = |protocol: &str, matching: &str| {
        let mtls = json!({"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]});
        let insight = json!({"sync": {"protocol": protocol}});
        let denied = json!({"spiffeID": {"type": matching, "value": "spiffe://m/shop"}});
        let permission = json!({"rules": [{"default": {"deny": [denied]}}]});
        let world = world(&[
            (Kind::Mesh, "", "m", json!({"mtls": mtls})),
            (Kind::Zone, "", "old", json!({})),
            (Kind::ZoneInsight, "", "old", insight),
            (Kind::MeshTrafficPermission, "m", "block-shop", permission),
        ]);
        let found = policies::findings(&world, Mode::Global).into_iter();
        found
            .filter(|finding| finding.id == "protection-gap")
            .map(|finding| finding.message)
            .collect::<Vec<String>>()
    };
    let found = gaps("kuma", "Exact");
    assert!(
        found.len() == 1 && found[0].contains("zones that run Kuma (old) may allow"),
        "{found:?}"
    );
    assert!(gaps("kuma", "Prefix").is_empty());
    assert!(gaps("ikada", "Exact").is_empty());
}

#[test]
fn a_service_that_is_called_in_plain_text_is_a_warning() {
    use ikada_api_types::kubernetes::{KubernetesFacts, PlainTextService, SourceFacts};
    let source = SourceFacts {
        plain_text: vec![PlainTextService {
            namespace: "shop".to_owned(),
            name: "bare".to_owned(),
            mesh: "default".to_owned(),
        }],
        ..SourceFacts::default()
    };

    let report = of_kubernetes(KubernetesFacts {
        unreachable: None,
        source: Some(source),
    });

    let [finding] = &report.findings[..] else {
        panic!("{:?}", report.findings)
    };
    assert_eq!(finding.id, "service-plain-text");
    assert_eq!(finding.severity, ikada_api_types::check::Severity::Warning);
    assert_eq!(finding.subject, "service/bare in shop");
    let remedy = "kubectl -n shop annotate service bare kuma.io/ignore=true";
    assert!(finding.fix.contains(remedy), "{}", finding.fix);
}

#[test]
fn an_ignored_service_of_a_mesh_that_forbids_plain_text_is_a_note() {
    use ikada_api_types::kubernetes::{KubernetesFacts, PlainTextService, SourceFacts};
    let source = SourceFacts {
        ignored_plain_text: vec![PlainTextService {
            namespace: "shop".to_owned(),
            name: "bare".to_owned(),
            mesh: "default".to_owned(),
        }],
        ..SourceFacts::default()
    };

    let report = of_kubernetes(KubernetesFacts {
        unreachable: None,
        source: Some(source),
    });

    assert!(report.findings.is_empty());
    assert!(report.notes[0].ends_with("kuma.io/ignore: service/bare in shop."));
}

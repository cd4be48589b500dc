//! `shop` calls `web`. Each list of counters is what Envoy 1.40 adds for one such call.

use crate::{synced, top::sidecar, world};
use ikada_api_types::{
    check::Severity,
    incident::{Incident, IncidentCause as Cause},
    top::{FailureSymptom, Rates},
};
use ikada_model::{Json, Key, Kind};
use ikada_traffic::{
    Directory, Meter, ProxyStats,
    diagnosis::{MeshEvidence, ProxyEvidence, ProxyReading, ProxyState, diagnose},
    top::{Focus, Rows},
};
use ikada_world::{Command, EntryMeta, Op, Put, World};
use serde_json::json;
use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

/// `H` stands for the scope of the listener, and `C` for that of the cluster.
const FORWARDED: &str = "H.downstream_rq_total H.downstream_rq_completed H.rq_total \
                         C.upstream_rq_total C.upstream_rq_completed C.upstream_cx_rx_bytes_total";
const FORBIDDEN: &str = "H.downstream_rq_4xx C.upstream_rq_4xx C.upstream_rq_403";
const OWN_4XX: &str = "H.downstream_rq_total H.downstream_rq_completed H.downstream_rq_4xx";
const UNMATCHED: &str = "listener.0.0.0.0_15001.no_filter_chain_match";

/// The page after so many calls.
fn page(scope: &str, counters: &[&str], calls: u64) -> String {
    let mut values = BTreeMap::<String, u64>::new();
    for name in counters.iter().flat_map(|it| it.split_whitespace()) {
        let name = name
            .replace("H.", &format!("http.{scope}."))
            .replace("C.", &format!("cluster.{scope}."));
        *values.entry(name).or_default() += calls;
    }

    let lines = values.iter().map(|(name, n)| format!("{name}: {n}\n"));
    String::from_iter(lines) + "server.live: 1\n"
}

/// Reads each page two seconds after the one before.
fn meter(pages: [String; 4]) -> Meter {
    let start = Instant::now();
    let mut meter = Meter::new(ProxyStats::parse(&pages[0]), start, 100);
    for (n, page) in (0..).zip(&pages).skip(1) {
        let at = start + Duration::from_secs(2 * n);
        meter.add(ProxyStats::parse(page), at, 100);
    }
    meter
}

struct TwoSidecars {
    world: World,
    /// Those of `shop` and of `web`.
    meters: [Meter; 2],
}

impl TwoSidecars {
    /// Both count five calls a second.
    fn new(shop: &[&str], web: &[&str]) -> TwoSidecars {
        let read = |scope, counters| meter([100, 110, 120, 130].map(|n| page(scope, counters, n)));

        TwoSidecars {
            world: world([
                sidecar("shop", "shop", "east", "10.0.0.1"),
                sidecar("web-1", "web", "east", "10.0.0.2"),
            ]),
            meters: [read("web", shop), read("localhost_8080", web)],
        }
    }

    /// The gateway `edge` takes the place of `shop`.
    fn with_gateway(counters: &[&str]) -> TwoSidecars {
        let gateway = json!({"type": "BUILTIN", "tags": {"kuma.io/service": "edge"}});
        let networking = json!({"address": "10.0.0.1", "gateway": gateway});
        let edge = json!({"type": "Dataplane", "name": "edge", "networking": networking});

        let mut mesh = TwoSidecars::new(&[], &[]);
        mesh.world = world([
            synced(edge, "east"),
            sidecar("web-1", "web", "east", "10.0.0.2"),
        ]);
        mesh.meters[0] = meter([100, 110, 120, 130].map(|n| page("edge", counters, n)));
        mesh
    }

    fn with_new_passthrough_policy(mut self) -> TwoSidecars {
        let spec = json!({"default": {"passthroughMode": "None"}});
        let put = Put::new(
            Key::new(Kind::MeshPassthrough, "default", "closed"),
            Default::default(),
            Json::from_value(&spec),
        );
        let entry = EntryMeta {
            index: 2,
            time: ikada_model::now(),
        };
        let command = Command {
            id: [2; 16],
            ops: vec![Op::Put(put)],
        };

        self.world = self.world.apply(entry, &command).0;
        self
    }

    fn rows(&self) -> Rows {
        let directory = Directory::of(&self.world, "default", None);
        let meters = Vec::from_iter(self.meters.iter().map(Some).enumerate());
        Rows::new(&directory, &Focus::default(), &meters, 10)
    }

    fn of_client(&self) -> Rates {
        self.rows().lines.remove(0).row.rates
    }

    fn incidents(&self) -> Vec<Incident> {
        let readings = self.meters.clone().map(|meter| ProxyReading {
            meter: Some(Arc::new(meter)),
            was_read: true,
            ..ProxyReading::default()
        });
        let directory = Directory::of(&self.world, "default", None);
        let proxies = (0..directory.proxies.len()).map(|index| ProxyEvidence {
            state: ProxyState::Ready,
            reading: readings.get(index),
        });

        let diagnosis = diagnose(&MeshEvidence {
            world: &self.world,
            mesh: "default",
            directory: &directory,
            focus: &Focus::default(),
            proxies: proxies.collect(),
            zone_proxies: Vec::new(),
            offline_zones: [].into(),
            tunnels: None,
            sent: None,
            now: self.meters[0].read_at(),
        });
        Vec::from_iter(diagnosis.faults.into_iter().map(|it| it.incident))
    }

    fn only_incident(&self) -> Incident {
        let mut incidents = self.incidents();
        assert_eq!(incidents.len(), 1, "{incidents:#?}");
        incidents.remove(0)
    }
}

#[test]
fn a_request_with_an_interim_response_counts_once() {
    let interim = "H.downstream_rq_1xx H.downstream_rq_completed \
                   C.upstream_rq_100 C.upstream_rq_completed";
    let error = "H.downstream_rq_5xx C.upstream_rq_5xx C.upstream_rq_500";
    let call = [FORWARDED, interim, error];

    let rates = TwoSidecars::new(&call, &call).of_client();

    assert_eq!(rates.calls, 5.0);
    assert_eq!(rates.failed, 5.0);
    assert_eq!(Vec::from_iter(rates.statuses.keys()), ["500"]);
}

#[test]
fn an_accepted_upgrade_is_a_call_that_succeeds() {
    let upgrade = "H.downstream_rq_1xx H.downstream_cx_upgrades_total H.downstream_rq_rx_reset \
                   C.upstream_rq_101";

    let rates = TwoSidecars::new(&[FORWARDED, upgrade], &[]).of_client();

    assert_eq!(rates.calls, 5.0);
    assert_eq!(rates.failed, 0.0);
}

#[test]
fn a_reading_between_two_counters_of_an_interim_response_is_no_reset() {
    let counters = |interim: u64| {
        let page = format!(
            "cluster.web.upstream_rq_100: {interim}\ncluster.web.upstream_rq_completed: 9001"
        );
        ProxyStats::parse(&page).clusters["web"].counters
    };

    assert_eq!(counters(1).since(&counters(0)).requests, 0);
}

#[test]
fn a_rejection_by_opa_or_a_rate_limit_is_no_answer_of_the_application() {
    let own = "H.downstream_rq_total H.downstream_rq_completed C.upstream_rq_completed";
    let limited = "H.downstream_rq_4xx C.upstream_rq_4xx C.upstream_rq_429";
    let replaced = "H.downstream_rq_5xx C.upstream_rq_5xx C.upstream_rq_503";
    let opa = "H.ext_authz.denied C.ext_authz.denied";

    for (filter, status, cause) in [
        (opa, FORBIDDEN, FailureSymptom::Denied),
        (opa, replaced, FailureSymptom::Denied),
        ("C.ratelimit.over_limit", limited, FailureSymptom::RateLimit),
        (
            "C.ratelimit.over_limit",
            replaced,
            FailureSymptom::RateLimit,
        ),
    ] {
        let rows = TwoSidecars::new(&[], &[own, filter, status]).rows();

        let rates = &rows.instances[0].1.rates;
        let failures = Vec::from_iter(rates.failures.iter().map(|it| (it.cause, it.rate)));
        assert_eq!(rates.calls, 5.0, "{filter} {status}");
        assert_eq!(failures, [(cause, 5.0)], "{filter} {status}");
    }
}

#[test]
fn a_request_that_the_own_sidecar_rejects_fails_with_its_reason() {
    for (counter, reason) in [
        ("H.downstream_rq_ws_on_non_ws_route", "upgrades"),
        ("H.downstream_cx_protocol_error", "cannot read as HTTP"),
        ("H.downstream_rq_failed_path_normalization", "invalid path"),
        ("H.downstream_rq_header_timeout", "too late"),
        ("", "before it routes them"),
    ] {
        let mesh = TwoSidecars::new(&[OWN_4XX, counter], &[]);

        let incident = mesh.only_incident();
        assert_eq!(mesh.of_client().failed, 5.0, "{counter}");
        assert_eq!(incident.cause, Cause::ProxyRejects);
        assert_eq!(incident.severity, Severity::Warning);
        assert!(incident.summary.contains(reason), "{}", incident.summary);
    }
}

#[test]
fn an_applications_4xx_is_no_rejection_even_behind_a_route_to_another_cluster() {
    let mesh = TwoSidecars::new(&[OWN_4XX, "H.rq_total"], &[]);

    assert_eq!(mesh.incidents(), []);
}

#[test]
fn a_denial_stays_a_denial() {
    let mesh = TwoSidecars::new(&[FORWARDED, FORBIDDEN], &[OWN_4XX, "H.rbac.denied"]);

    let incident = mesh.only_incident();
    assert_eq!(incident.cause, Cause::Denied);
    assert_eq!(incident.severity, Severity::Ok);
}

#[test]
fn closed_passthrough_is_a_warning_only_after_a_change() {
    for counters in [
        UNMATCHED,
        "listener.self_transparentproxy_passthrough_outbound_ipv4.no_filter_chain_match",
        "tcp.outbound_passthrough_ipv4.downstream_cx_total \
         tcp.outbound_passthrough_ipv4.downstream_cx_no_route",
    ] {
        let mesh = TwoSidecars::new(&[counters], &[]);
        assert_eq!(mesh.of_client().failed, 5.0, "{counters}");
        assert_eq!(mesh.only_incident().severity, Severity::Ok);

        let incident = mesh.with_new_passthrough_policy().only_incident();
        assert_eq!(incident.severity, Severity::Warning);
        assert!(incident.summary.contains("passthrough does not allow"));
    }
}

#[test]
fn a_scanner_is_shown_and_raises_nothing() {
    for counters in [
        vec![OWN_4XX, "H.downstream_cx_protocol_error"],
        vec!["listener.0.0.0.0_15006.no_filter_chain_match"],
    ] {
        let incident = TwoSidecars::new(&[], &counters).only_incident();

        assert_eq!(incident.cause, Cause::ProxyRejects);
        assert_eq!(incident.severity, Severity::Ok);
    }
}

#[test]
fn opa_without_a_decision_is_an_outage_unless_it_fails_open() {
    let closed = TwoSidecars::new(&[FORWARDED, FORBIDDEN], &[OWN_4XX, "H.ext_authz.error"]);
    let open = TwoSidecars::new(&[FORWARDED], &[FORWARDED, "H.ext_authz.error"]);

    let incident = closed.only_incident();
    assert_eq!(incident.severity, Severity::Critical);
    assert_eq!(incident.places[0].name.as_deref(), Some("web-1"));
    assert_eq!(incident.clients[0].name, "shop");
    assert_eq!(open.incidents(), []);
}

#[test]
fn a_denial_stays_a_denial_while_opa_fails_open() {
    let denied = [OWN_4XX, "H.rbac.denied H.ext_authz.error"];

    let incident = TwoSidecars::new(&[FORWARDED, FORBIDDEN], &denied).only_incident();

    assert_eq!(incident.cause, Cause::Denied);
}

#[test]
fn one_instance_of_a_client_whose_calls_are_rejected_is_no_outage_of_all() {
    let severity = |other: &[&str]| {
        let upgrade = "H.downstream_rq_ws_on_non_ws_route";
        let mut mesh = TwoSidecars::new(&[FORWARDED, OWN_4XX, upgrade, OWN_4XX, upgrade], &[]);
        mesh.world = world([
            sidecar("shop-1", "shop", "east", "10.0.0.1"),
            sidecar("shop-2", "shop", "east", "10.0.0.3"),
            sidecar("web-1", "web", "east", "10.0.0.2"),
        ]);
        mesh.meters[1] = meter([100, 110, 120, 130].map(|n| page("web", other, n)));
        mesh.only_incident().severity
    };

    assert_eq!(severity(&[]), Severity::Critical);
    assert_eq!(severity(&[FORWARDED; 3]), Severity::Warning);
}

#[test]
fn a_gateway_raises_something_only_for_a_fault_of_its_own() {
    for (counters, severity) in [
        ("H.rq_total H.no_route", Severity::Ok),
        ("H.downstream_cx_protocol_error", Severity::Ok),
        ("H.ext_authz.error", Severity::Critical),
    ] {
        let incident = TwoSidecars::with_gateway(&[OWN_4XX, counters]).only_incident();

        assert_eq!(incident.cause, Cause::ProxyRejects, "{counters}");
        assert_eq!(incident.severity, severity, "{counters}");
    }
}

#[test]
fn the_preflights_of_a_gateway_are_no_rejections_beside_a_404() {
    let preflight = "H.downstream_rq_total H.downstream_rq_completed";
    let of_backend = "cluster.web.upstream_rq_total cluster.web.upstream_rq_completed \
                      cluster.web.upstream_rq_4xx cluster.web.upstream_cx_rx_bytes_total";

    for answer in [of_backend, "H.rq_direct_response"] {
        let mesh = TwoSidecars::with_gateway(&[preflight, OWN_4XX, "H.rq_total", answer]);

        assert_eq!(mesh.incidents(), [], "{answer}");
    }
}

#[test]
fn a_sidecar_that_has_just_reloaded_shows_its_denials() {
    let denying = |calls| {
        page("localhost_8080", &[OWN_4XX, "H.rbac.denied"], calls) + "server.hot_restart_epoch: 1"
    };
    let mut mesh = TwoSidecars::new(&[FORWARDED, FORBIDDEN], &[]);
    let before = page("localhost_8080", &[FORWARDED], 9000);
    mesh.meters[1] = meter([before, denying(10), denying(20), denying(30)]);

    assert_eq!(mesh.only_incident().cause, Cause::Denied);
}

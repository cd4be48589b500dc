//! Services that fail because their own calls do. `shop` only calls, and `vault` is in another
//! zone.

use crate::{synced, top::sidecar, world};
use ikada_api_types::{check::Severity, incident::Incident};
use ikada_traffic::{
    Directory, Meter, ProxyStats,
    diagnosis::{
        MeshDiagnosis, MeshEvidence, ProxyEvidence, ProxyReading, ProxyState, describe, diagnose,
    },
    report::{ApplicationState, LookupError, ProxyReport, SidecarReport},
    top::Focus,
};
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

/// From 100, `N` grows by ten a second and `S` by nine. From 0, `M` grows by ten and `F` by one.
const WORKS: &str = "rq_total=N rq_completed=N cx_rx_bytes_total=N";
const ERRORS: &str = "rq_total=N rq_completed=N rq_5xx=M cx_rx_bytes_total=N";
const FEW_ERRORS: &str = "rq_total=F rq_completed=F rq_5xx=F cx_rx_bytes_total=N";
const FORBIDDEN: &str = "rq_total=N rq_completed=N rq_4xx=M rq_403=M cx_rx_bytes_total=N";
const TIMEOUTS: &str = "rq_total=N rq_completed=N rq_5xx=M rq_timeout=M cx_rx_bytes_total=N";
const REFUSED: &str = "cx_total=N cx_connect_fail=N";
const TCP_GIVEN_UP: &str = "cx_total=N rq_total=N cx_active=20 rq_active=20 cx_tx_bytes_total=N \
                            cx_rx_bytes_total=9 cx_destroy_remote_with_active_rq=N";
const TCP_SILENT: &str = "cx_total=5 rq_total=5 cx_active=5 rq_active=5 cx_rx_bytes_total=9";
/// Its server closes nothing, so even the connections that were given up stay open.
const TCP_UNANSWERED: &str = "cx_total=N rq_total=N cx_active=M rq_active=M cx_tx_bytes_total=N \
                              cx_rx_bytes_total=9";

/// The counters and the reports of the proxies, whose names are `SERVICE-NUMBER`.
#[derive(Default)]
struct ChainMesh {
    pages: BTreeMap<String, String>,
    reports: BTreeMap<String, SidecarReport>,
    /// From this second on, `L` grows by ten a second, and `B` stops growing.
    onset: u64,
}

impl ChainMesh {
    fn counts(mut self, proxy: &str, prefix: &str, counters: &str) -> ChainMesh {
        let page = self.pages.entry(proxy.to_owned()).or_default();
        for counter in counters.split_whitespace() {
            *page += &format!("{prefix}{}\n", counter.replace('=', ": "));
        }
        self
    }

    fn calls(self, proxy: &str, service: &str, counters: &str) -> ChainMesh {
        self.counts(proxy, &format!("cluster.{service}.upstream_"), counters)
    }

    fn answers(self, proxy: &str, counters: &str) -> ChainMesh {
        self.calls(proxy, "localhost_8080", counters)
    }

    /// The first instance of each service calls the next, which answers with errors.
    fn errors_along(mut self, services: &[&str]) -> ChainMesh {
        for pair in services.windows(2) {
            self = self
                .calls(&format!("{}-1", pair[0]), pair[1], ERRORS)
                .answers(&format!("{}-1", pair[1]), ERRORS);
        }
        self
    }

    fn read(&self, proxy: &str, start: Instant) -> ProxyReading {
        let stats = |second: u64| {
            let mut report = self.reports.get(proxy).cloned();
            for count in report
                .iter_mut()
                .flat_map(|it| it.failed_lookups.values_mut())
            {
                *count = 10 * second;
            }

            let page = self.pages[proxy]
                .replace('N', &(100 + 10 * second).to_string())
                .replace('S', &(100 + 9 * second).to_string())
                .replace('M', &(10 * second).to_string())
                .replace('F', &second.to_string())
                .replace('L', &(10 * second.saturating_sub(self.onset)).to_string())
                .replace('B', &(100 + 10 * second.min(self.onset)).to_string());
            let report = ProxyReport {
                sidecar: report,
                ..ProxyReport::default()
            };
            ProxyStats::parse(&format!("{page}server.live: 1{}", report.line()))
        };

        let mut meter = Meter::new(stats(0), start, 100);
        for second in [2, 4, 6, 8] {
            meter.add(stats(second), start + Duration::from_secs(second), 100);
        }
        ProxyReading {
            meter: Some(Arc::new(meter)),
            was_read: true,
            ..ProxyReading::default()
        }
    }

    fn diagnose(&self, client: Option<&str>) -> MeshDiagnosis {
        let sidecars = self.pages.keys().map(|name| {
            let (service, _) = name.rsplit_once('-').unwrap();
            let zone = if service == "vault" { "west" } else { "east" };
            sidecar(name, service, zone, "10.0.0.1")
        });
        let ingresses = [ingress("east", "192.0.2.1"), ingress("west", "192.0.2.2")];
        let world = world(sidecars.chain(ingresses));
        let directory = Directory::of(&world, "default", None);

        let start = Instant::now();
        let names = directory
            .proxies
            .iter()
            .map(|it| it.resource.display_name());
        let readings = Vec::from_iter(names.map(|name| self.read(name, start)));
        let proxies = readings.iter().map(|reading| ProxyEvidence {
            state: ProxyState::Ready,
            reading: Some(reading),
        });

        diagnose(&MeshEvidence {
            world: &world,
            mesh: "default",
            directory: &directory,
            focus: &Focus::new(&directory, None, client, None).unwrap(),
            proxies: proxies.collect(),
            zone_proxies: vec![ProxyEvidence::default(); 2],
            offline_zones: [].into(),
            tunnels: None,
            sent: None,
            now: start + Duration::from_secs(8),
        })
    }

    fn incidents(&self, client: Option<&str>) -> Vec<Incident> {
        let faults = self.diagnose(client).faults;
        faults.into_iter().map(|it| it.incident).collect()
    }

    fn outlines(&self) -> Vec<String> {
        self.incidents(None).iter().map(outline).collect()
    }
}

fn ingress(zone: &str, address: &str) -> Value {
    let networking = json!({
        "address": address,
        "port": 10001,
        "advertisedAddress": address,
        "advertisedPort": 10001,
    });
    let ingress = json!({"type": "ZoneIngress", "name": "in", "networking": networking});
    synced(ingress, zone)
}

/// The cause, the places, and the affected services in brackets.
fn outline(incident: &Incident) -> String {
    let places = Vec::from_iter(incident.places.iter().filter_map(|it| it.name.as_deref()));
    let affected = Vec::from_iter(incident.affected.iter().map(|it| it.name.as_str()));

    format!(
        "{} {} [{}]",
        incident.cause,
        places.join(" "),
        affected.join(" ")
    )
}

fn errors_along(services: &[&str]) -> ChainMesh {
    ChainMesh::default().errors_along(services)
}

#[test]
fn the_deepest_failing_service_leads() {
    let mesh = errors_along(&["shop", "api", "pay", "vault"]);

    assert_eq!(mesh.outlines(), ["application-errors vault-1 [pay api]"]);
    assert!(describe(&mesh.incidents(None)[0]).ends_with("calls fail: east/pay, east/api."));
}

#[test]
fn a_question_about_one_client_has_the_same_root() {
    let incidents = errors_along(&["shop", "api", "pay", "vault"]).incidents(Some("shop"));

    assert_eq!(
        Vec::from_iter(incidents.iter().map(outline)),
        ["application-errors vault-1 [pay api]"]
    );
}

#[test]
fn a_service_whose_own_calls_work_is_the_root() {
    let mesh = errors_along(&["shop", "api"])
        .calls("api-1", "pay", WORKS)
        .answers("pay-1", WORKS);

    assert_eq!(mesh.outlines(), ["application-errors api-1 []"]);
}

#[test]
fn a_hung_database_leads() {
    let mesh = errors_along(&["shop", "api", "pay"])
        .calls("pay-1", "db", TCP_GIVEN_UP)
        .answers("db-1", TCP_GIVEN_UP);

    assert_eq!(mesh.outlines(), ["application-hangs db-1 [pay api]"]);
}

#[test]
fn a_server_that_has_never_answered_does_not_hang() {
    let write_only = "cx_total=N rq_total=N cx_active=20 rq_active=20 cx_tx_bytes_total=N \
                      cx_destroy_remote_with_active_rq=S cx_destroy_local_with_active_rq=F";
    let mesh = ChainMesh::default().answers("syslog-1", write_only);

    assert!(mesh.outlines().is_empty());
}

#[test]
fn silent_connections_count_only_if_their_server_is_known_to_hang() {
    let mut mesh = errors_along(&["shop", "api"])
        .calls("api-1", "db", TCP_SILENT)
        .answers("db-1", TCP_SILENT);
    assert_eq!(mesh.outlines(), ["application-errors api-1 []"]);

    mesh.reports.entry("db-1".into()).or_default().application = Some(ApplicationState::Hangs);
    assert_eq!(mesh.outlines(), ["application-hangs db-1 [api]"]);
}

#[test]
fn a_database_that_lets_new_connections_wait_leads() {
    let mesh = errors_along(&["shop", "api", "pay"])
        .calls("pay-1", "db", TCP_UNANSWERED)
        .answers("db-1", TCP_UNANSWERED);
    let incidents = mesh.incidents(None);

    assert_eq!(mesh.outlines(), ["application-hangs db-1 [pay api]"]);
    assert_eq!(incidents[0].failed, 10.0);
}

#[test]
fn a_limit_that_waiting_connections_have_reached_is_not_blamed() {
    let at_limit = format!("{TCP_UNANSWERED} cx_overflow=M");
    let mesh = errors_along(&["shop", "api"])
        .calls("api-1", "db", &at_limit)
        .answers("db-1", "");

    assert_eq!(mesh.outlines(), ["unknown api-1 [api]"]);
}

/// The errors of `api` begin at `onset`, and so does a fault of its calls to `db`.
fn failing_since(onset: u64, calls_to_database: &str) -> ChainMesh {
    let errors = "rq_total=N rq_completed=N rq_5xx=L cx_rx_bytes_total=N";
    let mesh = ChainMesh {
        onset,
        ..ChainMesh::default()
    };

    mesh.calls("shop-1", "api", errors)
        .answers("api-1", errors)
        .calls("api-1", "db", calls_to_database)
        .answers("db-1", "")
}

#[test]
fn a_caller_is_not_blamed_in_the_first_seconds_of_a_hang() {
    let waiting = "cx_total=N rq_total=N cx_active=L rq_active=L cx_tx_bytes_total=N \
                   cx_rx_bytes_total=B";
    let mesh = failing_since(5, waiting);
    let incidents = mesh.incidents(None);

    assert_eq!(mesh.outlines(), ["unknown api-1 [api]"]);
    assert_eq!(incidents[0].services[0].name, "db");
    assert!(incidents[0].evidence[0].ends_with("upstream_rq_active +30."));
}

#[test]
fn closed_connections_that_only_the_last_interval_shows_account_for_earlier_errors() {
    let closed = "cx_total=N rq_total=N cx_destroy_local_with_active_rq=L cx_rx_bytes_total=B";
    let mut mesh = errors_along(&["shop", "api"])
        .calls("api-1", "db", closed)
        .answers("db-1", "");
    mesh.onset = 5;

    assert_eq!(mesh.outlines(), ["unknown api-1 [api]"]);
}

#[test]
fn failures_that_only_the_last_interval_has_need_another_reading() {
    assert!(failing_since(7, WORKS).diagnose(None).is_provisional);
    assert!(!failing_since(5, WORKS).diagnose(None).is_provisional);
}

#[test]
fn a_failing_application_is_named_whatever_connections_it_holds() {
    let write_only = "cx_total=N rq_total=N cx_active=M rq_active=M cx_tx_bytes_total=N";
    let growing_pool = "cx_total=N rq_total=N cx_active=M rq_active=M cx_rx_bytes_total=N";
    let few_slow_queries = "cx_total=F rq_total=F cx_active=F rq_active=F cx_tx_bytes_total=F \
                            cx_rx_bytes_total=9";
    let watches = "rq_total=105 rq_completed=100 rq_active=5 cx_rx_bytes_total=9";

    for held in [
        TCP_SILENT,
        write_only,
        growing_pool,
        few_slow_queries,
        watches,
    ] {
        let mesh = errors_along(&["shop", "api"])
            .calls("api-1", "db", held)
            .answers("db-1", held);

        assert_eq!(mesh.outlines(), ["application-errors api-1 []"], "{held}");
    }
}

#[test]
fn failures_that_are_too_rare_for_an_incident_still_excuse_their_client() {
    let rare_errors = "rq_total=N0 rq_completed=N0 rq_5xx=F cx_rx_bytes_total=N";
    let mesh = ChainMesh::default()
        .answers("api-1", FEW_ERRORS)
        .calls("api-1", "pay", rare_errors)
        .answers("pay-1", rare_errors)
        .calls("pay-1", "db", rare_errors)
        .answers("db-1", rare_errors);

    assert_eq!(mesh.outlines(), ["application-errors db-1 [pay api]"]);
}

#[test]
fn calls_that_an_instances_clients_give_up_are_not_among_its_errors() {
    let mostly_given_up = "rq_total=N rq_completed=F rq_5xx=F rq_tx_reset=S cx_rx_bytes_total=N";
    let mesh = ChainMesh::default()
        .answers("api-1", mostly_given_up)
        .calls("api-1", "pay", FEW_ERRORS)
        .answers("pay-1", FEW_ERRORS);

    assert_eq!(mesh.outlines(), ["application-errors pay-1 [api]"]);
}

#[test]
fn a_timeout_is_not_blamed_while_the_calls_behind_it_fail() {
    let mesh = errors_along(&["api", "pay"]).calls("shop-1", "api", TIMEOUTS);

    assert_eq!(mesh.outlines(), ["application-errors pay-1 [api]"]);
}

#[test]
fn a_few_calls_that_are_given_up_count_only_if_their_client_answers_with_errors() {
    let given_up = "rq_total=N rq_completed=S rq_tx_reset=F cx_rx_bytes_total=N";
    let mesh = |answers| {
        ChainMesh::default()
            .answers("api-1", answers)
            .calls("api-1", "pay", given_up)
            .answers("pay-1", WORKS)
    };

    assert!(mesh(WORKS).outlines().is_empty());
    assert_eq!(mesh(FEW_ERRORS).outlines(), ["unknown api-1 [api]"]);
}

#[test]
fn a_denial_that_breaks_its_callers_is_critical() {
    let mesh = errors_along(&["shop", "api"])
        .calls("api-1", "pay", FORBIDDEN)
        .counts("pay-1", "http.localhost_8080.", "rbac.denied=M");

    assert_eq!(mesh.outlines(), ["denied pay-1 [api]"]);
    assert_eq!(mesh.incidents(None)[0].severity, Severity::Critical);
}

#[test]
fn two_roots_each_list_their_common_caller() {
    let mesh = errors_along(&["shop", "api", "pay"]).errors_along(&["api", "vault"]);

    assert_eq!(
        mesh.outlines(),
        [
            "application-errors pay-1 [api]",
            "application-errors vault-1 [api]"
        ]
    );
}

#[test]
fn a_caller_that_fails_far_more_often_has_its_own_incident_after_the_deeper_one() {
    let mesh = errors_along(&["shop", "api"])
        .calls("api-1", "pay", FEW_ERRORS)
        .answers("pay-1", FEW_ERRORS);

    assert_eq!(
        mesh.outlines(),
        ["application-errors pay-1 []", "application-errors api-1 []"]
    );
}

#[test]
fn an_instance_that_fails_by_itself_keeps_its_incident() {
    let mesh = errors_along(&["shop", "api", "pay"]).answers("api-2", ERRORS);

    assert_eq!(
        mesh.outlines(),
        [
            "application-errors pay-1 [api]",
            "application-errors api-2 []"
        ]
    );
    assert!(!describe(&mesh.incidents(None)[1]).contains("api-1"));
}

#[test]
fn a_cycle_is_one_incident_that_says_so() {
    let mesh = errors_along(&["shop", "api", "pay", "vault"]).calls("vault-1", "pay", ERRORS);

    assert_eq!(mesh.outlines(), ["application-errors pay-1 [api vault]"]);
    assert!(mesh.incidents(None)[0].fix.contains("They call each other"));
}

#[test]
fn a_cycle_that_calls_a_failing_service_follows_from_that() {
    let mesh = errors_along(&["shop", "api", "pay", "vault"]).calls("pay-1", "api", ERRORS);

    assert_eq!(mesh.outlines(), ["application-errors vault-1 [pay api]"]);
}

#[test]
fn a_long_chain_lists_its_nearest_callers() {
    let names = Vec::from_iter((0..300).map(|number| format!("s{number}")));
    let incidents = errors_along(&Vec::from_iter(names.iter().map(String::as_str))).incidents(None);

    assert_eq!(incidents.len(), 1);
    assert_eq!(incidents[0].services[0].name, "s299");
    assert_eq!(incidents[0].affected[0].name, "s298");
    assert_eq!(incidents[0].affected.len(), 100);
}

#[test]
fn an_unknown_root_has_envoys_counters_and_no_guess() {
    let mesh = errors_along(&["shop", "api"])
        .calls("api-1", "pay", REFUSED)
        .answers("pay-1", "");
    let incidents = mesh.incidents(None);

    assert_eq!(mesh.outlines(), ["unknown api-1 [api]"]);
    assert_eq!(
        incidents[0].evidence[0],
        "In 6 s, the Envoy of api-1 has counted upstream_cx_connect_fail +60."
    );
    assert!(incidents[0].possible.is_empty());
}

#[test]
fn only_a_name_that_does_not_exist_is_to_be_corrected() {
    let fix = |error: Option<LookupError>| {
        let mut mesh = errors_along(&["shop", "api"]);
        let report = mesh.reports.entry("api-1".into()).or_default();
        report.failed_lookups.insert("bank.example".into(), 0);
        report
            .lookup_errors
            .extend(error.map(|it| ("bank.example".to_owned(), it)));

        assert_eq!(mesh.outlines(), ["unknown-name api-1 [api]"]);
        mesh.incidents(None).remove(0).fix
    };

    assert!(fix(Some(LookupError::NoSuchName)).starts_with("Correct the name"));
    assert!(fix(Some(LookupError::ServerFailure)).starts_with("Repair the name servers"));
    assert!(fix(None).starts_with("Look the name up"));
}

/// `api` has had so many calls and errors at each of these seconds.
fn diagnose_readings(readings: &[(u64, u64, u64)]) -> MeshDiagnosis {
    let world = world([sidecar("api-1", "api", "east", "10.0.0.1")]);
    let start = Instant::now();

    let mut meter = Meter::new(ProxyStats::parse("server.live: 1\n"), start, 100);
    for (second, calls, errors) in readings {
        let counters = format!(
            "rq_total={calls} rq_completed={calls} rq_5xx={errors} cx_rx_bytes_total={calls}"
        );
        let page = &ChainMesh::default().answers("api-1", &counters).pages["api-1"];
        let stats = ProxyStats::parse(&format!("{page}server.live: 1\n"));
        meter.add(stats, start + Duration::from_secs(*second), 100);
    }
    let reading = ProxyReading {
        meter: Some(Arc::new(meter)),
        ..ProxyReading::default()
    };

    diagnose(&MeshEvidence {
        world: &world,
        mesh: "default",
        directory: &Directory::of(&world, "default", None),
        focus: &Focus::default(),
        proxies: vec![ProxyEvidence {
            state: ProxyState::Ready,
            reading: Some(&reading),
        }],
        zone_proxies: Vec::new(),
        offline_zones: [].into(),
        tunnels: None,
        sent: None,
        now: start,
    })
}

#[test]
fn errors_that_successes_have_followed_do_not_return_when_the_calls_stop() {
    let repaired = diagnose_readings(&[(2, 10, 10), (4, 20, 10), (12, 20, 10)]);
    let unrepaired = diagnose_readings(&[(2, 10, 0), (4, 20, 10), (12, 20, 10)]);

    assert!(repaired.faults.is_empty());
    assert_eq!(unrepaired.faults.len(), 1);
}

#[test]
fn errors_of_one_long_interval_need_another_reading() {
    assert!(diagnose_readings(&[(9, 40, 20)]).is_provisional);
    assert!(!diagnose_readings(&[(9, 40, 20), (10, 45, 25)]).is_provisional);
}

#[test]
fn a_stray_error_of_its_own_does_not_excuse_an_application_that_hangs() {
    let rare_errors = "rq_total=N0 rq_completed=N0 rq_5xx=F cx_rx_bytes_total=N";
    let mut mesh = ChainMesh::default()
        .answers("api-1", "")
        .calls("api-1", "pay", rare_errors)
        .answers("pay-1", rare_errors);
    let report = mesh.reports.entry("api-1".into()).or_default();
    report.application = Some(ApplicationState::Hangs);

    assert_eq!(mesh.outlines(), ["application-hangs api-1 []"]);
}

#[test]
fn new_connections_without_an_answer_need_another_reading() {
    let waiting = "cx_total=N rq_total=N cx_active=L rq_active=L cx_tx_bytes_total=N \
                   cx_rx_bytes_total=B";
    let mut mesh = ChainMesh::default()
        .calls("api-1", "db", waiting)
        .answers("db-1", "");
    mesh.onset = 6;

    assert!(mesh.diagnose(None).is_provisional);
}

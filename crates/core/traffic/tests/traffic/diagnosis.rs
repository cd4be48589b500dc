//! `shop` in the zone `east` calls `web` in the zone `west`. The counters are those that Envoy 1.40
//! gives for each fault.

use crate::{synced, top::sidecar, world};
use ikada_api_types::{
    check::Severity,
    send::{Diagnosis, HopFailure, SendOutcome},
};
use ikada_health::{Visibility, tunnels::TunnelHealth};
use ikada_traffic::{
    Directory, Endpoints, Meter, ProxyStats, Route,
    diagnosis::{
        CallingProxy, FailedCall, MeshDiagnosis, MeshEvidence, ProxyEvidence, ProxyReading,
        ProxyState, diagnose,
    },
    report::{ApplicationState, ProbeOutcome, ProxyReport, SidecarReport},
    top::Focus,
};
use ikada_world::World;
use serde_json::json;
use std::{
    sync::Arc,
    time::{Duration, Instant},
};

const INGRESS: &str = "10.1.0.9:10001";
pub(crate) const WORKS: &str = "cx_total=1 rq_total=N rq_completed=N cx_rx_bytes_total=N";
pub(crate) const REFUSED: &str = "cx_total=N cx_connect_fail=N";
const HANGS: &str = "rq_total=N rq_pending_total=1 rq_completed=99 rq_active=10 rq_tx_reset=M";
const ERRORS: &str = "rq_total=N rq_completed=N rq_5xx=M cx_rx_bytes_total=N";

/// One proxy. `N` grows by five a second from 100, and `M` from 0.
#[derive(Clone, Default)]
pub(crate) struct Counted {
    cluster: &'static str,
    /// The counters of its endpoint, which is the ingress or `web`.
    endpoint: &'static str,
    other_lines: &'static str,
    /// The lines of other clusters' endpoints, as Envoy prints them.
    other_endpoints: &'static str,
    report: Option<SidecarReport>,
    error: Option<&'static str>,
    clock_offset: i64,
    state: ProxyState,
}

pub(crate) fn counted(cluster: &'static str, endpoint: &'static str) -> Counted {
    Counted {
        cluster,
        endpoint,
        ..Counted::default()
    }
}

#[derive(Default)]
pub(crate) struct Case {
    shop: Counted,
    web: Counted,
    ingress: Counted,
    /// The ingress listens on another port than it advertises.
    is_forwarded: bool,
    lacks_ingress: bool,
    /// The ingress of the zone `north` advertises the same address.
    shares_address: bool,
    /// The time since the last reading.
    age: Duration,
    /// How the call of `why --send` has ended.
    sent: Option<HopFailure>,
}

impl Counted {
    pub(crate) fn with_probe(mut self, outcome: ProbeOutcome) -> Counted {
        self.report
            .get_or_insert_default()
            .probes
            .insert(INGRESS.parse().unwrap(), outcome);
        self
    }

    fn with_application(mut self, state: ApplicationState) -> Counted {
        self.report.get_or_insert_default().application = Some(state);
        self
    }

    /// Reads it four times in six seconds.
    fn read(&self, cluster: &str, address: &str, start: Instant) -> ProxyReading {
        let mut reading = ProxyReading {
            error: self.error.map(str::to_owned),
            clock_offset: (self.error.is_none() || self.clock_offset != 0)
                .then_some(self.clock_offset),
            was_read: true,
            ..ProxyReading::default()
        };
        if self.error.is_some() {
            return reading;
        }

        for second in [0, 2, 4, 6] {
            let lines = |counters: &str, prefix: &str, separator: &str| {
                let line = |it: &str| format!("{prefix}{}\n", it.replace('=', separator));
                let text = String::from_iter(counters.split_whitespace().map(line));
                text.replace('N', &(100 + 5 * second).to_string())
                    .replace('M', &(5 * second).to_string())
            };
            let report = ProxyReport {
                sidecar: self.report.clone(),
                ..ProxyReport::default()
            };
            let page = lines(self.cluster, &format!("cluster.{cluster}.upstream_"), ": ")
                + &lines(self.other_lines, "", ": ")
                + "server.live: 1"
                + &report.line();
            let endpoints = lines(
                &format!("{} zone=west", self.endpoint),
                &format!("{cluster}::{address}::"),
                "::",
            ) + self.other_endpoints;

            let at = start + Duration::from_secs(second);
            let stats = ProxyStats::parse(&page);
            let meter = reading
                .meter
                .get_or_insert_with(|| Arc::new(Meter::new(stats.clone(), at, 100)));
            Arc::make_mut(meter).add(stats, at, 100);
            reading.connections = Arc::new(
                reading
                    .connections
                    .with_reading(Endpoints::parse(&endpoints, &|_| true), meter),
            );
        }
        reading
    }
}

impl Case {
    fn diagnose(&self) -> MeshDiagnosis {
        let networking = json!({
            "address": "10.1.0.9",
            "port": if self.is_forwarded { 443 } else { 10001 },
            "advertisedAddress": "10.1.0.9",
            "advertisedPort": 10001,
        });
        let ingress = json!({"type": "ZoneIngress", "name": "in", "networking": networking});
        let other_ingress = synced(ingress.clone(), "north");
        let sidecars = [
            sidecar("shop", "shop", "east", "10.0.0.1"),
            sidecar("web-1", "web", "west", "10.1.0.1"),
        ];
        let world = world(
            sidecars
                .into_iter()
                .chain(self.shares_address.then_some(other_ingress))
                .chain((!self.lacks_ingress).then(|| synced(ingress, "west"))),
        );
        self.diagnose_in(&world)
    }

    pub(crate) fn diagnose_in(&self, world: &World) -> MeshDiagnosis {
        let directory = Directory::of(world, "default", None);
        let visibility = Visibility {
            zone: None,
            is_current: true,
            has_insights: true,
            instances: None,
        };

        let start = Instant::now();
        let mut shop = self.shop.read("web", INGRESS, start);
        let web = self.web.read("localhost_8080", "127.0.0.1:8080", start);
        let ingress = self.ingress.read("default_web", "10.1.0.1:80", start);
        if let Some(meter) = &shop.meter {
            let caller = CallingProxy {
                directory: &directory,
                resource: &directory.proxies[0].resource,
                zone: "east",
                index: Some(0),
                meter,
            };
            shop.ingresses = caller.ingresses(&shop.connections);
        }

        let sent = self.sent.map(|cause| FailedCall {
            route: Route {
                client: 0,
                destination: directory.destinations("web")[0].clone(),
            },
            end: Diagnosis {
                outcome: SendOutcome::Failed,
                hop: None,
                cause: Some(cause),
                summary: "The call failed.".to_owned(),
                evidence: Vec::new(),
                unknown: Vec::new(),
                difference: None,
            },
        });

        let known = |counted: &Counted, reading| ProxyEvidence {
            state: counted.state,
            reading: Some(reading),
        };
        diagnose(&MeshEvidence {
            world,
            mesh: "default",
            directory: &directory,
            focus: &Focus::default(),
            proxies: vec![known(&self.shop, &shop), known(&self.web, &web)],
            zone_proxies: vec![known(&self.ingress, &ingress); directory.zone_proxies.len()],
            offline_zones: [].into(),
            tunnels: TunnelHealth::of(world, &visibility),
            sent: sent.as_ref(),
            now: start + Duration::from_secs(6) + self.age,
        })
    }

    /// Each cause with the names of its places.
    fn causes(&self) -> Vec<String> {
        let incidents = self
            .diagnose()
            .faults
            .into_iter()
            .map(|fault| fault.incident);
        let lines = incidents.map(|it| {
            let names = it.places.into_iter().filter_map(|place| place.name);
            Vec::from_iter([it.cause.to_string()].into_iter().chain(names)).join(" ")
        });
        lines.collect()
    }
}

pub(crate) fn case(shop: Counted, web: Counted) -> Case {
    Case {
        shop,
        web,
        ..Case::default()
    }
}

fn refused_at_ingress() -> Case {
    case(counted(REFUSED, "cx_connect_fail=N"), Counted::default())
}

#[test]
fn only_answers_prove_a_path() {
    let busy = case(counted(WORKS, "rq_total=N"), counted(WORKS, "")).diagnose();
    assert!(busy.faults.is_empty());
    assert_eq!(busy.reached.len(), 1);

    let idle = counted("cx_total=1 cx_active=1", "cx_active=1 rq_total=5");
    assert!(case(idle, Counted::default()).diagnose().reached.is_empty());
}

#[test]
fn calls_that_hang_name_their_instance() {
    let hung = case(counted(HANGS, ""), counted(HANGS, ""));

    assert_eq!(hung.causes(), ["application-hangs web-1"]);
    assert_eq!(
        hung.diagnose().faults[0].incident.severity,
        Severity::Critical
    );
}

#[test]
fn long_polls_are_a_hang_only_if_the_sidecar_says_so() {
    let polls = counted(
        "rq_total=N rq_pending_total=1 rq_completed=2 rq_active=10 rq_tx_reset=N",
        "",
    );
    let with = |state| case(polls.clone(), polls.clone().with_application(state)).causes();

    assert!(with(ApplicationState::InService).is_empty());
    assert_eq!(with(ApplicationState::Hangs), ["application-hangs web-1"]);
    assert_eq!(
        case(polls.clone(), polls.clone()).causes(),
        ["unknown shop"]
    );
}

#[test]
fn an_error_is_the_applications_only_if_its_sidecar_has_counted_it() {
    let injecting = Counted {
        other_lines: "http.localhost_8080.downstream_rq_total=N \
                      http.localhost_8080.fault.aborts_injected=M",
        ..Counted::default()
    };
    let with = |web| case(counted(ERRORS, ""), web).causes();

    assert_eq!(with(counted(ERRORS, "")), ["application-errors web-1"]);
    assert_eq!(with(injecting), ["fault-injection web-1"]);
    assert_eq!(with(Counted::default()), ["unknown shop"]);
}

#[test]
fn a_denial_is_a_warning_only_for_calls_that_used_to_succeed() {
    let severity = |client| {
        let web = Counted {
            other_lines: "http.localhost_8080.rbac.denied=N",
            ..Counted::default()
        };
        case(counted(client, ""), web).diagnose().faults[0]
            .incident
            .severity
    };

    assert_eq!(
        severity("rq_completed=N rq_4xx=M rq_403=M"),
        Severity::Warning
    );
    assert_eq!(severity("rq_completed=N rq_4xx=N rq_403=N"), Severity::Ok);
}

#[test]
fn a_database_that_closes_is_told_from_one_that_never_answers() {
    let closes = "cx_total=N rq_total=N cx_destroy_local_with_active_rq=M cx_rx_bytes_total=9";
    let sink = "cx_total=N rq_total=N cx_destroy_remote_with_active_rq=M cx_tx_bytes_total=N";
    let with = |counters| case(counted(counters, ""), counted(counters, "")).causes();

    assert_eq!(with(closes), ["application-closes web-1"]);
    assert!(with(sink).is_empty());
}

#[test]
fn an_ingress_is_not_blamed_for_what_is_behind_it() {
    assert_eq!(refused_at_ingress().causes(), ["proxy-unreachable in"]);

    let mut stopped = refused_at_ingress();
    stopped.web = Counted::default().with_application(ApplicationState::Down);
    assert_eq!(stopped.causes(), ["application-down web-1"]);
    assert!(stopped.diagnose().endpoints.is_empty());

    let mut dead = refused_at_ingress();
    dead.ingress = counted(REFUSED, "cx_connect_fail=N");
    dead.web.error = Some("connection refused");
    assert_eq!(dead.causes(), ["proxy-unreachable web-1"]);

    let mut probed = refused_at_ingress();
    probed.shop = probed.shop.with_probe(ProbeOutcome::Answered);
    assert_eq!(probed.causes(), ["unknown shop"]);
}

#[test]
fn a_probe_finds_a_dead_standby() {
    let shop = counted(WORKS, "").with_probe(ProbeOutcome::Silent);

    assert_eq!(
        case(shop, Counted::default()).causes(),
        ["proxy-unreachable in"]
    );
}

#[test]
fn small_calls_that_succeed_do_not_hide_lost_large_packets() {
    let shop = counted(WORKS, "rq_total=N").with_probe(ProbeOutcome::LosesLargePackets);

    assert_eq!(
        case(shop, counted(WORKS, "")).causes(),
        ["large-packets-lost in"]
    );
}

#[test]
fn an_address_that_has_worked_is_not_wrongly_advertised() {
    let mut forwarded = Case {
        is_forwarded: true,
        ..refused_at_ingress()
    };
    assert_eq!(forwarded.causes(), ["wrong-address in"]);

    forwarded.shop.endpoint = "cx_connect_fail=N rq_total=7";
    assert_eq!(forwarded.causes(), ["proxy-unreachable in"]);
}

#[test]
fn an_address_that_leads_to_another_zones_ingress_is_wrong() {
    let mut misled = refused_at_ingress();
    misled.shares_address = true;
    misled.shop = misled.shop.with_probe(ProbeOutcome::Answered);
    let diagnosis = misled.diagnose();

    assert_eq!(misled.causes(), ["wrong-address in"]);
    assert!(diagnosis.faults[0].incident.summary.contains("\"north\""));
    assert!(diagnosis.reached.is_empty());
}

#[test]
fn a_missing_ingress_is_a_fault_once_a_call_has_needed_it() {
    let mut bare = Case {
        lacks_ingress: true,
        ..Case::default()
    };
    assert!(bare.causes().is_empty());

    bare.shop.cluster = "cx_none_healthy=1";
    assert_eq!(bare.causes(), ["proxy-missing"]);
}

#[test]
fn without_further_calls_a_failure_outlasts_a_success() {
    let age = Duration::from_secs(200);
    let working = case(counted(WORKS, "rq_total=N"), Counted::default());

    assert!(Case { age, ..working }.diagnose().reached.is_empty());
    assert_eq!(
        Case {
            age,
            ..refused_at_ingress()
        }
        .causes(),
        ["proxy-unreachable in"]
    );
}

#[test]
fn a_proxy_that_cannot_be_read_is_reported_and_blamed_only_with_a_second_sign() {
    let mut unread = Case::default();
    unread.shop.error = Some("no answer");
    assert_eq!(unread.causes(), ["unknown shop"]);

    unread.shop.state = ProxyState::Offline;
    assert_eq!(unread.causes(), ["proxy-unreachable shop"]);

    unread.shop.clock_offset = -7200;
    assert_eq!(unread.causes(), ["wrong-clock shop"]);
}

#[test]
fn a_health_check_that_leaves_no_endpoint_is_the_cause_or_part_of_the_evidence() {
    let removed = "health_flags=/failed_active_hc";
    let shop = counted("rq_completed=N rq_5xx=M cx_none_healthy=M", removed);
    let mut busy = case(shop, Counted::default());
    assert_eq!(busy.causes(), ["health-check shop"]);

    busy.web = Counted::default().with_application(ApplicationState::Down);
    let evidence = busy.diagnose().faults.remove(0).incident.evidence.join(" ");
    assert_eq!(busy.causes(), ["application-down web-1"]);
    assert!(evidence.contains("health check fails"), "{evidence}");

    let mut idle = case(counted("cx_none_healthy=1", removed), Counted::default());
    assert!(idle.causes().is_empty());
    idle.sent = Some(HopFailure::NoHealthyEndpoint);
    assert_eq!(idle.causes(), ["health-check shop"]);
}

#[test]
fn an_idle_cluster_of_the_same_service_does_not_hide_a_health_check() {
    let shop = Counted {
        other_lines: "cluster.web-0123456789abcdef.upstream_cx_none_healthy=1",
        other_endpoints: "web-0123456789abcdef::10.1.0.1:81::health_flags::/failed_active_hc\n",
        ..counted(
            "rq_completed=N rq_5xx=M cx_none_healthy=M",
            "health_flags=/failed_active_hc",
        )
    };
    let mut both = case(shop, Counted::default());
    let evidence = both.diagnose().faults.remove(0).incident.evidence.join(" ");
    assert_eq!(both.causes(), ["health-check shop"]);
    assert!(evidence.contains(INGRESS), "{evidence}");

    both.shop.endpoint = "";
    both.sent = Some(HopFailure::NoHealthyEndpoint);
    let faults = both.diagnose().faults;
    let mut sentences = faults.iter().flat_map(|it| &it.incident.evidence);
    assert!(sentences.any(|it| it.contains("fails at 10.1.0.1:81")));
}

#[test]
fn an_unknown_cause_leads_to_a_sent_call_and_from_there_to_no_command() {
    let fixes = |shop: &Counted, sent| {
        let faults = Case {
            sent,
            ..case(shop.clone(), Counted::default())
        }
        .diagnose()
        .faults;
        Vec::from_iter(faults.into_iter().map(|it| it.incident.fix))
    };
    let failing = counted(ERRORS, "");
    assert!(fixes(&failing, None)[0].contains("--send"));

    for cause in [HopFailure::NoHealthyEndpoint, HopFailure::ProxyAnswer] {
        for shop in [&failing, &Counted::default()] {
            let fixes = fixes(shop, Some(cause));
            assert_eq!(fixes.len(), 1);
            assert!(!fixes[0].contains("ikadactl"), "{fixes:?}");
        }
    }
}

#[test]
fn extreme_counters_give_finite_rates() {
    let names = "cx_total cx_active cx_connect_fail rq_total rq_active rq_pending_active \
                 rq_pending_total rq_completed rq_5xx rq_429 rq_timeout rq_tx_reset rq_cancelled \
                 cx_rx_bytes_total cx_destroy_local_with_active_rq";
    let of_listener = "total completed active rx_reset tx_reset 5xx";
    let mut state = ikada_testkit::seed();
    let mut random = |prefix: &str, names: &str| -> &'static str {
        let pairs = names.split_whitespace().map(|name| {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            let values = [
                "0",
                "0",
                "1",
                "N",
                "M",
                "18446744073709551N",
                "18446744073709551615",
                "M00000000000000000",
            ];
            format!("{prefix}{name}={} ", values[(state >> 61) as usize])
        });
        String::from_iter(pairs).leak()
    };

    for _ in 0..200 {
        let mut extreme = case(
            counted(random("", names), random("", names)),
            counted(random("", names), ""),
        );
        extreme.shop.other_lines = random("http.web.downstream_rq_", of_listener);

        for fault in extreme.diagnose().faults {
            assert!(fault.incident.calls.is_finite());
            assert!((0.0..=fault.incident.calls).contains(&fault.incident.failed));
        }
    }
}

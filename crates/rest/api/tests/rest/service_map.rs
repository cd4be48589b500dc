//! The collection behind the service map. The clock is paused, and the proxies are simulated so
//! that they can hang and be counted.

use crate::common::{App, REMOTE};
use async_trait::async_trait;
use ikada_api::{ApiOptions, EnvoyError, EnvoyQuestion, Envoys, auth::StaticAccess};
use ikada_api_types::{
    explain::Verdict,
    service_map::{EdgeState, MapStatistics, ServiceMap},
};
use ikada_model::{Json, Key, Kind, Labels, Mode, Resource};
use ikada_world::{Op, Put};
use serde_json::{Value, json};
use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};
use tokio::time::{Instant, sleep};

const MAP: &str = "/meshes/default/_service-map";

/// Each proxy calls `api` ten times a second. Those with `hung` in their name never answer.
pub struct Proxies {
    started: Instant,
    pub asked: AtomicUsize,
    /// Each open request holds a clone.
    open: Arc<()>,
    most_open: AtomicUsize,
}

#[async_trait]
impl Envoys for Proxies {
    async fn ask(&self, proxy: &Resource, question: EnvoyQuestion) -> Result<Vec<u8>, EnvoyError> {
        if question == EnvoyQuestion::ENDPOINTS {
            return Ok(Vec::new());
        }
        assert_eq!(question, EnvoyQuestion::TRAFFIC);
        let open = self.open.clone();
        self.asked.fetch_add(1, SeqCst);
        self.most_open
            .fetch_max(Arc::strong_count(&open) - 1, SeqCst);
        sleep(if proxy.name().contains("hung") {
            Duration::from_secs(3600)
        } else {
            Duration::from_millis(1)
        })
        .await;
        drop(open);
        Ok(format!(
            "cluster.api.upstream_rq_completed: {}\n",
            self.started.elapsed().as_millis() / 100
        )
        .into_bytes())
    }
}

fn put(kind: Kind, name: &str, labels: Labels, spec: Value) -> Op {
    Op::Put(Put::new(
        Key::new(
            kind,
            if kind.is_mesh_scoped() { "default" } else { "" },
            name,
        ),
        labels,
        Json::from_value(&spec),
    ))
}

fn connected() -> Value {
    json!({"subscriptions": [{"id": "1", "connectTime": "2024-01-01T00:00:00Z"}]})
}

pub fn sidecar(name: &str, service: &str, zone: &str) -> [Op; 2] {
    let labels = [("kuma.io/zone", zone), ("kuma.io/origin", "zone")]
        .map(|(key, value)| (key.to_owned(), value.to_owned()));
    let networking = json!({
        "address": "10.0.0.1",
        "inbound": [{"port": 8080, "tags": {"kuma.io/service": service}}],
        "outbound": [{"port": 10001, "tags": {"kuma.io/service": "api"}}],
    });
    [
        put(
            Kind::Dataplane,
            name,
            labels.into(),
            json!({"networking": networking}),
        ),
        put(Kind::DataplaneInsight, name, Labels::new(), connected()),
    ]
}

pub fn start(
    options: ApiOptions,
    sidecars: impl IntoIterator<Item = [Op; 2]>,
) -> (App, Arc<Proxies>) {
    let proxies = Arc::new(Proxies {
        started: Instant::now(),
        asked: AtomicUsize::new(0),
        open: Arc::new(()),
        most_open: AtomicUsize::new(0),
    });
    let app = App::of(options, |state| state.with_envoys(proxies.clone()));
    let mtls =
        json!({"mtls": {"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]}});
    app.store.apply(
        [put(Kind::Mesh, "default", Labels::new(), mtls)]
            .into_iter()
            .chain(sidecars.into_iter().flatten())
            .collect(),
    );
    (app, proxies)
}

/// Polls as a page does, until the map is as wanted.
async fn map_where(app: &App, query: &str, is_wanted: impl Fn(&ServiceMap) -> bool) -> ServiceMap {
    let mut last = ServiceMap::default();
    for _ in 0..200 {
        last = serde_json::from_value(app.get(&format!("{MAP}?{query}")).await.json()).unwrap();
        if is_wanted(&last) {
            return last;
        }
        sleep(Duration::from_secs(5)).await;
    }
    panic!("the map is still {last:#?}");
}

fn rate_from(map: &ServiceMap, service: &str) -> Option<f64> {
    let edge = map.edges.iter().find(|edge| edge.from.ends_with(service))?;
    Some(edge.traffic.as_ref()?.http.as_ref()?.requests)
}

#[tokio::test(start_paused = true)]
async fn viewers_share_one_collection_which_ends_without_them() {
    let (app, proxies) = start(
        ApiOptions::default(),
        [
            sidecar("web-1", "web", "default"),
            sidecar("api-1", "api", "default"),
        ],
    );
    sleep(Duration::from_secs(60)).await;
    assert_eq!(proxies.asked.load(SeqCst), 0);
    let map = map_where(&app, "service=web", |map| {
        map.statistics == MapStatistics::Live
    })
    .await;
    assert!(
        (9.0..11.0).contains(&rate_from(&map, "/web").unwrap()),
        "{map:#?}"
    );
    assert_eq!(
        Vec::from_iter(
            map.edges
                .iter()
                .map(|edge| (edge.state, edge.client.as_deref()))
        ),
        [(EdgeState::Active, Some("web-1"))]
    );

    let before = proxies.asked.load(SeqCst);
    for _ in 0..50 {
        assert_eq!(app.get(MAP).await.status, 200);
    }
    assert!(proxies.asked.load(SeqCst) <= before + 2);
    sleep(Duration::from_secs(60)).await;
    let after = proxies.asked.load(SeqCst);
    sleep(Duration::from_secs(600)).await;
    assert_eq!(proxies.asked.load(SeqCst), after);
    assert_eq!(app.get("/meshes/missing/_service-map").await.status, 404);
}

#[tokio::test(start_paused = true)]
async fn a_verdict_follows_the_permissions() {
    let (app, _) = start(
        ApiOptions::default(),
        [
            sidecar("web-1", "web", "default"),
            sidecar("api-1", "api", "default"),
        ],
    );
    let is = |verdict: Verdict| {
        move |map: &ServiceMap| {
            map.edges
                .first()
                .is_some_and(|edge| edge.verdict == Some(verdict))
        }
    };
    map_where(&app, "service=web", is(Verdict::Denied)).await;
    let allow = json!({
        "targetRef": {"kind": "Mesh"},
        "from": [{"targetRef": {"kind": "Mesh"}, "default": {"action": "Allow"}}],
    });
    app.store.apply(vec![put(
        Kind::MeshTrafficPermission,
        "all",
        Labels::new(),
        allow,
    )]);
    map_where(&app, "service=web", is(Verdict::Allowed)).await;
}

#[tokio::test(start_paused = true)]
async fn a_large_mesh_is_sampled_and_proxies_that_hang_give_way() {
    let hung = (0..5).map(|i| sidecar(&format!("a-hung-{i}"), "web", "default"));
    let working = (0..595).map(|i| sidecar(&format!("web-{i}"), "web", "default"));
    let (app, proxies) = start(
        ApiOptions::default(),
        hung.chain(working)
            .chain([sidecar("api-1", "api", "default")]),
    );
    let map = map_where(&app, "", |map| {
        map.zones[0].read == 500 && rate_from(map, "/web").is_some()
    })
    .await;
    let zone = &map.zones[0];
    assert_eq!((zone.online, zone.sampled, zone.failed), (601, 500, 5));
    assert!(zone.error.as_ref().unwrap().contains("did not answer"));
    assert!(
        (5500.0..6500.0).contains(&rate_from(&map, "/web").unwrap()),
        "{:?}",
        map.edges
    );
    assert!(proxies.most_open.load(SeqCst) <= 26);
}

#[tokio::test(start_paused = true)]
async fn a_global_reads_only_the_connected_zones() {
    let options = ApiOptions {
        mode: Mode::Global,
        zone: String::new(),
        ..ApiOptions::default()
    };
    let (app, _) = start(
        options,
        [
            sidecar("web-1", "web", "east"),
            sidecar("api-1", "api", "west"),
        ],
    );
    app.store.apply(vec![put(
        Kind::ZoneInsight,
        "east",
        Labels::new(),
        connected(),
    )]);
    let map = map_where(&app, "", |map| rate_from(map, "east/web").is_some()).await;
    let zones = Vec::from_iter(
        map.zones
            .iter()
            .map(|zone| (zone.name.as_str(), zone.connected, zone.sampled, zone.read)),
    );
    assert_eq!(zones, [("east", true, 1, 1), ("west", false, 0, 0)]);
}

#[tokio::test(start_paused = true)]
async fn a_caller_who_may_not_view_statistics_neither_sees_nor_causes_any() {
    let access = StaticAccess {
        view_stats: StaticAccess::default().admin_resources,
        ..StaticAccess::default()
    };
    let options = ApiOptions {
        access: Arc::new(access),
        ..ApiOptions::default()
    };
    let (app, proxies) = start(
        options,
        [
            sidecar("web-1", "web", "default"),
            sidecar("api-1", "api", "default"),
        ],
    );
    for is_watched_by_an_admin in [false, true] {
        if is_watched_by_an_admin {
            map_where(&app, "", |map| rate_from(map, "/web").is_some()).await;
        }
        let answer = app.request("GET", MAP, &[], Vec::new(), REMOTE).await;
        let map: ServiceMap = serde_json::from_value(answer.json()).unwrap();
        assert_eq!(
            (map.statistics, map.edges.len()),
            (MapStatistics::Forbidden, 2)
        );
        assert!(
            !answer.text.contains("traffic") && !answer.text.contains("active"),
            "{}",
            answer.text
        );
        assert_eq!(proxies.asked.load(SeqCst) > 0, is_watched_by_an_admin);
    }
}

#[tokio::test(start_paused = true)]
async fn the_map_the_services_and_the_policies_show_one_health() {
    let (app, _) = start(
        ApiOptions::default(),
        [
            sidecar("web-1", "web", "default"),
            sidecar("api-1", "api", "default"),
        ],
    );
    let timeout = |name: &str, service: &str| {
        let target = json!({"kind": "MeshSubset", "tags": {"kuma.io/service": service}});
        put(
            Kind::MeshTimeout,
            name,
            Labels::new(),
            json!({"targetRef": target, "to": [{"targetRef": {"kind": "Mesh"}, "default": {}}]}),
        )
    };
    let mut nack = connected();
    nack["lastError"] = "a port is in use".into();
    nack["ackedRevision"] = 0.into();
    let insight = |name: &str, spec| put(Kind::DataplaneInsight, name, Labels::new(), spec);
    app.store.apply(vec![
        timeout("of-web", "web"),
        timeout("of-api", "api"),
        insight("web-1", nack),
        insight("api-1", json!({})),
    ]);

    let states = |items: &Value| {
        Value::from_iter(
            items
                .as_array()
                .unwrap()
                .iter()
                .map(|item| json!([item["name"], item["health"]["state"]])),
        )
    };
    let health = app.get("/meshes/default/_health").await.json();
    let policies = app.get("/meshes/default/_policy-health").await.json();
    assert_eq!(
        states(&health["services"]),
        json!([["api", "failing"], ["web", "degraded"]])
    );
    assert_eq!(
        states(&app.get(MAP).await.json()["nodes"]),
        states(&health["services"])
    );
    assert_eq!(
        states(&health["proxies"]),
        json!([["web-1", "failing"], ["api-1", "offline"]])
    );
    assert_eq!(
        states(&policies["items"]),
        json!([["of-api", "unknown"], ["of-web", "failing"]])
    );
    assert_eq!(app.get("/meshes/missing/_health").await.status, 404);

    app.store.apply(vec![put(
        Kind::ZoneEgress,
        "out",
        Labels::new(),
        json!({"networking": {"address": "192.0.2.9", "port": 10002}}),
    )]);
    assert_eq!(
        states(&app.get("/_zone-proxy-health").await.json()["proxies"]),
        json!([["out", "offline"]])
    );
}

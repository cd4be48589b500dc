//! `GET /_events`.

use crate::{common::App, rbac::Team};
use ikada_api::ApiOptions;
use ikada_api_types::events::{Event, EventKind};
use ikada_health::events::{Class, Journal, Record, Source};
use ikada_model::{Json, Key, Kind, Labels, Mode, Timestamp, now};
use ikada_world::{Op, Put, Replicator};
use serde_json::{Value, json};

fn event(id: &str, kind: EventKind, about: Option<Key>, minutes_ago: i64) -> Event {
    let time = Timestamp(now().0 - minutes_ago * 60_000_000_000);
    Event {
        resource: about.as_ref().map(Into::into),
        ..Event::new(id.to_owned(), kind, time, String::new())
    }
}

fn rejection(mesh: &str, name: &str, minutes_ago: i64) -> Event {
    let key = Key::new(Kind::Dataplane, mesh, name);
    event(name, EventKind::ProxyRejected, Some(key), minutes_ago)
}

fn store(app: &App, class: Class, source: Source, journal: &Journal) {
    let record = Record { class, source };
    app.store.apply(record.write(&app.store.world(), journal));
}

fn journal(events: Vec<Event>) -> Journal {
    Journal {
        events,
        ..Journal::default()
    }
}

fn column(list: &Value, field: &str) -> Vec<Value> {
    let rows = list.as_array().unwrap();
    rows.iter().map(|row| row[field].clone()).collect()
}

#[tokio::test]
async fn a_team_sees_only_the_events_of_what_it_may_read() {
    let team = Team::start().await;
    let events = vec![
        rejection("default", "web", 1),
        rejection("default", "canary-proxy", 2),
        rejection("default", "canary-deleted", 3),
        rejection("canary-mesh", "canary-other", 4),
        event("canary-client", EventKind::ClientRejected, None, 5),
    ];
    store(&team.app, Class::Proxies, Source::Node(1), &journal(events));
    let own = team.send("GET", "/_events", Value::Null).await;
    assert!(column(&own.json()["items"], "id").contains(&json!("web")));
    assert!(!own.text.contains("canary"), "{}", own.text);
    let path = "/_events?kind=proxy-rejected&kind=client-rejected";
    let all = team.app.send("GET", path, None).await.json();
    assert_eq!(column(&all["items"], "id").len(), 5);
}

#[tokio::test]
async fn a_team_does_not_see_the_outages_of_another_mesh() {
    let team = Team::start().await;
    let events = ["MeshService", "MeshMultiZoneService", "Service"].map(|kind| {
        let resource = json!({"type": kind, "mesh": "canary-mesh", "name": "web"});
        Event {
            resource: serde_json::from_value(resource).unwrap(),
            ..event(kind, EventKind::ServiceDown, None, 1)
        }
    });
    // Two leaders have stored the same events.
    for node in [1, 2] {
        store(
            &team.app,
            Class::Services,
            Source::Node(node),
            &journal(events.to_vec()),
        );
    }

    let path = "/_events?kind=service-down";
    let own = team.send("GET", path, Value::Null).await.json();
    let all = team.app.send("GET", path, None).await.json();

    assert_eq!(own["items"], json!([]));
    assert_eq!(column(&all["items"], "id").len(), 3);
}

#[tokio::test]
async fn a_global_filters_the_events_of_its_zones_and_says_what_is_missing() {
    let app = App::new(ApiOptions {
        mode: Mode::Global,
        ..ApiOptions::default()
    });
    let put = |kind, name: &str, spec: Value| {
        let key = Key::new(kind, "", name);
        Op::Put(Put::new(key, Labels::new(), Json::from_value(&spec)))
    };
    let time = now().to_string();
    let open = json!({"connectTime": time});
    let closed = json!({"connectTime": time, "disconnectTime": time});
    for (zone, stream) in [("east", &open), ("old", &open), ("west", &closed)] {
        let insight = put(Kind::ZoneInsight, zone, json!({"subscriptions": [stream]}));
        app.store
            .apply(vec![put(Kind::Zone, zone, json!({})), insight]);
    }
    let zone = |name: &str| Source::Zone(name.to_owned());
    let of_east = Journal {
        sent_since: Some(now().seconds()),
        dropped_until: Some(now().seconds() - 3600),
        ..journal(vec![event("leader", EventKind::LeaderChanged, None, 20)])
    };
    store(&app, Class::Topology, zone("east"), &of_east);
    let of_west = vec![rejection("shop", "web", 30), rejection("bank", "db", 10)];
    store(&app, Class::Proxies, zone("west"), &journal(of_west));

    let get = async |query: &str| app.send("GET", &format!("/_events?{query}"), None).await;
    for (query, ids) in [
        ("", &["db", "leader", "web"][..]),
        ("size=1", &["db"]),
        ("since=25m", &["db", "leader"]),
        ("since=2100-01-01T00:00:00Z", &[]),
        ("zone=west", &["db", "web"]),
        ("mesh=shop", &["leader", "web"]),
        ("name=web", &["web"]),
        ("kind=leader-changed", &["leader"]),
    ] {
        let page = get(query).await.json();
        assert_eq!(column(&page["items"], "id"), ids, "{query}");
        assert_eq!(page["truncated"], query == "size=1", "{query}");
    }
    for (query, reasons) in [
        ("", &["zone-silent", "zone-offline", "dropped"][..]),
        ("zone=west", &["zone-offline"]),
        ("zone=east&since=30m", &[]),
    ] {
        let page = get(query).await.json();
        assert_eq!(column(&page["missing"], "reason"), reasons, "{query}");
    }
    for query in ["since=yesterday", "since=-5m", "kind=other", "size=0"] {
        assert_eq!(get(query).await.status, 400, "{query}");
    }
}

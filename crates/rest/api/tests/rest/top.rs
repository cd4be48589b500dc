//! `_top`, with a paused clock and the simulated proxies of the service map's tests.

use crate::{
    common::{App, REMOTE},
    service_map::{sidecar, start},
};
use ikada_api::{ApiOptions, auth::StaticAccess};
use ikada_api_types::top::Top;
use std::{
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};
use tokio::time::sleep;

const TOP: &str = "/meshes/default/_top";

async fn top(app: &App, query: &str) -> Top {
    serde_json::from_value(app.get(&format!("{TOP}?{query}")).await.json()).unwrap()
}

#[tokio::test(start_paused = true)]
async fn the_first_answer_has_rates_and_names_the_proxy_that_hangs() {
    let names = [("web-1", "web"), ("web-hung", "web"), ("api-1", "api")];
    let sidecars = names.map(|(name, service)| sidecar(name, service, "default"));
    let (app, proxies) = start(ApiOptions::default(), sidecars);
    let query = "service=service/default/api&client=service/default/web";
    let (first, second) = tokio::join!(top(&app, query), top(&app, query));
    for answer in [first, second] {
        let [line] = &answer.clients[..] else {
            panic!("{answer:#?}");
        };
        assert!((15.0..25.0).contains(&line.rates.calls), "{line:?}");
        assert_eq!(answer.silent[0].proxy.name, "web-hung");
        assert_eq!(answer.zones[0].coverage.read, 2);
    }
    assert_eq!(proxies.asked.load(SeqCst), 5, "viewers share their reads");
    sleep(Duration::from_secs(600)).await;
    assert_eq!(proxies.asked.load(SeqCst), 5, "nobody looks");
}

#[tokio::test(start_paused = true)]
async fn a_wrong_or_forbidden_question_reads_no_proxy() {
    let access = StaticAccess {
        view_stats: StaticAccess::default().admin_resources,
        ..StaticAccess::default()
    };
    let options = ApiOptions {
        access: Arc::new(access),
        ..ApiOptions::default()
    };
    let (app, proxies) = start(options, [sidecar("web-1", "web", "default")]);
    let stranger = app.request("GET", TOP, &[], Vec::new(), REMOTE).await;
    assert_eq!(stranger.status, 403);
    for (query, status) in [
        ("service=x", 404),
        ("client=x", 404),
        ("zone=x", 404),
        ("limit=0", 400),
    ] {
        let answer = app.get(&format!("{TOP}?{query}")).await;
        assert_eq!(answer.status, status, "{query}");
    }
    assert_eq!(proxies.asked.load(SeqCst), 0);
}

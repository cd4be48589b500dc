//! The shipped configuration scrapes the demo mesh, every query of the dashboards finds its metrics
//! there, and every alert can be evaluated.

use super::{
    alerts,
    prometheus::{Prometheus, until_complete},
    shipped, text,
};
use ikada_demo::shop::Shop;
use ikada_harness::{Api, envoy, workspace};
use ikada_model::JsonExt;
use regex::Regex;
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
};

fn dashboards() -> Vec<Value> {
    let files = fs::read_dir(shipped("dashboards"))
        .unwrap()
        .map(|entry| entry.unwrap().path());
    files
        .map(|file| serde_json::from_str(&fs::read_to_string(file).unwrap()).unwrap())
        .collect()
}

/// The panels of a dashboard, with those in collapsed rows.
fn panels(dashboard: &Value) -> impl Iterator<Item = &Value> {
    dashboard["panels"]
        .items()
        .iter()
        .flat_map(|panel| panel["panels"].items().iter().chain([panel]))
}

fn queries(dashboard: &Value) -> impl Iterator<Item = &str> {
    panels(dashboard)
        .flat_map(|panel| panel["targets"].items().iter())
        .map(|target| text(&target["expr"]))
}

/// The selectors of some queries, such as `up{job="a"}`.
fn selectors(queries: &str) -> BTreeSet<String> {
    let token = Regex::new(concat!(
        r#"\b(?:by|without|on|ignoring) \([^)]*\)|\[[^\]]*\]|\b(?:and|or|unless)\b|"#,
        r#"\w+\(|\b\w+ by \([^)]*\)|\b([a-z_]\w*(?:\{[^}]*\})?)"#
    ));
    token
        .unwrap()
        .captures_iter(queries)
        .filter_map(|found| Some(found.get(1)?.as_str().to_owned()))
        .collect()
}

fn metric(selector: &str) -> &str {
    selector.split('{').next().unwrap()
}

/// Values of the variables of a dashboard.
type Choice = BTreeMap<String, String>;

/// Fills in longer names first, because `$zone` is the start of `$zone_name`.
fn fill(query: &str, choice: &Choice) -> String {
    let filled = choice.iter().rev().fold(
        query.replace("$__rate_interval", "5m"),
        |query, (name, value)| query.replace(&format!("${name}"), value),
    );
    assert!(!filled.contains('$'), "an unknown variable in {filled}");
    filled
}

/// What a user can choose in the menus of a dashboard, which are filled as Grafana fills them. A
/// menu with `All` stays at that.
async fn choices(prometheus: &Prometheus, dashboard: &Value) -> Vec<Choice> {
    let mut choices = vec![Choice::new()];
    for variable in dashboard["templating"]["list"]
        .items()
        .iter()
        .filter(|variable| variable["type"] == "query")
    {
        let arguments = text(&variable["query"])
            .strip_prefix("label_values(")
            .and_then(|rest| rest.strip_suffix(')')?.rsplit_once(", "));
        let (selector, label) =
            arguments.expect("a variable has the query label_values(SELECTOR, LABEL)");
        for choice in std::mem::take(&mut choices) {
            let values = prometheus
                .get(
                    &format!("label/{label}/values"),
                    &[("match[]", fill(selector, &choice).as_str())],
                )
                .await;
            let values: BTreeSet<&str> = values
                .items()
                .iter()
                .map(|value| variable["allValue"].as_str().unwrap_or(text(value)))
                .collect();
            for value in values {
                choices.push(
                    choice
                        .clone()
                        .into_iter()
                        .chain([(text(&variable["name"]).to_owned(), value.to_owned())])
                        .collect(),
                );
            }
        }
    }
    choices
}

/// The queries that have data for no choice. One choice cannot fill every panel: a global has no
/// proxies, and a TCP service no requests.
async fn without_data<'a>(
    prometheus: &Prometheus,
    dashboard: &Value,
    mut queries: Vec<&'a str>,
) -> Vec<&'a str> {
    if queries.is_empty() {
        return queries;
    }
    for choice in choices(prometheus, dashboard).await {
        for query in std::mem::take(&mut queries) {
            if prometheus.query(&fill(query, &choice)).await.is_empty() {
                queries.push(query);
            }
        }
    }
    queries
}

/// The shipped configuration, with the addresses of the shop and shorter intervals.
fn configuration(shop: &Shop) -> String {
    let mut config = fs::read_to_string(shipped("prometheus.yml"))
        .unwrap()
        .replace("15s", "5s");
    let global = shop
        .global
        .iter()
        .enumerate()
        .map(|(at, node)| (format!("global-{}", at + 1), &node.cp));
    for (name, node) in global.chain(
        shop.zones
            .iter()
            .map(|zone| (format!("{}-1", zone.name), &zone.cp)),
    ) {
        for (usual, port) in [(5680, node.ports.diagnostics), (5676, node.ports.mads)] {
            config = config.replace(
                &format!("{name}.example.org:{usual}"),
                &format!("127.0.0.1:{port}"),
            );
        }
    }
    assert!(!config.contains("example.org"), "{config}");
    config
}

/// Retries, because a busy machine can cause an election.
async fn apply(api: &Api, resource: &Value) {
    until_complete(async || {
        Vec::from_iter(
            api.apply(resource)
                .await
                .err()
                .map(|error| format!("{error:#}")),
        )
    })
    .await;
}

#[test]
fn selectors_are_found_with_and_without_labels() {
    let found = selectors(
        "sum by (zone) (rate(a_total{b=\"c|d\"}[5m])) / order or 0 * max(e) > 1e3 - time()",
    );
    assert_eq!(Vec::from_iter(found), ["a_total{b=\"c|d\"}", "e", "order"]);
}

#[test]
fn panels_are_described_and_do_not_overlap() {
    let dashboards = dashboards();
    let uids: BTreeSet<&str> = dashboards
        .iter()
        .map(|dashboard| text(&dashboard["uid"]))
        .collect();
    assert_eq!(
        Vec::from_iter(uids),
        [
            "ikada-control-plane",
            "ikada-mesh",
            "ikada-multi-zone",
            "ikada-proxy",
            "ikada-service"
        ]
    );
    for dashboard in &dashboards {
        let mut ids = BTreeSet::new();
        let mut cells = BTreeSet::new();
        for panel in panels(dashboard) {
            let [x, y, w, h] =
                ["x", "y", "w", "h"].map(|key| panel["gridPos"][key].as_u64().unwrap());
            assert!(
                ids.insert(panel["id"].as_u64().unwrap()) && x + w <= 24,
                "{panel}"
            );
            assert!(
                (x..x + w).all(|column| (y..y + h).all(|row| cells.insert((column, row)))),
                "{panel}"
            );
            let has_query = !panel["targets"].items().is_empty()
                && panel["datasource"]["uid"] == "${datasource}";
            assert!(
                panel["type"] == "row" || has_query && panel["description"].is_string(),
                "{panel}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs prometheus"]
async fn every_query_returns_data_on_the_demo_mesh() {
    let dir = tempfile::tempdir().unwrap();
    let shop = Shop::start(dir.path(), &envoy()).await.unwrap();
    fs::copy(shipped("alerts.yml"), dir.path().join("alerts.yml")).unwrap();
    let prometheus = Prometheus::start("prometheus", dir.path(), &configuration(&shop)).await;
    let api = &shop.global[0].cp.api;

    until_complete(async || {
        let mut expected = shop.global.len() + shop.zones.len();
        for zone in &shop.zones {
            let answer = zone.cp.api.get("/meshes/default/dataplanes").await.unwrap();
            let Some(total) = answer.json().ok().and_then(|list| list["total"].as_u64()) else {
                return vec![answer.text];
            };
            expected += total as usize;
        }
        let up = prometheus.query("max_over_time(up[10m]) == 1").await.len();
        if up == expected {
            Vec::new()
        } else {
            vec![format!(
                "{up} of {expected} targets are up: {}",
                prometheus.get("targets", &[]).await
            )]
        }
    })
    .await;

    let dashboards = dashboards();
    let mut pending: Vec<Vec<&str>> = dashboards
        .iter()
        .map(|dashboard| queries(dashboard).collect())
        .collect();
    let mut round: u32 = 0;
    until_complete(async || {
        // The latencies of writes, of KDS and of xDS have values only while something changes.
        round += 1;
        let to = json!([{
            "targetRef": {"kind": "Mesh"},
            "default": {"idleTimeout": format!("{}s", 4000 + round)},
        }]);
        apply(
            api,
            &json!({
                "type": "MeshTimeout",
                "mesh": "default",
                "name": "changing",
                "spec": {"to": to},
            }),
        )
        .await;
        tokio::time::sleep(std::time::Duration::from_secs(4)).await;
        for (dashboard, queries) in dashboards.iter().zip(&mut pending) {
            *queries = without_data(&prometheus, dashboard, std::mem::take(queries)).await;
        }
        pending.concat().into_iter().map(str::to_owned).collect()
    })
    .await;

    // A query with `or` has data although it names a metric wrongly. Envoy shows a counter that is
    // still zero only with `includeUnused`.
    let spec = json!({
        "targetRef": {"kind": "MeshSubset", "tags": {"kuma.io/service": "catalog"}},
        "default": {"sidecar": {"includeUnused": true}},
    });
    apply(
        api,
        &json!({"type": "MeshMetric", "mesh": "default", "name": "unused", "spec": spec}),
    )
    .await;
    let of_dashboards = selectors(
        &dashboards
            .iter()
            .flat_map(queries)
            .collect::<Vec<_>>()
            .join("\n"),
    );
    let mut wanted: BTreeSet<&str> = of_dashboards
        .iter()
        .map(|selector| metric(selector))
        .collect();
    // A counter of the control plane that has labels appears with its first failure.
    let names = prometheus.get("label/__name__/values", &[]).await;
    let reference = workspace().join("docs/reference/metrics.md");
    let reference = fs::read_to_string(reference).unwrap();
    let is_counter = |name: &str| {
        reference
            .lines()
            .any(|row| row.contains(&format!("`{name}`")) && row.contains("| Counter |"))
    };
    wanted.retain(|selector| {
        names.items().iter().any(|name| name == metric(selector)) || !is_counter(metric(selector))
    });
    until_complete(async || {
        for selector in std::mem::take(&mut wanted) {
            if prometheus
                .query(&format!("count({selector})"))
                .await
                .is_empty()
            {
                wanted.insert(selector);
            }
        }
        wanted
            .iter()
            .map(|selector| (*selector).to_owned())
            .collect()
    })
    .await;

    let rules = prometheus.get("rules", &[]).await;
    let health: Vec<&str> = rules["groups"]
        .items()
        .iter()
        .flat_map(|group| group["rules"].items().iter())
        .map(|rule| text(&rule["health"]))
        .collect();
    assert_eq!(health, vec!["ok"; alerts::rules().len()], "{rules}");
}

use crate::world;
use ikada_traffic::{Directory, Observed, ProxyStats};
use serde_json::json;

const DAY: u64 = 86_400;
const NAMES: [&str; 3] = ["cart", "shop", "web"];

/// Each Envoy has run for a day, and had its last update of clusters ten minutes ago.
fn observe(pages: [&str; 3]) -> (Directory, Observed) {
    let sidecar = |name: &str| {
        let inbound = json!({"port": 80, "servicePort": 8080, "tags": {"kuma.io/service": name}});
        let networking = json!({"address": "10.0.0.1", "inbound": [inbound]});
        json!({"type": "Dataplane", "name": name, "networking": networking})
    };
    let directory = Directory::of(&world(NAMES.map(sidecar)), "default", Some("east"));
    let updated = (ikada_model::now().seconds() - 600) * 1000;
    let mut observed = Observed::default();
    for (proxy, page) in pages.into_iter().enumerate() {
        let page = format!(
            "server.concurrency: 1\nserver.uptime: {DAY}\n\
             cluster_manager.cds.update_time: {updated}\n{page}"
        );
        observed.add(&directory, proxy, Ok(ProxyStats::parse(&page)));
    }
    (directory, observed)
}

#[test]
fn counters_are_complete_only_since_envoy_may_last_have_dropped_some() {
    let (_, observed) = observe([
        "cluster_manager.cluster_removed: 0",
        "cluster_manager.cluster_removed: 1",
        "server.hot_restart_epoch: 1",
    ]);
    let seconds = [0, 1, 2].map(|proxy| observed.proxies[&proxy].as_ref().unwrap().seconds);
    assert_eq!(seconds[0], DAY);
    assert!(
        seconds[1..].iter().all(|age| (600..DAY).contains(age)),
        "{seconds:?}"
    );
}

#[test]
fn a_servers_own_count_shows_the_calls_that_a_client_has_forgotten() {
    let forgotten = |shop: &str, served: u64| {
        let web = format!("cluster.localhost_8080.upstream_rq_completed: {served}");
        let (directory, observed) = observe(["cluster.web.upstream_rq_completed: 4", shop, &web]);
        let name = |node: &usize| directory.nodes[*node].name.clone();
        let found = observed.forgotten(&directory);
        let pairs = found.iter().flat_map(|(server, clients)| {
            clients
                .iter()
                .map(|client| format!("{} to {}", name(client), name(server)))
        });
        pairs.collect::<Vec<_>>()
    };
    let dropped = "cluster_manager.cluster_removed: 1";
    assert_eq!(forgotten(dropped, 5), ["shop to web"]);
    assert!(forgotten(dropped, 4).is_empty());
    // Retries also make a server count more than its clients.
    assert!(forgotten("", 5).is_empty());
    let has_called_again = format!("{dropped}\ncluster.web.upstream_rq_completed: 1");
    assert!(forgotten(&has_called_again, 6).is_empty());
}

//! The scenarios of the load generator with real Envoys: its model says which proxies a change
//! affects, and their dumps say which it reached.

use ikada_harness::{
    Node, envoy,
    resources::mesh_with,
    stock::{Features, StockEnvoy},
    wait_until,
};
use ikada_loadgen::{scenario::Scenario, topology::Topology};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

const LIMIT: Duration = Duration::from_secs(60);

/// The dataplane that the generator would have, on an address of this machine that no other one
/// has.
fn dataplane(topology: &Topology, i: usize) -> Value {
    let mut dataplane = topology.dataplane(i);
    let address = address(i);
    let networking = &mut dataplane["networking"];
    networking["address"] = json!(address);
    for outbound in networking["outbound"].as_array_mut().unwrap() {
        outbound["address"] = json!(address);
    }
    dataplane
}

fn address(i: usize) -> String {
    format!("127.1.7.{}", i + 1)
}

/// Clusters of services with their connection timeouts, and the addresses of their endpoints.
#[derive(Debug, Default, PartialEq, Eq)]
struct Dump {
    timeouts: BTreeMap<String, String>,
    endpoints: BTreeMap<String, BTreeSet<String>>,
}

fn dump(config: &Value) -> Dump {
    let mut out = Dump::default();
    let list = |v: &Value, key: &str| v[key].as_array().cloned().unwrap_or_default();
    let text = |v: &Value| v.as_str().unwrap_or("").to_owned();
    for part in list(config, "configs") {
        for c in list(&part, "dynamic_active_clusters")
            .iter()
            .map(|c| &c["cluster"])
            .filter(|c| c["type"] == "EDS")
        {
            out.timeouts
                .insert(text(&c["name"]), text(&c["connect_timeout"]));
        }
        // Clusters of the sidecar itself bring their endpoints along, and are listed too.
        for e in list(&part, "dynamic_endpoint_configs")
            .iter()
            .map(|e| &e["endpoint_config"])
            .filter(|e| text(&e["cluster_name"]).starts_with("svc-"))
        {
            let addresses = list(e, "endpoints")
                .iter()
                .flat_map(|l| list(l, "lb_endpoints"))
                .map(|e| text(&e["endpoint"]["address"]["socket_address"]["address"]))
                .collect();
            out.endpoints.insert(text(&e["cluster_name"]), addresses);
        }
    }
    out
}

struct Fleet {
    cp: Node,
    topology: Topology,
    envoys: Vec<StockEnvoy>,
}

impl Fleet {
    async fn dumps(&self) -> Vec<Dump> {
        let mut all = Vec::new();
        for envoy in &self.envoys {
            all.push(
                envoy
                    .config_dump()
                    .await
                    .map(|d| dump(&d))
                    .unwrap_or_default(),
            );
        }
        all
    }
    /// Waits until each proxy has exactly what the model says: the services that it reaches with
    /// their endpoints, and the timeout of each.
    async fn have(
        &self,
        what: &str,
        extra: &[(usize, String)],
        timeout: impl Fn(usize) -> Option<&'static str>,
    ) {
        let expected = |i: usize| {
            let reached = self.topology.reached(self.topology.service_of(i));
            reached
                .into_iter()
                .map(|s| {
                    let instances = (0..self.topology.instances())
                        .map(|k| address(k * self.topology.services() + s));
                    let extra = extra
                        .iter()
                        .filter(|(service, _)| *service == s)
                        .map(|(_, a)| a.clone());
                    (
                        Topology::service_name(s),
                        (instances.chain(extra).collect::<BTreeSet<_>>(), timeout(s)),
                    )
                })
                .collect::<BTreeMap<_, _>>()
        };
        let wrong = async || {
            let mut wrong = Vec::new();
            for (i, dump) in self.dumps().await.into_iter().enumerate() {
                let has: BTreeMap<_, _> = dump
                    .endpoints
                    .iter()
                    .map(|(s, e)| (s.clone(), e.clone()))
                    .collect();
                let expected = expected(i);
                let endpoints = expected
                    .iter()
                    .map(|(s, (e, _))| (s.clone(), e.clone()))
                    .collect();
                let timeouts = expected.iter().all(|(s, (_, t))| {
                    t.is_none_or(|t| dump.timeouts.get(s).is_some_and(|have| have == t))
                });
                if has != endpoints || !timeouts {
                    wrong.push(format!(
                        "{}: {dump:?}, expected {expected:?}",
                        self.topology.name(i)
                    ));
                }
            }
            wrong
        };
        if wait_until(what, LIMIT, async || wrong().await.is_empty())
            .await
            .is_err()
        {
            panic!(
                "{what}:\n{}\n{}",
                wrong().await.join("\n"),
                self.cp.process.output()
            );
        }
    }
    /// All proxies have acknowledged a revision.
    async fn acknowledged(&self, revision: u64) {
        let report = self.cp.propagation(revision).await.unwrap();
        assert_eq!(report["synced"], true, "{report}");
        assert_eq!(
            report["proxies"].as_array().map(Vec::len),
            Some(self.envoys.len()),
            "{report}"
        );
    }
    async fn delete(&self, path: &str) -> u64 {
        let answer = self.cp.api.request("DELETE", path, None).await.unwrap();
        assert_eq!(answer.status, 200, "{}", answer.text);
        answer.revision
    }
    /// No proxy has rejected anything, by its own word and by the control plane's.
    async fn nothing_was_rejected(&self) {
        for (i, envoy) in self.envoys.iter().enumerate() {
            let stats = envoy.admin("/stats?filter=update_rejected").await.unwrap();
            let lines: Vec<_> = stats
                .lines()
                .filter(|l| l.contains("update_rejected"))
                .collect();
            assert!(
                !lines.is_empty() && lines.iter().all(|l| l.ends_with(": 0")),
                "{}: {lines:?}",
                self.topology.name(i)
            );
            let path = format!(
                "/meshes/default/dataplane-insights/{}",
                self.topology.name(i)
            );
            let insight = self.cp.api.get(&path).await.unwrap().json().unwrap();
            let subscriptions = insight["subscriptions"]
                .as_array()
                .cloned()
                .unwrap_or_default();
            assert!(!subscriptions.is_empty(), "{insight}");
            for s in &subscriptions {
                let total = &s["status"]["total"];
                assert!(
                    total["responsesRejected"].is_null() || total["responsesRejected"] == "0",
                    "{insight}"
                );
            }
        }
    }
}

fn policy(name: &str, target: &Value, timeout: &str) -> Value {
    let to = json!([{"targetRef": target, "default": {"connectionTimeout": timeout}}]);
    json!({
        "type": "MeshTimeout",
        "mesh": "default",
        "name": name,
        "spec": {"targetRef": {"kind": "Mesh"}, "to": to},
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn twelve_envoys_get_what_affects_them() {
    run("{name: twelve, services: 6, instances: 2, reach: {services: 2}}").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "soak"]
async fn thirty_envoys_get_what_affects_them() {
    run("{name: thirty, services: 10, instances: 3, reach: {services: 4}}").await;
}

async fn run(scenario: &str) {
    let binary = envoy();
    let topology = Topology::new(&Scenario::parse(scenario).unwrap());
    let dir = tempfile::tempdir().unwrap();
    let cp = Node::start(dir.path(), &[], &[]).await.unwrap();
    let mtls = json!({"enabledBackend": "ca-1", "backends": [{"name": "ca-1", "type": "builtin"}]});
    cp.api
        .apply(&mesh_with("default", json!({"mtls": mtls})))
        .await
        .unwrap();
    let mut envoys = Vec::new();
    for i in 0..topology.sidecars() {
        let name = topology.name(i);
        let token = cp.api.dataplane_token("default", &name).await.unwrap();
        let features = if i % 5 == 4 {
            Features::Sotw
        } else {
            Features::Delta
        };
        envoys.push(
            StockEnvoy::start(
                &cp,
                &binary,
                &dir.path().join(&name),
                &dataplane(&topology, i),
                &token,
                features,
            )
            .await
            .unwrap(),
        );
    }
    let mut t = Fleet {
        cp,
        topology,
        envoys,
    };
    t.have("all connect", &[], |_| None).await;

    let extra = t.topology.extra(0, 3);
    let added = t.cp.api.apply(&extra).await.unwrap();
    t.acknowledged(added).await;
    t.have(
        "an endpoint is added",
        &[(3, Topology::extra_address(0))],
        |_| None,
    )
    .await;
    let removed = t
        .delete(&format!(
            "/meshes/default/dataplanes/{}",
            Topology::extra_name(0)
        ))
        .await;
    t.acknowledged(removed).await;
    t.have("it is removed", &[], |_| None).await;

    // Where nothing else decides, the first by name counts most: before the default policy.
    let service = json!({"kind": "MeshService", "name": Topology::service_name(5)});
    let revision =
        t.cp.api
            .apply(&policy("a-service", &service, "7s"))
            .await
            .unwrap();
    t.acknowledged(revision).await;
    let before = |s: usize| Some(if s == 5 { "7s" } else { "5s" });
    t.have("a policy on one service", &[], before).await;
    t.delete("/meshes/default/meshtimeouts/a-service").await;
    let revision =
        t.cp.api
            .apply(&policy("all", &json!({"kind": "Mesh"}), "8s"))
            .await
            .unwrap();
    t.acknowledged(revision).await;
    t.have("a policy for the mesh", &[], |_| Some("8s")).await;
    t.nothing_was_rejected().await;

    t.cp.process.signal(Signal::SIGTERM).unwrap();
    t.cp.process.wait(LIMIT).await.unwrap();
    t.have(
        "without a control plane they keep what they have",
        &[],
        |_| Some("8s"),
    )
    .await;
    t.cp.restart().await.unwrap();
    let revision =
        t.cp.api
            .apply(&policy("all", &json!({"kind": "Mesh"}), "9s"))
            .await
            .unwrap();
    t.cp.api.apply(&t.topology.extra(1, 0)).await.unwrap();
    t.have("they are back", &[(0, Topology::extra_address(1))], |_| {
        Some("9s")
    })
    .await;
    t.acknowledged(revision).await;
    t.nothing_was_rejected().await;
    for envoy in &mut t.envoys {
        assert!(envoy.process.is_running());
    }
}

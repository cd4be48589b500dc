//! What is measured.

use super::{
    fleet::{Fleet, micros},
    scenario::{Builder, REACH, outbounds},
};
use anyhow::{Context, Result, ensure};
use ikada_bench::report::{Row, median};
use ikada_envoy::{Generated, match_shared};
use ikada_explain::{Explainer, Scope};
use ikada_model::Kind;
use serde_json::{Value, json};

/// Of each time the median of so many is given.
const TIMES: usize = 1000;
const SERVICES: usize = 1000;
const SIDECAR: &str = "a sidecar, 20 services, 50 policies";

/// A row without a peer.
pub fn row(what: &str, ours: String, target: &str, met: bool) -> Row {
    Row {
        what: what.to_owned(),
        ours,
        peer: String::new(),
        ratio: String::new(),
        target: target.to_owned(),
        met,
    }
}

fn within(what: &str, times: &[f64], most: f64) -> Row {
    row(
        what,
        format!("{:.0} µs", median(times)),
        &format!("≤ {most} µs"),
        median(times) <= most,
    )
}

fn measured(what: &str, times: &[f64]) -> Row {
    row(what, format!("{:.0} µs", median(times)), "none", true)
}

fn to_service(s: usize, conf: Value) -> Value {
    json!({
        "to": [{"targetRef": {"kind": "MeshService", "name": format!("s{s}")}, "default": conf}],
    })
}

/// 20 services of one instance, 50 policies (the five of the mesh among them), and clients that
/// reach all of the services.
fn under_fifty_policies() -> Result<(Builder, Vec<String>)> {
    let mut mesh = Builder::mesh()?;
    for s in 0..REACH {
        mesh.service(s)?;
        mesh.dataplane(s, 0, Value::Null)?;
    }
    for n in 0..45 {
        let (kind, conf) = match n % 3 {
            0 => (
                "MeshTimeout",
                json!({"http": {"requestTimeout": format!("{}s", n + 1)}}),
            ),
            1 => ("MeshRetry", json!({"http": {"numRetries": n}})),
            _ => (
                "MeshCircuitBreaker",
                json!({"connectionLimits": {"maxConnections": n}}),
            ),
        };
        mesh.policy(kind, &format!("p{n}"), to_service(n % REACH, conf))?;
    }
    let clients = (0..TIMES)
        .map(|i| mesh.dataplane(REACH, i, outbounds(REACH, 0)))
        .collect::<Result<Vec<_>>>()?;
    mesh.commit()?;
    // A control plane has read its resources before it generates from them.
    Fleet::new().each(&mesh.world, &clients)?;
    Ok((mesh, clients))
}

/// Nothing is remembered.
pub fn cold() -> Result<Vec<Row>> {
    let (mesh, clients) = under_fifty_policies()?;
    let times = clients
        .chunks(1)
        .map(|one| Fleet::new().each(&mesh.world, one))
        .collect::<Result<Vec<_>>>()?;
    Ok(vec![measured(
        &format!("{SIDECAR}: cold, every rule and resource made from nothing"),
        &times.concat(),
    )])
}

/// Others have been generated before.
pub fn shared() -> Result<Vec<Row>> {
    let (mesh, clients) = under_fifty_policies()?;
    let fleet = Fleet::new();
    let first = measured(
        &format!("{SIDECAR}: for the first time, its inputs shared"),
        &fleet.each(&mesh.world, &clients)?,
    );
    Ok(vec![
        first,
        within(
            &format!("{SIDECAR}: again"),
            &fleet.each(&mesh.world, &clients)?,
            100.0,
        ),
    ])
}

fn services(
    instances: usize,
    networking: impl Fn(usize) -> Value,
) -> Result<(Builder, Vec<String>)> {
    let mut mesh = Builder::mesh()?;
    let mut names = Vec::new();
    (0..SERVICES).try_for_each(|s| mesh.service(s))?;
    for n in 0..SERVICES * instances {
        names.push(mesh.dataplane(n % SERVICES, n / SERVICES, networking(n % SERVICES))?);
    }
    mesh.commit()?;
    Ok((mesh, names))
}

/// Each of 1000 proxies is matched for the first time, and its rules are made unless another proxy
/// has the same.
pub fn matching() -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for (what, selecting) in [("one selects it", 1), ("all select it", SERVICES)] {
        let (mut mesh, names) = services(1, |_| Value::Null)?;
        let fleet = Fleet::new();
        for s in 0..SERVICES {
            let mut spec = to_service(s, json!({"idleTimeout": format!("{s}s")}));
            if selecting == 1 {
                spec["targetRef"] =
                    json!({"kind": "Dataplane", "labels": {"kuma.io/workload": format!("s{s}")}});
            }
            mesh.policy("MeshTimeout", &format!("p{s}"), spec)?;
        }
        mesh.commit()?;
        let matched = |name: &String| {
            let found = match_shared(&fleet.context(&mesh.world, name)?, &fleet.memo)?
                .of(Kind::MeshTimeout)
                .policies
                .len();
            ensure!(found == selecting + 1, "{found} policies select {name}");
            Ok(())
        };
        let times = names
            .iter()
            .map(|name| micros(|| matched(name)))
            .collect::<Result<Vec<_>>>()?;
        rows.push(within(
            &format!("1000 policies matched against a proxy, {what}"),
            &times,
            100.0,
        ));
    }
    Ok(rows)
}

/// Resources that are not the very same as before, whether or not they came out equal.
pub fn made_anew(before: &[Generated], after: &[Generated]) -> usize {
    let is_new = |r: &&Generated| {
        r.type_url != ikada_envoy::type_urls::SECRET
            && before
                .iter()
                .all(|old| old.bytes.as_ptr() != r.bytes.as_ptr())
    };
    after.iter().filter(is_new).count()
}

/// 1000 services of 10 sidecars.
pub fn changes() -> Result<Vec<Row>> {
    let (mut mesh, names) = services(10, |s| outbounds(SERVICES, s))?;
    let fleet = Fleet::new();
    let first = fleet.all(&mesh.world, &names)?;
    let mut rows = vec![row(
        "10 000 sidecars: generated for the first time",
        format!("{first:.2} s of CPU"),
        "none",
        true,
    )];
    let one = names.first().context("no proxies")?;
    let before = fleet.generate(&mesh.world, one)?;
    mesh.policy(
        "MeshTimeout",
        "one",
        to_service(0, json!({"http": {"requestTimeout": "7s"}})),
    )?;
    mesh.commit()?;
    let anew = made_anew(&before, &fleet.generate(&mesh.world, one)?);
    let what = "a policy about one service: listeners, clusters and endpoints of a client that \
                are regenerated";
    rows.push(row(
        what,
        anew.to_string(),
        "its listener and its cluster",
        anew <= 2,
    ));
    for (what, conf) in [
        ("cluster", json!({"connectionTimeout": "7s"})),
        (
            "listener and cluster",
            json!({"http": {"requestTimeout": "9s"}}),
        ),
    ] {
        mesh.policy(
            "MeshTimeout",
            "all",
            json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": conf}]}),
        )?;
        mesh.commit()?;
        let seconds = fleet.all(&mesh.world, &names)?;
        let what = format!("10 000 sidecars: a policy that changes every {what}, generation alone");
        rows.push(row(
            &what,
            format!("{seconds:.2} s of CPU"),
            "none; with delivery see bench-xds",
            true,
        ));
    }
    Ok(rows)
}

/// The impact of one more policy on 1000 services of 10 sidecars.
pub fn diff() -> Result<Vec<Row>> {
    let (mut mesh, _) = services(10, |s| outbounds(SERVICES, s))?;
    let mut rows = Vec::new();
    let denial = json!([{
        "targetRef": {"kind": "MeshSubset", "tags": {"kuma.io/service": "s1"}},
        "default": {"action": "Deny"},
    }]);
    let permission = json!({
        "targetRef": {"kind": "Dataplane", "labels": {"kuma.io/workload": "s7"}},
        "from": denial,
    });
    for (kind, spec) in [
        (
            "MeshTimeout",
            to_service(0, json!({"http": {"requestTimeout": "7s"}})),
        ),
        ("MeshTrafficPermission", permission),
    ] {
        let before = mesh.world.clone();
        mesh.policy(kind, "one", spec)?;
        mesh.commit()?;
        let started = std::time::Instant::now();
        let impact = Explainer::default().impact(
            &before,
            &mesh.world,
            &Scope {
                includes: &|_| true,
                shows_content: &|_| true,
            },
        );
        let seconds = started.elapsed().as_secs_f64();
        ensure!(
            impact.incomplete.is_empty() && !impact.proxies.is_empty(),
            "the impact of a {kind} is missing: {:?}",
            impact.incomplete
        );
        let ours = format!(
            "{seconds:.2} s, {} proxies change, {} are generated",
            impact.proxies.len(),
            impact.evaluated
        );
        rows.push(row(
            &format!("10 000 sidecars: the diff of a {kind} about one service"),
            ours,
            "< 1 s",
            seconds < 1.0,
        ));
    }
    Ok(rows)
}

/// 200 transparent proxies among 1000 services.
pub fn reachable() -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for (what, lists) in [
        ("1000 services visible", false),
        ("20 reachable services", true),
    ] {
        let (mesh, mut names) = services(1, |s| {
            let refs: Vec<_> = (0..REACH)
                .map(|o| json!({"kind": "MeshService", "name": format!("s{}", (s + o) % SERVICES)}))
                .collect();
            let reachable = lists.then(|| json!({ "refs": refs }));
            json!({
                "transparentProxying": {
                    "redirectPortInbound": 15006,
                    "redirectPortOutbound": 15001,
                    "reachableBackends": reachable,
                },
            })
        })?;
        names.truncate(200);
        let fleet = Fleet::new();
        fleet.each(&mesh.world, &names)?;
        let all = fleet.generate(&mesh.world, names.first().context("no proxies")?)?;
        let time = median(&fleet.each(&mesh.world, &names)?);
        let bytes = all.iter().map(|r| r.bytes.len()).sum::<usize>();
        rows.push(row(
            &format!("a transparent proxy, {what}"),
            format!("{time:.0} µs, {} resources, {bytes} bytes", all.len()),
            "none",
            true,
        ));
    }
    Ok(rows)
}

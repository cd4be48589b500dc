//! A builtin gateway with 100 and with 1000 routes, each with a host name and a service of its own.

use super::{
    fleet::{Fleet, micros},
    rows::{made_anew, row},
    scenario::Builder,
};
use anyhow::{Context, Result, ensure};
use ikada_bench::report::{Row, median};
use ikada_envoy::{generate_traced, type_urls};
use serde_json::{Value, json};

const TIMES: usize = 15;
/// Ten times the routes may take this many times as long. Sorting and larger maps add a little to a
/// linear cost.
const MOST_GROWTH: f64 = 15.0;

fn mesh(kind: &str, routes: usize) -> Result<Builder> {
    let mut mesh = Builder::mesh()?;
    let tags = json!({"kuma.io/service": "edge"});
    let networking = json!({"address": "192.0.2.1", "gateway": {"type": "BUILTIN", "tags": tags}});
    mesh.put(
        json!({"type": "Dataplane", "mesh": "default", "name": "edge", "networking": networking}),
    )?;
    let selectors = json!([{"match": tags}]);
    let listeners = json!([{"port": 8080, "protocol": "HTTP"}]);
    mesh.put(json!({
        "type": "MeshGateway",
        "mesh": "default",
        "name": "edge",
        "selectors": selectors,
        "conf": {"listeners": listeners},
    }))?;
    for s in 0..routes {
        mesh.service(s)?;
        mesh.dataplane(s, 0, Value::Null)?;
        let name = format!("s{s}");
        let hostnames = [format!("s{s}.example.com")];
        if kind == "MeshHTTPRoute" {
            let backends = json!([{"kind": "MeshService", "name": name, "port": 80}]);
            let rules = json!([{
                "matches": [{"path": {"type": "PathPrefix", "value": format!("/{name}")}}],
                "default": {"backendRefs": backends},
            }]);
            let to =
                json!([{"targetRef": {"kind": "Mesh"}, "hostnames": hostnames, "rules": rules}]);
            mesh.policy(
                kind,
                &name,
                json!({"targetRef": {"kind": "MeshGateway", "name": "edge"}, "to": to}),
            )?;
        } else {
            let backends = json!([{"destination": {"kuma.io/service": name}}]);
            let rules = json!([{
                "matches": [{"path": {"match": "PREFIX", "value": format!("/{name}")}}],
                "backends": backends,
            }]);
            let conf = json!({"http": {"hostnames": hostnames, "rules": rules}});
            mesh.put(json!({
                "type": kind,
                "mesh": "default",
                "name": name,
                "selectors": selectors,
                "conf": conf,
            }))?;
        }
    }
    mesh.commit()?;
    Ok(mesh)
}

/// Microseconds of a generation with nothing remembered.
fn cold(mesh: &Builder, routes: usize) -> Result<f64> {
    let endpoints = Fleet::new()
        .generate(&mesh.world, "edge")?
        .iter()
        .filter(|r| r.type_url == type_urls::ENDPOINT)
        .count();
    ensure!(
        endpoints == routes,
        "the gateway has {endpoints} backends for {routes} routes"
    );
    let once = |fleet: Fleet| micros(|| fleet.generate(&mesh.world, "edge"));
    Ok(median(
        &(0..TIMES)
            .map(|_| once(Fleet::new()))
            .collect::<Result<Vec<_>>>()?,
    ))
}

/// How the cost grows with the routes, and what one more instance of a backend costs.
pub fn rows() -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for kind in ["MeshHTTPRoute", "MeshGatewayRoute"] {
        let mut large = mesh(kind, 1000)?;
        let few = cold(&mesh(kind, 100)?, 100)?;
        let many = cold(&large, 1000)?;
        let ours = format!(
            "{:.1} ms and {:.1} ms: {:.1} times",
            few / 1e3,
            many / 1e3,
            many / few
        );
        rows.push(row(
            &format!("a gateway with 100 and 1000 {kind}s, cold"),
            ours,
            &format!("≤ {MOST_GROWTH} times"),
            many / few <= MOST_GROWTH,
        ));

        let fleet = Fleet::new();
        let first = generate_traced(&fleet.context(&large.world, "edge")?, &fleet.memo);
        let before = first.resources?;
        let mut assignments = first
            .assignments
            .context("the gateway cannot renew its endpoints")?;
        large.dataplane(0, 1, Value::Null)?;
        large.commit()?;
        let settings = fleet.context(&large.world, "edge")?.settings;
        let time = micros(|| {
            assignments
                .renew(&large.world, settings, "default", &fleet.memo)
                .context("more than endpoints changed")
        })?;
        let made = made_anew(&before, &fleet.generate(&large.world, "edge")?);
        let what =
            format!("a gateway with 1000 {kind}s: resources that a new instance regenerates");
        rows.push(row(
            &what,
            format!("{made}, in {time:.0} µs"),
            "its endpoints",
            made == 1,
        ));
    }
    Ok(rows)
}

//! The metrics of a global and a zone with a real proxy, against the manual and against those of
//! stock Kuma.

use anyhow::Result;
use ikada_harness::{
    Global, Node, Sidecar, WAIT_LIMIT, Zone, envoy, free_port,
    resources::{dataplane, mesh, permission},
    shows, wait_until,
};
use serde_json::json;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
    time::Duration,
};

const NO_MEANING: &str = "## Kuma's metrics that have no meaning here";

/// The text of `/metrics`.
struct Scrape(String);

impl Scrape {
    async fn of(cp: &Node) -> Result<Scrape> {
        Ok(Scrape(
            reqwest::get(format!("http://127.0.0.1:{}/metrics", cp.ports.diagnostics))
                .await?
                .text()
                .await?,
        ))
    }

    /// The type of each family.
    fn types(&self) -> BTreeMap<&str, &str> {
        self.0
            .lines()
            .filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '))
            .collect()
    }

    /// The labels and the value of each series of a family. The value of a histogram is its count.
    fn series(&self, family: &str) -> Vec<(&str, f64)> {
        let name = if self.types().get(family) == Some(&"histogram") {
            format!("{family}_count{{")
        } else {
            format!("{family}{{")
        };
        let series = self
            .0
            .lines()
            .filter_map(|line| line.strip_prefix(&name)?.rsplit_once("} "));
        series
            .map(|(labels, value)| (labels, value.parse().unwrap()))
            .collect()
    }

    /// The sum of the series whose labels contain `labels`.
    fn sum(&self, family: &str, labels: &str) -> f64 {
        self.series(family)
            .iter()
            .filter(|(all, _)| all.contains(labels))
            .map(|(_, value)| value)
            .sum()
    }

    fn label_names(&self, family: &str) -> BTreeSet<&str> {
        self.series(family)
            .into_iter()
            .flat_map(|(labels, _)| labels.split("\","))
            .filter_map(|label| Some(label.split_once('=')?.0))
            .collect()
    }
}

/// Waits until a series with these labels is above 0.
pub(super) async fn counts(cp: &Node, family: &str, labels: &str) -> Result<Duration> {
    let is_counted = || async {
        Scrape::of(cp)
            .await
            .is_ok_and(|scrape| scrape.sum(family, labels) > 0.0)
    };
    wait_until(
        &format!("{family}{{{labels}}} is above 0"),
        WAIT_LIMIT,
        is_counted,
    )
    .await
}

/// The zone has one virtual IP for its two MeshMultiZoneServices.
async fn start(dir: &Path) -> Result<(Global, Zone, Sidecar)> {
    let global = Global::start(dir, &[]).await?;
    global.cp.api.apply(&mesh()).await?;
    let zone = global
        .zone(
            dir,
            "east",
            &[("KUMA_IPAM_MESH_MULTI_ZONE_SERVICE_CIDR", "243.0.0.0/32")],
        )
        .await?;
    let mut web = dataplane("web", free_port()?, free_port()?, &[])?;
    web["labels"] = json!({"kuma.io/workload": "web"});
    let proxy = zone.sidecar(&envoy(), &web).await?;
    counts(&zone.cp, "xds_delivery", "").await?;
    global.cp.api.apply(&permission("Allow")).await?;
    for name in ["a", "b"] {
        let spec = json!({
            "selector": {"meshService": {"matchLabels": {"kuma.io/display-name": "web"}}},
            "ports": [{"port": 80}],
        });
        global
            .cp
            .api
            .apply(&json!({
                "type": "MeshMultiZoneService",
                "mesh": "default",
                "name": name,
                "spec": spec,
            }))
            .await?;
    }
    shows(&zone.cp, "/meshes/default/meshmultizoneservices", |list| {
        list["total"] == 2
    })
    .await?;
    counts(
        &zone.cp,
        "vip_allocation_exhaustion_total",
        "mesh=\"default\"",
    )
    .await?;
    counts(&global.cp, "insights_resyncer_event_time_processing", "").await?;
    Ok((global, zone, proxy))
}

/// The part of the manual's page with Ikada's metrics, and the part with those that it lacks.
fn manual() -> Result<(String, String)> {
    let page = fs::read_to_string(ikada_testkit::workspace().join("docs/reference/metrics.md"))?;
    let (served, lacking) = page.split_once(NO_MEANING).expect(NO_MEANING);
    Ok((served.to_owned(), lacking.to_owned()))
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_count_what_happened_and_are_in_the_manual() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (global, zone, _proxy) = start(dir.path()).await?;
    for (family, labels) in [
        ("ca_cache", "result=\"hit\""),
        ("component_hostname_generator", ""),
        ("component_ms_status_updater", ""),
        ("component_mzms_status_updater", ""),
        ("component_workload_status_updater", ""),
        ("component_store_counter", ""),
        (
            "dp_server_http_request_duration_seconds",
            "code=\"200\",handler=\"/bootstrap\",method=\"POST\"",
        ),
        ("grpc_server_msg_received_total", "StreamHealthCheck"),
        ("grpc_server_msg_sent_total", "DeltaAggregatedResources"),
        ("ikada_cache_bytes", "cache=\"inbounds\""),
        ("ikada_data_dir_free_bytes", ""),
        ("ikada_store_size_bytes", ""),
        ("ikada_store_quota_bytes", ""),
        (
            "ikada_mesh_ca_expiration_timestamp_seconds",
            "mesh=\"default\"",
        ),
        ("process_cpu_seconds_total", ""),
        ("process_open_fds", ""),
        ("process_resident_memory_bytes", ""),
        ("resources_count", "\"DataplaneInsight\""),
        (
            "store",
            "operation=\"list\",resource_type=\"MeshMultiZoneService\"",
        ),
    ] {
        counts(&zone.cp, family, labels).await?;
    }
    counts(
        &global.cp,
        "kds_delta_generation",
        "reason=\"event\",result=\"changed\",zone_name=\"east\"",
    )
    .await?;
    counts(&global.cp, "grpc_server_msg_received_total", "ZoneToGlobal").await?;

    global.cp.api.apply(&permission("Deny")).await?;
    global
        .cp
        .api
        .request("DELETE", "/meshes/default/meshtrafficpermissions/all", None)
        .await?;
    for n in 0..20 {
        for path in [
            format!("/odd-{n}"),
            format!("/meshes/odd-{n}"),
            format!("/meshes/default/odd-{n}/x"),
        ] {
            global.cp.api.get(&path).await?;
            global
                .cp
                .api
                .request(&format!("odd-{n}"), &path, None)
                .await?;
        }
    }
    let of_global = Scrape::of(&global.cp).await?;
    let of_zone = Scrape::of(&zone.cp).await?;
    assert!(
        !of_global.0.contains("odd-"),
        "a client has added a label:\n{}",
        of_global.0
    );
    assert_eq!(
        of_global.sum(
            "api_server_http_request_duration_seconds",
            "method=\"_other\""
        ),
        60.0
    );
    assert_eq!(of_global.sum("api_server_http_requests_inflight", ""), 0.0);
    for operation in ["create", "update", "delete"] {
        assert_eq!(
            of_global.sum(
                "store",
                &format!("\"{operation}\",resource_type=\"MeshTrafficPermission\"")
            ),
            1.0,
            "{operation}"
        );
    }
    assert_eq!(
        of_zone.sum("resources_count", "\"MeshMultiZoneService\""),
        2.0
    );

    let (served, _) = manual()?;
    let families: BTreeMap<_, _> = of_global
        .types()
        .into_iter()
        .chain(of_zone.types())
        .collect();
    let wrong: Vec<_> = families
        .iter()
        .filter(|(name, kind)| !served.contains(&format!("`{name}`")) || **kind == "unknown")
        .collect();
    assert!(
        wrong.is_empty(),
        "these have no type, or are not in docs/reference/metrics.md: {wrong:?}"
    );

    let request = reqwest::Client::new().get(format!(
        "http://127.0.0.1:{}/metrics",
        zone.cp.ports.diagnostics
    ));
    let open_metrics = request
        .header("accept", "application/openmetrics-text")
        .send()
        .await?
        .text()
        .await?;
    assert!(
        open_metrics.contains("# TYPE process_cpu_seconds counter\n")
            && open_metrics.ends_with("# EOF\n"),
        "{open_metrics}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs shared"]
async fn each_family_of_kumas_dashboard_has_its_type_and_labels_or_a_reason_in_the_manual()
-> Result<()> {
    let dir = tempfile::tempdir()?;
    let recorded = ikada_testkit::shared("recorded").join("monitoring");
    let (global, zone, _proxy) = start(dir.path()).await?;
    let scrapes = [
        ("global", Scrape::of(&global.cp).await?),
        ("zone", Scrape::of(&zone.cp).await?),
    ];
    let (served, lacking) = manual()?;
    let first_cells = lacking.lines().filter_map(|row| row.split('|').nth(1));
    let excused: Vec<&str> = first_cells
        .flat_map(|cell| cell.split('`').skip(1).step_by(2))
        .collect();
    let is_excused = |name: &str| {
        excused.iter().any(|excused| {
            excused
                .strip_suffix('*')
                .map_or(*excused == name, |prefix| name.starts_with(prefix))
        })
    };
    let is_on_dashboard = |dashboards: &str| {
        dashboards
            .split(' ')
            .any(|dashboard| dashboard == "control-plane")
    };

    let mut problems = Vec::new();
    let mut compared = 0;
    for row in fs::read_to_string(recorded.join("metrics-control-plane.tsv"))?
        .lines()
        .skip(1)
    {
        let [name, kind, places, labels, dashboards, _] = row.split('\t').collect::<Vec<_>>()[..]
        else {
            panic!("{row}")
        };
        let is_required =
            (is_on_dashboard(dashboards) || name.starts_with("process_")) && !is_excused(name);
        let labels = labels
            .split_whitespace()
            .filter_map(|label| label.split('=').next());
        let wanted: BTreeSet<&str> = labels.chain(["zone"]).collect();
        for (place, scrape) in scrapes.iter().filter(|(place, _)| places.contains(place)) {
            let found = (scrape.types().get(name).copied(), scrape.label_names(name));
            if is_required || !found.1.is_empty() {
                compared += 1;
                problems.extend(
                    (found != (Some(kind), wanted.clone())).then(|| {
                        format!("{name} on the {place}: {found:?}, not {kind} {wanted:?}")
                    }),
                );
            }
        }
    }
    for row in fs::read_to_string(recorded.join("metrics-not-seen.tsv"))?
        .lines()
        .skip(1)
    {
        let [name, dashboards, _] = row.split('\t').collect::<Vec<_>>()[..] else {
            panic!("{row}")
        };
        let name = name.trim_end_matches("_bucket");
        if is_on_dashboard(dashboards)
            && !is_excused(name)
            && !served.contains(&format!("`{name}`"))
        {
            problems.push(format!("{name} is not in the manual"));
        }
    }
    assert!(
        problems.is_empty() && compared > 60,
        "{compared} were compared:\n{}",
        problems.join("\n")
    );
    Ok(())
}

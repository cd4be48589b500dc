//! The tables of `inspect meshes` and `inspect services`.

use crate::base::table;
use ikada_api_types::{insights::ServiceInsight, overview::Named};
use ikada_model::{Kind, kinds::mesh_insight::MeshInsight};

/// Kinds that are counted for a mesh, in the order of the columns.
const COUNTED: [Kind; 10] = [
    Kind::TrafficPermission,
    Kind::TrafficRoute,
    Kind::CircuitBreaker,
    Kind::HealthCheck,
    Kind::FaultInjection,
    Kind::ExternalService,
    Kind::TrafficTrace,
    Kind::TrafficLog,
    Kind::ProxyTemplate,
    Kind::RateLimit,
];

/// MeshInsights.
pub fn meshes(items: &[Named<MeshInsight>]) -> String {
    let titles = COUNTED.map(|k| k.descriptor().display_plural.to_uppercase());
    let header: Vec<&str> = ["MESH", "DATAPLANES"]
        .into_iter()
        .chain(titles.iter().map(String::as_str))
        .collect();
    let row = |Named { name, spec }: &Named<MeshInsight>| {
        let proxies = spec.dataplanes.clone().unwrap_or_default();
        // An ExternalService is no policy: newer control planes count it among the resources alone.
        let count = |kind: Kind| {
            spec.policies
                .get(kind.name())
                .map_or(0, |n| n.total)
                .max(spec.resources.get(kind.name()).map_or(0, |n| n.total))
        };
        [
            name.clone(),
            format!("{}/{}", proxies.online, proxies.total),
        ]
        .into_iter()
        .chain(COUNTED.map(|kind| count(kind).to_string()))
        .collect()
    };
    table::render(
        &header,
        &items.iter().map(row).collect::<Vec<Vec<String>>>(),
    )
}

/// ServiceInsights, one for each service.
pub fn services(items: &[ServiceInsight]) -> String {
    let status = |item: &ServiceInsight| match item.status.as_str() {
        "online" => "Online",
        "partially_degraded" => "Partially degraded",
        "not_available" => "Not available",
        _ => "Offline",
    };
    let rows = items.iter().map(|i| {
        vec![
            i.name.clone(),
            status(i).to_owned(),
            format!("{}/{}", i.dataplanes.online, i.dataplanes.total),
        ]
    });
    table::render(
        &["SERVICE", "STATUS", "DATAPLANES"],
        &rows.collect::<Vec<_>>(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::typed::example;
    use serde_json::json;

    #[test]
    fn tables_have_kumactls_columns() {
        let mesh = json!({
            "name": "default",
            "dataplanes": {"total": 100, "online": 90},
            "policies": {"TrafficRoute": {"total": 2}},
            "resources": {"TrafficRoute": {"total": 2}, "ExternalService": {"total": 9}},
        });
        assert_eq!(
            meshes(&[example(mesh)]),
            "MESH      DATAPLANES   TRAFFIC PERMISSIONS   TRAFFIC ROUTES   CIRCUIT BREAKERS   HEALTH CHECKS   FAULT INJECTIONS   \
             EXTERNAL SERVICES   TRAFFIC TRACES   TRAFFIC LOGS   PROXY TEMPLATES   RATE LIMITS\n\
             default   90/100       0                     2                0                  0               0                  \
             9                   0                0              0                 0\n"
        );
        let service = json!({
            "name": "web",
            "status": "partially_degraded",
            "dataplanes": {"online": 5, "total": 10},
        });
        assert_eq!(
            services(&[service, json!({"name": "db", "dataplanes": {}})].map(example)),
            "SERVICE   STATUS               DATAPLANES\nweb       Partially degraded   5/10\ndb        Offline              0/0\n"
        );
    }
}

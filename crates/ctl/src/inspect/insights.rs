//! The tables of `inspect meshes` and `inspect services`.

use super::connections::number;
use crate::table;
use ikada_model::Kind;
use serde_json::Value;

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

fn name(item: &Value) -> String {
    item["name"].as_str().unwrap_or("").to_owned()
}

/// `online/total`.
fn online(item: &Value) -> String {
    let count = |field: &str| number(&item["dataplanes"][field]);
    format!("{}/{}", count("online"), count("total"))
}

/// MeshInsights.
pub fn meshes(items: &[Value]) -> String {
    let titles = COUNTED.map(|k| k.descriptor().display_plural.to_uppercase());
    let header: Vec<&str> = ["MESH", "DATAPLANES"].into_iter().chain(titles.iter().map(String::as_str)).collect();
    let count = |item: &Value, kind: Kind| {
        let of = |field: &str| number(&item[field][kind.name()]["total"]);
        // An ExternalService is no policy: newer control planes count it among the resources alone.
        of("policies").max(of("resources")).to_string()
    };
    let rows = items.iter().map(|i| [name(i), online(i)].into_iter().chain(COUNTED.map(|k| count(i, k))).collect());
    table::render(&header, &rows.collect::<Vec<Vec<String>>>())
}

/// ServiceInsights, one for each service.
pub fn services(items: &[Value]) -> String {
    let status = |item: &Value| match item["status"].as_str() {
        Some("online") => "Online",
        Some("partially_degraded") => "Partially degraded",
        Some("not_available") => "Not available",
        _ => "Offline",
    };
    let rows = items.iter().map(|i| vec![name(i), status(i).to_owned(), online(i)]);
    table::render(&["SERVICE", "STATUS", "DATAPLANES"], &rows.collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn tables_have_kumactls_columns() {
        let mesh = json!({"name": "default", "dataplanes": {"total": 100, "online": 90}, "policies": {"TrafficRoute": {"total": 2}},
            "resources": {"TrafficRoute": {"total": 2}, "ExternalService": {"total": 9}}});
        assert_eq!(
            meshes(&[mesh]),
            "MESH      DATAPLANES   TRAFFIC PERMISSIONS   TRAFFIC ROUTES   CIRCUIT BREAKERS   HEALTH CHECKS   FAULT INJECTIONS   \
             EXTERNAL SERVICES   TRAFFIC TRACES   TRAFFIC LOGS   PROXY TEMPLATES   RATE LIMITS\n\
             default   90/100       0                     2                0                  0               0                  \
             9                   0                0              0                 0\n"
        );
        let service = json!({"name": "web", "status": "partially_degraded", "dataplanes": {"online": 5, "total": 10}});
        assert_eq!(
            services(&[service, json!({"name": "db", "dataplanes": {}})]),
            "SERVICE   STATUS               DATAPLANES\nweb       Partially degraded   5/10\ndb        Offline              0/0\n"
        );
    }
}

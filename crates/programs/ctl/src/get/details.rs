//! The cells that summarize a resource, beyond the columns of kumactl.

use super::columns::text;
use ikada_model::{Kind, labels};
use serde_json::Value;

/// A cell lists this many items, and counts the others.
const LISTED: usize = 3;

/// The title of a column, and its cell for a resource.
pub type Column = (&'static str, fn(&Value) -> String);

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn listed(all: impl Iterator<Item = String>) -> String {
    let mut seen = std::collections::BTreeSet::new();
    let all: Vec<String> = all
        .filter(|item| !item.is_empty() && seen.insert(item.clone()))
        .collect();
    let more = if all.len() > LISTED {
        format!(",+{}", all.len() - LISTED)
    } else {
        String::new()
    };
    format!("{}{more}", all[..all.len().min(LISTED)].join(","))
}

fn plain(value: &Value) -> String {
    value.as_str().map_or_else(
        || {
            if value.is_null() {
                String::new()
            } else {
                value.to_string()
            }
        },
        str::to_owned,
    )
}

/// `a=b,c=d`
pub fn pairs(map: &Value) -> String {
    map.as_object()
        .into_iter()
        .flatten()
        .map(|(name, value)| format!("{name}={}", plain(value)))
        .collect::<Vec<_>>()
        .join(",")
}

fn label(resource: &Value, name: &str) -> String {
    plain(&resource["labels"][name])
}

/// `Kind`, `Kind/name` or `Kind(a=b)`. A policy without a targetRef is for the mesh.
fn target(reference: &Value) -> String {
    let mut out = reference["kind"].as_str().unwrap_or("Mesh").to_owned();
    for (field, separator) in [("name", '/'), ("namespace", '.'), ("sectionName", ':')] {
        out.extend(
            reference[field]
                .as_str()
                .map(|value| format!("{separator}{value}")),
        );
    }
    out.extend(
        ["labels", "tags"]
            .map(|field| pairs(&reference[field]))
            .iter()
            .filter(|all| !all.is_empty())
            .map(|all| format!("({all})")),
    );
    out
}

/// The targets of `to` or `from`, each with its action if it has one.
fn targets(list: &Value) -> String {
    let action = |item: &Value| {
        item["default"]["action"]
            .as_str()
            .map(|action| format!("={action}"))
            .unwrap_or_default()
    };
    listed(items(list).map(|item| target(&item["targetRef"]) + &action(item)))
}

fn ports(service: &Value) -> String {
    let one = |port: &Value, protocol: &str| {
        format!(
            "{}/{}",
            port["port"],
            port[protocol].as_str().unwrap_or("tcp")
        )
    };
    let external = service["spec"]
        .get("match")
        .map(|port| one(port, "protocol"));
    listed(
        items(&service["spec"]["ports"])
            .map(|port| one(port, "appProtocol"))
            .chain(external),
    )
}

fn selected_services(selectors: &Value) -> String {
    listed(items(selectors).map(|selector| plain(&selector["match"][labels::TAG_SERVICE])))
}

/// The columns that follow AGE, so that scripts find the others where they were.
pub fn columns(kind: Kind, is_wide: bool) -> Vec<Column> {
    let origin: [Column; 3] = [
        ("DISPLAY NAME", |r| {
            Some(label(r, labels::DISPLAY_NAME))
                .filter(|name| r["name"] != **name)
                .unwrap_or_default()
        }),
        ("NAMESPACE", |r| label(r, labels::NAMESPACE)),
        ("ZONE", |r| label(r, labels::ZONE)),
    ];
    let is_service = matches!(
        kind,
        Kind::MeshService | Kind::MeshExternalService | Kind::MeshMultiZoneService
    );
    let mut all: Vec<Column> = Vec::new();
    if kind.is_target_ref_policy() {
        all.push(("TARGET", |r| target(&r["spec"]["targetRef"])));
        all.push(("TO", |r| targets(&r["spec"]["to"])));
        all.push(("FROM", |r| targets(&r["spec"]["from"])));
        all.push(("RULES", |r| {
            r["spec"]["rules"]
                .as_array()
                .map(|rules| rules.len().to_string())
                .unwrap_or_default()
        }));
        all.push(("SHADOW", |r| {
            if label(r, "kuma.io/effect") == "shadow" {
                "yes".to_owned()
            } else {
                String::new()
            }
        }));
    } else if is_service {
        all.push(("PORTS", ports));
        all.push(("CONNECTED", |r| {
            let proxies = r["status"].get("dataplaneProxies");
            proxies
                .map(|count| {
                    format!(
                        "{}/{}",
                        count["connected"].as_u64().unwrap_or(0),
                        count["total"].as_u64().unwrap_or(0)
                    )
                })
                .unwrap_or_default()
        }));
        all.push(("HOST NAMES", |r| {
            listed(items(&r["status"]["addresses"]).map(|address| plain(&address["hostname"])))
        }));
    } else if kind == Kind::Zone {
        all.push(("STATUS", |r| text(r, "/connection/status").to_owned()));
        all.push(("VERSION", |r| text(r, "/connection/version").to_owned()));
    }
    if is_wide || is_service {
        all.extend(origin);
    }
    if is_wide {
        all.push(("VIRTUAL IP", |r| {
            listed(
                items(&r["status"]["vips"])
                    .chain([&r["status"]["vip"]])
                    .map(|vip| plain(&vip["ip"])),
            )
        }));
        all.push(("SOURCES", |r| selected_services(&r["sources"])));
        all.push(("DESTINATIONS", |r| selected_services(&r["destinations"])));
        all.push(("SELECTORS", |r| selected_services(&r["selectors"])));
        all.push(("ORIGIN", |r| label(r, "kuma.io/origin")));
    }
    all
}

//! The cells that summarize a resource, beyond the columns of kumactl.

use super::summary::{PolicyItem, Port, Summary, TagSelector, TargetRef};
use ikada_model::{Kind, Labels, labels};

/// A cell lists this many items, and counts the others.
const LISTED: usize = 3;

/// The title of a column, and its cell for a resource.
pub type Column = (&'static str, fn(&Summary) -> String);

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

/// Formats labels or tags as `name=value`, joined by the separator.
pub fn pairs(map: &Labels, separator: &str) -> String {
    map.iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect::<Vec<_>>()
        .join(separator)
}

/// `Kind`, `Kind/name` or `Kind(a=b)`. A policy without a targetRef is for the mesh.
fn target(reference: &TargetRef) -> String {
    let mut out = reference.kind.as_deref().unwrap_or("Mesh").to_owned();
    for (separator, part) in [
        ('/', &reference.name),
        ('.', &reference.namespace),
        (':', &reference.section_name),
    ] {
        out.extend(part.as_ref().map(|part| format!("{separator}{part}")));
    }
    for map in [&reference.labels, &reference.tags] {
        if !map.is_empty() {
            out += &format!("({})", pairs(map, ","));
        }
    }
    out
}

/// The targets of `to` or `from`, each with its action if it has one.
fn targets(items: &[PolicyItem]) -> String {
    listed(items.iter().map(|item| match &item.default.action {
        Some(action) => format!("{}={action}", target(&item.target_ref)),
        None => target(&item.target_ref),
    }))
}

fn ports(service: &Summary) -> String {
    let cell = |port: &Port| {
        let protocol = port.app_protocol.as_deref().or(port.protocol.as_deref());
        format!("{}/{}", port.port, protocol.unwrap_or("tcp"))
    };
    let spec = &service.spec;
    listed(spec.ports.iter().chain(&spec.r#match).map(cell))
}

fn selected_services(selectors: &[TagSelector]) -> String {
    listed(
        selectors
            .iter()
            .filter_map(|selector| selector.r#match.get(labels::TAG_SERVICE).cloned()),
    )
}

/// The columns that follow AGE, so that scripts find the others where they were.
pub fn columns(kind: Kind, is_wide: bool) -> Vec<Column> {
    let origin: [Column; 3] = [
        ("DISPLAY NAME", |r| {
            Some(r.label(labels::DISPLAY_NAME))
                .filter(|name| r.name != *name)
                .unwrap_or_default()
        }),
        ("NAMESPACE", |r| r.label(labels::NAMESPACE)),
        ("ZONE", |r| r.label(labels::ZONE)),
    ];
    let is_service = matches!(
        kind,
        Kind::MeshService | Kind::MeshExternalService | Kind::MeshMultiZoneService
    );
    let mut all: Vec<Column> = Vec::new();
    if kind.is_target_ref_policy() {
        all.push(("TARGET", |r| target(&r.spec.target_ref)));
        all.push(("TO", |r| targets(&r.spec.to)));
        all.push(("FROM", |r| targets(&r.spec.from)));
        all.push(("RULES", |r| {
            r.spec
                .rules
                .as_ref()
                .map(|rules| rules.len().to_string())
                .unwrap_or_default()
        }));
        all.push(("SHADOW", |r| {
            if r.label("kuma.io/effect") == "shadow" {
                "yes".to_owned()
            } else {
                String::new()
            }
        }));
    } else if is_service {
        all.push(("PORTS", ports));
        all.push(("CONNECTED", |r| {
            // A zone does not count the proxies of another zone's service.
            let is_remote = r.label(labels::ORIGIN) == "global";
            let proxies = r.status.dataplane_proxies.as_ref().filter(|_| !is_remote);
            proxies
                .map(|count| format!("{}/{}", count.connected, count.total))
                .unwrap_or_default()
        }));
        all.push(("HOST NAMES", |r| {
            listed(
                r.status
                    .addresses
                    .iter()
                    .map(|address| address.hostname.clone()),
            )
        }));
    } else if kind == Kind::Zone {
        all.push(("STATUS", |r| r.connection.status.to_owned()));
        all.push(("VERSION", |r| r.connection.version.clone()));
    }
    if is_wide || is_service {
        all.extend(origin);
    }
    if is_wide {
        all.push(("VIRTUAL IP", |r| {
            listed(
                r.status
                    .vips
                    .iter()
                    .chain([&r.status.vip])
                    .map(|vip| vip.ip.clone()),
            )
        }));
        all.push(("SOURCES", |r| selected_services(&r.sources)));
        all.push(("DESTINATIONS", |r| selected_services(&r.destinations)));
        all.push(("SELECTORS", |r| selected_services(&r.selectors)));
        all.push(("ORIGIN", |r| r.label("kuma.io/origin")));
    }
    all
}

//! The columns that `get` prints for each kind. Those up to AGE are kumactl's.

use super::details;
use crate::base::table;
use ikada_model::Kind;
use serde_json::Value;
use time::OffsetDateTime;

/// The string at a JSON pointer, or an empty one.
pub fn text<'v>(value: &'v Value, pointer: &str) -> &'v str {
    value.pointer(pointer).and_then(Value::as_str).unwrap_or("")
}

/// `k=v1,v2 k2=v` of all inbounds, or of the gateway.
fn tags_of(networking: &Value) -> String {
    use std::collections::{BTreeMap, BTreeSet};
    let mut all: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    let inbounds = networking["inbound"]
        .as_array()
        .into_iter()
        .flatten()
        .map(|i| &i["tags"]);
    for tags in inbounds
        .chain([&networking["gateway"]["tags"]])
        .filter_map(Value::as_object)
    {
        for (tag, value) in tags {
            all.entry(tag)
                .or_default()
                .insert(value.as_str().unwrap_or(""));
        }
    }
    let one = |(tag, values): (&str, BTreeSet<&str>)| {
        format!("{tag}={}", values.into_iter().collect::<Vec<_>>().join(","))
    };
    all.into_iter().map(one).collect::<Vec<_>>().join(" ")
}

fn on_off(value: &Value) -> String {
    if value.as_bool() == Some(true) {
        "on".to_owned()
    } else {
        "off".to_owned()
    }
}

fn mtls(mesh: &Value) -> String {
    let enabled = text(mesh, "/mtls/enabledBackend");
    let backends = mesh["mtls"]["backends"].as_array();
    let backend = backends
        .into_iter()
        .flatten()
        .find(|b| !enabled.is_empty() && b["name"] == enabled);
    backend.map_or_else(
        || "off".to_owned(),
        |b| format!("{}/{enabled}", text(b, "/type")),
    )
}

/// Which columns follow AGE.
#[derive(Clone, Copy, Default)]
pub struct Layout {
    pub is_wide: bool,
    pub has_labels: bool,
    /// A column stays although no row has a value, because more rows will follow.
    pub keeps_empty: bool,
}

/// The table of a kind.
pub fn resources_table(kind: Kind, items: &[Value], layout: Layout, now: OffsetDateTime) -> String {
    type Cell = fn(&Value) -> String;
    let plain: Vec<(&str, Cell)> = match kind {
        Kind::Mesh => vec![
            ("NAME", |r| text(r, "/name").to_owned()),
            ("mTLS", mtls),
            ("LOCALITY", |r| {
                on_off(&r["routing"]["localityAwareLoadBalancing"])
            }),
            ("ZONEEGRESS", |r| on_off(&r["routing"]["zoneEgress"])),
        ],
        Kind::Dataplane => vec![
            ("MESH", |r| text(r, "/mesh").to_owned()),
            ("NAME", |r| text(r, "/name").to_owned()),
            ("TAGS", |r| tags_of(&r["networking"])),
            ("ADDRESS", |r| {
                match text(r, "/networking/advertisedAddress") {
                    "" => text(r, "/networking/address").to_owned(),
                    advertised => advertised.to_owned(),
                }
            }),
        ],
        Kind::ExternalService => vec![
            ("MESH", |r| text(r, "/mesh").to_owned()),
            ("NAME", |r| text(r, "/name").to_owned()),
            ("TAGS", |r| {
                let tags = r["tags"].as_object().into_iter().flatten();
                tags.map(|(k, v)| format!("{k}={}", v.as_str().unwrap_or("")))
                    .collect::<Vec<_>>()
                    .join(" ")
            }),
            ("ADDRESS", |r| text(r, "/networking/address").to_owned()),
        ],
        k if k.is_mesh_scoped() => vec![
            ("MESH", |r| text(r, "/mesh").to_owned()),
            ("NAME", |r| text(r, "/name").to_owned()),
        ],
        _ => vec![("NAME", |r| text(r, "/name").to_owned())],
    };
    let mut more = details::columns(kind, layout.is_wide);
    more.retain(|(_, cell)| {
        (layout.keeps_empty && kind != Kind::Zone) || items.iter().any(|r| !cell(r).is_empty())
    });
    if layout.has_labels {
        more.push(("LABELS", |r| details::pairs(&r["labels"])));
    }
    let header: Vec<&str> = plain
        .iter()
        .map(|(title, _)| *title)
        .chain(["AGE"])
        .chain(more.iter().map(|(title, _)| *title))
        .collect();
    let row = |r: &Value| {
        let more = more.iter().map(|(_, cell)| {
            Some(cell(r))
                .filter(|text| !text.is_empty())
                .unwrap_or_else(|| "-".to_owned())
        });
        plain
            .iter()
            .map(|(_, cell)| cell(r))
            .chain([table::age(r["modificationTime"].as_str(), now)])
            .chain(more)
            .collect()
    };
    let rows: Vec<Vec<String>> = items.iter().map(row).collect();
    table::render(&header, &rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn tables_have_kumactls_columns() {
        let resources_table =
            |kind, items: &[Value], now| resources_table(kind, items, Layout::default(), now);
        let now = OffsetDateTime::UNIX_EPOCH;
        let zero = "0001-01-01T00:00:00Z";
        let mesh = json!({
            "type": "Mesh",
            "name": "mesh-1",
            "modificationTime": zero,
            "mtls": {"enabledBackend": "b", "backends": [{"name": "b", "type": "builtin"}]},
            "routing": {"zoneEgress": true},
        });
        let expected = "NAME     mTLS        LOCALITY   ZONEEGRESS   AGE\nmesh-1   builtin/b   \
                        off        on           292y\n";
        assert_eq!(
            resources_table(
                Kind::Mesh,
                &[mesh],
                OffsetDateTime::from_unix_timestamp(1_800_000_000).unwrap()
            ),
            expected
        );
        let dp = json!({
            "mesh": "default",
            "name": "dp",
            "networking": {
                "address": "1.1.1.1",
                "advertisedAddress": "2.2.2.2",
                "inbound": [
                    {"tags": {"kuma.io/service": "b", "v": "1"}},
                    {"tags": {"kuma.io/service": "a", "v": "1"}},
                ],
            },
        });
        let expected = "MESH      NAME   TAGS                      ADDRESS   AGE\ndefault   dp     \
             kuma.io/service=a,b v=1   2.2.2.2   never\n";
        assert_eq!(resources_table(Kind::Dataplane, &[dp], now), expected);
        assert_eq!(
            resources_table(Kind::MeshRetry, &[], now),
            "MESH   NAME   AGE\n"
        );
        assert_eq!(
            resources_table(Kind::Zone, &[json!({"name": "z"})], now),
            "NAME   AGE\nz      never\n"
        );
    }
}

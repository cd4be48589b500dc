//! The columns that `get` prints for each kind. Those up to AGE are kumactl's.

use super::{
    details,
    summary::{Networking, Summary},
};
use crate::base::table;
use ikada_model::Kind;
use time::OffsetDateTime;

/// `k=v1,v2 k2=v` of all inbounds, or of the gateway.
fn tags_of(networking: &Networking) -> String {
    let tagged = networking.inbound.iter().chain([&networking.gateway]);
    table::merged_tags(tagged.map(|it| &it.tags))
}

fn on_off(is_on: bool) -> String {
    if is_on { "on" } else { "off" }.to_owned()
}

fn mtls(mesh: &Summary) -> String {
    let enabled = &mesh.mtls.enabled_backend;
    let backend = mesh
        .mtls
        .backends
        .iter()
        .find(|b| !enabled.is_empty() && b.name == *enabled);
    backend.map_or_else(|| "off".to_owned(), |b| format!("{}/{enabled}", b.r#type))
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
pub fn resources_table(
    kind: Kind,
    items: &[Summary],
    layout: Layout,
    now: OffsetDateTime,
) -> String {
    let plain: Vec<details::Column> = match kind {
        Kind::Mesh => vec![
            ("NAME", |r| r.name.clone()),
            ("mTLS", mtls),
            ("LOCALITY", |r| {
                on_off(r.routing.locality_aware_load_balancing)
            }),
            ("ZONEEGRESS", |r| on_off(r.routing.zone_egress)),
        ],
        Kind::Dataplane => vec![
            ("MESH", |r| r.mesh.clone()),
            ("NAME", |r| r.name.clone()),
            ("TAGS", |r| tags_of(&r.networking)),
            ("ADDRESS", |r| {
                match r.networking.advertised_address.as_str() {
                    "" => r.networking.address.clone(),
                    advertised => advertised.to_owned(),
                }
            }),
        ],
        Kind::ExternalService => vec![
            ("MESH", |r| r.mesh.clone()),
            ("NAME", |r| r.name.clone()),
            ("TAGS", |r| details::pairs(&r.tags, " ")),
            ("ADDRESS", |r| r.networking.address.clone()),
        ],
        k if k.is_mesh_scoped() => vec![("MESH", |r| r.mesh.clone()), ("NAME", |r| r.name.clone())],
        _ => vec![("NAME", |r| r.name.clone())],
    };
    let mut more = details::columns(kind, layout.is_wide);
    more.retain(|(_, cell)| {
        (layout.keeps_empty && kind != Kind::Zone) || items.iter().any(|r| !cell(r).is_empty())
    });
    if layout.has_labels {
        more.push(("LABELS", |r| details::pairs(&r.labels, ",")));
    }
    let header: Vec<&str> = plain
        .iter()
        .map(|(title, _)| *title)
        .chain(["AGE"])
        .chain(more.iter().map(|(title, _)| *title))
        .collect();
    let row = |r: &Summary| {
        let more = more.iter().map(|(_, cell)| table::or_dash(&cell(r)));
        plain
            .iter()
            .map(|(_, cell)| cell(r))
            .chain([table::age(r.modification_time.as_deref(), now)])
            .chain(more)
            .collect()
    };
    let rows: Vec<Vec<String>> = items.iter().map(row).collect();
    table::render(&header, &rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::lenient;
    use serde_json::{Value, json};

    #[test]
    fn tables_have_kumactls_columns() {
        let resources_table = |kind, items: &[Value], now| {
            let items: Vec<Summary> = items.iter().map(lenient::read).collect();
            resources_table(kind, &items, Layout::default(), now)
        };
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

//! The setting `defaults.resources`, which names the first resources of a cluster.

use crate::{load::Values, shared::AUDIT_BACKENDS};
use anyhow::{Context, Result, bail, ensure};
use ikada_model::{
    JsonExt, Key, Kind, Resource, decode,
    mesh::installed::{self, MESH},
};
use serde_json::Value;
use std::collections::BTreeSet;

pub(crate) const KEY: &str = "defaults.resources";
const CERTIFICATE_LIFETIME: &str = "defaults.certificateLifetime";

fn resource(item: &Value) -> Result<Resource> {
    let kind = match Kind::by_name(item["type"].text()) {
        Some(
            kind @ (Kind::Mesh
            | Kind::MeshTrafficPermission
            | Kind::AccessAudit
            | Kind::HostnameGenerator),
        ) => kind,
        _ => {
            bail!("its type must be Mesh, MeshTrafficPermission, AccessAudit or HostnameGenerator")
        }
    };
    let decoded = decode::decode(kind, item)?;
    let name = &decoded.name;
    let mesh = decoded.mesh.as_deref().unwrap_or_default();

    ensure!(!name.is_empty(), "it has no name");
    match kind {
        Kind::Mesh => ensure!(name == MESH, "its name must be {MESH}"),
        Kind::MeshTrafficPermission => ensure!(mesh == MESH, "its mesh must be {MESH}"),
        _ => {}
    }

    Ok(Resource::new(Key::new(kind, mesh, name), decoded.spec).with_labels(decoded.labels))
}

/// The installed resources other than the Mesh.
fn installed_items(v: &Values) -> Vec<Value> {
    let mut items = vec![installed::permission()];
    if !v.is_set(AUDIT_BACKENDS) || !v.items(AUDIT_BACKENDS).is_empty() {
        items.push(installed::audit());
    }
    if v.text("mode") == "global" {
        items.extend(installed::hostname_generators());
    }
    items
}

fn installed_mesh(v: &Values) -> Result<Resource> {
    let mesh = match v.optional(CERTIFICATE_LIFETIME) {
        Some(lifetime) => installed::mesh_with_certificates_of(&lifetime),
        None => installed::mesh(),
    };
    resource(&mesh).context(CERTIFICATE_LIFETIME)
}

/// The result always has a Mesh, so only one that is listed can be without mTLS.
pub(crate) fn read(v: &Values) -> Result<Vec<Resource>> {
    let items = if v.is_set(KEY) {
        v.items(KEY).to_vec()
    } else {
        installed_items(v)
    };

    let mut keys = BTreeSet::new();
    let mut all = Vec::new();
    for (i, item) in items.iter().enumerate() {
        let place = || format!("{KEY}[{i}]{}", v.origin(KEY));
        let next = resource(item).with_context(place)?;
        ensure!(
            keys.insert(next.key.clone()),
            "{}: it is listed twice",
            place()
        );
        all.push(next);
    }

    if all.iter().all(|resource| resource.kind() != Kind::Mesh) {
        all.push(installed_mesh(v)?);
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn resources(mode: &str, variables: &[(&str, &str)]) -> Vec<Resource> {
        let variables = variables
            .iter()
            .map(|(name, value)| (format!("IKADA_DEFAULTS_{name}"), (*value).to_owned()))
            .chain([("IKADA_MODE".to_owned(), mode.to_owned())]);
        read(&Values::load(None, variables).unwrap()).unwrap()
    }

    #[test]
    fn without_the_setting_a_cluster_gets_the_installed_resources() {
        let of_zone = resources("zone", &[]);
        let of_global = resources("global", &[]);

        let names: Vec<_> = of_zone.iter().map(Resource::name).collect();
        assert_eq!(names, ["allow-mesh", "all", "default"]);
        assert_eq!(of_zone[2].spec.parsed(), installed::mesh_spec());
        let is_generator = |it: &&Resource| it.kind() == Kind::HostnameGenerator;
        assert_eq!(of_global.iter().filter(is_generator).count(), 3);
    }

    #[test]
    fn only_a_listed_mesh_is_without_mtls_and_a_list_gets_no_permission() {
        for (list, spec) in [
            (r#"[{"type": "Mesh", "name": "default"}]"#, json!({})),
            ("[]", installed::mesh_spec()),
            ("", installed::mesh_spec()),
        ] {
            let all = resources("global", &[("RESOURCES", list)]);

            assert_eq!(all.len(), 1, "{list}");
            assert_eq!(all[0].spec.parsed(), spec, "{list}");
        }
    }

    #[test]
    fn a_longer_lifetime_is_in_the_mesh_which_still_counts_as_installed() {
        let all = resources("global", &[("CERTIFICATE_LIFETIME", "120h")]);

        let spec = all.last().unwrap().spec.parsed();
        assert_eq!(
            spec["mtls"]["backends"][0]["dpCert"]["rotation"]["expiration"],
            "120h"
        );
        assert!(installed::is_mesh_spec(&spec));
    }

    #[test]
    fn a_resource_that_could_not_be_created_is_rejected() {
        for (item, error) in [
            (json!("Mesh"), "its type must be"),
            (json!({"type": "Secret", "name": "a"}), "its type must be"),
            (json!({"type": "Mesh", "name": "other"}), "must be default"),
        ] {
            let found = format!("{:#}", resource(&item).unwrap_err());
            assert!(found.contains(error), "{item}: {found}");
        }
    }
}

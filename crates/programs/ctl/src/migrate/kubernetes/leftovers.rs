//! Deletes what Kuma wrote while it ran. Helm does not know these objects, and Ikada no longer
//! reads them.

use super::{
    cluster::{Cluster, Data},
    resources,
};
use anyhow::Result;
use ikada_k8s_resources::{GROUP, SECRET_TYPE};
use ikada_model::{Labels, labels::ORIGIN};
use serde::Deserialize;
use serde_json::Value;

const KUMAS_MANAGER: &str = "kuma-cp";
const OF_CAS: [&str; 3] = [".ca-builtin-", "-root-ca", "-private-key"];

#[derive(Default, Deserialize)]
struct ManagedObject {
    kind: String,
    metadata: ManagedMetadata,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ManagedMetadata {
    name: String,
    labels: Labels,
    managed_fields: Vec<FieldManager>,
}

#[derive(Default, Deserialize)]
struct FieldManager {
    manager: String,
}

fn mentions(spec: &Value, name: &str) -> bool {
    match spec {
        Value::Array(items) => items.iter().any(|item| mentions(item, name)),
        Value::Object(fields) => fields.values().any(|field| mentions(field, name)),
        other => other == name,
    }
}

impl ManagedObject {
    /// An object stays if anyone but Kuma has written to it, or if a resource refers to it.
    fn is_left_over(&self, resources: &[Value]) -> bool {
        let ManagedMetadata {
            name,
            labels,
            managed_fields,
        } = &self.metadata;
        if managed_fields.is_empty() || managed_fields.iter().any(|it| it.manager != KUMAS_MANAGER)
        {
            return false;
        }
        match self.kind.as_str() {
            "Lease" => name == "cp-leader-lease",
            "ConfigMap" => {
                matches!(name.as_str(), "cp-catalog" | "kuma-cluster-id")
                    || name.ends_with("-dns-vips")
            }
            // The copy of a listener's certificate and key. The names of a CA's Secrets begin with
            // that of its mesh or its MeshIdentity, which may have the same prefix.
            "Secret" => {
                name.starts_with("gapi-")
                    && !OF_CAS.iter().any(|part| name.contains(part))
                    && labels.get(ORIGIN).is_none_or(|origin| origin != "global")
                    && !resources.iter().any(|it| mentions(&it["spec"], name))
            }
            _ => false,
        }
    }
}

/// Returns their number.
async fn delete_insights(cluster: &Cluster, is_dry_run: bool) -> Result<usize> {
    let suffix = format!("insights.{GROUP}");
    let mut count = 0;
    for definition in cluster.list_all::<Data>("customresourcedefinitions")? {
        let kind = definition.metadata.name;
        if !kind.ends_with(&suffix) {
            continue;
        }

        if is_dry_run {
            count += cluster.list_all::<Data>(&kind)?.len();
        } else {
            let arguments = [
                "delete",
                &kind,
                "--all",
                "--all-namespaces",
                // This unsets the system namespace, to which kubectl would restrict the deletion.
                "--namespace=",
                "--wait=false",
                "--output=name",
            ];
            let printed = cluster.run(&arguments).await?;
            count += printed.lines().filter(|line| line.contains('/')).count();
        }
    }
    Ok(count)
}

/// Returns what it has deleted, or in a dry run what it would delete.
pub async fn delete(cluster: &Cluster, is_dry_run: bool) -> Result<Vec<String>> {
    const WITH_MANAGERS: &str = "--show-managed-fields";
    let of_meshes = format!("--field-selector=type={SECRET_TYPE}");
    let mut objects: Vec<ManagedObject> = cluster.list(&["configmaps,leases", WITH_MANAGERS])?;
    objects.append(&mut cluster.list(&["secrets", &of_meshes, WITH_MANAGERS])?);
    let resources = resources::read(cluster)?;

    let mut deleted = Vec::new();
    for ManagedObject { kind, metadata } in objects.iter().filter(|it| it.is_left_over(&resources))
    {
        if !is_dry_run {
            cluster
                .run(&["delete", kind, &metadata.name, "--ignore-not-found"])
                .await?;
        }
        deleted.push(format!("{kind} {}", metadata.name));
    }

    let insights = delete_insights(cluster, is_dry_run).await?;
    if insights > 0 {
        deleted.push(format!("Insights: {insights}"));
    }
    Ok(deleted)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::lenient;
    use serde_json::json;

    #[test]
    fn only_what_kuma_alone_wrote_and_nothing_uses_is_left_over() {
        let gateway = [json!({"spec": {"certificates": [{"secret": "gapi-shop-used"}]}})];
        for (kind, name, manager, expected) in [
            ("ConfigMap", "kuma-default-dns-vips", "kuma-cp", true),
            ("ConfigMap", "my-dns-vips", "kubectl", false),
            ("Secret", "gapi-shop-old", "kuma-cp", true),
            ("Secret", "gapi-shop-old", "ikada", false),
            ("Secret", "gapi-shop-used", "kuma-cp", false),
            ("Secret", "default.ca-builtin-key-ca", "kuma-cp", false),
            ("Secret", "gapi-mesh.ca-builtin-key-ca", "kuma-cp", false),
        ] {
            let metadata = json!({"name": name, "managedFields": [{"manager": manager}]});
            let object: ManagedObject = lenient::read(&json!({"kind": kind, "metadata": metadata}));

            assert_eq!(
                object.is_left_over(&gateway),
                expected,
                "{name} of {manager}"
            );
        }
    }
}

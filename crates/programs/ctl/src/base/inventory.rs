//! Reads all resources of a kind from Ikada or Kuma.

use crate::base::{
    client::{Client, collection, encode},
    fields::meta,
    pages::all_items,
};
use anyhow::{Context, Result, bail, ensure};
use ikada_model::{Kind, spelling::suggestion};
use reqwest::StatusCode;
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;

/// The most items of one page.
const PAGE: u64 = 1000;
/// How often a list is read before it counts as incomplete.
const PASSES: usize = 5;

#[derive(Deserialize)]
struct Total {
    total: u64,
}

/// The length of the list at a path, or `None` if the control plane does not have that path.
pub async fn count(client: &Client, path: &str) -> Result<Option<u64>> {
    let answer = client.get(&format!("{path}?size=1")).await?;
    if answer.status == StatusCode::NOT_FOUND && !answer.is_absent() {
        return Ok(None);
    }
    Ok(Some(
        serde_json::from_str::<Total>(&answer.ok()?.body)
            .context("the answer is not a list: is this the address of a control plane's API?")?
            .total,
    ))
}

/// The resources of a kind in one mesh, by name. `None` if the control plane does not know the
/// kind.
///
/// Pages are counted by offset, so a deletion between two pages hides another resource. A list of
/// several pages is therefore read at least twice.
pub async fn list(client: &Client, kind: Kind, mesh: &str) -> Result<Option<Vec<Value>>> {
    let other_path = kind
        .descriptor()
        .alt_path
        .filter(|_| !kind.is_mesh_scoped())
        .map(|path| format!("/{}", encode(path)));
    for path in [collection(kind, mesh)].into_iter().chain(other_path) {
        let failed = || format!("cannot read {}{path}", client.address());
        match count(client, &path).await.with_context(failed)? {
            None => {}
            Some(0) => return Ok(Some(Vec::new())),
            Some(_) => return pages(client, &path).await.with_context(failed).map(Some),
        }
    }
    Ok(None)
}

async fn pages(client: &Client, path: &str) -> Result<Vec<Value>> {
    let mut all = BTreeMap::new();
    for pass in 1..=PASSES {
        let (total, items) = all_items(client, path).await?;
        let is_one_page = items.len() as u64 <= PAGE && total < PAGE;
        for item in items {
            let item: Value = serde_json::from_str(item.get())?;
            let name = meta(&item).name;
            ensure!(!name.is_empty(), "a resource has no name");
            all.insert(name, item);
        }
        if all.len() as u64 >= total && (is_one_page || pass > 1) {
            return Ok(all.into_values().collect());
        }
    }
    bail!("the list announces more resources than its pages hold")
}

/// The names of all meshes.
pub async fn meshes(client: &Client) -> Result<Vec<String>> {
    let all = list(client, Kind::Mesh, "").await?.with_context(|| {
        format!(
            "{} has no meshes: is this the address of a control plane's API?",
            client.address()
        )
    })?;
    Ok(all.iter().map(|mesh| meta(mesh).name).collect())
}

/// The mesh that `--mesh` names, which has to exist, or else all meshes.
pub async fn chosen_meshes(client: &Client, only: Option<&String>) -> Result<Vec<String>> {
    let all = meshes(client).await?;
    match only {
        Some(mesh) if all.contains(mesh) => Ok(vec![mesh.clone()]),
        Some(mesh) => bail!("there is no mesh {mesh:?}{}", suggestion(mesh, &all)),
        None => Ok(all),
    }
}

/// The resources of a kind in these meshes, or all of a kind outside of meshes. `None` if the
/// control plane does not know the kind.
pub async fn of_kind(client: &Client, kind: Kind, meshes: &[String]) -> Result<Option<Vec<Value>>> {
    if !kind.is_mesh_scoped() {
        return list(client, kind, "").await;
    }
    let mut all = Vec::new();
    for mesh in meshes {
        let Some(items) = list(client, kind, mesh).await? else {
            return Ok(None);
        };
        all.extend(items);
    }
    Ok(Some(all))
}

/// Sorts kinds so that each comes after those that it needs. Services precede Dataplanes, for which
/// they would otherwise be generated, and a MeshTrust precedes the identity that would generate it.
pub fn write_order(kind: Kind) -> u8 {
    match kind {
        Kind::Mesh | Kind::Zone => 0,
        Kind::Secret | Kind::GlobalSecret => 1,
        Kind::MeshTrust | Kind::HostnameGenerator => 2,
        Kind::MeshService | Kind::MeshExternalService | Kind::MeshMultiZoneService => 3,
        Kind::Dataplane | Kind::ZoneIngress | Kind::ZoneEgress => 4,
        Kind::DataplaneInsight => 5,
        _ => 6,
    }
}

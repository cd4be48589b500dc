//! Reads all resources of a kind from Ikada or Kuma.

use crate::base::{
    client::{Client, collection, encode},
    pages::{PAGE, page_path},
    progress::Step,
};
use anyhow::{Context, Result, bail, ensure};
use ikada_model::{Kind, spelling::suggestion};
use reqwest::StatusCode;
use serde::Deserialize;
use serde_json::{Value, value::RawValue};
use std::collections::BTreeMap;

/// How many items of a page are read again with the next one.
const OVERLAP: usize = 20;
/// How often a page may lack all of those.
const MAX_STEPS_BACK: usize = 20;

/// An item of a list. It stays text, because the trees of a whole list take ten times the memory.
pub struct ListedResource {
    /// It is empty outside of meshes.
    pub mesh: String,
    pub name: String,
    pub text: Box<RawValue>,
}

#[derive(Deserialize)]
struct Identity {
    mesh: Option<String>,
    name: Option<String>,
}

impl ListedResource {
    pub fn new(text: Box<RawValue>) -> Result<ListedResource> {
        let Identity { mesh, name } = serde_json::from_str(text.get())?;
        let name = name.filter(|name| !name.is_empty());
        Ok(ListedResource {
            mesh: mesh.unwrap_or_default(),
            name: name.context("a resource has no name")?,
            text,
        })
    }

    pub fn parse(&self) -> Result<Value> {
        serde_json::from_str(self.text.get())
            .with_context(|| format!("cannot read the resource {:?}", self.name))
    }
}

/// Unlike a page that is only printed, it must have the length of the list.
#[derive(Deserialize)]
struct CountedPage {
    total: u64,
    items: Option<Vec<Box<RawValue>>>,
}

impl CountedPage {
    /// `None` if the control plane does not have the path.
    async fn read(client: &Client, path: &str) -> Result<Option<CountedPage>> {
        let answer = client.get(path).await?;
        if answer.status == StatusCode::NOT_FOUND && !answer.is_absent() {
            return Ok(None);
        }
        serde_json::from_str(&answer.ok()?.body)
            .map(Some)
            .context("the answer is not a list: is this the address of a control plane's API?")
    }
}

/// The length of the list at a path, or `None` if the control plane does not have that path.
pub async fn count(client: &Client, path: &str) -> Result<Option<u64>> {
    let page = CountedPage::read(client, &page_path(path, Some(1), None)).await?;
    Ok(page.map(|page| page.total))
}

/// The resources of a kind in one mesh, by name. `None` if the control plane does not know the
/// kind.
pub async fn list(client: &Client, kind: Kind, mesh: &str) -> Result<Option<Vec<ListedResource>>> {
    let other_path = kind
        .descriptor()
        .alt_path
        .filter(|_| !kind.is_mesh_scoped())
        .map(|path| format!("/{}", encode(path)));
    for path in [collection(kind, mesh)].into_iter().chain(other_path) {
        let failed = || format!("cannot read {}{path}", client.address());
        if let Some(all) = list_at(client, &path).await.with_context(failed)? {
            return Ok(Some(all));
        }
    }
    Ok(None)
}

/// The list at a path, by name. `None` if the control plane does not have that path.
pub async fn list_at(client: &Client, path: &str) -> Result<Option<Vec<ListedResource>>> {
    let step = Step::listing(path);
    gather(async |offset: usize| {
        let path = page_path(path, Some(PAGE), Some(&offset.to_string()));
        let page = CountedPage::read(client, &path).await?;
        if let Some(page) = &page {
            step.set(offset, page.total as usize);
        }
        Ok(page)
    })
    .await
}

/// Pages are counted by offset, so a deletion between two of them would hide another resource.
/// Each page must therefore overlap with what was read already.
async fn gather(
    mut page_at: impl AsyncFnMut(usize) -> Result<Option<CountedPage>>,
) -> Result<Option<Vec<ListedResource>>> {
    let mut all = BTreeMap::new();
    let mut offset = 0;
    let mut steps_back = 0;
    let mut last_start = None;
    while let Some(CountedPage { total, items }) = page_at(offset).await? {
        let found = items.into_iter().flatten().map(ListedResource::new);
        let found = found.collect::<Result<Vec<_>>>()?;
        if offset > 0 && !found.iter().any(|it| all.contains_key(&it.name)) {
            steps_back += 1;
            ensure!(
                steps_back <= MAX_STEPS_BACK,
                "the list changes too quickly to be read: try again later"
            );
            offset = offset.saturating_sub(PAGE as usize - OVERLAP);
            last_start = None;
            continue;
        }

        let count = found.len();
        let start = found.first().map(|it| it.name.clone());
        let is_last = (offset + count) as u64 >= total;
        let is_repeated = offset > 0 && start == last_start;
        ensure!(
            !is_repeated && (is_last || count > 1),
            "the list announces more resources than its pages hold"
        );
        all.extend(found.into_iter().map(|it| (it.name.clone(), it)));
        if is_last {
            return Ok(Some(all.into_values().collect()));
        }

        last_start = start;
        offset += count - OVERLAP.min(count / 2);
    }

    ensure!(all.is_empty(), "a later page of the list was not found");
    Ok(None)
}

/// The names of all meshes.
pub async fn meshes(client: &Client) -> Result<Vec<String>> {
    let all = list(client, Kind::Mesh, "").await?.with_context(|| {
        format!(
            "{} has no meshes: is this the address of a control plane's API?",
            client.address()
        )
    })?;
    Ok(all.into_iter().map(|mesh| mesh.name).collect())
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
pub async fn of_kind(
    client: &Client,
    kind: Kind,
    meshes: &[String],
) -> Result<Option<Vec<ListedResource>>> {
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

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{RngExt, SeedableRng, rngs::StdRng};
    use serde_json::{json, value::to_raw_value};
    use std::collections::BTreeSet;

    fn page(stored: &BTreeSet<String>, offset: usize) -> CountedPage {
        let names = stored.iter().skip(offset).take(PAGE as usize);
        let items = names.map(|name| to_raw_value(&json!({"name": name})).unwrap());
        CountedPage {
            total: stored.len() as u64,
            items: Some(items.collect()),
        }
    }

    fn even_names(count: usize) -> BTreeSet<String> {
        (0..count).map(|n| format!("{:05}", 2 * n)).collect()
    }

    #[tokio::test]
    async fn a_list_that_does_not_change_is_read_once() {
        for (count, pages) in [(0, 1), (1, 1), (1000, 1), (1001, 2), (2500, 3)] {
            let stored = even_names(count);
            let mut requests = 0;

            let listed = gather(async |offset| {
                requests += 1;
                Ok(Some(page(&stored, offset)))
            });
            let listed = listed.await.unwrap().unwrap();

            assert!(listed.iter().map(|it| &it.name).eq(&stored));
            assert_eq!(requests, pages);
        }
    }

    #[tokio::test]
    async fn no_write_between_two_pages_hides_another_resource() {
        let mut random = StdRng::seed_from_u64(ikada_testkit::seed());
        for most_deleted in [1, 30, 300] {
            let mut stored = even_names(3000);
            let mut lasting = stored.clone();

            let listed = gather(async |offset| {
                let answer = page(&stored, offset);
                for _ in 0..most_deleted {
                    let name = format!("{:05}", 2 * random.random_range(0..1000));
                    stored.remove(&name);
                    lasting.remove(&name);
                }
                stored.insert(format!("{:05}", 2 * random.random_range(0..3000) + 1));
                Ok(Some(answer))
            });
            let listed = listed.await.unwrap().unwrap();

            let names = BTreeSet::from_iter(listed.into_iter().map(|it| it.name));
            assert!(names.is_superset(&lasting));
        }
    }

    #[tokio::test]
    async fn a_list_that_lacks_what_it_announces_is_an_error() {
        let stored = even_names(1500);

        let ignores_offset = gather(async |_| Ok(Some(page(&stored, 0)))).await;
        let ends_early = gather(async |offset| {
            Ok(Some(CountedPage {
                total: 2000,
                ..page(&stored, offset)
            }))
        });

        for listed in [ignores_offset, ends_early.await] {
            let error = listed.err().unwrap().to_string();
            assert!(error.contains("announces more"), "{error}");
        }
    }
}

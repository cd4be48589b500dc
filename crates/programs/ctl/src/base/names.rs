//! Finds the resource that arguments name, or suggests another. A synced resource is found by the
//! name that it has in its zone, without its hash.

use crate::base::{
    client::{self, Answer, Client, collection, encode, item},
    fields::meta,
    output::first_names,
    pages::{all_items, page},
    selector::label_filter,
};
use anyhow::{Result, bail};
use ikada_api_types::inspection::ResourceMeta;
use ikada_model::{Kind, labels, spelling::suggestion};

/// The number of resources that a message suggests.
const SUGGESTIONS: usize = 10;

/// `NAME`, `ZONE/NAME` or `ZONE/NAMESPACE/NAME`. `NAME.NAMESPACE`, as a Kubernetes zone lists it,
/// can stand for the last two parts.
#[derive(Clone, Copy)]
struct QualifiedName<'a> {
    zone: Option<&'a str>,
    namespace: Option<&'a str>,
    name: &'a str,
}

fn label<'a>(resource: &'a ResourceMeta, label: &str) -> Option<&'a str> {
    resource
        .labels
        .get(label)
        .map(String::as_str)
        .filter(|value| !value.is_empty())
}

fn display_name(resource: &ResourceMeta) -> &str {
    label(resource, labels::DISPLAY_NAME).unwrap_or(&resource.name)
}

/// The name that selects a resource without its hash, if it has a zone.
fn full_name(resource: &ResourceMeta) -> String {
    match label(resource, labels::ZONE) {
        Some(zone) => [zone]
            .into_iter()
            .chain(label(resource, labels::NAMESPACE))
            .chain([display_name(resource)])
            .collect::<Vec<_>>()
            .join("/"),
        None => resource.name.clone(),
    }
}

/// Names that each select one of these resources.
fn choices(found: &[ResourceMeta]) -> String {
    let names: Vec<String> = found.iter().map(full_name).collect();
    let is_unique = |name: &String| names.iter().filter(|other| *other == name).count() == 1;
    let shown = names.iter().zip(found).map(|(name, resource)| {
        if is_unique(name) {
            name.as_str()
        } else {
            &resource.name
        }
    });
    first_names(shown, SUGGESTIONS)
}

impl<'a> QualifiedName<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let (zone, namespace, name) = match *text.split('/').collect::<Vec<_>>() {
            ref parts if parts.contains(&"") => return None,
            [name] => (None, None, name),
            [zone, name] => (Some(zone), None, name),
            [zone, namespace, name] => (Some(zone), Some(namespace), name),
            _ => return None,
        };
        Some(QualifiedName {
            zone,
            namespace,
            name,
        })
    }

    /// Reads the name as `NAME.NAMESPACE`.
    fn dotted(self) -> Option<Self> {
        let (name, namespace) = self
            .name
            .rsplit_once('.')
            .filter(|_| self.namespace.is_none())?;
        Some(QualifiedName {
            namespace: Some(namespace),
            name,
            ..self
        })
    }

    fn matches(self, resource: &ResourceMeta) -> bool {
        let has = |name, wanted: Option<&str>| wanted.is_none() || label(resource, name) == wanted;
        display_name(resource) == self.name
            && has(labels::ZONE, self.zone)
            && has(labels::NAMESPACE, self.namespace)
    }

    fn select(self, resources: Vec<ResourceMeta>) -> Vec<ResourceMeta> {
        let wanted = if resources.iter().any(|r| self.matches(r)) {
            self
        } else {
            self.dotted().unwrap_or(self)
        };
        resources
            .into_iter()
            .filter(|r| wanted.matches(r))
            .collect()
    }

    async fn search(self, client: &Client, kind: Kind, mesh: &str) -> Result<Vec<ResourceMeta>> {
        let zone = self
            .zone
            .map(|zone| format!("&{}", label_filter(labels::ZONE, zone)))
            .unwrap_or_default();
        let (_, items) = all_items(
            client,
            &format!(
                "{}?name={}{zone}",
                collection(kind, mesh),
                encode(self.dotted().unwrap_or(self).name)
            ),
        )
        .await?;
        Ok(self.select(
            items
                .iter()
                .map(|item| serde_json::from_str(item.get()).map(|item| meta(&item)))
                .collect::<Result<_, _>>()?,
        ))
    }
}

/// Reads `TYPE NAME` or `TYPE/NAME`.
pub fn subject<'a>(kind: &'a str, name: Option<&'a str>) -> Result<(Kind, Option<&'a str>)> {
    match (kind.split_once('/'), name) {
        (None, _) => Ok((client::kind(kind)?, name)),
        (Some((kind, name)), None) if !name.is_empty() => Ok((client::kind(kind)?, Some(name))),
        _ => bail!("name one resource, as TYPE NAME or as TYPE/NAME"),
    }
}

/// The end of a message that suggests a similar name among the first thousand of a list.
async fn similar(client: &Client, list: &str, name: &str) -> String {
    let items = page(client, list, Some(1000), None)
        .await
        .map(|page| page.items)
        .unwrap_or_default();
    let all: Vec<ResourceMeta> = items
        .iter()
        .filter_map(|item| {
            serde_json::from_str(item.get())
                .map(|item| meta(&item))
                .ok()
        })
        .collect();
    suggestion(name, all.iter().map(display_name))
}

/// Fails if the mesh does not exist, and suggests another.
pub async fn require_mesh(client: &Client, mesh: &str) -> Result<()> {
    if client.get(&item(Kind::Mesh, "", mesh)).await?.is_absent() {
        bail!(
            "there is no mesh {mesh:?}{}",
            similar(client, "/meshes", mesh).await
        );
    }
    Ok(())
}

/// Replaces the error of a call with that of [`require_mesh`], if the mesh was not found.
pub async fn in_mesh<T>(client: &Client, mesh: &str, result: Result<T>) -> Result<T> {
    if result
        .as_ref()
        .is_err_and(|e| e.to_string().starts_with("Failed to retrieve Mesh"))
    {
        require_mesh(client, mesh).await?;
    }
    result
}

/// The end of the message for a name that was not found. It names what was probably meant, and may
/// be empty.
pub async fn absence(client: &Client, kind: Kind, mesh: &str, name: &str) -> String {
    if kind.is_mesh_scoped()
        && let Err(e) = require_mesh(client, mesh).await
    {
        return format!(": {e}");
    }
    match hint(client, kind, mesh, name).await {
        // A list of secrets would transfer their content.
        synced if synced.is_empty() && !kind.descriptor().admin_only => {
            similar(client, &collection(kind, mesh), name).await
        }
        synced => synced,
    }
}

/// The path and the content of a resource.
pub async fn fetch(
    client: &Client,
    kind: Kind,
    mesh: &str,
    name: &str,
) -> Result<(String, Answer)> {
    let path = locate(client, kind, mesh, name).await?;
    let answer = client.get(&path).await?;
    if answer.is_absent() {
        let place = if kind.is_mesh_scoped() {
            format!(" in {mesh} mesh")
        } else {
            String::new()
        };
        bail!(
            "No resources found{place}{}",
            absence(client, kind, mesh, name).await
        );
    }
    Ok((path, answer.ok()?))
}

/// The path of one resource.
pub async fn locate(client: &Client, kind: Kind, mesh: &str, name: &str) -> Result<String> {
    if !name.contains('/') {
        return Ok(item(kind, mesh, name));
    }
    let Some(
        wanted @ QualifiedName {
            zone: Some(zone), ..
        },
    ) = QualifiedName::parse(name)
    else {
        bail!("{name:?} must be NAME, ZONE/NAME or ZONE/NAMESPACE/NAME");
    };
    match wanted.search(client, kind, mesh).await?.as_slice() {
        [one] => Ok(item(kind, mesh, &one.name)),
        [] => {
            let namespace = wanted
                .namespace
                .map(|namespace| format!(" in namespace {namespace:?}"))
                .unwrap_or_default();
            bail!(
                "there is no {kind} {:?}{namespace} of zone {zone:?}{}",
                wanted.name,
                hint(client, kind, mesh, wanted.name).await
            )
        }
        several => bail!(
            "zone {zone:?} has several of this name: take one of {}",
            choices(several)
        ),
    }
}

/// Suggests the synced resources that have this name where they were written. Empty if there are
/// none.
async fn hint(client: &Client, kind: Kind, mesh: &str, name: &str) -> String {
    let Some(wanted) = QualifiedName::parse(name).filter(|wanted| wanted.zone.is_none()) else {
        return String::new();
    };
    match wanted.search(client, kind, mesh).await {
        Ok(found) if !found.is_empty() => format!("; did you mean {}?", choices(&found)),
        _ => String::new(),
    }
}

/// [`locate`] for commands that read below the resource: a missing name is an error if another can
/// be suggested.
pub async fn locate_existing(
    client: &Client,
    kind: Kind,
    mesh: &str,
    name: &str,
) -> Result<String> {
    let path = locate(client, kind, mesh, name).await?;
    if !name.contains('/') && client.get(&path).await?.is_absent() {
        let hint = absence(client, kind, mesh, name).await;
        anyhow::ensure!(
            hint.is_empty(),
            "there is no {kind} with name {name:?}{hint}"
        );
    }
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn service(stored: &str, zone: &str, namespace: &str, name: &str) -> ResourceMeta {
        meta(&json!({
            "name": stored,
            "labels": {
                labels::ZONE: zone,
                labels::NAMESPACE: namespace,
                labels::DISPLAY_NAME: name,
            },
        }))
    }

    fn select(text: &str) -> String {
        let all = vec![
            service("web-1", "kube", "shop", "web"),
            service("web-2", "kube", "bank", "web"),
            service("web-3", "west", "", "web"),
            service("web.shop-4", "west", "", "web.shop"),
            service("web-5", "", "", "web"),
            service("web-api-6", "kube", "shop", "web-api"),
        ];
        choices(&QualifiedName::parse(text).unwrap().select(all))
    }

    #[test]
    fn every_suggested_name_selects_one_resource() {
        assert_eq!(
            select("web"),
            "kube/shop/web, kube/bank/web, west/web, web-5"
        );
        assert_eq!(select("kube/web"), "kube/shop/web, kube/bank/web");
        for name in ["kube/shop/web", "kube/bank/web", "west/web"] {
            assert_eq!(select(name), name);
        }
        assert_eq!(select("kube/other/web"), "");
    }

    #[test]
    fn a_dot_stands_for_a_namespace_unless_the_name_has_it() {
        assert_eq!(
            [
                select("kube/web.shop"),
                select("west/web.shop"),
                select("web.bank")
            ],
            ["kube/shop/web", "west/web.shop", "kube/bank/web"]
        );
        assert!(
            ["kube/", "/web", "kube//web", "a/b/c/d"]
                .iter()
                .all(|text| QualifiedName::parse(text).is_none())
        );
    }
}

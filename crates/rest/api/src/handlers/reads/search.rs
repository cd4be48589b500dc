//! `GET /_search`: finds resources of all kinds by parts of their names.

use crate::base::{auth::Action, call::Call, error::ApiError, reply::Json};
use ikada_api_types::search::{SearchHit, SearchResult};
use ikada_model::{
    Kind, Resource,
    labels::{DISPLAY_NAME, ZONE},
};
use ikada_traffic::insights;
use ikada_world::World;

const MOST_HITS: usize = 30;
/// The longest text to search for, in bytes.
const LONGEST: usize = 300;

/// Secrets are left out, because the audit log would record each keystroke as a read of them.
fn is_searched(kind: Kind) -> bool {
    let descriptor = kind.descriptor();
    !descriptor.path.is_empty() && !descriptor.insight && !descriptor.admin_only
}

struct Words(Vec<String>);

impl Words {
    /// How well something matches, where less is better. Each word must be in its name or type, or
    /// be its mesh or one of its labels as `key=value`.
    fn rank(
        &self,
        kind: &str,
        mesh: &str,
        name: &str,
        resource: Option<&Resource>,
    ) -> Option<usize> {
        let name = name.to_lowercase();
        let display_name = resource.and_then(|resource| resource.label(DISPLAY_NAME));
        let rank = |word: &String| -> Option<usize> {
            match word.split_once('=') {
                Some((key, value)) => (resource?.label(key) == Some(value)).then_some(0),
                None if name == *word || display_name == Some(word.as_str()) => Some(0),
                None if name.starts_with(word.as_str()) => Some(1),
                None if name.contains(word.as_str()) => Some(2),
                None => (kind.contains(word.as_str()) || mesh == word.as_str()).then_some(3),
            }
        };
        self.0.iter().map(rank).sum()
    }
}

pub fn answer(call: &Call, world: &World) -> Result<Json<SearchResult>, ApiError> {
    let caller = &call.caller;
    let kinds: Vec<Kind> = Kind::all()
        .filter(|kind| is_searched(*kind) && caller.may(Action::list(*kind, None)))
        .collect();
    // A caller who may list nothing is refused.
    caller.require(Action::list(
        kinds.first().copied().unwrap_or(Kind::Mesh),
        None,
    ))?;
    let text = call.query.get("q").unwrap_or_default().trim();
    if text.is_empty() || text.len() > LONGEST {
        return Err(ApiError::bad_request(format!(
            "bad request: \"q\" must have between 1 and {LONGEST} bytes"
        )));
    }
    let words = Words(
        text.split_whitespace()
            .map(|word| {
                if word.contains('=') {
                    word.to_owned()
                } else {
                    word.to_lowercase()
                }
            })
            .collect(),
    );

    let mut found: Vec<(usize, SearchHit)> = Vec::new();
    let hit = |kind: Kind, mesh: &str, name: &str, resource: Option<&Resource>| SearchHit {
        kind: kind.name().to_owned(),
        mesh: (!mesh.is_empty()).then(|| mesh.to_owned()),
        name: name.to_owned(),
        display_name: resource
            .and_then(|resource| resource.label(DISPLAY_NAME))
            .unwrap_or(name)
            .to_owned(),
        zone: resource
            .and_then(|resource| resource.label(ZONE))
            .map(str::to_owned),
    };
    for mesh in world
        .list(Kind::Mesh)
        .filter(|mesh| caller.reads_all(Kind::ServiceInsight, Some(mesh.name())))
    {
        let services = insights::services(world, mesh).unwrap_or_default();
        // An external one is found as its ExternalService.
        for (name, _) in services
            .iter()
            .filter(|(_, service)| service.kind == "internal")
        {
            found.extend(
                words
                    .rank("service", mesh.name(), name, None)
                    .map(|rank| (rank, hit(Kind::ServiceInsight, mesh.name(), name, None))),
            );
        }
    }
    for kind in kinds {
        let kind_name = kind.name().to_lowercase();
        let reads_all = caller.reads_all(kind, None);
        for resource in world.list(kind) {
            let rank = words.rank(
                &kind_name,
                &resource.key.mesh,
                resource.name(),
                Some(resource.as_ref()),
            );
            if let Some(rank) = rank.filter(|_| reads_all || caller.sees(resource)) {
                found.push((
                    rank,
                    hit(
                        kind,
                        &resource.key.mesh,
                        resource.name(),
                        Some(resource.as_ref()),
                    ),
                ));
            }
        }
    }
    // A service's many proxies come after the service and its policies.
    found.sort_by_cached_key(|(rank, hit)| {
        (
            *rank + usize::from(*rank > 0 && hit.kind == "Dataplane") * 2,
            hit.display_name.len(),
        )
    });
    Ok(Json(SearchResult {
        total: found.len(),
        items: found
            .into_iter()
            .take(MOST_HITS)
            .map(|(_, hit)| hit)
            .collect(),
    }))
}

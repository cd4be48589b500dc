//! `GET /_search`: finds resources of all kinds by parts of their names, labels and addresses.

use crate::{
    base::{
        auth::Action,
        call::Call,
        error::ApiError,
        list::{searched_name, searched_text},
        reply::Json,
    },
    handlers::inspection::destinations::generated_hostnames,
};
use ikada_api_types::search::{SearchHit, SearchResult};
use ikada_model::{
    JsonExt, Kind, Resource,
    labels::{DISPLAY_NAME, ZONE},
};
use ikada_traffic::insights;
use ikada_world::World;
use std::cell::LazyCell;

const MOST_HITS: usize = 30;
/// The longest text to search for, in bytes.
const LONGEST: usize = 300;

/// Secrets are left out, because the audit log would record each keystroke as a read of them.
fn is_searched(kind: Kind) -> bool {
    let descriptor = kind.descriptor();
    !descriptor.path.is_empty() && !descriptor.insight && !descriptor.admin_only
}

/// What the filter of a list looks at, and the addresses under which a service is called.
fn details_of(call: &Call, world: &World, resource: &Resource) -> String {
    let mut lines = vec![searched_text(resource)];
    lines.extend(generated_hostnames(call, world, resource));
    if resource.kind() == Kind::MeshExternalService {
        let endpoints = resource.spec.value()["endpoints"].items().iter();
        lines.extend(endpoints.map(|endpoint| endpoint["address"].text().to_lowercase()));
    }
    lines.join("\n")
}

/// Something that can be found, in lower case.
struct Candidate<'a> {
    kind: &'a str,
    mesh: &'a str,
    /// The name that lists show.
    name: &'a str,
    /// The display name and the stored name, which match only as a whole.
    other_names: [&'a str; 2],
}

/// The words of a search, in lower case.
struct Words(Vec<String>);

impl Words {
    /// How well something matches, where less is better. Each word must be in its name or type, or
    /// be its mesh. A word that looks like a pair or an address may be in its details instead.
    /// `key=value` matches only as a whole.
    fn rank(&self, candidate: &Candidate<'_>, details: impl FnOnce() -> String) -> Option<usize> {
        let details = LazyCell::new(details);
        let rank = |word: &str| {
            if candidate.name == word || candidate.other_names.contains(&word) {
                Some(0)
            } else if candidate.name.starts_with(word) {
                Some(1)
            } else if candidate.name.contains(word) {
                Some(2)
            } else if word.contains(['=', ':', '.']) && details.contains(word) {
                let is_whole = details.lines().any(|line| line == word);
                if is_whole {
                    Some(0)
                } else {
                    (!word.contains('=')).then_some(3)
                }
            } else {
                (candidate.kind.contains(word) || candidate.mesh == word).then_some(3)
            }
        };
        self.0.iter().map(|word| rank(word)).sum()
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
    let words = Words(text.split_whitespace().map(str::to_lowercase).collect());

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
            let candidate = Candidate {
                kind: "service",
                mesh: mesh.name(),
                name: &name.to_lowercase(),
                other_names: [""; 2],
            };
            found.extend(
                words
                    .rank(&candidate, String::new)
                    .map(|rank| (rank, hit(Kind::ServiceInsight, mesh.name(), name, None))),
            );
        }
    }
    for kind in kinds {
        let kind_name = kind.name().to_lowercase();
        let reads_all = caller.reads_all(kind, None);
        for resource in world.list(kind) {
            let candidate = Candidate {
                kind: &kind_name,
                mesh: &resource.key.mesh,
                name: &searched_name(resource),
                other_names: [resource.display_name(), resource.name()],
            };
            let rank = words.rank(&candidate, || details_of(call, world, resource));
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

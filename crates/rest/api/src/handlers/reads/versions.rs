//! Reads the version history: `GET /_history` and `?revision=N`.

use crate::base::{
    auth::Action,
    call::Call,
    error::{ApiError, title},
    list::Page,
    reply::Json,
};
use http::StatusCode;
use ikada_api_types::history::{HistoryChange, HistoryEntry, HistoryPage, HistorySource};
use ikada_model::{Key, Kind, Resource, rest};
use ikada_world::{
    Via, World,
    versions::{After, Edit, Uncovered, is_versioned, is_versioned_kind, mesh_of},
};
use serde_json::{Value, json};
use std::{collections::BTreeMap, sync::Arc};

/// A page with content ends after the revision that takes it over this many bytes.
const PAGE_BYTES: usize = 4 << 20;

/// The answer for a revision that the history does not cover.
pub fn uncovered(title: &str, why: Uncovered) -> ApiError {
    let status = if matches!(why, Uncovered::InFuture { .. }) {
        StatusCode::BAD_REQUEST
    } else {
        StatusCode::GONE
    };
    ApiError::new(status, title, why.to_string())
}

fn require_versioned_kind(kind: Kind) -> Result<(), ApiError> {
    if is_versioned_kind(kind) {
        Ok(())
    } else {
        Err(ApiError::bad_request(format!(
            "bad request: a {kind} has no history"
        )))
    }
}

/// Refuses a resource that has no history.
pub fn require_versioned(world: &World, key: &Key) -> Result<(), ApiError> {
    require_versioned_kind(key.kind)?;
    if world.get(key).is_some_and(|r| !is_versioned(r))
        && !world.versions().edits().any(|edit| edit.key == *key)
    {
        return Err(ApiError::bad_request(format!(
            "bad request: this {} is generated, so it has no history",
            key.kind
        )));
    }
    Ok(())
}

/// A parameter of the query that holds a revision.
pub fn revision_param(call: &Call, name: &str) -> Result<Option<u64>, ApiError> {
    let revision = call.query.non_empty(name).map(str::parse).transpose();
    revision.map_err(|_| {
        ApiError::bad_request(format!(
            "bad request: {name:?} must be a revision, which is a whole number"
        ))
    })
}

/// The resource of the path as it was at the revision in the query. `None` if the query has no
/// revision.
pub fn requested_version(call: &Call, world: &World) -> Result<Option<Arc<Resource>>, ApiError> {
    let Some(revision) = revision_param(call, "revision")? else {
        return Ok(None);
    };
    let key = call.target.key();
    require_versioned(world, &key)?;
    let version = world
        .version_at(&key, revision)
        .map_err(|e| uncovered(title::GET, e))?;
    let absent = || {
        ApiError::new(
            StatusCode::NOT_FOUND,
            title::GET,
            format!("it did not exist at revision {revision}"),
        )
    };
    version
        .filter(|version| call.caller.sees(version))
        .ok_or_else(absent)
        .map(Some)
}

/// The resources of the path's list as they were at the revision in the query. `None` if the query
/// has no revision.
pub fn requested_list(call: &Call, world: &World) -> Result<Option<Vec<Arc<Resource>>>, ApiError> {
    let Some(revision) = revision_param(call, "revision")? else {
        return Ok(None);
    };
    let kind = call.target.kind;
    let mesh = call.target.one_mesh();
    require_versioned_kind(kind)?;
    let is_listed = |key: &Key| key.kind == kind && mesh.is_none_or(|mesh| *mesh == *key.mesh);
    let mut versions = world
        .versions_at(mesh.filter(|_| kind.is_mesh_scoped()), revision)
        .map_err(|e| uncovered(title::LIST, e))?;
    versions.retain(|key, _| is_listed(key));
    for current in world
        .list(kind)
        .filter(|r| is_listed(&r.key) && is_versioned(r))
    {
        versions
            .entry(current.key.clone())
            .or_insert_with(|| Some(current.clone()));
    }
    Ok(Some(versions.into_values().flatten().collect()))
}

fn content(version: &Resource) -> Value {
    let mut value = rest::to_value(version, &json!({}));
    if let Some(fields) = value.as_object_mut() {
        fields.remove("status");
    }
    value
}

fn entry(edit: &Edit, after: Option<&Resource>, with_content: bool) -> HistoryEntry {
    let author = edit.author.as_deref();
    HistoryEntry {
        revision: edit.revision,
        time: edit.time.to_string(),
        id: (&edit.key).into(),
        change: match (&edit.before, after) {
            (None, _) => HistoryChange::Created,
            (Some(_), Some(_)) => HistoryChange::Updated,
            (Some(_), None) if edit.after == After::Dropped => HistoryChange::Updated,
            (Some(_), None) => HistoryChange::Deleted,
        },
        source: match author.map(|author| author.via) {
            Some(Via::Api) => HistorySource::Api,
            Some(Via::Sync) => HistorySource::Kds,
            None => HistorySource::ControlPlane,
        },
        author: author.map(|author| author.name.clone()).unwrap_or_default(),
        message: author.map(|author| author.note.clone()).unwrap_or_default(),
        next_revision: None,
        undone: false,
        before: edit.before.as_deref().filter(|_| with_content).map(content),
        after: after.filter(|_| with_content).map(content),
    }
}

/// The entry of a version whose write is older than the history.
fn earlier(version: &Resource, with_content: bool) -> HistoryEntry {
    let edit = Edit {
        revision: version.version,
        time: version.modification_time,
        author: None,
        key: version.key.clone(),
        before: None,
        after: After::Next,
    };
    HistoryEntry {
        change: HistoryChange::Earlier,
        source: HistorySource::Unknown,
        ..entry(&edit, Some(version), with_content)
    }
}

/// Which changes a request lists.
#[derive(Clone, Copy)]
struct Filter<'a> {
    kind: Option<Kind>,
    mesh: Option<&'a str>,
    name: Option<&'a str>,
}

impl<'a> Filter<'a> {
    fn parse(call: &'a Call) -> Result<Self, ApiError> {
        let text = |name| call.query.non_empty(name);
        let by_name = |name: &str| {
            Kind::by_name(name).ok_or_else(|| {
                ApiError::bad_request(format!("bad request: there is no resource type {name:?}"))
            })
        };
        let kind = text("type").map(by_name).transpose()?;
        kind.map_or(Ok(()), require_versioned_kind)?;
        Ok(Filter {
            kind,
            mesh: text("mesh"),
            name: text("name"),
        })
    }

    fn accepts(&self, key: &Key) -> bool {
        self.kind.is_none_or(|kind| kind == key.kind)
            && self.mesh.is_none_or(|mesh| mesh == mesh_of(key))
            && self.name.is_none_or(|name| *name == *key.name)
    }

    /// The edits that it accepts, newest first.
    fn edits(self, world: &'a World) -> impl Iterator<Item = &'a Arc<Edit>> {
        let edits = world.versions().edits().rev();
        edits.filter(move |edit| self.accepts(&edit.key))
    }

    /// The key, if the filter names one resource.
    fn key(&self) -> Option<Key> {
        let kind = self
            .kind
            .filter(|kind| self.mesh.is_some() || !kind.is_mesh_scoped())?;
        Some(Key::new(kind, self.mesh.unwrap_or_default(), self.name?))
            .filter(|key| self.accepts(key))
    }

    /// The caller must be allowed to list at least one of the kinds. Each change is filtered
    /// besides.
    fn require_access(&self, call: &Call) -> Result<(), ApiError> {
        let list = |kind: Kind| Action::list(kind, self.mesh.filter(|_| kind.is_mesh_scoped()));
        let listable =
            || Kind::all().find(|kind| is_versioned_kind(*kind) && call.caller.may(list(*kind)));
        call.caller
            .require(list(self.kind.or_else(listable).unwrap_or(Kind::Mesh)))
    }
}

/// An edit that the caller may see.
struct Visible<'a> {
    edit: &'a Edit,
    /// The version that it wrote.
    after: Option<Arc<Resource>>,
    next_revision: Option<u64>,
    is_undone: bool,
}

impl Visible<'_> {
    fn entry(&self, with_content: bool) -> HistoryEntry {
        HistoryEntry {
            next_revision: self.next_revision,
            undone: self.is_undone,
            ..entry(self.edit, self.after.as_deref(), with_content)
        }
    }
}

/// The two edits of a resource that follow an older one.
#[derive(Clone, Copy)]
struct LaterEdits<'a> {
    next: &'a Edit,
    after_next: Option<&'a Edit>,
}

/// Goes back through the edits. An edit holds the version that it replaced, which is the version
/// that the next older edit wrote.
struct Walk<'a> {
    call: &'a Call,
    world: &'a World,
    later: BTreeMap<&'a Key, LaterEdits<'a>>,
}

impl<'a> Walk<'a> {
    fn new(call: &'a Call, world: &'a World) -> Self {
        Walk {
            call,
            world,
            later: BTreeMap::new(),
        }
    }

    fn written_by(&self, edit: &Edit, next: Option<&Edit>) -> Option<Arc<Resource>> {
        match (&edit.after, next) {
            (After::Next, Some(next)) => next.before.clone(),
            (After::Next, None) => self.world.current_version(&edit.key),
            (After::Kept(version), _) => version.clone(),
            (After::Dropped, _) => None,
        }
    }

    /// Whether the next edit wrote the version that `edit` replaced.
    fn is_undone(&self, edit: &Edit, later: LaterEdits<'_>) -> bool {
        if edit.after != After::Next || later.next.after == After::Dropped {
            return false;
        }

        match (&edit.before, self.written_by(later.next, later.after_next)) {
            (Some(old), Some(new)) => old.spec == new.spec && old.labels == new.labels,
            (old, new) => old.is_none() && new.is_none(),
        }
    }

    /// Takes the next older edit. It is `None` if it is hidden, or not before the revision.
    fn step(&mut self, edit: &'a Edit, before: u64) -> Option<Visible<'a>> {
        let later = self.later.get(&edit.key).copied();
        let next = later.map(|later| later.next);
        let passed = LaterEdits {
            next: edit,
            after_next: next,
        };
        self.later.insert(&edit.key, passed);
        if edit.revision >= before {
            return None;
        }

        let after = self.written_by(edit, next);
        // Without any version, nothing shows that the caller may see the change.
        let has_version = edit.before.is_some() || after.is_some();
        let mut versions = edit.before.iter().chain(&after);
        let is_shown = has_version && versions.all(|version| self.call.caller.sees(version));
        is_shown.then(|| Visible {
            edit,
            after,
            next_revision: next.map(|next| next.revision),
            is_undone: later.is_some_and(|later| self.is_undone(edit, later)),
        })
    }
}

/// The changes that the caller may see, newest first and without their content.
pub fn changes<'a>(
    call: &'a Call,
    world: &'a World,
    mesh: Option<&'a str>,
    name: Option<&'a str>,
) -> impl Iterator<Item = HistoryEntry> {
    let filter = Filter {
        kind: None,
        mesh,
        name,
    };
    let mut walk = Walk::new(call, world);
    filter.edits(world).filter_map(move |edit| {
        let visible = walk.step(edit, u64::MAX)?;
        Some(visible.entry(false))
    })
}

/// `GET /_history`
pub fn list(call: &Call, world: &World) -> Result<Json<HistoryPage>, ApiError> {
    let filter = Filter::parse(call)?;
    filter.require_access(call)?;
    let size = Page::parse(&call.query)?.size;
    let with_content = call.flag("content", false)?;
    let before = revision_param(call, "before")?.unwrap_or(u64::MAX);
    let mut page = HistoryPage {
        items: Vec::new(),
        oldest_revision: world.versions().oldest_complete(filter.mesh),
        newest_revision: Some(world.index()),
        next_before: None,
    };
    let mut walk = Walk::new(call, world);
    let mut bytes = 0;
    for edit in filter.edits(world) {
        let Some(visible) = walk.step(edit, before) else {
            continue;
        };
        let last = page.items.last().map(|last| last.revision);
        if (page.items.len() >= size || bytes > PAGE_BYTES) && last != Some(edit.revision) {
            page.next_before = last;
            return Ok(Json(page));
        }
        bytes += edit
            .before
            .iter()
            .chain(&visible.after)
            .filter(|_| with_content)
            .map(|version| version.spec.text().len())
            .sum::<usize>();
        page.items.push(visible.entry(with_content));
    }
    if let Some(key) = filter.key() {
        let oldest = match walk.later.get(&key) {
            Some(later) => later.next.before.clone(),
            None => world.current_version(&key),
        };
        page.items.extend(
            oldest
                .filter(|v| v.version < before && call.caller.sees(v))
                .map(|version| earlier(&version, with_content)),
        );
    }
    Ok(Json(page))
}

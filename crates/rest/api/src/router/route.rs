//! Finds the rows of the table that serve a path.
//!
//! If several patterns match, the most specific one wins. They are compared from their last
//! segment, and a literal beats a parameter.

use crate::{
    base::{
        endpoint::Endpoint,
        options::ApiOptions,
        path::{Segment, Target, decode},
    },
    endpoints,
};
use http::Method;
use ikada_model::Kind;
use std::borrow::Cow;

fn is_match(endpoint: &Endpoint, path: &[Cow<'_, str>]) -> bool {
    let segments = &endpoint.pattern.segments;
    let pairs = || segments.iter().zip(path);
    let fits = |(segment, text): (&Segment, &Cow<'_, str>)| match segment {
        Segment::Literal(literal) => *literal == &**text,
        Segment::Param(_, suffix) => text.ends_with(*suffix),
        Segment::Kind => true,
    };
    let is_served = |(segment, text): (&Segment, &Cow<'_, str>)| {
        !matches!(segment, Segment::Kind) || Kind::by_path(text).is_some_and(endpoint.serves)
    };
    // Kinds without an overview do not take the word for a name.
    let names_overview = matches!(
        pairs().next_back(),
        Some((Segment::Param("name", _), text)) if &**text == "_overview"
    );
    segments.len() == path.len() && pairs().all(fits) && !names_overview && pairs().all(is_served)
}

/// A path that the API serves.
pub struct Route {
    /// The row for the request's method. If there is none, it is another row of the path.
    pub endpoint: &'static Endpoint,
    pub target: Target,
    /// The methods of the path.
    pub methods: Vec<&'static str>,
}

fn target(endpoint: &Endpoint, path: &[Cow<'_, str>]) -> Target {
    let value = |(segment, text): (&Segment, &Cow<'_, str>)| match *segment {
        Segment::Literal(_) => None,
        Segment::Kind => Some(("kind", text.to_string())),
        Segment::Param(name, suffix) => Some((name, text.strip_suffix(suffix)?.to_owned())),
    };
    let params: Vec<(&'static str, String)> = endpoint
        .pattern
        .segments
        .iter()
        .zip(path)
        .filter_map(value)
        .collect();
    let named = params
        .iter()
        .find(|(name, _)| *name == "kind")
        .and_then(|(_, path)| Kind::by_path(path));
    Target {
        kind: named.or(endpoint.fixed_kind).unwrap_or(Kind::Mesh),
        params,
    }
}

fn find_in(
    rows: impl Iterator<Item = &'static Endpoint>,
    method: &Method,
    path: &[Cow<'_, str>],
) -> Option<Route> {
    let mut matching: Vec<&'static Endpoint> = rows.filter(|row| is_match(row, path)).collect();
    let best = matching.iter().map(|row| row.pattern.rank).min()?;
    matching.retain(|row| row.pattern.rank == best);
    let endpoint = *matching
        .iter()
        .find(|row| row.method == *method)
        .or(matching.first())?;
    Some(Route {
        endpoint,
        target: target(endpoint, path),
        methods: matching
            .into_iter()
            .map(|row| row.method.as_str())
            .collect(),
    })
}

/// The route of a request, or `None` for an unknown path.
pub fn find(options: &ApiOptions, method: &Method, path: &str) -> Option<Route> {
    let rows = || endpoints::all().filter(|row| (row.is_enabled)(options));
    let below_base =
        segments(path, &options.base_path).and_then(|path| find_in(rows(), method, &path));
    below_base.or_else(|| {
        find_in(
            rows().filter(|row| row.ignores_base_path),
            method,
            &segments(path, "/")?,
        )
    })
}

/// Segments of a path without the base path, decoded. `None` when it is outside of the base path or
/// not UTF-8. A path counts the same with and without slashes at its ends.
fn segments<'a>(path: &'a str, base: &str) -> Option<Vec<Cow<'a, str>>> {
    let base = base.trim_matches('/');
    let mut rest = path.trim_matches('/');
    if !base.is_empty() {
        rest = rest.strip_prefix(base)?;
        if !rest.is_empty() {
            rest = rest.strip_prefix('/')?;
        }
    }
    if rest.is_empty() {
        return Some(Vec::new());
    }
    let decoded = |s: &'a str| {
        if s.contains('%') {
            decode(s).map(Cow::Owned)
        } else {
            Some(Cow::Borrowed(s))
        }
    };
    rest.split('/')
        .map(|s| decoded(s).filter(|d| !d.is_empty()))
        .collect()
}

//! Makes the rules of MeshHTTPRoutes match in the order of the TrafficRoutes that they replace.
//!
//! The rules of a TrafficRoute are tried as they are written, and only those of the closest one.
//! Those of all MeshHTTPRoutes are tried together: exact paths, then prefixes, then regular
//! expressions from the longest to the shortest, then rules without a path. Where that is another
//! order, each path becomes a regular expression, and empty groups make it longer than those that
//! must come after it.

use super::draft::Draft;
use ikada_model::Kind;
use serde_json::{Value, json};
use std::cmp::Reverse;

/// A rule by its draft and its position there.
type Place = (usize, usize);

fn matcher<'d>(drafts: &'d [&mut Draft], (draft, rule): Place) -> &'d Value {
    &drafts[draft].spec["to"][0]["rules"][rule]["matches"][0]
}

fn path(matcher: &Value) -> (&str, &str) {
    (
        matcher["path"]["type"].as_str().unwrap_or_default(),
        matcher["path"]["value"].as_str().unwrap_or_default(),
    )
}

/// The rule with the lowest key is tried first.
fn precedence(matcher: &Value) -> (usize, Reverse<usize>, bool, Reverse<usize>) {
    let (form, text) = path(matcher);
    let class = ["Exact", "PathPrefix", "RegularExpression"]
        .iter()
        .position(|known| *known == form)
        .unwrap_or(3);
    let headers = matcher["headers"].as_array().map_or(0, Vec::len);
    (
        class,
        Reverse(if class == 0 { 0 } else { text.len() }),
        matcher["method"].is_null(),
        Reverse(headers),
    )
}

/// Whether some path may match both.
fn may_share_paths(a: &Value, b: &Value) -> bool {
    let start = |matcher: &Value| match path(matcher) {
        ("RegularExpression", text) if text.contains('|') => String::new(),
        ("RegularExpression", text) => {
            let literal = text
                .find(|c: char| !c.is_ascii_alphanumeric() && !"/-_".contains(c))
                .unwrap_or(text.len());
            // A quantifier may make the last character optional.
            text[..literal
                .saturating_sub(usize::from(text[literal..].starts_with(['?', '*', '{'])))]
                .to_owned()
        }
        (_, text) => text.to_owned(),
    };
    let a = start(a);
    let b = start(b);
    a.starts_with(&b) || b.starts_with(&a)
}

fn as_expression(matcher: &Value) -> String {
    match path(matcher) {
        ("RegularExpression", text) => text.to_owned(),
        ("Exact", text) => regex::escape(text),
        ("PathPrefix", text) if text != "/" => format!("{}(?:/.*)?", regex::escape(text)),
        _ => ".*".to_owned(),
    }
}

/// Orders the rules of these drafts, of which the strongest comes first.
pub(super) fn keep(drafts: &mut [&mut Draft]) {
    let of_sidecars = |at: &usize| {
        drafts[*at].kind == Kind::MeshHTTPRoute
            && drafts[*at].spec["to"][0]["targetRef"]["kind"] != "Mesh"
    };
    let mut routes: Vec<(String, usize)> = (0..drafts.len())
        .filter(of_sidecars)
        .map(|at| (drafts[at].spec["to"][0]["targetRef"].to_string(), at))
        .collect();
    routes.sort();
    for of_service in routes.chunk_by(|a, b| a.0 == b.0) {
        let rules = |at: usize| {
            (0..drafts[at].spec["to"][0]["rules"]
                .as_array()
                .map_or(0, Vec::len))
                .map(move |rule| (at, rule))
        };
        let places: Vec<Place> = of_service.iter().flat_map(|(_, at)| rules(*at)).collect();
        // For each rule, the later ones that could take its requests.
        let competes = |a: Place, b: Place| {
            drafts[a.0].overlaps(drafts[b.0])
                && may_share_paths(matcher(drafts, a), matcher(drafts, b))
        };
        let rivals: Vec<Vec<Place>> = (0..places.len())
            .map(|n| {
                places[n + 1..]
                    .iter()
                    .copied()
                    .filter(|b| competes(places[n], *b))
                    .collect()
            })
            .collect();
        let precedes = |a: Place, b: Place| {
            let first = matcher(drafts, a);
            let second = matcher(drafts, b);
            // Rules with equal matches are merged. That is harmless only for the last ones, which
            // have nothing but backends.
            if first == second {
                *first == json!({})
            } else {
                precedence(first) <= precedence(second)
            }
        };
        if places
            .iter()
            .zip(&rivals)
            .all(|(a, later)| later.iter().all(|b| precedes(*a, *b)))
        {
            continue;
        }
        for (place, later) in places.iter().zip(&rivals).rev() {
            let longest = later
                .iter()
                .map(|rival| path(matcher(drafts, *rival)).1.len())
                .max()
                .unwrap_or_default();
            let mut expression = as_expression(matcher(drafts, *place));
            while expression.len() <= longest {
                expression += "(?:)";
            }
            let rule = &mut drafts[place.0].spec["to"][0]["rules"][place.1];
            // Only a prefix can be replaced.
            if rule["default"]["filters"][0]["urlRewrite"]["path"]["type"] != "ReplacePrefixMatch" {
                rule["matches"][0]["path"] =
                    json!({"type": "RegularExpression", "value": expression});
            }
        }
    }
}

//! Host names of listeners and routes: `*`, `*.example.com` or `www.example.com`. Those of routes
//! may also be like `*-dev.example.com` or `www.*`.

use crate::budget;
use std::cmp::Reverse;

/// The host name that stands for all others.
pub const ANY: &str = "*";

/// A key that sorts names as Envoy prefers them: exact ones, wildcards at the start, wildcards at
/// the end, and `*`. Longer wildcards come first.
pub fn exactness(name: &str) -> (u8, Reverse<usize>, &str) {
    let class = 2 * u8::from(name.ends_with('*')) + u8::from(name.starts_with('*'));
    (class, Reverse(if class > 0 { name.len() } else { 0 }), name)
}

/// Whether `wide` matches every host that `narrow` matches. A wildcard stands for at least one
/// character.
pub fn contains(wide: &str, narrow: &str) -> bool {
    let by_suffix = wide
        .strip_prefix('*')
        .is_some_and(|suffix| narrow.len() > suffix.len() && narrow.ends_with(suffix));
    wide == narrow
        || by_suffix
        || wide
            .strip_suffix('*')
            .is_some_and(|prefix| narrow.len() > prefix.len() && narrow.starts_with(prefix))
}

/// The name that matches the hosts which both match, if there are any.
pub fn intersection<'n>(a: &'n str, b: &'n str) -> Option<&'n str> {
    if contains(a, b) {
        Some(b)
    } else {
        contains(b, a).then_some(a)
    }
}

/// Every name that contains this one, from itself to `*`.
pub fn containing(name: &str) -> impl Iterator<Item = String> {
    budget::steps(name.len() / 4);
    let cuts = move || (1..name.len()).filter_map(move |at| name.split_at_checked(at));
    let by_suffix = cuts()
        .filter(move |_| !name.ends_with('*'))
        .map(|(_, suffix)| format!("*{suffix}"));
    let by_prefix = cuts()
        .rev()
        .filter(move |_| !name.starts_with('*'))
        .map(|(prefix, _)| format!("{prefix}*"));
    let wider = by_suffix
        .chain(by_prefix)
        .chain([ANY.to_owned()])
        .filter(move |wider| wider != name);
    [name.to_owned()].into_iter().chain(wider)
}

/// Why a host name of a route matches no request.
pub fn flaw(name: &str) -> Option<String> {
    let has_port = name.contains(':') && !name.ends_with(']');
    let of_port = || has_port.then(|| "must not have a port".to_owned());
    ikada_model::envoy_rules::domain(name)
        .err()
        .map(|error| error.to_string())
        .or_else(of_port)
        .map(|why| format!("{name:?} matches no request: it {why}"))
}

/// The host names of a route in lower case, without those that Envoy would reject. A route that
/// lists none has `*`.
pub fn of_route(written: &[String]) -> Vec<String> {
    if written.is_empty() {
        return vec![ANY.to_owned()];
    }
    let mut all: Vec<String> = written
        .iter()
        .filter(|name| ikada_model::envoy_rules::domain(name).is_ok())
        .map(|n| n.to_ascii_lowercase())
        .collect();
    all.sort_unstable();
    all.dedup();
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_wildcard_needs_one_more_label() {
        assert!(contains("*.b.c", "a.a.b.c") && contains("*.c", "*.b.c") && contains("*", "*.c"));
        assert!(!contains("*.b.c", "b.c") && !contains("*.b.c", "ab.c") && !contains("a.c", "*.c"));
        assert!(
            contains("*-dev.c", "a-dev.c")
                && contains("*.c", "*-dev.c")
                && contains("a.*", "a.c")
                && !contains("*-dev.c", "-dev.c")
        );
    }

    proptest! {
        #[test]
        fn the_containing_names_are_complete_and_in_order(wide in r"\*|\*?[a.]{1,4}|[a.]{1,3}\*", name in r"\*|\*?[a.]{1,4}|[a.]{1,3}\*") {
            let all: Vec<String> = containing(&name).collect();
            prop_assert_eq!(all.contains(&wide), contains(&wide, &name));
            prop_assert!(all.is_sorted_by(|a, b| exactness(a) < exactness(b)));
        }
    }
}

//! Which of the proxy's own metrics a MeshMetric asks for, and how they are tidied. Pure.

use super::{
    labels::PackedLabels,
    text::{Families, Sample},
};
use ikada_model::{
    go_regex,
    kinds::mesh_metric::{MAX_PATTERN_MEMORY, ProfileName, Selector, SelectorType, Sidecar},
};
use regex::{Regex, RegexSet, RegexSetBuilder};
use serde::Deserialize;
use std::collections::{HashMap, hash_map::Entry};

const CLUSTER: &str = "envoy_cluster_name";
const MANAGER: &str = "envoy_http_conn_manager_prefix";
/// The profile `Basic`, which dashboards made for Kuma count on.
const BASIC: &str = r"(?x)
    _rq | rq_time | bytes | cx_(active|connect|count|destroy|length_ms)                                    # traffic
  | cancelled | denied | error | fail | max_duration_reached | no_(cluster|filter_chain|route) | overflow | reset | timeout
  | eject | health_check | lb_healthy_panic | ^envoy_cluster_membership_(degraded|healthy|total)$          # health
  | rbac | days_until_first_cert_expiring | ^envoy_cluster_ssl_handshake$                                  # security
  | ^envoy_(control_plane|dns_cares|dns_filter|server) | ^(kuma|ikada)_dp_                                 # the proxy itself
";

/// `sidecar` of a MeshMetric, compiled.
#[derive(Debug, Deserialize)]
#[serde(try_from = "Option<Sidecar>")]
pub struct Selection {
    pub include_unused: bool,
    /// The widest of the profiles.
    profile: ProfileName,
    basic: Regex,
    exclude: Matcher,
    include: Matcher,
}

/// A list of selectors. Its regular expressions form one automaton, so that one size limit and one
/// cache cover them all.
#[derive(Debug)]
struct Matcher {
    literals: Vec<Selector>,
    expressions: RegexSet,
}

impl Matcher {
    fn new(selectors: Option<Vec<Selector>>) -> Result<Matcher, regex::Error> {
        let (expressions, literals): (Vec<_>, _) = selectors
            .into_iter()
            .flatten()
            .partition(|s| s.selector_type == SelectorType::Regex);
        // Stored policies can have patterns that only the `regex` crate reads.
        let patterns = expressions
            .into_iter()
            .map(|selector| go_regex::translate(&selector.pattern).unwrap_or(selector.pattern));
        Ok(Matcher {
            literals,
            expressions: RegexSetBuilder::new(patterns)
                .size_limit(MAX_PATTERN_MEMORY)
                .build()?,
        })
    }

    fn matches(&self, name: &str) -> bool {
        let literally = |selector: &Selector| match selector.selector_type {
            SelectorType::Prefix => name.starts_with(&selector.pattern),
            SelectorType::Contains => name.contains(&selector.pattern),
            SelectorType::Exact | SelectorType::Regex => name == selector.pattern,
        };
        self.literals.iter().any(literally) || self.expressions.is_match(name)
    }
}

impl TryFrom<Option<Sidecar>> for Selection {
    type Error = anyhow::Error;
    fn try_from(sidecar: Option<Sidecar>) -> anyhow::Result<Selection> {
        let sidecar = sidecar.unwrap_or_default();
        let profiles = sidecar.profiles.unwrap_or_default();
        // Kuma's control plane, and policies stored by earlier versions, are not validated against
        // this limit.
        profiles
            .check_pattern_memory()
            .map_err(|reason| anyhow::anyhow!("MeshMetric sidecar.profiles: {reason}"))?;
        let is_named = |name: &ProfileName| {
            profiles
                .append_profiles
                .iter()
                .flatten()
                .any(|profile| profile.name == *name)
        };
        Ok(Selection {
            include_unused: sidecar.include_unused.unwrap_or(false),
            profile: [ProfileName::All, ProfileName::Basic, ProfileName::None]
                .into_iter()
                .find(is_named)
                .unwrap_or(ProfileName::Basic),
            basic: Regex::new(BASIC)?,
            exclude: Matcher::new(profiles.exclude)?,
            include: Matcher::new(profiles.include)?,
        })
    }
}

impl Selection {
    /// Leaves what the profile has and `exclude` has not, and what `include` has.
    pub fn apply(&self, families: &mut Families) {
        let is_basic = self.profile == ProfileName::Basic;
        families.retain(|name, family| {
            if is_basic {
                family
                    .samples
                    .retain(|sample| !sample.labels.get(CLUSTER).is_some_and(is_internal));
            }
            let in_profile =
                self.profile == ProfileName::All || (is_basic && self.basic.is_match(name));
            !family.samples.is_empty()
                && (self.include.matches(name) || (in_profile && !self.exclude.matches(name)))
        });
    }
}

/// A cluster or listener that serves the proxy, not an application; named as in metrics.
fn is_internal(name: &str) -> bool {
    [
        "admin",
        "async-client",
        "ads_cluster",
        "access_log_sink",
        "kuma_envoy_admin",
        "kuma_readiness",
        "probe_listener",
    ]
    .contains(&name)
        || [
            "_kuma",
            "system_",
            "kuma_metrics_",
            "meshtrace_",
            "meshaccesslog_",
            "tracing_",
        ]
        .iter()
        .any(|prefix| name.starts_with(prefix))
}

/// Adds up the clusters that are subsets of one service, and marks the series of the applications'
/// traffic.
pub fn tidy(families: &mut Families) {
    for family in families.values_mut() {
        let mut has_subsets = false;
        for sample in &mut family.samples {
            if let Some(service) = sample.labels.get(CLUSTER).and_then(service_of_subset) {
                sample.labels = sample.labels.with(CLUSTER, service);
                has_subsets = true;
            }
            if sample
                .labels
                .get(CLUSTER)
                .or(sample.labels.get(MANAGER))
                .is_some_and(|name| !is_internal(name))
            {
                sample.labels = sample.labels.with("kuma_io_mesh_traffic", "true");
            }
        }
        if has_subsets {
            family.samples = sums(std::mem::take(&mut family.samples));
        }
    }
}

/// The name of a cluster without the hash of a subset, where it has one.
fn service_of_subset(cluster: &str) -> Option<&str> {
    let subset = cluster
        .rsplit_once('-')
        .filter(|(_, hash)| hash.len() == 16 && hash.bytes().all(|b| b.is_ascii_hexdigit()));
    subset.map(|(service, _)| service)
}

fn sums(samples: Vec<Sample>) -> Vec<Sample> {
    let mut sums = Vec::<Sample>::new();
    let mut places = HashMap::<(&str, PackedLabels), usize>::new();
    for sample in samples {
        match places.entry((sample.suffix, sample.labels.clone())) {
            Entry::Occupied(place) => sums[*place.get()].value += sample.value,
            Entry::Vacant(place) => {
                place.insert(sums.len());
                sums.push(sample);
            }
        }
    }
    sums
}

#[cfg(test)]
mod tests {
    use super::{super::text::parse, *};
    use serde_json::{Value, json};

    #[test]
    fn include_wins_over_exclude_and_that_over_profiles() {
        let left = |profiles: Value| {
            let mut families =
                parse("a_rq 1\nb_rq{envoy_cluster_name=\"ads_cluster\"} 1\nodd 1\nodder 1")
                    .unwrap();
            serde_json::from_value::<Selection>(json!({"profiles": profiles}))
                .unwrap()
                .apply(&mut families);
            families.into_keys().collect::<Vec<_>>().join(" ")
        };
        let by = |kind: &str, pattern: &str| json!([{"type": kind, "match": pattern}]);
        assert_eq!(left(Value::Null), "a_rq");
        assert_eq!(
            left(json!({"appendProfiles": [{"name": "None"}], "include": by("Regex", "^.dd")})),
            "odd odder"
        );
        assert_eq!(
            left(json!({"include": by("Regex", r"^\Qodd\E$|rq{.*}")})),
            "a_rq odd"
        );
        assert_eq!(
            left(json!({"include": by("Regex", "(?x) odd er")})),
            "a_rq odder"
        );
        assert_eq!(left(json!({"exclude": by("Contains", "_r")})), "");
        let all = json!([{"name": "None"}, {"name": "All"}]);
        assert_eq!(
            left(json!({
                "appendProfiles": all,
                "exclude": by("Prefix", "od"),
                "include": by("Exact", "odd"),
            })),
            "a_rq b_rq odd"
        );
    }

    #[test]
    fn subsets_are_added_up() {
        let mut families = parse(
            &["web-0123456789abcdef", "ads_cluster", "web"]
                .map(|name| format!("m{{{CLUSTER}=\"{name}\"}} 2\n"))
                .concat(),
        )
        .unwrap();
        tidy(&mut families);
        let expected = format!(
            "m{{{CLUSTER}=\"web\",kuma_io_mesh_traffic=\"true\"}} \
             4\nm{{{CLUSTER}=\"ads_cluster\"}} 2"
        );
        assert_eq!(Ok(families), parse(&expected));
    }

    #[test]
    fn patterns_are_bounded_together() {
        let read = |kind: &str, pattern: &str, count: usize| {
            let list = vec![json!({"type": kind, "match": pattern}); count];
            serde_json::from_value::<Selection>(
                json!({"profiles": {"include": list, "exclude": list}}),
            )
            .map(drop)
            .map_err(|e| e.to_string())
        };
        assert_eq!(
            read("Regex", "^envoy_cluster_upstream_(rq|cx)_.*$", 200),
            Ok(())
        );
        assert_eq!(read("Prefix", &"x".repeat(100), 2000), Ok(()));
        // The last one is not Go's syntax.
        for (pattern, count) in [
            (r"\pL{100}", 3),
            ("[a-z]{1000}", 500),
            (r"(?x) \w \w", 2000),
        ] {
            assert!(
                read("Regex", pattern, count)
                    .unwrap_err()
                    .contains("32 MiB"),
                "{pattern}"
            );
        }
    }
}

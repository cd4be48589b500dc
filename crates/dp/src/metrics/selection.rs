//! Which of the proxy's own metrics a MeshMetric asks for, and how they are tidied. Pure.

use super::{
    labels::Packed,
    text::{Families, Sample},
};
use ikada_model::{
    go_regex,
    kinds::mesh_metric::{ProfileName, Selector, SelectorType, Sidecar},
};
use regex::{Regex, RegexBuilder};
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

/// `sidecar` of a MeshMetric, ready for use.
#[derive(Debug, Deserialize)]
#[serde(try_from = "Option<Sidecar>")]
pub struct Selection {
    pub include_unused: bool,
    /// The widest of the profiles.
    profile: ProfileName,
    basic: Regex,
    exclude: Vec<Regex>,
    include: Vec<Regex>,
}

fn expression(selector: &Selector) -> Result<Regex, regex::Error> {
    let literal = regex::escape(&selector.pattern);
    match selector.selector_type {
        SelectorType::Regex => match go_regex::translate(&selector.pattern) {
            Ok(translation) => RegexBuilder::new(&translation).size_limit(go_regex::SIZE_LIMIT).build(),
            // Stored policies can have patterns that only the `regex` crate reads.
            Err(_) => Regex::new(&selector.pattern),
        },
        SelectorType::Prefix => Regex::new(&format!("^{literal}")),
        SelectorType::Exact => Regex::new(&format!("^{literal}$")),
        SelectorType::Contains => Regex::new(&literal),
    }
}

impl TryFrom<Option<Sidecar>> for Selection {
    type Error = regex::Error;
    fn try_from(sidecar: Option<Sidecar>) -> Result<Selection, regex::Error> {
        let sidecar = sidecar.unwrap_or_default();
        let profiles = sidecar.profiles.unwrap_or_default();
        let is_named = |name: &ProfileName| profiles.append_profiles.iter().flatten().any(|profile| profile.name == *name);
        Ok(Selection {
            include_unused: sidecar.include_unused.unwrap_or(false),
            profile: [ProfileName::All, ProfileName::Basic, ProfileName::None].into_iter().find(is_named).unwrap_or(ProfileName::Basic),
            basic: Regex::new(BASIC)?,
            exclude: profiles.exclude.iter().flatten().map(expression).collect::<Result<_, _>>()?,
            include: profiles.include.iter().flatten().map(expression).collect::<Result<_, _>>()?,
        })
    }
}

impl Selection {
    /// Leaves what the profile has and `exclude` has not, and what `include` has.
    pub fn apply(&self, families: &mut Families) {
        let is_basic = self.profile == ProfileName::Basic;
        families.retain(|name, family| {
            if is_basic {
                family.samples.retain(|sample| !sample.labels.get(CLUSTER).is_some_and(is_internal));
            }
            let has = |list: &[Regex]| list.iter().any(|expression| expression.is_match(name));
            let in_profile = self.profile == ProfileName::All || (is_basic && self.basic.is_match(name));
            !family.samples.is_empty() && (has(&self.include) || (in_profile && !has(&self.exclude)))
        });
    }
}

/// A cluster or listener that serves the proxy, not an application; named as in metrics.
fn is_internal(name: &str) -> bool {
    ["admin", "async-client", "ads_cluster", "access_log_sink", "kuma_envoy_admin", "kuma_readiness", "probe_listener"].contains(&name)
        || ["_kuma", "system_", "kuma_metrics_", "meshtrace_", "meshaccesslog_", "tracing_"].iter().any(|prefix| name.starts_with(prefix))
}

/// Adds up the clusters that are subsets of one service, and marks the series of the applications' traffic.
pub fn tidy(families: &mut Families) {
    for family in families.values_mut() {
        let mut has_subsets = false;
        for sample in &mut family.samples {
            if let Some(service) = sample.labels.get(CLUSTER).and_then(service_of_subset) {
                sample.labels = sample.labels.with(CLUSTER, service);
                has_subsets = true;
            }
            if sample.labels.get(CLUSTER).or(sample.labels.get(MANAGER)).is_some_and(|name| !is_internal(name)) {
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
    let subset = cluster.rsplit_once('-').filter(|(_, hash)| hash.len() == 16 && hash.bytes().all(|b| b.is_ascii_hexdigit()));
    subset.map(|(service, _)| service)
}

fn sums(samples: Vec<Sample>) -> Vec<Sample> {
    let (mut sums, mut places) = (Vec::<Sample>::new(), HashMap::<(&str, Packed), usize>::new());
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
            let mut families = parse("a_rq 1\nb_rq{envoy_cluster_name=\"ads_cluster\"} 1\nodd 1\nodder 1").unwrap();
            serde_json::from_value::<Selection>(json!({"profiles": profiles})).unwrap().apply(&mut families);
            families.into_keys().collect::<Vec<_>>().join(" ")
        };
        let by = |kind: &str, pattern: &str| json!([{"type": kind, "match": pattern}]);
        assert_eq!(left(Value::Null), "a_rq");
        assert_eq!(left(json!({"appendProfiles": [{"name": "None"}], "include": by("Regex", "^.dd")})), "odd odder");
        assert_eq!(left(json!({"include": by("Regex", r"^\Qodd\E$|rq{.*}")})), "a_rq odd");
        assert_eq!(left(json!({"include": by("Regex", "(?x) odd er")})), "a_rq odder");
        assert_eq!(left(json!({"exclude": by("Contains", "_r")})), "");
        let all = json!([{"name": "None"}, {"name": "All"}]);
        assert_eq!(left(json!({"appendProfiles": all, "exclude": by("Prefix", "od"), "include": by("Exact", "odd")})), "a_rq b_rq odd");
    }

    #[test]
    fn subsets_are_added_up() {
        let mut families =
            parse(&["web-0123456789abcdef", "ads_cluster", "web"].map(|name| format!("m{{{CLUSTER}=\"{name}\"}} 2\n")).concat()).unwrap();
        tidy(&mut families);
        let expected = format!("m{{{CLUSTER}=\"web\",kuma_io_mesh_traffic=\"true\"}} 4\nm{{{CLUSTER}=\"ads_cluster\"}} 2");
        assert_eq!(Ok(families), parse(&expected));
    }
}

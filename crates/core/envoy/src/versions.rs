//! Policies that need a newer Envoy than a proxy runs.
//!
//! An older Envoy ignores a field that it does not know, or rejects the listener. Neither tells the
//! operator that the version is the cause.

use crate::{context::ProxyContext, generate::with_view, memo::Memo, policies::matching};
use ikada_model::{JsonExt, Kind};
use ikada_policy::MatchOptions;
use serde_json::Value;

/// At most this many policies are named for one proxy.
const MAX_WARNINGS: usize = 5;

/// A part of a policy that older versions of Envoy lack.
struct Requirement {
    kinds: &'static [Kind],
    /// The first minor version of Envoy 1 that has it.
    since: u32,
    /// Whether an item of `rules`, `from` or `to` uses it.
    is_used: fn(&Value) -> bool,
    consequence: &'static str,
}

const REQUIREMENTS: [Requirement; 2] = [
    // `grpc_service`, `http_service` and `log_name` of the OpenTelemetry access logger.
    Requirement {
        kinds: &[Kind::MeshAccessLog],
        since: 37,
        is_used: |item| {
            item["default"]["backends"]
                .items()
                .iter()
                .any(|backend| backend["type"] == "OpenTelemetry")
        },
        consequence: "it rejects listeners that have an OpenTelemetry access log",
    },
    // `on_downstream_tls_handshake` of the network filter `set_filter_state`.
    Requirement {
        kinds: &[Kind::MeshTimeout, Kind::MeshRateLimit],
        since: 37,
        is_used: |item| {
            item["matches"]
                .items()
                .iter()
                .any(|m| m["spiffeID"].is_object())
        },
        consequence: "rules with `matches` apply to no client",
    },
];

/// The minor version of `1.36.4` or `v1.37.0-dev`.
fn minor(version: &str) -> Option<u32> {
    version
        .trim_start_matches('v')
        .strip_prefix("1.")?
        .split('.')
        .next()?
        .parse()
        .ok()
}

/// One warning for each policy that selects a Dataplane and needs a newer Envoy than its proxy
/// reports.
pub fn version_warnings(context: &ProxyContext<'_>, memo: &Memo) -> Vec<String> {
    let Some(minor) = context.metadata.version["envoy"]["version"]
        .as_str()
        .and_then(minor)
    else {
        return Vec::new();
    };
    let unmet = || {
        REQUIREMENTS
            .iter()
            .filter(move |requirement| minor < requirement.since)
    };
    if context.dataplane.kind() != Kind::Dataplane || unmet().next().is_none() {
        return Vec::new();
    }
    let options = MatchOptions {
        include_shadow: context.include_shadow,
        ..Default::default()
    };
    let matched = with_view(context, memo, |proxy| {
        Ok(matching::without_http_routes(
            proxy,
            context.dataplane,
            &options,
        ))
    });
    let Ok(matched) = matched else {
        return Vec::new();
    };
    let mut warnings = Vec::new();
    for Requirement {
        kinds,
        since,
        is_used,
        consequence,
    } in unmet()
    {
        for policy in kinds
            .iter()
            .flat_map(|kind| matched.of(*kind).policies.iter())
        {
            let spec = policy.spec.value();
            if ["rules", "from", "to"]
                .into_iter()
                .flat_map(|list| spec[list].items())
                .any(is_used)
            {
                let kind = policy.kind();
                let name = policy.name();
                warnings.push(format!(
                    "{kind} {name:?} needs Envoy 1.{since} or newer, and this proxy runs \
                     1.{minor}: {consequence}"
                ));
            }
        }
    }
    warnings.truncate(MAX_WARNINGS);
    warnings
}

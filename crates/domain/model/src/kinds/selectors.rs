//! Selectors of the legacy policies: lists of tags that connections or proxies must have.

use super::{
    circuit_breaker::CircuitBreaker, fault_injection::FaultInjection, health_check::HealthCheck,
    mesh_gateway::Selector, opa_policy::OpaPolicy, proxy_template::ProxyTemplate,
    rate_limit::RateLimit, retry::Retry, timeout::Timeout, traffic_log::TrafficLog,
    traffic_permission::TrafficPermission, traffic_route::TrafficRoute,
    traffic_trace::TrafficTrace, virtual_outbound::VirtualOutbound,
};
use crate::{
    JsonExt,
    checks::{self, SERVICE_MISSING, TagValues, text_map},
    go,
    kind::Kind,
    labels::{TAG_PROTOCOL, TAG_SERVICE},
    resource::{Resource, View},
    violation::{Path, Violations},
};
use serde_json::Value;

/// The `sources` and `destinations` of a legacy policy. The `selectors` of a policy on whole
/// proxies count as sources. Both are empty for other kinds.
pub fn ends(policy: &Resource) -> (&[Selector], &[Selector]) {
    fn of<V: View>(
        policy: &Resource,
        lists: fn(&V) -> (&[Selector], &[Selector]),
    ) -> (&[Selector], &[Selector]) {
        policy.view().map(lists).unwrap_or_default()
    }
    match policy.kind() {
        Kind::CircuitBreaker => of::<CircuitBreaker>(policy, |p| (&p.sources, &p.destinations)),
        Kind::FaultInjection => of::<FaultInjection>(policy, |p| (&p.sources, &p.destinations)),
        Kind::HealthCheck => of::<HealthCheck>(policy, |p| (&p.sources, &p.destinations)),
        Kind::RateLimit => of::<RateLimit>(policy, |p| (&p.sources, &p.destinations)),
        Kind::Retry => of::<Retry>(policy, |p| (&p.sources, &p.destinations)),
        Kind::Timeout => of::<Timeout>(policy, |p| (&p.sources, &p.destinations)),
        Kind::TrafficLog => of::<TrafficLog>(policy, |p| (&p.sources, &p.destinations)),
        Kind::TrafficPermission => {
            of::<TrafficPermission>(policy, |p| (&p.sources, &p.destinations))
        }
        Kind::TrafficRoute => of::<TrafficRoute>(policy, |p| (&p.sources, &p.destinations)),
        Kind::OPAPolicy => of::<OpaPolicy>(policy, |p| (&p.selectors, &[])),
        Kind::ProxyTemplate => of::<ProxyTemplate>(policy, |p| (&p.selectors, &[])),
        Kind::TrafficTrace => of::<TrafficTrace>(policy, |p| (&p.selectors, &[])),
        Kind::VirtualOutbound => of::<VirtualOutbound>(policy, |p| (&p.selectors, &[])),
        _ => (&[], &[]),
    }
}

/// Protocols whose requests can be failed on purpose.
const FAULTY_PROTOCOLS: [&str; 3] = ["http", "http2", "grpc"];

/// Which tags a selector must have.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Needs {
    /// At least one.
    Tag,
    /// One of them the service.
    Service,
    /// The service and no other.
    ServiceAlone,
    /// One of them the protocol, with HTTP in it.
    HttpProtocol,
}

/// The list of selectors in `field`, which must not be empty.
pub(crate) fn check(spec: &Value, field: &str, needs: Needs, out: &mut Violations) {
    if spec[field].items().is_empty() {
        out.add(field, "must have at least one element");
    }
    check_each(spec, field, needs, out);
}

/// The selectors in `field`, if there are any.
pub(crate) fn check_each(spec: &Value, field: &str, needs: Needs, out: &mut Violations) {
    for (i, selector) in spec[field].items().iter().enumerate() {
        tags(
            &Path::of(field).index(i).field("match"),
            &text_map(selector, "match"),
            needs,
            out,
        );
    }
}

/// `sources` and `destinations` of a policy that clients apply: it is chosen by the service that
/// they call.
pub(crate) fn outbound(spec: &Value, out: &mut Violations) {
    check(spec, "sources", Needs::Service, out);
    check(spec, "destinations", Needs::ServiceAlone, out);
}

/// The tags of one selector. `at` is their map.
pub(crate) fn tags(at: &Path, pairs: &[(&str, &str)], needs: Needs, out: &mut Violations) {
    let has_service = checks::has_service(pairs);
    match needs {
        Needs::ServiceAlone if pairs.len() != 1 || !has_service => out.add(
            at,
            format!("must consist of exactly one tag \"{TAG_SERVICE}\""),
        ),
        Needs::ServiceAlone => {}
        _ if pairs.is_empty() => out.add(at, "must have at least one tag"),
        _ => {}
    }
    if needs == Needs::HttpProtocol {
        match pairs.iter().find(|(name, _)| *name == TAG_PROTOCOL) {
            None => out.add(at, "protocol must be specified"),
            Some((name, value)) if !FAULTY_PROTOCOLS.contains(value) => {
                out.add(
                    at.key(name),
                    format!("must be one of the [{}]", FAULTY_PROTOCOLS.join(", ")),
                );
            }
            Some(_) => {}
        }
    }
    for (name, value) in pairs {
        checks::tag_name(at, name, out);
        if needs == Needs::ServiceAlone && *name != TAG_SERVICE {
            out.add(
                at.key(name),
                format!("tag {} is not allowed", go::quote(name)),
            );
        }
        checks::tag_value(&at.key(name), value, TagValues::Selector, out);
    }
    if matches!(needs, Needs::Service | Needs::ServiceAlone) && !has_service {
        out.add(at, SERVICE_MISSING);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn errors(pairs: &[(&str, &str)], needs: Needs) -> Vec<String> {
        let mut out = Violations::new();
        tags(&Path::of("m"), pairs, needs, &mut out);
        out.into_iter().map(|v| v.to_string()).collect()
    }

    /// The order counts: the answer lists them as they are found.
    #[test]
    fn all_faults_in_order() {
        assert_eq!(
            errors(&[("", "a"), ("b c", "")], Needs::ServiceAlone),
            [
                "m: must consist of exactly one tag \"kuma.io/service\"",
                "m: tag name must be non-empty",
                "m[\"\"]: tag \"\" is not allowed",
                "m[\"b c\"]: tag name must consist of alphanumeric characters, dots, dashes, \
                 slashes and underscores",
                "m[\"b c\"]: tag \"b c\" is not allowed",
                "m[\"b c\"]: tag value must be non-empty",
                "m: mandatory tag \"kuma.io/service\" is missing",
            ]
        );
        assert_eq!(
            errors(&[], Needs::HttpProtocol),
            [
                "m: must have at least one tag",
                "m: protocol must be specified"
            ]
        );
        assert_eq!(
            errors(&[("kuma.io/protocol", "*")], Needs::HttpProtocol),
            ["m[\"kuma.io/protocol\"]: must be one of the [http, http2, grpc]"]
        );
    }

    #[test]
    fn enough() {
        let service = ("kuma.io/service", "*");
        for needs in [Needs::Tag, Needs::Service, Needs::ServiceAlone] {
            assert!(errors(&[service], needs).is_empty());
        }
        assert!(
            errors(
                &[("kuma.io/protocol", "grpc"), ("path/like", "a/b:1")],
                Needs::HttpProtocol
            )
            .is_empty()
        );
        assert!(errors(&[("a", "b")], Needs::Tag).is_empty());
        assert_eq!(
            errors(&[("a", "b")], Needs::Service),
            [format!("m: {SERVICE_MISSING}")]
        );
        assert_eq!(errors(&[service, ("a", "b")], Needs::ServiceAlone).len(), 2);
    }
}

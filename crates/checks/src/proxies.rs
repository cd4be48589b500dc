//! Connected proxies, as their insights record them. On a global these are the proxies of all zones.

use crate::validity::Validity;
use ikada_api_types::check::{
    Finding,
    Severity::{Critical, Warning},
    Topic,
};
use ikada_model::{Key, Kind, Timestamp};
use ikada_world::World;
use serde_json::Value;

const PROXIES: [(Kind, Kind); 3] =
    [(Kind::DataplaneInsight, Kind::Dataplane), (Kind::ZoneIngressInsight, Kind::ZoneIngress), (Kind::ZoneEgressInsight, Kind::ZoneEgress)];

pub(super) fn findings(world: &World, now: Timestamp) -> Vec<Finding> {
    let of_kind =
        |(insights, kind): (Kind, Kind)| world.list(insights).flat_map(move |r| of_proxy(&Key::new(kind, r.mesh(), r.name()), &r.spec.parsed(), now));
    PROXIES.into_iter().flat_map(of_kind).collect()
}

fn of_proxy(proxy: &Key, insight: &Value, now: Timestamp) -> Vec<Finding> {
    let is_open = |subscription: &&Value| subscription["disconnectTime"].is_null();
    let Some(subscription) = insight["subscriptions"].as_array().and_then(|all| all.last()).filter(is_open) else { return Vec::new() };
    let mut all = Vec::new();
    if let Some(error) = insight["lastError"].as_str() {
        let fix = "Correct the resource or free the port that the error names. The proxy keeps its earlier configuration until then.";
        all.push(Topic::Proxies.finding(Critical, proxy, format!("it lacks its current configuration: {error}"), fix));
    }
    let warnings = insight["warnings"].as_array().into_iter().flatten().filter_map(Value::as_str);
    all.extend(warnings.map(|warning| Topic::Versions.finding(Warning, proxy, warning, "Upgrade its Envoy.")));
    let sidecar = &subscription["version"]["kumaDp"];
    if let Some(version) = sidecar["version"].as_str().filter(|version| version.starts_with("2.") && sidecar["kumaCpCompatible"] != true) {
        let fix = "Run ikada-dp, or kuma-dp 2.12 to 2.14.";
        all.push(Topic::Versions.finding(Warning, proxy, format!("it runs kuma-dp {version}, which is not supported"), fix));
    }
    let seconds = |field: &str| Some(Timestamp::parse(insight["mTLS"][field].as_str()?).ok()?.seconds());
    let validity = seconds("lastCertificateRegeneration").zip(seconds("certificateExpirationTime")).map(|(from, until)| Validity { from, until });
    if let Some((severity, what)) = validity.and_then(|validity| validity.problem(now)) {
        let fix = "Certificates are renewed after four fifths of their life. Check the mesh's CA, and the log of the proxy's node.";
        all.push(Topic::Certificates.finding(severity, proxy, format!("its certificate {what}"), fix));
    }
    all
}

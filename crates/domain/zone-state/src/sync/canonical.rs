//! The form in which two control planes compare a spec.

use super::{plain_text, tunnels, withheld};
use ikada_model::{JsonExt, Kind, kinds, plain_text::PlainTextReport, tunnel::TunnelReport};
use serde::Deserialize;
use serde_json::{Map, Value};

/// Keeps `lastError`, `staleAddress`, `warnings`, `leftOut` and `firstUse` of a proxy's insight,
/// within limits. Kuma's message lacks them, but a global must be able to show them.
fn keep_problems(insight: &Value, canonical: &mut Map<String, Value>) {
    const MAX_TEXT: usize = 4096;
    const MAX_WARNINGS: usize = 20;
    let shortened = |text: &Value| {
        text.as_str()
            .map(|text| Value::from(&text[..text.floor_char_boundary(MAX_TEXT)]))
    };
    canonical.extend(
        ["lastError", "staleAddress"]
            .into_iter()
            .filter_map(|field| Some((field.to_owned(), shortened(&insight[field])?))),
    );
    let warnings: Vec<Value> = insight["warnings"]
        .items()
        .iter()
        .filter_map(shortened)
        .take(MAX_WARNINGS)
        .collect();
    if !warnings.is_empty() {
        canonical.insert("warnings".to_owned(), warnings.into());
    }
    let omission = |one: &Value| {
        let resource = shortened(&one["resource"])?;
        let message = shortened(&one["message"])?;
        Some(serde_json::json!({"resource": resource, "message": message}))
    };
    let omissions = insight["leftOut"].items().iter().filter_map(omission);
    let omissions: Vec<Value> = omissions.take(MAX_WARNINGS).collect();
    if !omissions.is_empty() {
        canonical.insert("leftOut".to_owned(), omissions.into());
    }
    let count = |field: &str| {
        Some((
            field.to_owned(),
            Value::from(insight["firstUse"][field].as_u64()?),
        ))
    };
    if let Some((known, loaded)) = count("known").zip(count("loaded")) {
        let reasons = ["reason", "noCatalogue"]
            .into_iter()
            .filter_map(|field| Some((field.to_owned(), shortened(&insight["firstUse"][field])?)));
        canonical.insert(
            "firstUse".to_owned(),
            Value::Object([known, loaded].into_iter().chain(reasons).collect()),
        );
    }
}

/// Keeps a sidecar's callers in plain text. Without them it counts as one that reports none.
fn keep_callers(insight: &Value, canonical: &mut Map<String, Value>) {
    const FIELD: &str = "plainText";

    let report = insight.get(FIELD).map(PlainTextReport::deserialize);
    if let Some(report) = report.and_then(|it| plain_text::normalize(it.ok()?)) {
        canonical.insert(FIELD.to_owned(), serde_json::json!(report));
    }
}

/// Keeps the state of an ingress's tunnels. Without it the global would call none of them healthy.
fn keep_tunnels(insight: &Value, canonical: &mut Map<String, Value>) {
    const FIELD: &str = "tunnels";

    let report = insight.get(FIELD).map(TunnelReport::deserialize);
    if let Some(report) = report.and_then(|it| tunnels::normalize(it.ok()?).ok()) {
        canonical.insert(FIELD.to_owned(), serde_json::json!(report));
    }
}

/// Why a synced spec cannot be read as one of its kind.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SpecError {
    #[error("the spec must be an object")]
    NotAnObject,
    #[error(transparent)]
    Unmarshal(#[from] ikada_model::UnmarshalError),
}

/// The form in which both sides have a spec.
///
/// # Errors
/// It cannot be read as one of this kind.
pub fn canonical(kind: Kind, spec: &Value) -> Result<Value, SpecError> {
    let mut canonical = kinds::spec_of(kind).canonical(
        Some(spec)
            .filter(|s| s.is_object())
            .ok_or(SpecError::NotAnObject)?,
    )?;
    // Its zone has not looked yet: the default would say that the service is down.
    if let (Kind::MeshService, None, Some(fields)) =
        (kind, spec.get("state"), canonical.as_object_mut())
    {
        fields.remove("state");
    }
    if let (
        Kind::DataplaneInsight | Kind::ZoneIngressInsight | Kind::ZoneEgressInsight,
        Some(fields),
    ) = (kind, canonical.as_object_mut())
    {
        keep_problems(spec, fields);
        keep_callers(spec, fields);
        if kind == Kind::ZoneIngressInsight {
            keep_tunnels(spec, fields);
        }
        withheld::keep(spec, fields);
    }
    Ok(canonical)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn callers_in_plain_text_reach_the_global_within_limits() {
        let sync = |report: Value| {
            canonical(Kind::DataplaneInsight, &json!({"plainText": report})).unwrap()
        };
        let time = "2027-01-01T00:00:00Z";
        let caller = |address: &str, port: u16| {
            json!({
                "address": address,
                "port": port,
                "lastCall": time,
                "accepted": 1,
                "rejected": 0,
            })
        };
        let report = |callers| json!({"ports": [{"port": 80, "since": time}], "callers": callers});

        let sent = [("10.0.0.2", 80), ("::ffff:10.0.0.1", 80), ("10.0.0.3", 81)];
        let synced = sync(report(sent.map(|it| caller(it.0, it.1)).to_vec()));
        let expected = report(vec![caller("10.0.0.1", 80), caller("10.0.0.2", 80)]);

        assert_eq!(synced["plainText"], expected);
        assert_eq!(sync(report(vec![caller("10.0.0.1", 80); 257])), json!({}));
        assert_eq!(sync(json!({"callers": "many"})), json!({}));
    }

    #[test]
    fn the_problems_of_a_proxy_reach_the_global_within_limits() {
        let sync = |insight: Value| canonical(Kind::DataplaneInsight, &insight).unwrap();
        let insight = json!({
            "lastError": "cannot bind",
            "staleAddress": "192.0.2.1",
            "warnings": ["Envoy is too old"],
            "firstUse": {"known": 9, "loaded": 2, "reason": "a patch", "noCatalogue": "a list"},
        });
        assert_eq!(sync(insight.clone()), insight);
        assert_eq!(
            sync(
                json!({"lastError": 7, "warnings": [{}], "firstUse": {"known": "x"}, "other": "x"})
            ),
            json!({})
        );
        let long = sync(json!({"lastError": "€".repeat(5000), "warnings": vec!["w"; 100]}));
        assert_eq!(
            (
                long["lastError"].as_str().unwrap().len(),
                long["warnings"].as_array().unwrap().len()
            ),
            (4095, 20)
        );
        assert_eq!(sync(long.clone()), long);
    }
}

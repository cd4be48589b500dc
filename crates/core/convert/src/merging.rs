//! Keeps a successor from inheriting the fields of weaker ones.
//!
//! Of legacy policies only the closest counts, while targetRef policies are merged field by field.
//! So a stronger successor sets each field that only a weaker one has to the value that applies
//! without it.

use super::draft::{Draft, DraftRivals, Unconvertible};
use ikada_model::Kind;
use serde_json::{Value, json};

/// The value that has the same effect as leaving out the field at this JSON Pointer, to which a
/// weaker policy gives `weak`.
fn neutral(kind: Kind, pointer: &str, weak: &Value) -> Option<Value> {
    let field = pointer.rsplit('/').next().unwrap_or_default();
    Some(match (kind, field) {
        (Kind::MeshRetry, "http" | "grpc") => json!({"numRetries": 0}),
        (Kind::MeshRetry, "numRetries" | "maxConnectAttempt") => json!(1),
        (Kind::MeshRetry, "perTryTimeout") => json!("0s"),
        (Kind::MeshRetry, "backOff") => json!({"baseInterval": "25ms", "maxInterval": "250ms"}),
        (Kind::MeshCircuitBreaker, "maxConnections" | "maxPendingRequests" | "maxRequests") => {
            json!(1024)
        }
        (Kind::MeshCircuitBreaker, "maxRetries") => json!(3),
        // Validation demands detectors even here.
        (Kind::MeshCircuitBreaker, "outlierDetection") => {
            json!({"disabled": true, "detectors": weak["detectors"]})
        }
        (Kind::MeshCircuitBreaker, "interval") => json!("10s"),
        (Kind::MeshCircuitBreaker, "baseEjectionTime") => json!("30s"),
        (Kind::MeshCircuitBreaker, "maxEjectionPercent") => json!(10),
        (Kind::MeshHealthCheck, "reuseConnection") => json!(true),
        (Kind::MeshRateLimit, "status") => json!(429),
        (_, "disabled" | "splitExternalAndLocalErrors" | "alwaysLogHealthCheckFailures") => {
            json!(false)
        }
        (_, "retryOn" | "expectedStatuses" | "receive" | "set" | "add") => json!([]),
        _ => return None,
    })
}

/// Returns the pointer to a field that `strong` cannot help inheriting, if there is one.
fn shield(kind: Kind, pointer: &str, strong: &mut Value, weak: &Value) -> Option<String> {
    let is_off =
        strong["disabled"] == true || strong["numRetries"] == 0 || strong["type"] != weak["type"];
    let (own, others) = strong
        .as_object_mut()
        .zip(weak.as_object())
        .filter(|_| !is_off)?;
    let mut inherited = None;
    for (field, value) in others {
        let pointer = format!("{pointer}/{field}");
        // A detector is switched on by its mere presence.
        let is_section = value.is_object() && !pointer.contains("/detectors/");
        if !own.contains_key(field) {
            let Some(filler) =
                neutral(kind, &pointer, value).or_else(|| is_section.then(|| json!({})))
            else {
                inherited = Some(pointer);
                continue;
            };
            own.insert(field.clone(), filler);
        }
        inherited = own
            .get_mut(field)
            .and_then(|part| shield(kind, &pointer, part, value))
            .or(inherited);
    }
    inherited
}

/// The confs of a draft's items.
fn own_confs(draft: &mut Draft) -> impl Iterator<Item = &mut Value> {
    let spec = &mut draft.spec;
    let list = ["to", "from"]
        .into_iter()
        .find(|list| spec.get(list).is_some());
    let items: Vec<&mut Value> = match list {
        Some(list) => spec[list].as_array_mut().into_iter().flatten().collect(),
        None => vec![spec],
    };
    items.into_iter().filter_map(|item| item.get_mut("default"))
}

/// Shields each draft from those that come after it. It fails with the position of a draft that
/// would still inherit a field.
pub(super) fn separate(drafts: &mut [&mut Draft]) -> Result<(), (usize, Unconvertible)> {
    let rivals = DraftRivals::of(drafts);
    let mut confs = vec![Value::Null; drafts.len()];
    for at in (0..drafts.len()).rev() {
        if own_confs(drafts[at]).next().is_none() {
            continue;
        }

        let kind = drafts[at].kind;
        let weaker = Vec::from_iter(rivals.weaker(drafts, at));
        let mut own = Vec::from_iter(own_confs(drafts[at]));
        for weak in weaker {
            for conf in &mut own {
                if let Some(field) = shield(kind, "", conf, &confs[weak]) {
                    return Err((at, Unconvertible::Inherits(field)));
                }
            }
        }
        confs[at] = own[0].clone();
    }
    Ok(())
}

//! The CPU and the memory of injected containers.

use crate::annotations::Annotations;
use serde::Deserialize;
use serde_json::{Map, Value, json};

/// Quantities of Kubernetes. Zero or an empty string sets none.
#[derive(Clone, Deserialize)]
pub struct Resources {
    requests: Amounts,
    limits: Amounts,
}

#[derive(Clone, Deserialize)]
struct Amounts {
    cpu: String,
    memory: String,
}

/// The size of a quantity such as `500m`, `1.5Gi` or `2e3`. It is exact enough to compare two.
pub fn size(quantity: &str) -> Option<f64> {
    let (digits, suffix) = quantity.split_at(
        quantity
            .find(|c: char| !c.is_ascii_digit() && c != '.')
            .unwrap_or(quantity.len()),
    );
    let number: f64 = digits.parse().ok()?;
    let power = |of: [&str; 6]| {
        of.into_iter()
            .zip(1..)
            .find_map(|(name, power)| (name == suffix).then_some(power))
    };
    match (
        suffix,
        power(["k", "M", "G", "T", "P", "E"]),
        power(["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"]),
    ) {
        ("", ..) => Some(number),
        ("m", ..) => Some(number / 1e3),
        ("u", ..) => Some(number / 1e6),
        ("n", ..) => Some(number / 1e9),
        (_, Some(power), _) => Some(number * 1000f64.powi(power)),
        (_, _, Some(power)) => Some(number * 1024f64.powi(power)),
        _ => suffix
            .starts_with(['e', 'E'])
            .then(|| quantity.parse().ok())?,
    }
    .filter(|size: &f64| size.is_finite())
}

fn positive(quantity: &str) -> Option<f64> {
    size(quantity).filter(|size| *size > 0.0)
}

fn check(quantity: &str) -> Result<(), String> {
    if quantity.is_empty() || size(quantity).is_some() {
        Ok(())
    } else {
        Err(format!(
            "{quantity:?} is not a quantity such as 500m or 256Mi"
        ))
    }
}

fn exceeds(request: &str, limit: &str) -> bool {
    positive(request)
        .zip(positive(limit))
        .is_some_and(|(request, limit)| request > limit)
}

/// Envoy's workers under a CPU limit: its whole cores, but two at least, so that one blocked worker
/// does not stop all traffic.
pub fn workers(limit: &str) -> Option<u32> {
    positive(limit).map(|cores| (cores as u32).max(2))
}

impl Resources {
    pub fn check(&self) -> Result<(), String> {
        [
            &self.requests.cpu,
            &self.requests.memory,
            &self.limits.cpu,
            &self.limits.memory,
        ]
        .into_iter()
        .try_for_each(|quantity| check(quantity))
    }

    pub fn cpu_limit(&self) -> &str {
        &self.limits.cpu
    }

    /// Applies the annotations of a namespace or a Pod. A request or a limit that they do not set
    /// gives way to the one that they do.
    pub fn annotate(&mut self, annotations: Annotations<'_>) -> Result<(), String> {
        let Resources { requests, limits } = self;
        for (name, request, limit) in [
            ("cpu", &mut requests.cpu, &mut limits.cpu),
            ("memory", &mut requests.memory, &mut limits.memory),
        ] {
            let keys = ["request", "limit"].map(|part| format!("ikada.io/sidecar-{name}-{part}"));
            let given = keys.each_ref().map(|key| annotations.text(key));
            for ((key, text), value) in keys.iter().zip(given).zip([&mut *request, &mut *limit]) {
                if let Some(text) = text {
                    check(text).map_err(|e| format!("annotation {key:?}: {e}"))?;
                    text.clone_into(value);
                }
            }
            match given {
                _ if !exceeds(request, limit) => {}
                [Some(_), Some(_)] => {
                    return Err(format!("annotation {:?} is above {:?}", keys[0], keys[1]));
                }
                [Some(_), None] => limit.clone_from(request),
                [None, Some(_)] => request.clone_from(limit),
                [None, None] => {}
            }
        }
        Ok(())
    }

    /// The `resources` of a container.
    pub fn to_json(&self) -> Value {
        let of = |amounts: &Amounts| -> Map<String, Value> {
            let set = [("cpu", &amounts.cpu), ("memory", &amounts.memory)]
                .into_iter()
                .filter(|(_, quantity)| positive(quantity).is_some());
            set.map(|(name, quantity)| (name.to_owned(), quantity.as_str().into()))
                .collect()
        };
        json!({"requests": of(&self.requests), "limits": of(&self.limits)})
    }
}

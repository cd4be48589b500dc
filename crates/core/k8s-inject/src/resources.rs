//! The CPU and the memory of injected containers.

use crate::InjectError;
use ikada_k8s_annotations::{
    Annotation, CPU_LIMIT, CPU_REQUEST, MEMORY_LIMIT, MEMORY_REQUEST, StringMap, ValueError,
    values::{check_quantity, quantity_size},
};
use k8s_openapi::{
    api::core::v1::ResourceRequirements, apimachinery::pkg::api::resource::Quantity,
};
use serde::Deserialize;
use std::collections::BTreeMap;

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

impl Amounts {
    fn quantities(&self) -> BTreeMap<String, Quantity> {
        [("cpu", &self.cpu), ("memory", &self.memory)]
            .into_iter()
            .filter(|(_, quantity)| positive(quantity).is_some())
            .map(|(name, quantity)| (name.to_owned(), Quantity(quantity.clone())))
            .collect()
    }
}

fn positive(quantity: &str) -> Option<f64> {
    quantity_size(quantity).filter(|size| *size > 0.0)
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
    pub fn check(&self) -> Result<(), ValueError> {
        [
            &self.requests.cpu,
            &self.requests.memory,
            &self.limits.cpu,
            &self.limits.memory,
        ]
        .into_iter()
        .try_for_each(|quantity| check_quantity(quantity))
    }

    pub fn cpu_limit(&self) -> &str {
        &self.limits.cpu
    }

    /// Applies the annotations of a Namespace or a Pod.
    pub fn annotate(&mut self, annotations: &impl StringMap) -> Result<(), InjectError> {
        annotate(
            annotations,
            CPU_REQUEST,
            &mut self.requests.cpu,
            CPU_LIMIT,
            &mut self.limits.cpu,
        )?;
        annotate(
            annotations,
            MEMORY_REQUEST,
            &mut self.requests.memory,
            MEMORY_LIMIT,
            &mut self.limits.memory,
        )
    }

    pub fn requirements(&self) -> ResourceRequirements {
        ResourceRequirements {
            requests: Some(self.requests.quantities()),
            limits: Some(self.limits.quantities()),
            ..Default::default()
        }
    }
}

/// Overrides the request and the limit of one resource. If the request then exceeds the limit, the
/// one without an annotation follows the other.
fn annotate(
    annotations: &impl StringMap,
    of_request: Annotation,
    request: &mut String,
    of_limit: Annotation,
    limit: &mut String,
) -> Result<(), InjectError> {
    if let Some(quantity) = of_request.get(annotations)? {
        *request = quantity;
    }
    if let Some(quantity) = of_limit.get(annotations)? {
        *limit = quantity;
    }
    if !exceeds(request, limit) {
        return Ok(());
    }
    match (of_request.is_set(annotations), of_limit.is_set(annotations)) {
        (true, true) => {
            return Err(InjectError::RequestAboveLimit {
                request: of_request.key,
                limit: of_limit.key,
            });
        }
        (true, false) => limit.clone_from(request),
        (false, true) => request.clone_from(limit),
        (false, false) => {}
    }
    Ok(())
}

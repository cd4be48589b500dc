//! The cases of the validating and defaulting webhooks.

use super::Case;
use anyhow::Result;
use ikada_admission::Context;
use ikada_k8s_resources::{
    Metadata,
    webhooks::{self, Request},
};
use serde_json::{Value, json};

pub fn default(case: &Case) -> Result<Value> {
    Ok(
        webhooks::defaulted(&case.zone(), &Request::of(&case.input["request"]))
            .unwrap_or_else(|refusal| json!({"error": refusal.to_string()})),
    )
}

pub fn validate(case: &Case) -> Result<Value> {
    let zone = case.zone();
    let world = case.world();
    let request = &Request::of(&case.input["request"]);
    let cx = Context {
        settings: &zone.admission,
        world: &world,
        now: ikada_model::now(),
        ..Context::offline()
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let response = match case.function.as_str() {
        "validate-secret" => runtime.block_on(webhooks::validate_secret(&zone, cx, request)),
        _ => runtime.block_on(webhooks::validate(&zone, cx, request)),
    };
    Ok(json!(response))
}

pub fn validate_pod(case: &Case) -> Result<Value> {
    let request = &Request::of(&case.input["request"]);
    let namespace = case.find("Namespace", &request.namespace).map(Metadata::of);
    let response = webhooks::validate_pod(&case.zone(), &case.world(), namespace.as_ref(), request);
    Ok(json!(response))
}

//! Runs the evaluator of OPA policies, which Envoy asks about each request that needs a decision.

use crate::{host::sockets::listen_for_questions, xds::PartContext};
use ikada_dp_common::dynamic::Source;
use ikada_dp_opa::Authorizer;
use ikada_model::kinds::mesh_opa::SOCKET;
use std::sync::Arc;

/// Returns `None` if it cannot start. The proxy then still serves, and Envoy denies the requests
/// that need a decision.
#[tracing::instrument(name = "opa", level = "debug", skip_all)]
pub fn start(documents: Source, context: &mut PartContext<'_>) -> Option<Arc<Authorizer>> {
    let PartContext { dir, driver, tasks } = context;
    let listener = listen_for_questions(dir, SOCKET)
        .inspect_err(|e| tracing::warn!("cannot evaluate OPA policies: {e:#}"))
        .ok()?;

    let authorizer = Authorizer::new(documents);
    driver.give_modules_to(authorizer.clone());
    tasks.spawn(authorizer.clone().run(listener));
    Some(authorizer)
}

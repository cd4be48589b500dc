//! Whether proxies can use a spec: the Envoy resources in it are valid, and a configuration can be
//! generated from it within the budget.
//!
//! These checks load Envoy's message types and may generate a whole proxy, so only few run at a
//! time.

use crate::{AdmissionError, native};
use ikada_envoy::trial;
use ikada_model::{Json, Kind, Violation};
use ikada_shares::{Holder, Pool};
use serde_json::Value;
use std::sync::{Mutex, PoisonError};

/// Checks for clients.
static WRITES: Pool = Pool::new(2);
/// Checks for other control planes.
static SYNCS: Mutex<()> = Mutex::new(());

fn is_needed(kind: Kind, spec: &Json) -> bool {
    kind == Kind::ProxyTemplate || trial::is_needed(kind, spec.text().len())
}

fn violations(kind: Kind, spec: &Value) -> Vec<Violation> {
    let invalid = native::check(kind, spec);
    if !invalid.is_empty() || kind == Kind::ProxyTemplate {
        return invalid;
    }
    let too_large = |limit| {
        format!(
            "generating the configuration of one proxy from this policy needs {limit}; shorten \
             its lists or paths"
        )
    };
    trial::check(kind, spec)
        .err()
        .map(|limit| Violation::new("spec", too_large(limit)))
        .into_iter()
        .collect()
}

fn verdict(found: Vec<Violation>) -> Result<(), AdmissionError> {
    if found.is_empty() {
        Ok(())
    } else {
        Err(AdmissionError::Invalid(found))
    }
}

/// Runs [`check`] on this thread.
pub(crate) fn check_blocking(kind: Kind, spec: &Json) -> Result<(), AdmissionError> {
    if !is_needed(kind, spec) {
        return Ok(());
    }
    let _turn = SYNCS.lock().unwrap_or_else(PoisonError::into_inner);
    verdict(violations(kind, spec.value()))
}

/// Checks a canonical spec, away from the threads that serve requests.
pub(crate) async fn check(kind: Kind, spec: &Json) -> Result<(), AdmissionError> {
    if !is_needed(kind, spec) {
        return Ok(());
    }
    let turn = WRITES.acquire(Holder::current()).await;
    let spec = spec.clone();
    let work = move || {
        // The turn lasts as long as the work, also when the client has gone.
        let _turn = turn;
        violations(kind, spec.value())
    };
    let failed = |e: tokio::task::JoinError| {
        vec![Violation::new(
            "",
            format!("the resource could not be checked: {e}"),
        )]
    };
    verdict(
        ikada_shares::spawn_blocking(work)
            .await
            .unwrap_or_else(failed),
    )
}

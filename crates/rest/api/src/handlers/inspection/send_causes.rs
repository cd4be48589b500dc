//! Runs the diagnosis of `top` and `check` for a call of `_send` that did not succeed.

use super::{explain, permissions, top};
use crate::base::{call::Call, collector::SampleDepth};
use ikada_api_types::{
    incident::Incident,
    send::{Diagnosis, SendOutcome},
};
use ikada_explain::Explainer;
use ikada_model::Resource;
use ikada_traffic::{Route, diagnosis::FailedCall, top::Focus};
use std::sync::Arc;

/// The client and the instances that are read.
const SAMPLE: usize = 50;

/// It is `None` if the caller may not view statistics, or the call has no single destination.
pub(super) async fn find(
    call: &Arc<Call>,
    client: &Arc<Resource>,
    clusters: Vec<String>,
    end: &Diagnosis,
) -> Option<Vec<Incident>> {
    let collector = call.state.collector.as_ref()?;
    let may_observe = permissions::observing(call.target.mesh())
        .into_iter()
        .all(|it| call.caller.may(it));
    if end.outcome == SendOutcome::Reached || !may_observe {
        return None;
    }

    let visibility = call.state.visibility().await;
    let explainer = Explainer {
        visibility: Some(visibility.clone()),
        ..explain::explainer(&call.state)
    };
    let asked = call.clone();
    let client = client.clone();
    let end = end.clone();
    let scope = crate::base::awaited::while_awaited(move || {
        let world = asked.world();
        let directory = explain::explainer(&asked.state).directory(&world, client.mesh());
        let mut proxies = directory.proxies.iter();
        let index = proxies.position(|it| it.resource.key == client.key)?;

        let mut destinations = clusters
            .iter()
            .filter_map(|it| directory.destinations_of(index, it).next());
        let destination = destinations.next()?.clone();
        if destinations.any(|other| *other != destination) {
            return None;
        }

        let service = &directory.nodes[directory.target(&destination)?.node].id;
        let focus = Focus::new(&directory, Some(service), Some(client.name()), None).ok()?;

        let mut scope = top::scope_of_caller(&asked, world, &visibility, directory, focus);
        scope.sent = Some(FailedCall {
            route: Route {
                client: index,
                destination,
            },
            end,
        });
        Some(Arc::new(scope))
    });

    let calls = collector
        .sample(scope.await.ok()??, explainer, SampleDepth::Check, SAMPLE)
        .await?;
    Some(
        calls
            .diagnosis
            .faults
            .into_iter()
            .map(|fault| fault.incident)
            .collect(),
    )
}

//! Lets a sidecar with the scope `mesh` begin and end accepting plain text, without a change of
//! what serves its mTLS connections.
//!
//! Envoy drains a filter chain if its match or the listener's inspectors change. So the inbounds
//! of such a sidecar are always generated as permissive ones. At the end, a strict inbound loses
//! its chains for plain text, unless the machine or the port is joining or leaving.
//!
//! A machine with the scope `all` gets that form only when it leaves, and drains anyway.

use crate::{
    view::ProxyView,
    wire::resources::{Chain, ListenerItem},
};
use ikada_model::dataplane::{JoinStage, addresses::REPORTS_ADDRESSES_FEATURE};

/// The name of a chain for plain text that only the [`JoinStage`] allows. `ikada-dp` keeps its TCP
/// connections when it goes, like those from before the join, which never passed the sidecar.
pub const JOINING_CHAIN: &str = "ikada_joining";

/// Whether the proxy's inbounds have the permissive form under every policy.
pub(crate) fn has_permissive_form(proxy: &ProxyView<'_>) -> bool {
    proxy.context.metadata.has_mesh_scope() || is_allowed_by_stage(proxy)
}

/// Whether the proxy accepts plain text because its machine is joining or leaving.
pub(crate) fn is_allowed_by_stage(proxy: &ProxyView<'_>) -> bool {
    let metadata = proxy.context.metadata;
    JoinStage::of(&proxy.context.dataplane.labels).accepts_plain_text()
        && (metadata.has_mesh_scope()
            || (metadata.has_feature(REPORTS_ADDRESSES_FEATURE) && proxy.behaviour().is_ikada()))
}

/// Makes an inbound of the permissive form strict, as far as the stage allows.
pub(crate) fn make_strict(proxy: &ProxyView<'_>, port: u32, inbound: &mut ListenerItem) {
    // How long the inspectors wait follows from the chains, and has to stay.
    inbound.listener = inbound.clone().finish();
    inbound.listener.filter_chains.clear();

    if JoinStage::of_port(&proxy.context.dataplane.labels, port).accepts_plain_text() {
        let plain = inbound.chains.iter_mut().filter(|chain| !chain.is_tls());
        plain.for_each(|chain| chain.name = JOINING_CHAIN.to_owned());
    } else {
        inbound.chains.retain(Chain::is_tls);
    }

    // A client whose handshake begins after that wait counts as plain text.
    if inbound.listener.continue_on_listener_filters_timeout
        && let Some(secured) = inbound.chains.iter().find(|chain| chain.is_tls())
    {
        inbound.chains.push(Chain {
            filter_chain_match: None,
            ..secured.clone()
        });
    }
}

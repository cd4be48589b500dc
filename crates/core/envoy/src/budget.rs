//! Runs a generation within its budget (see [`ikada_policy::budget`]), prices Envoy's messages, and
//! names the policies that are too expensive.
//!
//! The functions that every generator builds with charge the budget themselves: reading a conf,
//! packing and encoding a message, and creating a cluster, listener, route, filter or endpoint. A
//! generator charges explicitly only where it copies a message or loops over two lists.

use crate::{
    context::{GenerateError, Generated, ProxyContext},
    policies::Policy,
    wire::resources::{Chain, NetworkFilter},
};
use ikada_model::{Kind, Resource};
use ikada_policy::{
    budget::{self, Exceeded},
    selection,
    spec::is_shadow,
};
use prost::Message;
use std::cmp::Reverse;

/// A message takes about this many times its encoded size while it is typed.
const TYPED: usize = 8;
/// A finished configuration is copied again on its way to the proxy, and is kept while the proxy is
/// connected.
pub(crate) const COPIES: usize = 3;
/// How many policies of one kind an error names.
const NAMED: usize = 3;
/// A route that has this many times the size of a policy is blamed in its place.
const FAR_LARGER: usize = 16;

/// Charges a copy of a message.
pub(crate) fn copy<M: Message>(message: &M) {
    budget::bytes(size_of::<M>() + TYPED * message.encoded_len());
}

/// Charges a copy of a message that consists mostly of packed bytes.
pub(crate) fn copy_packed<M: Message>(message: &M) {
    budget::bytes(size_of::<M>() + message.encoded_len());
}

/// Charges a copy of a filter chain.
pub(crate) fn copy_chain(chain: &Chain) {
    budget::bytes(
        size_of::<Chain>()
            + chain
                .transport_socket
                .as_ref()
                .map_or(0, Message::encoded_len),
    );
    for filter in &chain.filters {
        match filter {
            NetworkFilter::Hcm(hcm) => {
                copy(&hcm.manager);
                copy(&hcm.routes);
            }
            NetworkFilter::TcpProxy(proxy) => copy(&**proxy),
            NetworkFilter::Other(other) => copy_packed(&**other),
        }
    }
}

/// Charges an encoded resource that becomes part of the configuration.
pub(crate) fn keep(resource: &Generated) {
    budget::bytes(size_of::<Generated>() + resource.bytes.len());
}

/// Charges the delivery of a finished configuration.
pub(crate) fn deliver<'r>(resources: impl IntoIterator<Item = &'r Generated>) {
    let bytes: usize = resources.into_iter().map(|r| r.bytes.len()).sum();
    budget::bytes(COPIES * bytes);
}

/// Does part or all of a generation within the budget of the proxy.
pub(crate) fn within<T>(
    context: &ProxyContext<'_>,
    work: impl FnOnce() -> Result<T, GenerateError>,
) -> Result<T, GenerateError> {
    budget::run(context.settings.budget, work)
        .unwrap_or_else(|exceeded| Err(blame(context, exceeded)))
}

/// Names the policies that have spent the budget. Merged confs do not tell which policy a part came
/// from, so size decides.
pub(crate) fn blame(context: &ProxyContext<'_>, exceeded: Exceeded) -> GenerateError {
    let size_of_largest = |kind| {
        let policies = largest_first(context, kind);
        policies.first().map_or(0, |one| one.spec.text().len())
    };
    let mut kinds = Vec::new();
    for kind in exceeded.kinds {
        // A small policy is expensive only because each route gets a copy.
        let is_multiplied = Policy::of(kind).is_some_and(Policy::edits_outbounds)
            && size_of_largest(Kind::MeshHTTPRoute) > FAR_LARGER * size_of_largest(kind);
        let kind = if is_multiplied {
            Kind::MeshHTTPRoute
        } else {
            kind
        };
        if !kinds.contains(&kind) {
            kinds.push(kind);
        }
    }
    GenerateError::OverBudget {
        limit: exceeded.limit,
        policies: kinds
            .into_iter()
            .flat_map(|kind| names(context, kind))
            .collect(),
    }
}

/// Returns the policies of a kind that apply to the proxy.
fn largest_first<'a>(context: &ProxyContext<'a>, kind: Kind) -> Vec<&'a Resource> {
    let world = context.world;
    let proxy = context.dataplane;
    let mut all: Vec<&Resource> = if proxy.kind() == Kind::Dataplane {
        let applies = |policy: &&Resource| {
            !kind.is_target_ref_policy() || !selection(world, proxy, policy).is_empty()
        };
        world
            .list_in(kind, proxy.mesh())
            .map(|policy| &**policy)
            .filter(applies)
            .collect()
    } else {
        world.list(kind).map(|policy| &**policy).collect()
    };
    all.retain(|policy| context.include_shadow || !is_shadow(policy));
    all.sort_by_key(|policy| Reverse(policy.spec.text().len()));
    all
}

fn names(context: &ProxyContext<'_>, kind: Kind) -> Vec<String> {
    let all = largest_first(context, kind);
    let more = all
        .len()
        .checked_sub(NAMED)
        .filter(|more| *more > 0)
        .map(|more| format!("{more} more of kind {kind}"));
    all.iter()
        .take(NAMED)
        .map(|policy| policy.key.to_string())
        .chain(more)
        .collect()
}

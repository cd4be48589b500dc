//! Gives each listener of a gateway's port the limits of the policies that select it.
//!
//! The rates are on the virtual hosts. The mode, the service and the answer belong to a filter, so
//! the port has one for each such setting, and a rate names its filter by Envoy's `stage`.

use super::{Limited, add_filters, descriptors};
use crate::{policies::gateway::Listening, view::ProxyView, wire::resources::ListenerItem};
use envoy_types::pb::envoy::{
    config::route::v3::RateLimit as Rate, extensions::filters::http::ratelimit::v3::RateLimit,
};
use ikada_message::message;
use ikada_model::{Resource, Tags};
use ikada_policy::{InboundKey, ListenerKey, PolicySpec, TypedMatch};
use std::{collections::BTreeMap, sync::Arc};

/// Envoy has the stages 0 to 10.
const LAST_STAGE: usize = 10;

#[derive(Default)]
pub(crate) struct PortLimits {
    pub(super) by_hostname: BTreeMap<String, Limited>,
    /// Each filter comes with the first limit that uses it. Its position is its stage.
    stages: Vec<(RateLimit, Limited)>,
}

fn selects_by_tags(policy: &&Arc<Resource>) -> bool {
    let spec = policy.view::<PolicySpec>();
    spec.is_some_and(|spec| !spec.target_ref.tags.is_empty())
}

impl PortLimits {
    /// It reads only the tags of the proxy, so the replicas of a gateway have the same.
    pub(crate) fn of(proxy: &ProxyView<'_>, rules: &TypedMatch, port: &InboundKey) -> PortLimits {
        let first = ListenerKey {
            listener: port.clone(),
            hostname: String::new(),
        };
        let listeners = rules.gateway.by_listener_and_hostname.range(first..);
        let mut all = PortLimits::default();
        for (key, rules) in listeners.take_while(|(key, _)| key.listener == *port) {
            let service = proxy.dataplane.identifying_service();
            if let Some(rule) = rules.for_tags(&Tags::new())
                && let Some(mut limited) = Limited::new(&rule.conf, service, Some(port.port))
            {
                let owner = rule.origins.iter().rfind(selects_by_tags);
                limited.policy = owner.map(|policy| policy.display_name().to_owned());
                all.assign_stage(proxy.mesh_name, &mut limited);
                all.by_hostname.insert(key.hostname.clone(), limited);
            }
        }
        all
    }

    /// When the stages run out, a limit keeps its rates and its mode, and takes the rest from an
    /// earlier one. The last stage is kept for a mode that has none yet.
    fn assign_stage(&mut self, mesh: &str, limited: &mut Limited) {
        let filter = limited.filter(mesh);
        let equal = self.stages.iter().find(|(known, _)| *known == filter);
        let similar = || {
            let mut stages = self.stages.iter();
            let found = stages.find(|(_, first)| first.is_shadow == limited.is_shadow);
            found.filter(|_| self.stages.len() >= LAST_STAGE)
        };
        if let Some((_, first)) = equal.or_else(similar) {
            limited.stage = first.stage;
            limited.server = first.server.clone();
        } else {
            limited.stage = self.stages.last().map_or(0, |(_, last)| last.stage + 1);
            self.stages.push((filter, limited.clone()));
        }
    }

    /// Returns the `rate_limits` for the virtual hosts of a listener.
    pub(crate) fn of_listener(&self, listener: &ListenerKey) -> Vec<Rate> {
        let limited = self.by_hostname.get(&listener.hostname);
        limited.map(descriptors::all).unwrap_or_default()
    }
}

/// Adds the filters to the listener of a port.
#[expect(deprecated, reason = "the successors of `rate_limits` have no stages")]
pub(in crate::policies) fn edit_listener(item: &mut ListenerItem, port: &Listening<'_>) {
    let limits = PortLimits::of(port.proxy, port.rules, port.key);
    let filters = limits.stages.iter().map(|(filter, first)| {
        message!(RateLimit {
            stage: first.stage,
            ..filter.clone()
        })
    });
    add_filters(item, limits.by_hostname.values(), filters);
}

//! What a resource was generated for, in the words of policies.

use crate::{
    context::{GenerateError, Generated, type_urls},
    parts::{
        inbound::inbounds, outbound::Outbound, probes, prometheus, transparent::NO_DESTINATION,
    },
    policies::legacy,
    view::ProxyView,
    wire::resources::SharedResources,
};
use std::{collections::BTreeMap, sync::Arc};

/// Resources by type and name; the origin of some is empty.
pub(super) struct Origins(BTreeMap<(&'static str, Arc<str>), &'static str>);

/// Listeners of a zone proxy, and the clusters that they lead to.
fn of_zone_listeners(
    proxy: &ProxyView<'_>,
    outbounds: &[Outbound],
    resources: &[Generated],
) -> Vec<((&'static str, Arc<str>), &'static str)> {
    const BEGINNINGS: [(&str, &str); 5] = [
        ("self_zoneingress_", "ingress"),
        ("kri_msvc_", "ingress"),
        ("kri_mzsvc_", "ingress"),
        ("self_zoneegress_", "egress"),
        ("kri_extsvc_", "egress"),
    ];
    let is_zone_proxy = !proxy.dataplane.networking.listeners.is_empty();
    let own = resources
        .iter()
        .filter(|r| is_zone_proxy && outbounds.iter().all(|o| *o.destination.cluster != *r.name));
    let origin = |name: &str| {
        BEGINNINGS
            .iter()
            .find(|(with, _)| name.trim_start_matches("self_zone_").starts_with(with))
            .map(|(_, origin)| *origin)
    };
    own.filter_map(|r| Some(((r.type_url, r.name.clone()), origin(&r.name)?)))
        .collect()
}

impl Origins {
    pub(super) fn of(
        proxy: &ProxyView<'_>,
        outbounds: &[Outbound],
        of_outbounds: &SharedResources,
        resources: &[Generated],
    ) -> Result<Origins, GenerateError> {
        let naming = proxy.naming;
        let mut all: BTreeMap<(&'static str, Arc<str>), &'static str> = BTreeMap::new();
        // What clusters of outbounds have and no others: endpoints of their own.
        for r in resources
            .iter()
            .filter(|r| r.type_url == type_urls::ENDPOINT)
        {
            all.insert((type_urls::CLUSTER, r.name.clone()), "outbound");
        }
        // Those of ExternalServices contain their endpoints.
        all.extend(
            of_outbounds
                .iter()
                .filter(|r| r.type_url == type_urls::CLUSTER)
                .map(|r| ((r.type_url, r.name.clone()), "outbound")),
        );
        all.extend(of_zone_listeners(proxy, outbounds, resources));
        if proxy.dataplane.is_builtin_gateway() {
            all.extend(
                resources
                    .iter()
                    .filter(|r| crate::wire::naming::is_of_gateway(&r.name))
                    .map(|r| ((r.type_url, r.name.clone()), "gateway")),
            );
        }
        for o in outbounds {
            let name = naming.outbound_listener(&o.address, o.port, o.destination.kri.as_ref());
            all.insert((type_urls::LISTENER, name.into()), "outbound");
        }
        for i in inbounds(proxy)? {
            for address in i.second_addresses(proxy) {
                let name = crate::wire::naming::listener_copy(&i.listener, address);
                all.insert((type_urls::LISTENER, name.into()), "inbound");
            }
            if let Some(name) = i.loopback_cluster(proxy) {
                all.insert((type_urls::CLUSTER, name.into()), "inbound");
            }
            all.insert((type_urls::CLUSTER, i.cluster.into()), "inbound");
            all.insert((type_urls::LISTENER, i.listener.into()), "inbound");
        }
        let passthrough = ["inbound", "outbound"].into_iter().flat_map(|d| {
            ["ipv4", "ipv6"].map(|family| (naming.passthrough(d, family), "transparent"))
        });
        let others = [
            (naming.admin(), "admin"),
            (naming.readiness(), "admin"),
            (naming.dns(), "dns"),
            (probes::LISTENER.to_owned(), "probe"),
            (prometheus::LISTENER.to_owned(), "prometheus"),
            (prometheus::CLUSTER.to_owned(), "prometheus"),
            (naming.dynamic_config(), "dynamic-config"),
            (NO_DESTINATION.to_owned(), "transparent"),
        ];
        let fixed: BTreeMap<String, &str> = passthrough.chain(others).collect();
        for r in resources
            .iter()
            .filter(|r| matches!(r.type_url, type_urls::CLUSTER | type_urls::LISTENER))
        {
            let begins = |with: &str, origin| r.name.starts_with(with).then_some(origin);
            let found = fixed
                .get(&*r.name)
                .copied()
                .or_else(|| begins("meshpassthrough_", "meshpassthrough"));
            let found = found.or_else(|| begins(legacy::trace::CLUSTER_PREFIX, "tracing"));
            all.entry((r.type_url, r.name.clone())).or_insert(
                found
                    .or_else(|| begins("direct_access", "direct-access"))
                    .unwrap_or_default(),
            );
        }
        debug_assert!(
            all.values().all(|origin| origin.is_empty()
                || ikada_policy::no_effect::PATCH_ORIGINS.contains(origin)),
            "a write would warn about this origin"
        );
        Ok(Origins(all))
    }

    /// The cluster or listener was there before any modification.
    pub(super) fn knows(&self, resource: &Generated) -> bool {
        self.0
            .contains_key(&(resource.type_url, resource.name.clone()))
    }

    pub(super) fn get(&self, resource: &Generated) -> &'static str {
        self.0
            .get(&(resource.type_url, resource.name.clone()))
            .copied()
            .unwrap_or_default()
    }
}

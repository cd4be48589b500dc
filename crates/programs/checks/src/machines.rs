//! The findings and notes about machines with a transparent proxy.

use ikada_api_types::{
    cause::Cause,
    check::{Finding, Severity::Warning},
};
use ikada_envoy::SEND_FEATURE;
use ikada_model::{
    Dataplane, Kind, Resource, Timestamp,
    dataplane::{
        JoinStage, JoinState,
        addresses::{REPORTS_ADDRESSES_FEATURE, is_of_pod, second_addresses},
    },
};
use ikada_topology::{NotListed, ServiceInstance};
use ikada_traffic::{first_names, span};
use ikada_world::World;
use std::{collections::BTreeSet, sync::Arc};

/// A stage of `join` or `leave` that lasts longer is stuck. A leave may drain for a while.
const MAX_STAGE_SECONDS: u64 = 180;
/// A note names this many proxies.
const NAMED: usize = 3;
const TRANSPARENT_FEATURE: &str = "feature-transparent-proxy-in-dataplane-metadata";

/// Parsing each insight would take too long in a large mesh.
fn has_feature(insight: &Resource, feature: &str) -> bool {
    insight.spec.text().contains(feature)
}

/// A sidecar that reports no addresses is left out, so that an upgrade raises nothing while its
/// sidecars are older.
pub(super) fn of_address(
    world: &World,
    proxy: &Arc<Resource>,
    insight: &Resource,
) -> Option<Finding> {
    let mut claims = ServiceInstance::all_of(proxy).flat_map(|it| it.claimed_addresses());
    let claim = claims.find(|it| it.is_dialled && it.not_listed == Some(NotListed::Unproven))?;
    if !has_feature(insight, REPORTS_ADDRESSES_FEATURE)
        || !ikada_envoy::listed::is_enabled(world, proxy.mesh())
    {
        return None;
    }

    let address = claim.address.ip();
    Some(Cause::ProxyAddressUnproven.finding(
        Warning,
        &proxy.key,
        format!(
            "no node has seen it connect from {address}, so calls to that address stay plain \
             text, and fail under strict mTLS"
        ),
        format!(
            "If the address is that machine's, enroll it again with `ikadactl enroll \
             --machine-address {address}`, and run the new join command there. If you have stored \
             the Dataplane yourself, apply it again."
        ),
    ))
}

/// The node writes the Dataplane at each new stage.
pub(super) fn of_stage(proxy: &Resource, now: Timestamp) -> Option<Finding> {
    let JoinState { stage, ports } = JoinState::of(&proxy.labels);
    let effect = match stage {
        JoinStage::Joined => return None,
        JoinStage::Listed => "it accepts plain text whatever the policies say",
        JoinStage::Unlisted => "it accepts plain text, and gets no calls from the mesh",
    };
    let seconds = u64::try_from(now.seconds() - proxy.modification_time.seconds()).ok()?;
    let ports = Vec::from_iter(ports.iter().map(|port| format!("its port {port}")));
    let subject = match ports.as_slice() {
        [] => "it".to_owned(),
        [port] => port.clone(),
        _ => format!("each of {}", ports.join(", ")),
    };

    (seconds > MAX_STAGE_SECONDS).then(|| {
        Cause::ProxyJoinUnfinished.finding(
            Warning,
            &proxy.key,
            format!(
                "{subject} has been joining or leaving for {}, so {effect}",
                span(seconds)
            ),
            "Read the sidecar's log, which says what it waits for. Then run `ikada-dp join` or \
             `ikada-dp leave` on its machine again.",
        )
    })
}

/// Tells which machines could get more from the mesh. They work as they are, so these are notes and
/// not findings.
pub fn notes_on_machines(world: &World) -> Vec<String> {
    let names = |is_meant: fn(&World, &Arc<Resource>) -> bool| {
        let proxies = world.list(Kind::Dataplane).filter(|it| is_meant(world, it));
        let all = BTreeSet::from_iter(proxies.map(|proxy| proxy.display_name().to_owned()));
        (!all.is_empty()).then(|| first_names(&all, NAMED))
    };

    let of_scope = names(redirects_everything).map(|names| {
        format!(
            "These machines redirect all their traffic, so their applications do not see the \
             addresses of clients: {names}. After a new `ikada-dp join`, a machine redirects only \
             the mesh's own."
        )
    });
    let of_ipv6 = names(has_unproven_ipv6).map(|names| {
        format!(
            "These machines have an IPv6 address that nothing proves: {names}. Calls to it stay \
             plain text, and fail under strict mTLS. If it is called, enroll the machine with \
             --machine-address."
        )
    });
    of_scope.into_iter().chain(of_ipv6).collect()
}

/// In Kuma's mode, the applications would not see their clients with either scope.
fn redirects_everything(world: &World, proxy: &Arc<Resource>) -> bool {
    let insight = world.find(Kind::DataplaneInsight, proxy.mesh(), proxy.name());

    JoinStage::reported(&proxy.labels).is_none()
        && !is_of_pod(&proxy.labels)
        && world.mesh_behaviour(proxy.mesh()).is_ikada()
        && insight
            .is_some_and(|it| has_feature(it, TRANSPARENT_FEATURE) && has_feature(it, SEND_FEATURE))
}

/// A machine that reaches the nodes only over IPv4 cannot prove its IPv6 addresses.
fn has_unproven_ipv6(world: &World, proxy: &Arc<Resource>) -> bool {
    let dataplane = proxy.view::<Dataplane>();
    let has_port = dataplane.is_some_and(|it| it.networking.ports().next().is_some());
    let mut addresses = second_addresses(proxy).into_iter();

    has_port
        && addresses.any(|(address, is_proven)| address.is_ipv6() && !is_proven)
        && ikada_envoy::listed::is_enabled(world, proxy.mesh())
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::{
        Key, Labels,
        dataplane::addresses::AddressRecord,
        labels::{ENV, JOIN_STAGE},
        mesh::installed,
    };
    use ikada_world::{Command, EntryMeta, Op, Put};
    use serde_json::json;

    /// A mesh with mTLS, whose proxy `web` at 192.0.2.11 was written at the time zero.
    fn world(mesh_labels: Labels, labels: Labels, features: &[&str]) -> World {
        let ca = json!({"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]});
        let inbound = json!({"port": 8000, "tags": {"kuma.io/service": "web"}});
        let dataplane = json!({"networking": {"address": "192.0.2.11", "inbound": [inbound]}});
        let insight = json!({"metadata": {"features": features}});
        let of_proxy = |kind| Key::new(kind, "m", "web");

        let puts = [
            Put::new(
                Key::new(Kind::Mesh, "", "m"),
                mesh_labels,
                json!({"mtls": ca}).into(),
            ),
            Put::new(of_proxy(Kind::Dataplane), labels, dataplane.into()),
            Put::new(
                of_proxy(Kind::DataplaneInsight),
                Labels::new(),
                insight.into(),
            ),
        ];
        let command = Command {
            id: [1; 16],
            ops: puts.map(Op::Put).into(),
        };
        let entry = EntryMeta {
            index: 1,
            time: Timestamp::ZERO,
        };
        World::empty().apply(entry, &command).0
    }

    fn label(name: &str, value: &str) -> Labels {
        Labels::from([(name.to_owned(), value.to_owned())])
    }

    fn address_finding(world: &World) -> Option<Finding> {
        let [proxy, insight] =
            [Kind::Dataplane, Kind::DataplaneInsight].map(|it| world.find(it, "m", "web").unwrap());
        of_address(world, proxy, insight)
    }

    #[test]
    fn an_unproven_address_is_a_finding_where_a_proof_would_give_it_mtls() {
        let features = [REPORTS_ADDRESSES_FEATURE];
        let mut proven = Labels::new();
        AddressRecord::of([([192, 0, 2, 11].into(), true)]).write(&mut proven);

        let found = address_finding(&world(installed::labels(), Labels::new(), &features));

        assert!(found.unwrap().fix.contains("--machine-address 192.0.2.11"));
        assert!(address_finding(&world(installed::labels(), proven, &features)).is_none());
        assert!(address_finding(&world(installed::labels(), Labels::new(), &[])).is_none());
        assert!(address_finding(&world(Labels::new(), Labels::new(), &features)).is_none());
    }

    #[test]
    fn only_a_stage_that_lasts_is_a_finding() {
        let finding = |stage: &str, seconds: u64| {
            let world = world(installed::labels(), label(JOIN_STAGE, stage), &[]);
            let proxy = world.find(Kind::Dataplane, "m", "web").unwrap();
            of_stage(proxy, Timestamp::from_millis(seconds * 1000))
        };

        assert!(finding("listed", 600).unwrap().message.contains("for 10m"));
        assert!(
            finding("unlisted", 600)
                .unwrap()
                .message
                .contains("no calls")
        );
        assert!(finding("unlisted", 60).is_none());
        assert!(finding("joined", 600).is_none());
    }

    #[test]
    fn only_a_machine_that_could_redirect_less_gets_the_note() {
        let note = |labels, features: &[&str]| {
            notes_on_machines(&world(installed::labels(), labels, features)).pop()
        };
        let features = [TRANSPARENT_FEATURE, SEND_FEATURE];

        assert!(note(Labels::new(), &features).unwrap().contains(": web."));
        assert!(note(label(JOIN_STAGE, "joined"), &features).is_none());
        assert!(note(label(ENV, "kubernetes"), &features).is_none());
        assert!(note(Labels::new(), &[TRANSPARENT_FEATURE]).is_none());
        assert!(note(Labels::new(), &[SEND_FEATURE]).is_none());
    }

    #[test]
    fn an_unproven_second_address_gets_a_note_only_if_it_is_ipv6() {
        let notes = |address: &str, is_proven| {
            let mut labels = Labels::new();
            AddressRecord::of([(address.parse().unwrap(), is_proven)]).write(&mut labels);
            notes_on_machines(&world(installed::labels(), labels, &[]))
        };

        assert!(notes("2001:db8::11", false)[0].contains("IPv6 address"));
        assert!(notes("2001:db8::11", true).is_empty());
        assert!(notes("172.17.0.1", false).is_empty());
    }
}

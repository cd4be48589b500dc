//! The leader deletes the offline proxies that their own nodes have not deregistered: those that
//! left together, and those whose node has died or is cut off.
//!
//! Such a proxy may be healthy, so it stays until connected replicas can take its calls, or until
//! the cleanup age. An age is the sum of the intervals at which a fit leader saw it offline. No
//! wall clock is read, and an outage of the cluster does not count.
//!
//! A sidecar with the scope `mesh` that has not left is first only taken out of its service. Its
//! addresses stay listed for [`LISTED_ABSENCE`], so that nobody sends plain text when it returns.
//!
//! A proxy that stays in its service also stays listed. It may only have lost the control plane,
//! and would reject plain text.
//!
//! An ingress with tunnels that has not said that it stops is only
//! [withdrawn](ikada_model::tunnel) until the cleanup age, because they may still carry calls.

use super::replicas::{OnlineShare, ReplicaShares, has_tunnel_key, is_online};
use crate::{Proxies, ProxyId, health, subscriptions};
use ikada_ca::rotation::absent;
use ikada_model::{
    Dataplane, Json, Mode, ProxyKind, Resource,
    dataplane::{JoinStage, addresses::AddressRecord},
    labels::{NOT_READY, OFFLINE},
};
use ikada_world::{Expect, Op, ProposeError, Put, World};
use serde::Deserialize;
use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};
use tokio_util::sync::CancellationToken;

/// The bounds of the interval at which the leader looks for offline proxies.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
const MAX_INTERVAL: Duration = Duration::from_secs(15);
/// How often the age is written into the insight, from where the next leader continues.
const SAVE_INTERVAL: Duration = Duration::from_secs(3600);
/// A machine reboots in this time. If it is gone for good, calls to its address fail for at least
/// as long, even if a machine outside the mesh has got that address.
const LISTED_ABSENCE: Duration = Duration::from_secs(600);

pub(crate) const SELF_REGISTERED: &str = "selfRegistered";
pub(crate) const STOPPED: &str = "stopped";
const OFFLINE_SECONDS: &str = "offlineSeconds";

/// The fields of an insight that decide about deletion. Kuma lacks them.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct AbsenceFields {
    /// The proxy has registered itself, and does so again whenever it returns.
    pub(super) self_registered: bool,
    /// The proxy has said that it stops.
    pub(super) stopped: bool,
    offline_seconds: u64,
}

impl AbsenceFields {
    pub(super) fn of(insight: &Resource) -> AbsenceFields {
        serde_json::from_str(insight.spec.text()).unwrap_or_default()
    }
}

/// An offline proxy.
struct Absence {
    insight: Arc<Resource>,
    fields: AbsenceFields,
    age: Duration,
    /// How long its replicas have been able to take its calls.
    replaced_for: Duration,
}

impl Absence {
    fn new(insight: &Arc<Resource>) -> Absence {
        let fields = AbsenceFields::of(insight);
        Absence {
            insight: insight.clone(),
            age: Duration::from_secs(fields.offline_seconds),
            replaced_for: Duration::ZERO,
            fields,
        }
    }

    /// The write that saves the age, if one is due.
    fn save_age(&self) -> Option<Op> {
        if self.age - Duration::from_secs(self.fields.offline_seconds) < SAVE_INTERVAL {
            return None;
        }

        let insight = &self.insight;
        let mut spec = insight.spec.parsed();
        spec[OFFLINE_SECONDS] = self.age.as_secs().into();
        Some(Op::Put(Put {
            owner: insight.owner.clone(),
            ..Put::replacing(insight, Json::from(spec))
        }))
    }
}

/// What the leader has seen of the offline proxies.
#[derive(Default)]
struct Absences {
    all: HashMap<ProxyId, Absence>,
    /// The number of connected proxies in the zone.
    online: usize,
}

impl Absences {
    /// Adds `interval` to the age of each proxy that has stayed offline since the last call.
    fn observe(&mut self, world: &World, interval: Duration) {
        let mut before = std::mem::take(self).all;
        for insight in ProxyKind::ALL
            .into_iter()
            .flat_map(|kind| world.list(kind.insight()))
        {
            if is_online(insight) {
                self.online += 1;
                continue;
            }
            let Some(id) = ProxyId::of(&insight.key) else {
                continue;
            };
            if subscriptions(insight).is_empty() || deletable(world, &id).is_none() {
                continue;
            }

            let absence = match before.remove(&id) {
                Some(known) if known.insight.version == insight.version => Absence {
                    age: known.age.saturating_add(interval),
                    replaced_for: known.replaced_for + interval,
                    ..known
                },
                // Only the age was saved.
                Some(known) if AbsenceFields::of(insight).offline_seconds > 0 => Absence {
                    replaced_for: known.replaced_for,
                    ..Absence::new(insight)
                },
                _ => Absence::new(insight),
            };
            self.all.insert(id, absence);
        }
    }
}

/// The resource of a proxy, unless it is gone or belongs to Kubernetes.
fn deletable<'w>(world: &'w World, id: &ProxyId) -> Option<&'w Arc<Resource>> {
    let proxy = world.get(&id.key());
    proxy.filter(|r| r.kubernetes_uid().is_none())
}

fn require_same_insight(world: &World, id: &ProxyId) -> Op {
    let insight = world.get(&id.insight());
    Op::Require {
        key: id.insight(),
        expect: insight.map_or(Expect::Absent, |i| Expect::Version(i.version)),
    }
}

/// Whether the addresses of a proxy stay listed for [`LISTED_ABSENCE`].
pub(super) fn stays_listed(world: &World, id: &ProxyId) -> bool {
    let stage = deletable(world, id).and_then(|proxy| JoinStage::reported(&proxy.labels));
    stage.is_some_and(JoinStage::is_listed)
}

/// The operations that take a proxy out of its service, unless it has connected since this world.
/// It is `None` if it is out already.
///
/// Only the addresses that it declares stay listed. A floating one may move to a machine outside
/// the mesh.
pub(super) fn taking_out(world: &World, id: &ProxyId) -> Option<Vec<Op>> {
    let stored = deletable(world, id)?;
    let unready = health::take_out(stored);
    let mut put = unready.unwrap_or_else(|| Put::replacing(stored, stored.spec.clone()));

    let declared = stored.view::<Dataplane>()?.networking.declared_addresses();
    let record = AddressRecord::read(&put.labels);
    let kept = record.entries().filter(|(ip, _)| declared.contains(ip));
    AddressRecord::of(kept).write(&mut put.labels);

    let is_changed = stored.spec != put.spec || stored.labels != put.labels;
    is_changed.then(|| vec![require_same_insight(world, id), Op::Put(put)])
}

/// The operations that withdraw an ingress, unless it has connected since this world. It is `None`
/// if it is withdrawn already. Its next registration undoes them.
///
/// The label is for tunnels. Clients, also those of Kuma, go by the advertised address.
fn withdrawal(world: &World, id: &ProxyId) -> Option<Vec<Op>> {
    let stored = deletable(world, id).filter(|it| it.label(NOT_READY) != Some(OFFLINE))?;
    let mut spec = stored.spec.parsed();
    if let Some(networking) = spec["networking"].as_object_mut() {
        networking.remove("advertisedAddress");
        networking.remove("advertisedPort");
    }

    let mut put = Put::replacing(stored, Json::from(spec));
    put.labels.insert(NOT_READY.to_owned(), OFFLINE.to_owned());
    Some(vec![require_same_insight(world, id), Op::Put(put)])
}

/// The operations that delete a proxy, unless it has connected since this world. They record that
/// it may return, for a rotation of the cluster's keys.
pub(super) fn deletion(world: &World, id: &ProxyId) -> Option<Vec<Op>> {
    let proxy = deletable(world, id)?;
    let mut ops = vec![
        require_same_insight(world, id),
        Op::Delete {
            key: id.key(),
            expect: Expect::Version(proxy.version),
        },
    ];

    // It makes no difference whether the zone has a global.
    let mode = Mode::Zone { federated: false };
    ops.extend(absent::on_deletion(world, mode, id));
    Some(ops)
}

impl Proxies {
    /// Watches for faults of this node, and for departures from other nodes. On the leader, it also
    /// deletes offline proxies, and completes a restore.
    pub async fn run_cleanup(self: Arc<Self>, stop: CancellationToken) {
        tokio::select! {
            () = stop.cancelled() => {}
            () = self.liveness.beat(|| self.store.fitness().is_fit()) => {}
            () = self.follow_departures() => {}
            () = self.keep_deleting_offline() => {}
            () = self.complete_restore(&stop) => {}
        }
    }

    async fn keep_deleting_offline(&self) {
        let delay = self.options.insights.deregistration_delay;
        let interval = delay.clamp(MIN_INTERVAL, MAX_INTERVAL);
        let leads = self.store.leadership();
        let mut absences = Absences::default();
        loop {
            tokio::time::sleep(interval).await;
            self.connect.departures.prune(self.departure_memory());

            if *leads.borrow() && !self.had_fault_within(interval) {
                let world = self.store.world();
                absences.observe(&world, interval);
                if let Err(error) = self.delete_offline(&world, &mut absences).await {
                    tracing::warn!(%error, "cannot clean up offline proxies; retrying later");
                }
            } else {
                for absence in absences.all.values_mut() {
                    absence.replaced_for = Duration::ZERO;
                }
            }
        }
    }

    async fn delete_offline(
        &self,
        world: &Arc<World>,
        absences: &mut Absences,
    ) -> Result<(), ProposeError> {
        let registered: BTreeSet<_> = absences
            .all
            .iter()
            .filter(|(_, absence)| absence.fields.self_registered)
            .map(|(id, _)| id.clone())
            .collect();
        let replicas = if registered.is_empty() || absences.online == 0 {
            None
        } else {
            ReplicaShares::count(world.clone(), self.options.zone.clone(), registered).await
        };

        for (id, absence) in &mut absences.all {
            let share = replicas
                .as_ref()
                .map_or(OnlineShare::None, |all| all.share(id));
            let timeout = self.replacement_timeout(share);
            if timeout.is_none() {
                absence.replaced_for = Duration::ZERO;
            }

            let mut reason = self.reason_to_delete(id, absence, timeout);
            let is_spared = absence.age <= LISTED_ABSENCE.min(self.options.insights.cleanup_age)
                && stays_listed(world, id);
            let may_carry_calls = absence.age <= self.options.zone_proxies.cleanup_age
                && !absence.fields.stopped
                && has_tunnel_key(world, id);
            let ops = match reason {
                Some(_) if may_carry_calls => {
                    reason = None;
                    withdrawal(world, id).or_else(|| absence.save_age().map(|op| vec![op]))
                }
                Some(_) if is_spared => {
                    reason = None;
                    taking_out(world, id)
                }
                Some(_) => deletion(world, id),
                None => absence.save_age().map(|op| vec![op]),
            };
            let Some(ops) = ops else { continue };
            if self.connected(id).is_some() {
                continue;
            }

            match (self.store.propose_ops(ops).await, reason) {
                (Ok(_), Some(reason)) => tracing::info!(proxy = %id, reason, "deregistered"),
                (Ok(_) | Err(ProposeError::Rejected(_)), _) => {}
                (Err(error), _) => return Err(error),
            }
        }
        Ok(())
    }

    /// How long a proxy stays while this share of its replicas is connected. A few may be the
    /// first to return after an outage, and could be overloaded. `None` if none is connected.
    fn replacement_timeout(&self, share: OnlineShare) -> Option<Duration> {
        let shortest = self.return_timeout();
        match share {
            OnlineShare::None => None,
            OnlineShare::Some => Some(3 * shortest.max(self.options.insights.idle_timeout)),
            OnlineShare::AtLeastHalf => Some(shortest),
        }
    }

    fn reason_to_delete(
        &self,
        id: &ProxyId,
        absence: &Absence,
        replacement_timeout: Option<Duration>,
    ) -> Option<&'static str> {
        let (cleanup_age, too_old) = match id.kind {
            ProxyKind::Dataplane => (
                self.options.insights.cleanup_age,
                "offline for longer than runtime.universal.dataplaneCleanupAge",
            ),
            ProxyKind::Ingress | ProxyKind::Egress => (
                self.options.zone_proxies.cleanup_age,
                "offline for longer than runtime.universal.zoneResourceCleanupAge",
            ),
        };

        if absence.age > cleanup_age {
            Some(too_old)
        } else if !absence.fields.self_registered {
            None
        } else if absence.fields.stopped && absence.age > self.return_timeout() {
            Some("it has stopped")
        } else if self.may_absent_proxies_wait() {
            None
        } else {
            (absence.replaced_for >= replacement_timeout?.max(MIN_INTERVAL))
                .then_some("it has not returned, and other instances take its calls")
        }
    }
}

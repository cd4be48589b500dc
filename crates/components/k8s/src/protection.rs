//! Shows the gaps in protective resources as warnings of the webhook, and as a condition.
//!
//! Ikada does not know what a user of Kubernetes may read, and the webhook does not authenticate
//! its callers. So no text names a proxy or another resource.

use crate::{Runtime, leader::Leader};
use async_trait::async_trait;
use ikada_api_types::{
    batch::ResourceId,
    protection::{Gap, Protection, ProtectionChange},
};
use ikada_k8s_resources::{
    Zone,
    webhooks::{Request, with_objects},
};
use ikada_model::{Key, now};
use ikada_world::{Expect, Op, World};
use std::{collections::HashMap, sync::Arc, time::Duration};
use tokio::sync::broadcast::error::RecvError;

/// The pause between two questions for the gaps.
const POLL: Duration = Duration::from_secs(1);
/// The most gaps that the webhook names.
const NAMED: usize = 5;

/// The gaps of all meshes, as the node has last found them.
pub struct KnownGaps {
    pub protection: Arc<Protection>,
    /// They hold until the store changes.
    pub is_final: bool,
}

/// Finds gaps with the settings of the node, and limits the time for that.
#[async_trait]
pub trait GapFinder: Send + Sync {
    /// Returns the last answer at once, and starts to renew it if that is due.
    fn poll(&self, world: &Arc<World>) -> Option<KnownGaps>;
    /// What a write of this resource takes away.
    async fn of_write(&self, key: &Key, before: World, after: World) -> ProtectionChange;
}

impl Runtime {
    /// The warnings for a request that is allowed.
    pub(crate) async fn protection_warnings(
        &self,
        zone: &Zone,
        world: &World,
        request: &Request<'_>,
    ) -> Vec<String> {
        let is_deletion = request.new_json.is_null();
        let object = if is_deletion {
            &request.old
        } else {
            &request.new
        };
        let is_unchanged =
            request.keeps_spec() && request.new.metadata.labels == request.old.metadata.labels;
        let Some(key) = object
            .key()
            .filter(|_| !is_unchanged && !object.is_copy(zone))
        else {
            return Vec::new();
        };
        let after = if is_deletion {
            let deletion = Op::Delete {
                key: key.clone(),
                expect: Expect::Any,
            };
            ikada_admission::applied(world, vec![deletion], now())
        } else {
            with_objects(zone, world, std::slice::from_ref(request.new_json))
        };
        let change = self.gaps.of_write(&key, world.clone(), after).await;
        warnings(&key, &change)
    }
}

fn without_proxies(gap: &Gap) -> Gap {
    Gap {
        proxies: Vec::new(),
        total_proxies: 0,
        ..gap.clone()
    }
}

fn warnings(key: &Key, change: &ProtectionChange) -> Vec<String> {
    let id = ResourceId::from(key);
    let mut all: Vec<String> = change
        .gaps
        .iter()
        .filter(|gap| gap.resource == id)
        .take(NAMED)
        .map(|gap| without_proxies(gap).warning())
        .collect();
    if !change.opened.is_empty() {
        all.push("as a side effect, this change allows calls that were denied".to_owned());
    }
    if change.gaps.iter().any(|gap| gap.resource != id) {
        all.push("this change weakens another protection: `ikadactl check` names it".to_owned());
    }
    all.extend(change.unknown.first().map(|unknown| unknown.warning()));
    all
}

/// The first gap of each resource. Without its proxies, it does not change with each new Pod.
fn by_resource(protection: &Protection) -> HashMap<Key, Gap> {
    let last_to_first = protection.gaps.iter().rev();
    last_to_first
        .filter_map(|gap| Some((gap.resource.key()?, without_proxies(gap))))
        .collect()
}

/// Gives the gaps to the mirror whenever they change.
pub(crate) async fn run(leader: &Leader) {
    let runtime = &leader.runtime;
    let mut shown = Arc::new(Protection::default());
    loop {
        let mut changes = runtime.store.subscribe();
        let known = runtime.gaps.poll(&runtime.store.world());
        if let Some(known) = known {
            if !Arc::ptr_eq(&shown, &known.protection) {
                shown = known.protection;
                leader.mirror.set_gaps(by_resource(&shown), &shown.unknown);
            }
            if known.is_final && matches!(changes.recv().await, Err(RecvError::Closed)) {
                return;
            }
        }
        drop(changes);
        tokio::time::sleep(POLL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_api_types::protection::{GapCause, OpenedCall};
    use ikada_model::Kind;

    #[test]
    fn a_warning_names_nothing_of_another_namespace() {
        let key = |name: &str| Key::new(Kind::MeshTLS, "default", name);
        let gap = |name: &str| Gap {
            resource: ResourceId::from(&key(name)),
            cause: GapCause::NoCertificate,
            message: format!("{name} is open"),
            advice: String::new(),
            proxies: vec!["db-1.bank".to_owned()],
            total_proxies: 1,
        };
        let change = ProtectionChange {
            gaps: vec![gap("strict.bank"), gap("strict.shop")],
            opened: vec![OpenedCall {
                mesh: "default".to_owned(),
                client: String::new(),
                plain_text_from: None,
                service: "db_bank_svc".to_owned(),
                denied_by: None,
            }],
            unknown: Vec::new(),
        };
        let all = warnings(&key("strict.shop"), &change);
        assert_eq!(all.len(), 3, "{all:?}");
        assert!(all[0].contains("strict.shop is open"), "{all:?}");
        assert!(!all.concat().contains("bank"), "{all:?}");
    }
}

//! Names in the log the certificates that make requests fail, however that came about: by a write,
//! a deletion, the sync, or time.

use ikada_admission::{SERVICES, WarningKind, stored_warnings};
use ikada_ca::{Issuer, external::External};
use ikada_model::now;
use ikada_model::{Kind, Mode, Timestamp};
use ikada_world::{Replicator, World};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio_util::sync::CancellationToken;

/// The interval between two checks of the certificates.
const PAUSE: Duration = Duration::from_secs(2);
/// A warning that still applies is logged again after this many seconds.
const REMINDER: i64 = 3600;

#[derive(Default)]
struct Watch {
    /// The reminder period of the last check. The next fields have its revision, and the versions
    /// of the resources that it read.
    period: i64,
    revision: u64,
    versions: Vec<u64>,
    issuers: BTreeMap<String, Issuer>,
    said: BTreeSet<String>,
}

impl Watch {
    fn is_current(&self, world: &World, now: Timestamp) -> bool {
        (self.period, self.revision) == (now.seconds() / REMINDER, world.revision())
    }

    /// What is to be said now.
    fn look(&mut self, world: &World, mode: Mode, now: Timestamp) -> Vec<String> {
        // A global has no egress, and not the Secrets of its zones.
        let services = || {
            SERVICES
                .into_iter()
                .filter(|_| mode != Mode::Global)
                .flat_map(|kind| world.list(kind))
        };
        let versions: Vec<u64> = world
            .list(Kind::Mesh)
            .chain(world.list(Kind::Secret))
            .chain(
                world
                    .list(Kind::Config)
                    .filter(|r| External::depends_on(&r.key)),
            )
            .chain(services())
            .map(|r| r.version)
            .collect();
        let period = now.seconds() / REMINDER;
        self.revision = world.revision();
        if period != self.period {
            self.said.clear();
        } else if versions == self.versions {
            return Vec::new();
        }
        let issuers: BTreeMap<_, _> = world
            .list(Kind::Mesh)
            .filter_map(|m| Some((m.name().to_owned(), Issuer::of(world, m.name())?)))
            .collect();
        let of_cas = issuers
            .iter()
            .flat_map(|(mesh, issuer)| issuer.warnings(self.issuers.get(mesh), now));
        let of_services = services()
            .flat_map(|r| stored_warnings(world, mode, r))
            .filter(|warning| warning.kind == WarningKind::Certificate);
        let all: BTreeSet<String> = of_cas
            .chain(of_services.map(|warning| warning.message))
            .collect();
        let news = all.difference(&self.said).cloned().collect();
        self.period = period;
        self.versions = versions;
        self.issuers = issuers;
        self.said = all;
        news
    }
}

/// Watches while this node leads.
pub async fn run(store: Arc<dyn Replicator>, mode: Mode, stop: CancellationToken) {
    let mut watch = Watch::default();
    while stop
        .run_until_cancelled(tokio::time::sleep(PAUSE))
        .await
        .is_some()
    {
        let world = store.world();
        let leads = *store.leadership().borrow();
        if !leads {
            watch = Watch::default();
        } else if !watch.is_current(&world, now()) {
            let look = move || {
                for warning in watch.look(&world, mode, now()) {
                    tracing::warn!("{warning}");
                }
                watch
            };
            watch = tokio::task::spawn_blocking(look).await.unwrap_or_default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{apply, put};
    use serde_json::json;

    #[test]
    fn trouble_is_said_when_it_begins_and_then_once_an_hour() {
        let mut watch = Watch::default();
        let mut world = World::empty();
        let began = now();
        let mut said_after = |ops, hours: i64| {
            world = apply(&world, ops);
            watch
                .look(
                    &world,
                    Mode::Zone { federated: false },
                    Timestamp(began.0 + hours * 3_600_000_000_000),
                )
                .join("; ")
        };
        let mesh = || {
            let ca = ikada_pki::identity_ca("m", began.system_time()).unwrap();
            let conf =
                json!({"cert": {"inlineString": ca.cert_pem}, "key": {"inlineString": ca.key_pem}});
            put(
                Kind::Mesh,
                "",
                "m",
                json!({
                    "mtls": {
                        "enabledBackend": "ca",
                        "backends": [{"name": "ca", "type": "provided", "conf": conf}],
                    },
                }),
            )
        };
        assert_eq!(said_after(vec![mesh()], 0), "");
        assert!(said_after(vec![mesh()], 0).contains("without overlap"));
        let service =
            json!({"tls": {"enabled": true, "verification": {"caCert": {"secret": "gone"}}}});
        let missing = said_after(vec![put(Kind::MeshExternalService, "m", "db", service)], 0);
        assert!(missing.contains("there is no Secret"), "{missing}");
        assert_eq!(
            said_after(vec![put(Kind::Secret, "m", "other", json!({}))], 0),
            ""
        );
        assert_eq!(said_after(Vec::new(), 1), missing);
        assert!(said_after(Vec::new(), 11 * 365 * 24).contains("has expired"));
    }
}

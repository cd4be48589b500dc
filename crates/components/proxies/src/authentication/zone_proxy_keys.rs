//! The keys of the tokens of enrolled ingresses and egresses. A zone of a global has no private key
//! for zone tokens, so it has these.

use super::{EnrollmentError, SigningError};
use crate::Proxies;
use ikada_ca::zone_proxy_key::{self, FIRST_NAME};
use ikada_model::{JsonExt, Key, Kind, Labels, Resource};
use ikada_pki::token::generate_signing_key;
use ikada_world::{Expect, Op, ProposeError, Put, World};
use std::sync::Arc;

/// The id of the first key. Later keys append to it what they append to its name.
const FIRST_ID: &str = "enrollment";

/// A stored key.
pub(super) struct ZoneProxyKey {
    pub serial: u64,
    pub id: String,
    pub stored: Arc<Resource>,
}

pub(crate) fn is_zone_proxy_key(key: &Key) -> bool {
    key.kind == Kind::Config && key.name.starts_with(FIRST_NAME)
}

impl ZoneProxyKey {
    fn read(stored: &Arc<Resource>) -> Option<ZoneProxyKey> {
        let suffix = stored.name().strip_prefix(FIRST_NAME)?;
        let serial = zone_proxy_key::serial_of(stored.name())?;
        Some(ZoneProxyKey {
            serial,
            id: format!("{FIRST_ID}{suffix}"),
            stored: stored.clone(),
        })
    }

    /// The key with this id.
    pub fn find(world: &World, id: &str) -> Option<ZoneProxyKey> {
        ZoneProxyKey::read(world.find(
            Kind::Config,
            "",
            &format!("{FIRST_NAME}{}", id.strip_prefix(FIRST_ID)?),
        )?)
    }

    /// All keys, oldest first.
    pub fn all(world: &World) -> Vec<ZoneProxyKey> {
        let mut all: Vec<ZoneProxyKey> = world
            .list(Kind::Config)
            .filter_map(ZoneProxyKey::read)
            .collect();
        all.sort_by_key(|key| key.serial);
        all
    }

    pub fn pem(&self) -> &[u8] {
        self.stored.spec.value()["key"].text().as_bytes()
    }
}

impl Proxies {
    /// Creates the key that follows `newest`.
    pub(super) async fn create_zone_proxy_key(
        &self,
        newest: Option<ZoneProxyKey>,
    ) -> Result<(), EnrollmentError> {
        let serial = newest.map_or(1, |key| key.serial + 1);
        let pem = tokio::task::spawn_blocking(generate_signing_key)
            .await
            .map_err(SigningError::from)?
            .map_err(SigningError::from)?;
        let key = zone_proxy_key::key(serial);
        let put = Put::new(key, Labels::new(), zone_proxy_key::spec(&pem));
        match self
            .store
            .propose_ops(vec![Op::Put(Put {
                expect: Expect::Absent,
                ..put
            })])
            .await
        {
            // Another node has created it meanwhile.
            Ok(_) | Err(ProposeError::Rejected(_)) => Ok(()),
            Err(e) => Err(e.into()),
        }
    }

    async fn enrollment_key_ids(&self) -> Result<Vec<String>, EnrollmentError> {
        Ok(ZoneProxyKey::all(&*self.store.linearizable().await?)
            .into_iter()
            .map(|key| key.id)
            .collect())
    }

    /// Creates the key that signs from now on, and returns the ids of all keys, oldest first.
    pub async fn add_enrollment_key(&self) -> Result<Vec<String>, EnrollmentError> {
        let newest = ZoneProxyKey::all(&*self.store.linearizable().await?).pop();
        self.create_zone_proxy_key(newest).await?;
        self.enrollment_key_ids().await
    }

    /// Deletes all keys but the newest, which closes the streams that were opened with their
    /// tokens. It returns the ids that remain.
    pub async fn delete_old_enrollment_keys(&self) -> Result<Vec<String>, EnrollmentError> {
        let all = ZoneProxyKey::all(&*self.store.linearizable().await?);
        let ops: Vec<Op> = all
            .iter()
            .rev()
            .skip(1)
            .map(|old| Op::Delete {
                key: old.stored.key.clone(),
                expect: Expect::Any,
            })
            .collect();
        if !ops.is_empty() {
            self.store.propose_ops(ops).await?;
        }
        self.enrollment_key_ids().await
    }
}

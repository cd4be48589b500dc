//! What is stored of a rotation: one Secret of the mesh, which reaches zones as every other does.

use crate::mesh_ca;
use ikada_model::{
    Key, Kind,
    mesh::{CaBackend, ca_rotation_secret},
    pem::certificates,
};
use ikada_world::{World, secrets};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// One of the two CAs.
#[derive(Clone, Serialize, Deserialize)]
pub struct Authority {
    /// Name of its backend.
    pub name: String,
    #[serde(rename = "type")]
    pub(super) kind: String,
    pub(super) conf: Option<Value>,
    /// As proxies are told to accept them, PEM.
    pub(super) certificates: String,
}

impl Authority {
    /// Where it is kept.
    pub fn backend(&self) -> CaBackend {
        CaBackend {
            name: self.name.clone(),
            kind: self.kind.clone(),
            conf: self.conf.clone(),
            ..CaBackend::default()
        }
    }
    /// Its certificates, and nothing else that somebody may have written there.
    pub fn pem(&self) -> String {
        certificates(&self.certificates)
    }
}

/// A rotation that has begun and not ended. Which of its CAs issues, the Mesh says.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Rotation {
    /// The CA that the mesh had.
    pub old: Authority,
    /// The CA that it is to have.
    pub new: Authority,
    /// Another one after every step, so that what proxies said before does not count.
    pub(super) step: String,
    /// Somebody may have a certificate of the new CA.
    pub(super) has_issued: bool,
}

impl Rotation {
    /// Where that of a mesh is.
    pub fn key(mesh: &str) -> Key {
        Key::new(Kind::Secret, mesh, &ca_rotation_secret(mesh))
    }
    /// That of a mesh in which this backend issues. One of two other backends is left over from
    /// before mTLS was turned off, and does not count.
    pub fn of(world: &World, mesh: &str, issuer: &str) -> Option<Rotation> {
        let rotation: Rotation =
            serde_json::from_slice(&secrets::data(world.get(&Rotation::key(mesh))?)?).ok()?;
        (rotation.old.name == issuer || rotation.new.name == issuer).then_some(rotation)
    }
    /// The CA that does not issue.
    pub fn idle(&self, issuer: &str) -> &Authority {
        if self.old.name == issuer {
            &self.new
        } else {
            &self.old
        }
    }
    /// Whether a Mesh that Kubernetes owns may change from `issuer` to this backend: it is the
    /// other CA, and the switch has been approved.
    pub fn allows(&self, issuer: &str, next: &CaBackend) -> bool {
        let idle = self.idle(issuer);
        // Proxies trust a provided CA from this conf alone. An external CA's root is fetched and
        // trusted before it is used.
        self.has_issued
            && idle.name == next.name
            && idle.kind == next.kind
            && (idle.kind != "provided" || idle.conf == next.conf)
    }
    /// The new CA has yet to issue. After a switch back it does not count, so that its outage
    /// cannot hold up the abort.
    pub fn awaits_switch(&self, issuer: &str) -> bool {
        self.old.name == issuer && !self.has_issued
    }
    /// This control plane has the very CAs that are meant: the one that issues, and the one that is
    /// about to. A zone may have Secrets of its own under their names.
    pub fn is_at_hand(&self, world: &World, mesh: &str, issuer: &CaBackend) -> bool {
        // The root of an external CA may change during a rotation.
        let holds = |backend: &CaBackend, meant: &Authority| {
            mesh_ca::public(world, mesh, backend)
                .is_ok_and(|pem| backend.is_external() || pem == meant.certificates)
        };
        if issuer.name == self.new.name {
            holds(issuer, &self.new)
        } else {
            holds(issuer, &self.old) && holds(&self.new.backend(), &self.new)
        }
    }
    /// What `supportedBackends` has of a proxy that acknowledged the last step. It names the
    /// issuer, as a zone gets Secret and Mesh one by one.
    pub fn receipt(&self, issuer: &str) -> String {
        format!("rotation-{}-{issuer}", self.step)
    }
}

//! Another CA for a live mesh, in three steps: everybody accepts both, the new one issues, the old
//! one goes. A step is taken when every proxy has acknowledged the one before. `mtls.backends`
//! keeps its length, as stock zones refuse a second entry. `cluster` takes the same steps
//! for the keys of the cluster itself.

pub mod absent;
mod cluster;
mod deleted;
mod key_versions;
pub(crate) mod progress;
mod receipt;
mod record;
#[cfg(test)]
mod tests;
mod usable;

pub use cluster::{ClusterKeys, ClusterRotation, NodeProgress, PlannedStep};
pub use deleted::DeletedProxies;
pub use key_versions::{KeyVersions, mark_end_of_mesh_rotation};
pub use progress::EGRESS_RECEIPTS;
pub use receipt::{KEY_RECEIPT, KeyReceipt};
pub use record::{Authority, Rotation};

use crate::{
    CaError,
    external::{External, Roots},
    mesh_ca,
};
use ikada_api_types::ca::{
    Awaited, CaStatus, ProvidedCa, RotationProgress, RotationRequest, RotationSkip as Skip,
    RotationStep as Step,
};
use ikada_model::{
    Json, Key, Kind, Labels, Mesh, Mode, Resource, Timestamp, Violation, ident,
    kinds::mesh_identity::MeshIdentity, labels, mesh::CaBackend, pem::certificates,
};
use ikada_pki::PemPair;
use ikada_world::{Expect, Op, Put, World, secrets};
use serde_json::{Value, json};
use std::{error::Error, pin::Pin};
use usable::check_usable;

/// Why a step is not taken.
#[derive(Debug, thiserror::Error)]
pub enum Obstacle {
    /// It can be when proxies have acknowledged the one before.
    #[error("{0}")]
    Early(String),
    /// Another command has ended the rotation that the step was meant for, or has begun one.
    #[error("{0}")]
    Superseded(&'static str),
    /// Waiting does not help.
    #[error(transparent)]
    Refused(#[from] CaError),
}

fn invalid(field: &str, why: impl std::fmt::Display) -> Obstacle {
    CaError::Invalid(vec![Violation::new(field, why)]).into()
}

fn check_skip_names(request: &RotationRequest) -> Result<(), Obstacle> {
    /// Each is compared with every proxy that a step waits for.
    const MAX_NAMES: usize = 1000;

    if request.skip_names.len() > MAX_NAMES {
        let why = format!("has more than {MAX_NAMES} names: end one with * to skip several");
        return Err(invalid("skipNames", why));
    }
    Ok(())
}

/// Fails while a step has to wait for somebody whom it does not skip.
fn check_acknowledged(
    behind: &Awaited,
    offline: &Awaited,
    skip: Option<Skip>,
) -> Result<(), Obstacle> {
    let awaited = [
        (behind, "connected", skip != Some(Skip::All)),
        (offline, "offline", skip.is_none()),
    ];
    let awaited = awaited
        .iter()
        .filter(|(group, _, counts)| *counts && group.count > 0);
    let texts: Vec<String> = awaited
        .map(|(group, state, _)| format!("{} {state} ({})", group.count, group.names.join(", ")))
        .collect();
    if texts.is_empty() {
        Ok(())
    } else {
        Err(Obstacle::Early(format!(
            "the last step is not acknowledged by {}",
            texts.join(" and ")
        )))
    }
}

/// Returns the rules that a stored Mesh would break with another spec.
pub type MeshCheck = fn(&Resource, &Json) -> Vec<Violation>;

/// Has an external CA issue a certificate that nobody gets. Returns its root, or why it cannot
/// issue.
pub type Trial = for<'a> fn(
    &'a World,
    &'a External,
) -> Pin<
    Box<dyn Future<Output = Result<String, Box<dyn Error + Send + Sync>>> + Send + 'a>,
>;

/// A mesh with mTLS.
pub struct SecuredMesh<'w> {
    world: &'w World,
    mode: Mode,
    resource: &'w Resource,
    backends: &'w [CaBackend],
    issuer: &'w CaBackend,
    trial: Option<Trial>,
}

/// `ca-1` is followed by `ca-2`, and so is `ca`.
fn name_after(name: &str) -> String {
    let numbered = name
        .rsplit_once('-')
        .and_then(|(stem, number)| Some((stem, number.parse::<u32>().ok()?.checked_add(1)?)));
    let (stem, number) = numbered.unwrap_or((name, 2));
    format!("{stem}-{number}")
}

fn checked(given: &ProvidedCa, mesh: &str, now: Timestamp) -> Result<PemPair, Obstacle> {
    if let Some(flaw) = ikada_pki::validate_provided(&given.cert, &given.key)
        .into_iter()
        .next()
    {
        return Err(invalid(&format!("provided.{}", flaw.field), flaw.message));
    }
    let pair = PemPair {
        cert_pem: certificates(&given.cert),
        key_pem: given.key.clone(),
    };
    check_usable(&pair, mesh, now).map_err(|why| invalid("provided.cert", why))?;
    Ok(pair)
}

impl<'w> SecuredMesh<'w> {
    /// `resource`: a Mesh of `world`.
    ///
    /// # Errors
    /// It has no mTLS.
    pub fn of(world: &'w World, mode: Mode, resource: &'w Resource) -> Result<Self, Obstacle> {
        let found = resource
            .view::<Mesh>()
            .and_then(|mesh| Some((&mesh.mtls.as_ref()?.backends, mesh.enabled_backend()?)));
        let (backends, issuer) = found
            .ok_or_else(|| invalid("mtls.enabledBackend", "the mesh has no CA, as mTLS is off"))?;
        Ok(SecuredMesh {
            world,
            mode,
            resource,
            backends,
            issuer,
            trial: None,
        })
    }

    /// Allows the steps towards an external CA.
    #[must_use]
    pub fn with_trial(self, trial: Trial) -> Self {
        SecuredMesh {
            trial: Some(trial),
            ..self
        }
    }

    /// Its CAs, and how far a rotation is.
    pub fn status(&self) -> CaStatus {
        let own_secrets = |backend: &CaBackend| {
            let keys = self.own_secrets(backend).into_iter();
            keys.map(|key| key.name.to_string()).collect()
        };
        progress::status(self.world, self.mode, self.name(), self.issuer, own_secrets)
    }

    /// Operations of a step; none for a switch that is done already.
    ///
    /// # Errors
    /// It cannot be taken, or not yet.
    pub async fn step(
        &self,
        request: &RotationRequest,
        now: Timestamp,
        check: MeshCheck,
    ) -> Result<Vec<Op>, Obstacle> {
        check_skip_names(request)?;
        let Some(rotation) = Rotation::of(self.world, self.name(), &self.issuer.name) else {
            return if request.step == Step::Start {
                self.start(request, now, check).await
            } else {
                Err(invalid("step", "no rotation is under way"))
            };
        };
        let old = &rotation.old.name;
        let new = &rotation.new.name;
        match (request.step, *new == self.issuer.name) {
            (Step::Start, _) => Err(invalid(
                "step",
                format!("a rotation from {old} to {new} is under way: finish or abort it first"),
            )),
            (Step::Finish, false) => Err(invalid(
                "step",
                format!("{old} still issues the certificates: switch first"),
            )),
            (Step::Abort, true) => Err(invalid(
                "step",
                format!("{new} issues the certificates: switch back first"),
            )),
            (Step::Switch, true) | (Step::SwitchBack, false) => Ok(Vec::new()),
            (Step::Switch, false) => {
                self.check_progress(&rotation, request)?;
                self.switch(&rotation, now, check).await
            }
            // Nobody has stopped accepting the old one.
            (Step::SwitchBack, true) => self.switch(&rotation, now, check).await,
            // Nobody ever had a certificate of the new one.
            (Step::Abort, false) if !rotation.has_issued => Ok(self.end(&rotation)),
            (Step::Finish, true) | (Step::Abort, false) => {
                self.check_progress(&rotation, request)?;
                self.check_issuer(now).await?;
                Ok(self.end(&rotation))
            }
        }
    }

    /// What the user must do to complete a step, if Kubernetes owns the Mesh.
    pub fn left_to_kubectl(&self, step: Step) -> Option<String> {
        let rotation = Rotation::of(self.world, self.name(), &self.issuer.name)
            .filter(|_| self.resource.kubernetes_uid().is_some())?;
        let (next, command) = match step {
            Step::Switch => (&rotation.new, "finish"),
            Step::SwitchBack => (&rotation.old, "abort"),
            _ => return None,
        };
        let mesh = self.name();
        let Authority { name, kind, .. } = next;
        // Any other conf may hold a key or a credential.
        let conf = match &next.conf {
            None => "no conf".to_owned(),
            Some(conf) if kind == "builtin" || *conf == self.provided_conf(name) => {
                format!("the conf {conf}")
            }
            Some(_) => "its conf".to_owned(),
        };
        (*name != self.issuer.name).then(|| {
            format!(
                "all is ready, but Kubernetes owns this Mesh. With kubectl, set \
                 mtls.enabledBackend to {name}, and give that name, the type {kind} and {conf} to \
                 the backend {}. Then run `ikadactl ca {command} --mesh {mesh}`",
                self.issuer.name
            )
        })
    }

    fn name(&self) -> &str {
        self.resource.name()
    }

    fn secret_keys(&self, backend: &CaBackend) -> Vec<Key> {
        backend
            .secrets(self.name())
            .iter()
            .map(|name| Key::new(Kind::Secret, self.name(), name))
            .collect()
    }

    fn as_stored(&self, key: &Key) -> Expect {
        self.world
            .get(key)
            .map_or(Expect::Absent, |r| Expect::Version(r.version))
    }

    fn unchanged(&self, key: Key) -> Op {
        Op::Require {
            expect: self.as_stored(&key),
            key,
        }
    }

    fn record(&self, rotation: Rotation) -> Op {
        let step = format!("{:08x}", uuid::Uuid::new_v4().as_fields().0);
        let key = Rotation::key(self.name());
        let data = json!(Rotation { step, ..rotation }).to_string();
        let owner = Some(self.resource.key.clone());
        let expect = self.as_stored(&key);
        Op::Put(Put {
            owner,
            expect,
            ..Put::new(key, Labels::new(), secrets::spec(data.as_bytes()))
        })
    }

    /// The conf of a `provided` backend whose Secrets a rotation writes.
    fn provided_conf(&self, name: &str) -> Value {
        let source =
            |part: &str| json!({"secret": format!("{}.ca-provided-{part}-{name}", self.name())});
        json!({"cert": source("cert"), "key": source("key")})
    }

    /// The backend that a request asks for, under this name. A builtin one is made as the one
    /// before it was.
    fn backend_for(&self, request: &RotationRequest, name: String) -> CaBackend {
        let (kind, conf) = match (&request.external, &request.provided) {
            (Some(external), _) => (external.kind.as_str(), Some(external.conf.clone())),
            (None, Some(_)) => ("provided", Some(self.provided_conf(&name))),
            (None, None) => (
                "builtin",
                self.issuer
                    .conf
                    .clone()
                    .filter(|_| self.issuer.kind == "builtin"),
            ),
        };
        CaBackend {
            name,
            kind: kind.to_owned(),
            conf,
            ..CaBackend::default()
        }
    }

    fn new_backend(&self, request: &RotationRequest) -> Result<CaBackend, Obstacle> {
        // The Secrets of an external CA are the user's.
        let has_secrets = |b: &CaBackend| {
            request.external.is_none()
                && self
                    .secret_keys(b)
                    .iter()
                    .any(|k| self.world.get(k).is_some())
        };
        let is_taken =
            |b: &CaBackend| self.backends.iter().any(|o| o.name == b.name) || has_secrets(b);
        let mut backend = self.backend_for(
            request,
            request
                .name
                .clone()
                .unwrap_or_else(|| name_after(&self.issuer.name)),
        );
        while is_taken(&backend) {
            if request.name.is_some() {
                return Err(invalid(
                    "name",
                    format!(
                        "there is a backend {:?}, or there are Secrets of one: take another name",
                        backend.name
                    ),
                ));
            }
            backend = self.backend_for(request, name_after(&backend.name));
        }
        if !backend
            .secrets(self.name())
            .iter()
            .all(|name| name.len() <= ident::MAX_LEN && ident::is_rfc1123_subdomain(name))
        {
            return Err(invalid(
                "name",
                format!(
                    "{:?} cannot be part of the name of a Secret: take a short DNS name",
                    backend.name
                ),
            ));
        }
        Ok(backend)
    }

    async fn start(
        &self,
        request: &RotationRequest,
        now: Timestamp,
        check: MeshCheck,
    ) -> Result<Vec<Op>, Obstacle> {
        let authority = |b: &CaBackend, pem: &str| Authority {
            name: b.name.clone(),
            kind: b.kind.clone(),
            conf: b.conf.clone(),
            certificates: certificates(pem),
        };
        let old = authority(
            self.issuer,
            &mesh_ca::public(self.world, self.name(), self.issuer)
                .map_err(|why| invalid("mtls", why))?,
        );
        let backend = self.new_backend(request)?;
        if request.external.is_some() && (request.provided.is_some() || !backend.is_external()) {
            return Err(invalid(
                "external",
                "its type must be vault, acmpca or certmanager, and it excludes `provided`",
            ));
        }
        self.spec_with(&authority(&backend, ""), check)?;
        let (pem, mut ops) = match self.external(&backend) {
            Some(external) => {
                let root = self
                    .try_out(&external)
                    .await
                    .map_err(|why| invalid("external.conf", why))?;
                (
                    root.clone(),
                    vec![external.store_roots(self.world, &Roots::new(root))],
                )
            }
            None => self.create(request, &backend, &old, now).await?,
        };
        let rotation = Rotation {
            old,
            new: authority(&backend, &pem),
            step: String::new(),
            has_issued: false,
        };
        ops.extend([
            self.unchanged(self.resource.key.clone()),
            self.record(rotation),
        ]);
        Ok(ops)
    }

    /// Returns the certificates of a new `builtin` or `provided` CA, and the writes of its Secrets.
    async fn create(
        &self,
        request: &RotationRequest,
        backend: &CaBackend,
        old: &Authority,
        now: Timestamp,
    ) -> Result<(String, Vec<Op>), Obstacle> {
        let pair = match &request.provided {
            Some(given) => checked(given, self.name(), now)?,
            None => mesh_ca::builtin_pair(self.name(), 0, backend, now).await?,
        };
        if pair.cert_pem == old.certificates && !self.issuer.is_external() {
            return Err(invalid("provided.cert", "the mesh has this CA already"));
        }
        let mut mark = Labels::new();
        if request.provided.is_some() {
            mark.insert(labels::CREATED_BY_ROTATION.to_owned(), "true".to_owned());
        }
        let secret = |(key, pem): (Key, &String)| {
            let put = Put::new(key, mark.clone(), secrets::spec(pem.as_bytes()));
            Op::Put(Put {
                owner: Some(self.resource.key.clone()),
                expect: Expect::Absent,
                ..put
            })
        };
        let secrets = self
            .secret_keys(backend)
            .into_iter()
            .zip([&pair.cert_pem, &pair.key_pem])
            .map(secret)
            .collect();
        Ok((pair.cert_pem, secrets))
    }

    fn check_progress(
        &self,
        rotation: &Rotation,
        request: &RotationRequest,
    ) -> Result<(), Obstacle> {
        let RotationProgress {
            behind, offline, ..
        } = progress::progress(
            self.world,
            self.mode,
            self.name(),
            rotation,
            &self.issuer.name,
            &request.skip_names,
        );
        check_acknowledged(&behind, &offline, request.skip)
    }

    /// The spec of the Mesh with this CA in the place of the one that issues. Mode and life of
    /// certificates stay.
    fn spec_with(&self, authority: &Authority, check: MeshCheck) -> Result<Json, Obstacle> {
        let mut spec = self.resource.spec.parsed();
        let entries = spec
            .pointer_mut("/mtls/backends")
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten();
        for entry in entries
            .filter(|b| b["name"] == *self.issuer.name)
            .filter_map(Value::as_object_mut)
        {
            entry.extend([
                ("name".to_owned(), json!(authority.name)),
                ("type".to_owned(), json!(authority.kind)),
            ]);
            match &authority.conf {
                Some(conf) => entry.insert("conf".to_owned(), conf.clone()),
                None => entry.remove("conf"),
            };
        }
        spec["mtls"]["enabledBackend"] = json!(authority.name);
        let spec = Json::from(spec);
        let flaws = check(self.resource, &spec);
        if flaws.is_empty() {
            Ok(spec)
        } else {
            Err(CaError::Invalid(flaws).into())
        }
    }

    /// The other CA issues.
    async fn switch(
        &self,
        rotation: &Rotation,
        now: Timestamp,
        check: MeshCheck,
    ) -> Result<Vec<Op>, Obstacle> {
        let next = rotation.idle(&self.issuer.name);
        if let Some(external) = self.external(&next.backend()) {
            let root = self
                .try_out(&external)
                .await
                .map_err(|why| invalid("step", format!("{}: {why}", next.name)))?;
            if external.usable_root(self.world) != Some(root) {
                return Err(Obstacle::Early(format!(
                    "{} has a new root, which not all proxies trust yet",
                    next.name
                )));
            }
        } else {
            let pair = mesh_ca::load(self.world, self.name(), &next.backend())
                .map_err(|why| invalid("step", why))?;
            if pair.cert_pem != next.certificates {
                return Err(invalid(
                    "step",
                    format!(
                        "the Secrets of {} hold another CA than the one that proxies were told of",
                        next.name
                    ),
                ));
            }
            check_usable(&pair, self.name(), now)
                .map_err(|why| invalid("step", format!("{}: {why}", next.name)))?;
        }
        let mesh = Put::new(
            self.resource.key.clone(),
            self.resource.labels.clone(),
            self.spec_with(next, check)?,
        );
        let mut ops: Vec<Op> = self
            .secret_keys(&next.backend())
            .into_iter()
            .map(|key| self.unchanged(key))
            .collect();
        ops.push(match self.resource.kubernetes_uid() {
            // The record allows the user to change the object, see `Rotation::allows`.
            Some(_) => self.unchanged(mesh.key),
            None => Op::Put(Put {
                expect: Expect::Version(self.resource.version),
                ..mesh
            }),
        });
        ops.push(self.record(Rotation {
            has_issued: true,
            ..rotation.clone()
        }));
        Ok(ops)
    }

    /// The Secrets of a CA that a control plane has created, and that no other CA uses.
    fn own_secrets(&self, backend: &CaBackend) -> Vec<Key> {
        let mesh = self.name();
        let identities = self
            .world
            .list_in(Kind::MeshIdentity, mesh)
            .filter_map(|r| Some(r.view::<MeshIdentity>()?.ca_secrets(r.name())));
        // A rotation puts its other CA in the place of the issuer's entry.
        let others = self
            .backends
            .iter()
            .filter(|it| it.name != backend.name || it.name != self.issuer.name);
        let used: Vec<String> = identities
            .chain(others.map(|it| it.secrets(mesh)))
            .flatten()
            .collect();
        let is_own = |secret: &Resource| {
            secret.kubernetes_uid().is_none()
                && (backend.kind == "builtin"
                    || secret.label(labels::CREATED_BY_ROTATION).is_some())
        };

        let mut keys = self.secret_keys(backend);
        keys.retain(|key| {
            self.world.get(key).is_some_and(|secret| is_own(secret))
                && used.iter().all(|name| **name != *key.name)
        });
        keys.dedup();
        keys
    }

    /// The CA that does not issue goes.
    fn end(&self, rotation: &Rotation) -> Vec<Op> {
        let mut gone = self.own_secrets(&rotation.idle(&self.issuer.name).backend());
        gone.push(Rotation::key(self.name()));
        let deletions = gone.into_iter().map(|key| Op::Delete {
            expect: self.as_stored(&key),
            key,
        });
        deletions
            .chain([self.unchanged(self.resource.key.clone())])
            .collect()
    }
}

//! Replaces the keys of a cluster itself, with the steps of a mesh's rotation, one set of keys
//! after the other.
//!
//! The order is that of [`KeySet`], so that no old token can read a new key: an administrator reads
//! the whole store, and a zone gets the keys of all meshes. The old peer CA can read the first new
//! keys, which only a firewall prevents.
//!
//! | Keys | Start | Switch | Finish |
//! |---|---|---|---|
//! | Users | Replaces them at once | | |
//! | A CA | Trusts both | Issues from the new one | Withdraws the old one |
//! | Tokens | Signs with a new key, and accepts both | | Withdraws the old keys |

mod holders;
mod signing_keys;
#[cfg(test)]
mod tests;

use super::{Obstacle, check_acknowledged, invalid};
use crate::{
    ADMIN_USER_TOKEN, CaError, ENVOY_ADMIN_CA, admin_token, generate,
    node_ca::{JOIN_TOKEN_PREFIX, NodeCa, NodeCaRole},
    version_key,
};
use ikada_api_types::ca::{
    Awaited, ClusterKeyStatus, KeyRotationProgress, KeySet, RotationRequest, RotationSkip as Skip,
    RotationStep as Step,
};
use ikada_model::{Json, Key, Kind, Labels, Mode, Resource, Timestamp};
use ikada_pki::token::KeyScope;
use ikada_world::{Expect, Op, Put, World, secrets};
use serde::{Deserialize, Serialize};
use serde_json::json;
use signing_keys::{SigningKeys, check_owned, delete, withdraw};

/// One request makes the keys of this many meshes, because each takes up to a second.
const MESHES_PER_STEP: usize = 8;

/// Where a rotation is.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterRotation {
    keys: KeySet,
    next_step: Step,
    /// The meshes up to this name have their new key of dataplane tokens.
    #[serde(default)]
    last_mesh: String,
}

impl ClusterRotation {
    /// Where it is stored.
    pub fn key() -> Key {
        Key::new(Kind::Config, "", "ikada-key-rotation")
    }

    /// The rotation that is under way.
    pub fn read(world: &World) -> Option<ClusterRotation> {
        serde_json::from_str(world.get(&ClusterRotation::key())?.spec.text()).ok()
    }

    fn at(keys: KeySet, next_step: Step) -> ClusterRotation {
        ClusterRotation {
            keys,
            next_step,
            last_mesh: String::new(),
        }
    }

    /// Whether the last step has an effect that nobody acknowledges, and that takes a moment:
    /// Kubernetes is given the new server CA, or the connections of an old zone token are closed.
    pub fn needs_pause(&self) -> bool {
        match (self.keys, self.next_step) {
            (KeySet::ServerCa, Step::Switch) => true,
            (KeySet::DataplaneTokens, Step::Start) => self.last_mesh.is_empty(),
            _ => false,
        }
    }
}

/// What only the running nodes know.
#[derive(Clone, Debug, Default)]
pub struct NodeProgress {
    /// The nodes that answer, and do not use the stored keys yet.
    pub behind: Vec<String>,
    /// The nodes that do not answer. A node of 0.5.0 does not.
    pub silent: Vec<String>,
    /// Whether any node shows proxies or zones a certificate of the server CA.
    pub serves_own_ca: bool,
}

/// The keys of a cluster.
pub struct ClusterKeys<'w> {
    /// Where they are stored.
    pub world: &'w World,
    /// The mode that holds now.
    pub mode: Mode,
    /// How far the nodes are with this world.
    pub nodes: NodeProgress,
}

fn failed(error: ikada_pki::Error) -> Obstacle {
    CaError::Failed(error.to_string()).into()
}

fn overwrite(stored: &Resource, spec: Json) -> Result<Op, Obstacle> {
    check_owned(stored)?;
    Ok(Op::Put(Put {
        expect: Expect::Version(stored.version),
        ..Put::new(stored.key.clone(), stored.labels.clone(), spec)
    }))
}

impl ClusterKeys<'_> {
    /// How far a rotation is, who cannot follow one, and what it leaves to the operator.
    pub fn status(&self) -> ClusterKeyStatus {
        ClusterKeyStatus {
            rotation: ClusterRotation::read(self.world).map(|it| self.progress(&it)),
            obstacles: self.obstacles(),
            remaining: self.remaining(),
            deleted: Awaited::default(),
        }
    }

    /// The operations of a step.
    ///
    /// # Errors
    /// It cannot be taken, or not yet.
    pub async fn step(
        &self,
        request: &RotationRequest,
        now: Timestamp,
    ) -> Result<Vec<Op>, Obstacle> {
        if request.name.is_some() || request.provided.is_some() || request.external.is_some() {
            return Err(invalid("step", "the cluster generates its own keys"));
        }
        let Some(rotation) = ClusterRotation::read(self.world) else {
            if request.step != Step::Start {
                return Err(invalid("step", "no rotation is under way"));
            }
            let mut ops = self.replace_user_keys(now).await?;
            ops.push(self.record(Some(ClusterRotation::at(KeySet::PeerCa, Step::Start))));
            return Ok(ops);
        };

        if request.step == Step::Abort {
            return self.abort(&rotation);
        }
        if request.step != rotation.next_step {
            let next = rotation.next_step.command();
            let why = format!("the next step for {} is {next}", rotation.keys);
            return Err(invalid("step", why));
        }
        self.check_progress(&rotation, request.skip)?;

        let at_once = request.skip == Some(Skip::All);
        let (mut ops, next) = match rotation.keys {
            KeySet::PeerCa => self.step_of_ca(&rotation, NodeCaRole::Peers, now)?,
            KeySet::ServerCa => self.step_of_ca(&rotation, NodeCaRole::Servers, now)?,
            KeySet::ZoneTokens | KeySet::DataplaneTokens => {
                self.step_of_tokens(&rotation, at_once).await?
            }
        };
        ops.push(self.record(next));
        Ok(ops)
    }

    fn record(&self, rotation: Option<ClusterRotation>) -> Op {
        let key = ClusterRotation::key();
        let stored = self.world.get(&key);
        let expect = stored.map_or(Expect::Absent, |r| Expect::Version(r.version));
        match rotation {
            Some(rotation) => Op::Put(Put {
                expect,
                ..Put::new(key, Labels::new(), Json::from_value(&json!(rotation)))
            }),
            None => Op::Delete { key, expect },
        }
    }

    fn check_progress(
        &self,
        rotation: &ClusterRotation,
        skip: Option<Skip>,
    ) -> Result<(), Obstacle> {
        // No flag skips a node that answers, nor one that would be cut off from the others.
        let nodes = &self.nodes;
        if !nodes.behind.is_empty() {
            let names = nodes.behind.join(", ");
            return Err(Obstacle::Early(format!(
                "the last step is not acknowledged by {names}"
            )));
        }
        if rotation.keys == KeySet::PeerCa && !nodes.silent.is_empty() {
            return Err(Obstacle::Early(format!(
                "no answer from {}. The peer CA changes only with all nodes: start them, upgrade \
                 them, or remove them with `ikadactl cluster remove`",
                nodes.silent.join(", ")
            )));
        }

        let KeyRotationProgress {
            behind, offline, ..
        } = self.progress(rotation);
        check_acknowledged(&behind, &offline, skip)
    }

    /// No call depends on these keys, and whoever has the old ones could read the new ones. So they
    /// are never valid together.
    async fn replace_user_keys(&self, now: Timestamp) -> Result<Vec<Op>, Obstacle> {
        let global_secret = |name| self.world.find(Kind::GlobalSecret, "", name);
        let keys = SigningKeys::of(self.world, self.mode, KeyScope::User);
        let mut ops = withdraw(keys.all())?;
        if let Some((signer, write)) = keys.add().await? {
            ops.push(write);
            if let Some(stored) = global_secret(ADMIN_USER_TOKEN) {
                let token = admin_token(&signer, now).map_err(failed)?;
                ops.push(overwrite(stored, secrets::spec(token.as_bytes()))?);
            }
        }

        if let Some(stored) = global_secret(ENVOY_ADMIN_CA) {
            let pair = generate(move || ikada_pki::envoy_admin_ca(now.system_time())).await?;
            ops.push(overwrite(stored, secrets::spec(pair.bundle().as_bytes()))?);
        }
        if let Some(stored) = self.world.get(&version_key::key()) {
            ops.push(overwrite(stored, version_key::spec().map_err(failed)?)?);
        }
        Ok(ops)
    }

    fn step_of_ca(
        &self,
        rotation: &ClusterRotation,
        role: NodeCaRole,
        now: Timestamp,
    ) -> Result<(Vec<Op>, Option<ClusterRotation>), Obstacle> {
        let following = rotation.keys.next();
        let following = following.map(|keys| ClusterRotation::at(keys, Step::Start));
        let Some(mut ca) = NodeCa::read(self.world, role) else {
            return Ok((Vec::new(), following));
        };

        let mut ops = Vec::new();
        let next = match rotation.next_step {
            Step::Start => {
                let name = uuid::Uuid::new_v4().simple().to_string();
                let pair = match role {
                    NodeCaRole::Peers => ikada_pki::cluster_ca(&name, now.system_time()),
                    NodeCaRole::Servers => ikada_pki::server_ca(&name, now.system_time()),
                };
                ca.start(pair.map_err(failed)?);
                Some(ClusterRotation::at(rotation.keys, Step::Switch))
            }
            Step::Switch => {
                ca.switch();
                Some(ClusterRotation::at(rotation.keys, Step::Finish))
            }
            _ => {
                ca.withdraw_idle();
                following
            }
        };
        ops.push(ca.write(self.world, role));

        // A join token that a thief has made must not bring a node in, at any step.
        if role == NodeCaRole::Peers {
            let records = self.world.list(Kind::Config);
            let tokens = records.filter(|r| r.name().starts_with(JOIN_TOKEN_PREFIX));
            ops.extend(tokens.map(|token| delete(token)));
        }
        Ok((ops, next))
    }

    fn zone_keys(&self) -> [SigningKeys<'_>; 2] {
        [
            SigningKeys::of(self.world, self.mode, KeyScope::Zone),
            SigningKeys::of_enrolled_zone_proxies(self.world),
        ]
    }

    fn dataplane_keys(&self, mesh: &str) -> SigningKeys<'_> {
        let mesh = mesh.to_owned();
        SigningKeys::of(self.world, self.mode, KeyScope::Dataplane { mesh })
    }

    fn mesh_names(&self) -> Vec<&str> {
        let mut names: Vec<_> = self.world.list(Kind::Mesh).map(|m| m.name()).collect();
        names.sort_unstable();
        names
    }

    /// With `at_once`, the start deletes the old keys too. No token of theirs can then be exchanged
    /// for a new one.
    async fn step_of_tokens(
        &self,
        rotation: &ClusterRotation,
        at_once: bool,
    ) -> Result<(Vec<Op>, Option<ClusterRotation>), Obstacle> {
        let is_start = rotation.next_step == Step::Start;
        let mut next = match is_start {
            true => Some(ClusterRotation::at(rotation.keys, Step::Finish)),
            false => (rotation.keys.next()).map(|keys| ClusterRotation::at(keys, Step::Start)),
        };

        let all: Vec<SigningKeys<'_>> = if rotation.keys == KeySet::ZoneTokens {
            self.zone_keys().into()
        } else {
            let mut meshes = self.mesh_names();
            meshes.retain(|mesh| *mesh > rotation.last_mesh.as_str());
            if is_start && meshes.len() > MESHES_PER_STEP {
                meshes.truncate(MESHES_PER_STEP);
                next = meshes.last().map(|last| ClusterRotation {
                    last_mesh: (*last).to_owned(),
                    ..rotation.clone()
                });
            }
            meshes.iter().map(|m| self.dataplane_keys(m)).collect()
        };

        let mut ops = Vec::new();
        for keys in &all {
            if !is_start {
                ops.extend(withdraw(keys.old())?);
                continue;
            }
            if at_once {
                ops.extend(withdraw(keys.all())?);
            }
            ops.extend(keys.add().await?.map(|(_, write)| write));
        }
        Ok((ops, next))
    }

    /// Keys that were replaced stay so. There is no way back to a stolen key that no longer issues.
    fn abort(&self, rotation: &ClusterRotation) -> Result<Vec<Op>, Obstacle> {
        if rotation.next_step == Step::Finish || !rotation.last_mesh.is_empty() {
            let why = format!(
                "the replacement of {} is in use already: finish it, and abort then",
                rotation.keys
            );
            return Err(invalid("step", why));
        }

        let mut ops = vec![self.record(None)];
        for role in [NodeCaRole::Peers, NodeCaRole::Servers] {
            if let Some(mut ca) = NodeCa::read(self.world, role)
                && ca.next.is_some()
            {
                ca.withdraw_idle();
                ops.push(ca.write(self.world, role));
            }
        }
        Ok(ops)
    }
}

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
mod laggards;
mod position;
mod signing_keys;
#[cfg(test)]
mod tests;

pub(super) use position::RotationEnd;

use super::{Obstacle, check_acknowledged, check_skip_names, invalid};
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
    /// It is empty after a step on a node of 0.6.0.
    #[serde(default)]
    id: String,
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
            id: String::new(),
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
    /// The nodes that do not answer.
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
    /// The time of the request.
    pub now: Timestamp,
}

/// A step that can be taken.
#[derive(Default)]
pub struct PlannedStep {
    /// It has none if it has been taken already.
    pub ops: Vec<Op>,
    /// Those whom it does not wait for, in a sentence for each thing that they need then.
    pub left_behind: Vec<String>,
}

fn failed(error: ikada_pki::Error) -> Obstacle {
    CaError::Failed(error.to_string()).into()
}

fn overwrite(stored: &Resource, spec: Json) -> Result<Op, Obstacle> {
    check_owned(stored)?;
    Ok(Op::Put(Put::replacing(stored, spec)))
}

impl ClusterKeys<'_> {
    /// How far a rotation is, who cannot follow one, and what it leaves to the operator.
    pub fn status(&self) -> ClusterKeyStatus {
        let rotation = ClusterRotation::read(self.world);
        ClusterKeyStatus {
            rotation: (rotation.as_ref()).map(|it| self.progress(it, &self.laggards(it), &[])),
            obstacles: self.obstacles(),
            remaining: self.remaining(),
            absent: self.absent(),
            deletes: self.doomed_secrets(rotation.as_ref()),
            left_behind: Vec::new(),
            position: Some(position::of(rotation.as_ref())),
            deleted: Awaited::default(),
        }
    }

    /// Plans a step.
    ///
    /// # Errors
    /// It cannot be taken, or not yet.
    pub async fn step(&self, request: &RotationRequest) -> Result<PlannedStep, Obstacle> {
        if request.name.is_some() || request.provided.is_some() || request.external.is_some() {
            return Err(invalid("step", "the cluster generates its own keys"));
        }
        check_skip_names(request)?;
        if self.is_taken(request)? {
            return Ok(PlannedStep::default());
        }

        let ops = match (ClusterRotation::read(self.world), request.step) {
            (None, Step::Start) => self.begin(request).await?,
            (None, _) => return Err(invalid("step", "no rotation is under way")),
            (Some(rotation), Step::Abort) => self.abort(&rotation)?,
            (Some(rotation), _) => return self.advance(&rotation, request).await,
        };
        Ok(PlannedStep {
            ops,
            left_behind: Vec::new(),
        })
    }

    async fn begin(&self, request: &RotationRequest) -> Result<Vec<Op>, Obstacle> {
        let position = request.position.clone();
        let id = position.unwrap_or_else(|| position::of(None)).id;

        let mut ops = self.replace_user_keys(self.now).await?;
        ops.push(self.record(&id, ClusterRotation::at(KeySet::PeerCa, Step::Start)));
        Ok(ops)
    }

    async fn advance(
        &self,
        rotation: &ClusterRotation,
        request: &RotationRequest,
    ) -> Result<PlannedStep, Obstacle> {
        if request.step != rotation.next_step {
            let next = rotation.next_step.command();
            let why = format!("the next step for {} is {next}", rotation.keys);
            return Err(invalid("step", why));
        }

        self.check_nodes(rotation)?;
        let laggards = self.laggards(rotation);
        let KeyRotationProgress {
            behind, offline, ..
        } = self.progress(rotation, &laggards, &request.skip_names);
        check_acknowledged(&behind, &offline, request.skip)?;

        let at_once = request.skip == Some(Skip::All);
        let (mut ops, next) = match rotation.keys {
            KeySet::PeerCa => self.step_of_ca(rotation, NodeCaRole::Peers, self.now)?,
            KeySet::ServerCa => self.step_of_ca(rotation, NodeCaRole::Servers, self.now)?,
            KeySet::ZoneTokens | KeySet::DataplaneTokens => {
                self.step_of_tokens(rotation, at_once).await?
            }
        };
        match next {
            Some(next) => ops.push(self.record(&rotation.id, next)),
            None => {
                ops.extend(self.end(rotation, false));
                ops.extend(laggards.iter().filter_map(laggards::Laggard::forget));
            }
        }

        Ok(PlannedStep {
            ops,
            left_behind: laggards::advice(&laggards),
        })
    }

    fn as_stored(&self) -> Expect {
        let stored = self.world.get(&ClusterRotation::key());
        stored.map_or(Expect::Absent, |r| Expect::Version(r.version))
    }

    fn record(&self, id: &str, stage: ClusterRotation) -> Op {
        let id = id.to_owned();
        let spec = Json::from_value(&json!(ClusterRotation { id, ..stage }));
        Op::Put(Put {
            expect: self.as_stored(),
            ..Put::new(ClusterRotation::key(), Labels::new(), spec)
        })
    }

    fn end(&self, rotation: &ClusterRotation, is_aborted: bool) -> Vec<Op> {
        let deletion = Op::Delete {
            key: ClusterRotation::key(),
            expect: self.as_stored(),
        };
        vec![deletion, RotationEnd::write(rotation, is_aborted)]
    }

    /// No flag skips a node that answers, nor one that would be cut off from the others.
    fn check_nodes(&self, rotation: &ClusterRotation) -> Result<(), Obstacle> {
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
        Ok(())
    }

    /// The signing keys in Secrets and GlobalSecrets that the remaining steps delete.
    fn doomed_secrets(&self, rotation: Option<&ClusterRotation>) -> Vec<String> {
        let stage = rotation.map(|it| (it.keys, it.next_step));
        let last_mesh = rotation.map_or("", |it| it.last_mesh.as_str());
        let users = SigningKeys::of(self.world, self.mode, KeyScope::User);
        let zones = SigningKeys::of(self.world, self.mode, KeyScope::Zone);

        let mut doomed = match stage {
            None => [users.all(), zones.all()].concat(),
            Some((KeySet::ZoneTokens, Step::Finish)) => zones.old().to_vec(),
            Some((KeySet::DataplaneTokens, _)) => Vec::new(),
            Some(_) => zones.all().to_vec(),
        };
        for mesh in self.mesh_names() {
            let keys = self.dataplane_keys(mesh);
            let has_new_key =
                stage == Some((KeySet::DataplaneTokens, Step::Finish)) || mesh <= last_mesh;
            doomed.extend(if has_new_key { keys.old() } else { keys.all() });
        }

        let names = doomed.iter().map(|(_, key)| (key.kind(), key.name()));
        names.map(|(kind, name)| format!("{kind} {name}")).collect()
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

        let mut ops = self.end(rotation, true);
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

//! Ties a step to the rotation that its command has seen. Otherwise a command that repeats `start`
//! would begin a new rotation after an abort, and two commands would take each other's steps.

use super::{ClusterKeys, ClusterRotation, Obstacle, invalid};
use ikada_api_types::ca::{RotationPosition, RotationRequest, RotationStep as Step};
use ikada_model::{Json, Key, Kind, Labels};
use ikada_world::{Op, Put, World};
use serde::{Deserialize, Serialize};
use serde_json::json;

const MAX_ID_BYTES: usize = 64;

/// How the latest rotation has ended.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(in crate::rotation) struct RotationEnd {
    id: String,
    is_aborted: bool,
}

impl RotationEnd {
    pub fn key() -> Key {
        Key::new(Kind::Config, "", "ikada-key-rotation-end")
    }

    fn read(world: &World) -> Option<RotationEnd> {
        serde_json::from_str(world.get(&RotationEnd::key())?.spec.text()).ok()
    }

    pub fn write(rotation: &ClusterRotation, is_aborted: bool) -> Op {
        let id = rotation.id.clone();
        let spec = Json::from_value(&json!(RotationEnd { id, is_aborted }));
        Op::Put(Put::new(RotationEnd::key(), Labels::new(), spec))
    }
}

/// Without a rotation, each caller gets another id for the one that it may begin.
pub(super) fn of(rotation: Option<&ClusterRotation>) -> RotationPosition {
    RotationPosition {
        id: rotation.map_or_else(|| uuid::Uuid::new_v4().to_string(), |it| it.id.clone()),
        keys: rotation.map(|it| it.keys),
    }
}

impl ClusterKeys<'_> {
    /// Whether the rotation of a request has left the request's step behind.
    ///
    /// # Errors
    /// That rotation was aborted, or another one is under way.
    pub fn is_taken(&self, request: &RotationRequest) -> Result<bool, Obstacle> {
        let Some(position) = &request.position else {
            return Ok(false);
        };
        if position.id.len() > MAX_ID_BYTES {
            return Err(invalid("position.id", "is not one of a status"));
        }
        let is_abort = request.step == Step::Abort;

        if let Some(rotation) = ClusterRotation::read(self.world) {
            let has_lost_id = rotation.id.is_empty() && position.keys.is_some();
            if rotation.id != position.id && !has_lost_id {
                return Err(Obstacle::Superseded(
                    "another command has begun a rotation meanwhile, so this one stops. \
                     `ikadactl ca status --cluster` shows its progress",
                ));
            }
            let is_due = position.keys == Some(rotation.keys) && request.step == rotation.next_step;
            return Ok(!is_abort && !is_due);
        }

        let end = RotationEnd::read(self.world).filter(|end| end.id == position.id);
        match end.map(|end| end.is_aborted) {
            Some(is_aborted) if is_aborted == is_abort => Ok(true),
            Some(true) => Err(Obstacle::Superseded(
                "the rotation was aborted, and the remaining keys are not replaced",
            )),
            None if position.keys.is_none() => Ok(false),
            _ => Err(Obstacle::Superseded(
                "another command has ended the rotation",
            )),
        }
    }
}

//! Keeps the directory of a mesh between answers. `top` asks for it every second.

use crate::Explainer;
use ikada_model::Kind;
use ikada_traffic::Directory;
use ikada_world::World;
use std::sync::Arc;

impl Explainer {
    /// The services and proxies of a mesh, as this control plane stores them.
    pub fn directory(&self, world: &World, mesh: &str) -> Arc<Directory> {
        let own_zone = (!self.is_global).then_some(self.settings.zone.as_str());
        let is_input = |kind: &Kind| !kind.is_target_ref_policy() && !kind.descriptor().insight;
        let inputs = Vec::from_iter(Kind::all().filter(is_input));

        // A zone's caches follow its view and its previews, and are dropped with a large memo. No
        // zone has the empty name.
        let cache = self.cache.lend("", world);
        cache.follow(world, &self.settings);
        cache.index(mesh, &inputs, || Directory::of(world, mesh, own_zone))
    }
}

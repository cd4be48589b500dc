//! Names the policies of zones that weaken the global's mTLS or permissions. A zone may make such
//! an exception on purpose, so this is a note and not a finding.

use ikada_api_types::protection::{Protection, ZoneOverride};
use ikada_model::Kind;
use ikada_world::World;
use ikada_zone_state::sync::view::original_key;

/// Further policies are only counted.
const MAX_NOTES: usize = 20;

/// Returns one note for each such policy and the resource that it weakens.
pub fn notes_on_overrides(world: &World, protection: &Protection) -> Vec<String> {
    // Plain text comes first, because it bypasses every permission too.
    let mut all = Vec::from_iter(&protection.zone_overrides);
    all.sort_by_key(|it| it.policy.kind != Kind::MeshTLS.name());

    let listed = all.iter().take(MAX_NOTES);
    let mut notes = Vec::from_iter(listed.filter_map(|it| note(world, it)));
    if all.len() > MAX_NOTES {
        let more = all.len() - MAX_NOTES;
        notes.push(format!(
            "Policies of zones weaken the global's in {more} more cases."
        ));
    }
    notes
}

fn note(world: &World, found: &ZoneOverride) -> Option<String> {
    let policy = world.get(&found.policy.key()?)?;
    let weakened = world.get(&found.weakened.key()?)?;
    let subject = match policy.zone() {
        "" => format!("{} of this zone", policy.key),
        zone => format!("{} of zone {zone:?}", original_key(policy)),
    };

    let mut proxies = found.proxies.join(", ");
    if found.total_proxies > found.proxies.len() {
        proxies += &format!(" and {} more", found.total_proxies - found.proxies.len());
    }
    let (effect, fix) = if policy.kind() == Kind::MeshTLS {
        ("calls without mTLS get in", "delete the policy in the zone")
    } else {
        (
            "clients that the global denies get in",
            "write the global's denial as `deny` in `rules`, which always wins",
        )
    };

    Some(format!(
        "{subject} weakens the global's {} {:?}: {effect} (on {proxies}). If that is not \
         intended, {fix}.",
        weakened.kind(),
        weakened.display_name()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::rest;
    use serde_json::json;

    #[test]
    fn a_note_names_the_policy_as_its_zone_knows_it() {
        let labels = json!({"kuma.io/zone": "west", "kuma.io/display-name": "lax"});
        let [policy, weakened] = [
            json!({"type": "MeshTLS", "mesh": "m", "name": "lax-x1", "labels": labels, "spec": {}}),
            json!({"type": "Mesh", "name": "m"}),
        ]
        .map(|it| rest::from_value_verbatim(&it).unwrap());
        let found = ZoneOverride {
            policy: (&policy.key).into(),
            weakened: (&weakened.key).into(),
            proxies: vec!["db".to_owned()],
            total_proxies: 3,
        };
        let protection = Protection {
            zone_overrides: vec![found; MAX_NOTES + 2],
            ..Protection::default()
        };
        let world = World::empty().with_resource(policy).with_resource(weakened);

        let notes = notes_on_overrides(&world, &protection);

        assert_eq!(
            notes[0],
            "MeshTLS \"lax\" in mesh \"m\" of zone \"west\" weakens the global's Mesh \"m\": calls \
             without mTLS get in (on db and 2 more). If that is not intended, delete the policy \
             in the zone."
        );
        assert!(notes[MAX_NOTES].contains("2 more cases"));
    }
}

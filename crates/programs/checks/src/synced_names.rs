//! A global stores the resources of its zones under hashed names. A finding keeps that name as its
//! subject, because commands and scripts need it, and its message gets the name in the zone.

use ikada_api_types::check::Finding;
use ikada_model::{Key, Kind, Mode, labels::ORIGIN};
use ikada_world::World;
use ikada_zone_state::sync::view::original_key;

/// Reads a subject that is a displayed [`Key`].
fn parse_subject(subject: &str) -> Option<Key> {
    let (kind, rest) = subject.strip_suffix('"')?.split_once(" \"")?;
    let (name, mesh) = rest.split_once("\" in mesh \"").unwrap_or((rest, ""));
    Some(Key::new(Kind::by_name(kind)?, mesh, name))
}

pub(super) fn add_to(world: &World, mode: Mode, mut findings: Vec<Finding>) -> Vec<Finding> {
    if mode != Mode::Global {
        return findings;
    }
    for finding in &mut findings {
        if let Some(resource) = parse_subject(&finding.subject).and_then(|key| world.get(&key))
            && resource.label(ORIGIN) == Some("zone")
            && !resource.zone().is_empty()
        {
            let name = original_key(resource).name;
            finding.message += &format!(" (it is {name:?} in zone {:?})", resource.zone());
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_api_types::{cause::Cause, check::Severity};
    use ikada_model::{Json, Labels, now};
    use ikada_world::{Command, EntryMeta, Op, Put};

    #[test]
    fn a_global_adds_the_name_and_the_zone_and_keeps_the_subject() {
        let labels = [
            (ORIGIN, "zone"),
            ("kuma.io/zone", "west"),
            ("kuma.io/display-name", "web"),
        ];
        let labels = Labels::from(labels.map(|(key, value)| (key.to_owned(), value.to_owned())));
        let stored = [
            (Key::new(Kind::Mesh, "", "shop"), Labels::new()),
            (
                Key::new(Kind::MeshService, "shop", "web-x4f"),
                labels.clone(),
            ),
            (Key::new(Kind::ZoneIngress, "", "web-z9c"), labels),
        ];
        let findings =
            Vec::from_iter(stored.iter().map(|(key, _)| {
                Cause::ServiceDown.finding(Severity::Warning, key, "it is down", "")
            }));
        let spec = Json::from_value(&serde_json::json!({}));
        let ops = stored
            .map(|(key, labels)| Op::Put(Put::new(key, labels, spec.clone())))
            .into();
        let entry = EntryMeta {
            index: 1,
            time: now(),
        };
        let (world, ..) = World::empty().apply(entry, &Command { id: [1; 16], ops });

        let named = add_to(&world, Mode::Global, findings.clone());

        assert_eq!(named[0], findings[0]);
        assert_eq!(named[1].subject, findings[1].subject);
        assert_eq!(
            named[1].message,
            r#"it is down (it is "web" in zone "west")"#
        );
        assert_eq!(named[2].message, named[1].message);
    }
}

//! Turns the tags of a principal into the claims of a dataplane or zone token.

use ikada_access::login::workloads::Principal;
use ikada_model::labels::{MESH, TAG_SERVICE, WORKLOAD, ZONE};
use ikada_pki::token::{DataplaneClaims, ZoneClaims};
use serde_json::{Value, json};
use std::collections::BTreeMap;

const TYPE: &str = "kuma.io/type";

pub fn is_zone_proxy(principal: &Principal) -> bool {
    principal
        .tags
        .get(TYPE)
        .is_some_and(|kind| kind == "ingress" || kind == "egress")
}

/// Why the tags of a cloud identity do not describe a proxy of this zone.
#[derive(Debug, thiserror::Error)]
pub enum ClaimsError {
    #[error("its tag {ZONE} is {other:?}, and this is zone {zone:?}")]
    OtherZone { other: String, zone: String },
    #[error("it needs the tag {TYPE} with the value dataplane, ingress or egress")]
    NoType,
    #[error("it needs the tag {MESH}")]
    NoMesh,
    #[error("it needs the tag {TAG_SERVICE} or {WORKLOAD}")]
    NoService,
}

/// The token binds all labels, because a MeshService may select by any. The proxy chooses the
/// values of `free_labels` only.
pub fn of(principal: &Principal, zone: &str, free_labels: &[String]) -> Result<Value, ClaimsError> {
    // An empty claim would allow any value.
    let tag = |name: &str| {
        principal
            .tags
            .get(name)
            .filter(|value| !value.is_empty() && *value != "*")
            .cloned()
    };
    if let Some(other) = principal.tags.get(ZONE).filter(|other| *other != zone) {
        return Err(ClaimsError::OtherZone {
            other: other.to_owned(),
            zone: zone.to_owned(),
        });
    }
    match tag(TYPE) {
        Some(kind) if is_zone_proxy(principal) => {
            return Ok(json!(ZoneClaims {
                zone: zone.to_owned(),
                scope: vec![kind],
                renew_for: None
            }));
        }
        Some(kind) if kind == "dataplane" => {}
        _ => {
            return Err(ClaimsError::NoType);
        }
    }
    let mesh = tag(MESH).ok_or(ClaimsError::NoMesh)?;
    let service = tag(TAG_SERVICE)
        .or_else(|| tag(WORKLOAD))
        .ok_or(ClaimsError::NoService)?;
    let workload = tag(WORKLOAD).unwrap_or_default();
    let mut labels: BTreeMap<_, _> = free_labels
        .iter()
        .map(|name| (name.clone(), vec!["*".to_owned()]))
        .collect();
    // `ikada-dp join` gives these labels the name of the service. The empty value makes them
    // optional.
    for name in ["app"]
        .into_iter()
        .chain(workload.is_empty().then_some(WORKLOAD))
    {
        labels.insert(name.to_owned(), vec![service.clone(), String::new()]);
    }
    let tags = principal.tags.iter().filter(|(name, _)| {
        name.starts_with("kuma.io/") && ![TYPE, MESH, WORKLOAD, ZONE].contains(&name.as_str())
    });
    let tags = tags
        .map(|(name, value)| (name.clone(), vec![value.clone()]))
        .collect();
    Ok(json!(DataplaneClaims {
        name: String::new(),
        mesh,
        tags,
        proxy_type: "dataplane".to_owned(),
        workload,
        labels: Some(labels),
        addresses: Vec::new(),
        only_calls: false,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claims(tags: &str) -> Result<Value, ClaimsError> {
        let tags = tags
            .split(' ')
            .filter_map(|tag| tag.split_once('='))
            .map(|(name, value)| (format!("kuma.io/{name}"), value.to_owned()));
        of(
            &Principal {
                name: String::new(),
                tags: tags.collect(),
            },
            "east",
            &[],
        )
    }

    #[test]
    fn a_role_must_name_its_type_mesh_and_service() {
        assert_eq!(
            claims("type=egress zone=east").unwrap(),
            json!({"Zone": "east", "Scope": ["egress"]})
        );
        let bound = claims("type=dataplane mesh=m service=web protocol=tcp").unwrap();
        assert_eq!(
            bound["Tags"],
            json!({"kuma.io/protocol": ["tcp"], "kuma.io/service": ["web"]})
        );
        for (tags, said) in [
            ("mesh=m service=web", "kuma.io/type"),
            ("type=cp", "kuma.io/type"),
            ("type=dataplane mesh= service=web", "kuma.io/mesh"),
            ("type=dataplane mesh=m service=", "kuma.io/service"),
            ("type=ingress zone=west", "this is zone \"east\""),
        ] {
            assert!(
                claims(tags).unwrap_err().to_string().contains(said),
                "{tags}"
            );
        }
    }
}

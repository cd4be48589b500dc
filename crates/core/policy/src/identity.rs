//! Which MeshIdentity is a proxy's, and whom a mesh trusts.

use ikada_model::{
    Kind, Mesh, Resource,
    kinds::{
        mesh_identity::{MeshIdentity, MeshIdentityStatus, ProviderType, Terms, in_use},
        mesh_trust::MeshTrust,
    },
    mesh::MeshServicesMode,
};
use ikada_world::World;
use sha2::{Digest, Sha256};
use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

/// The identity of a proxy.
#[derive(Clone, Debug)]
pub enum Selected<'w> {
    /// It has none: the CA of the mesh vouches for it, if there is one.
    None,
    /// This one, on the terms that everybody knows.
    Identity(&'w Arc<Resource>, Box<Terms>),
    /// This one is for the proxy and cannot be used now. Without it the proxy would be open.
    Awaited(&'w Arc<Resource>),
}

/// MeshIdentities and MeshTrusts work in `Exclusive` meshes only.
pub fn has_identities(mesh: &Mesh) -> bool {
    mesh.mesh_services.mode == MeshServicesMode::Exclusive
}

/// Whether any proxy of a mesh can get a certificate.
pub fn issues_certificates(world: &World, name: &str, mesh: &Mesh) -> bool {
    let issues = |identity: &MeshIdentity| {
        let selector = identity.selector.as_ref();
        identity.provider.is_some() && selector.is_some_and(|it| it.dataplane.is_some())
    };
    let mut identities = world
        .list_in(Kind::MeshIdentity, name)
        .filter_map(|resource| resource.view::<MeshIdentity>());
    mesh.mtls_enabled() || (has_identities(mesh) && identities.any(issues))
}

/// What the identities of a mesh give a Dataplane, now and soon: what they say, what is in use, and
/// what comes after that.
pub fn names_of<'w>(
    world: &'w World,
    dataplane: &'w Resource,
    zone: &'w str,
) -> impl Iterator<Item = String> + use<'w> {
    let all = world.list_in(Kind::MeshIdentity, dataplane.mesh());
    let terms = all.filter_map(|r| {
        let status = MeshIdentityStatus::of(r);
        let known = [in_use(r), status.next]
            .into_iter()
            .flatten()
            .map(|t| t.spec);
        Some((r, known.chain([r.view::<MeshIdentity>()?.clone()])))
    });
    let named = move |identity: &MeshIdentity, r: &Resource| {
        let counts = identity.provider.is_some() && identity.selects(&dataplane.labels);
        counts
            .then(|| identity.spiffe_id(r, dataplane, zone).ok())
            .flatten()
    };
    terms.flat_map(move |(r, specs)| specs.filter_map(move |spec| named(&spec, r)))
}

/// The identity of a Dataplane: of those in use the one with the most labels, then with the first
/// name. `zone`: of this control plane. `is_bound`: its label `kuma.io/workload` is true.
pub fn selected_identity<'w>(
    world: &'w World,
    mesh: &Mesh,
    dataplane: &Resource,
    zone: &str,
    is_bound: bool,
) -> Selected<'w> {
    select(world, mesh, dataplane, |resource, terms| {
        is_named(resource, terms, dataplane, zone, is_bound)
    })
}

/// [`selected_identity`] for inspection. As in Kuma it issues no certificate, and so does not miss
/// the labels of a path, unless that names workloads.
pub fn shown_identity<'w>(
    world: &'w World,
    mesh: &Mesh,
    dataplane: &Resource,
    zone: &str,
    is_bound: bool,
) -> Selected<'w> {
    let is_assumed = |terms: &Terms| {
        terms
            .spec
            .provider
            .as_ref()
            .is_some_and(|p| p.kind == ProviderType::Bundled)
            && !terms.spec.names_workload()
    };
    select(world, mesh, dataplane, |resource, terms| {
        is_assumed(terms) || is_named(resource, terms, dataplane, zone, is_bound)
    })
}

fn select<'w>(
    world: &'w World,
    mesh: &Mesh,
    dataplane: &Resource,
    is_named: impl Fn(&Resource, &Terms) -> bool,
) -> Selected<'w> {
    if !has_identities(mesh) {
        return Selected::None;
    }
    let mut best: Option<(&Arc<Resource>, Terms)> = None;
    let mut awaited = None;
    for resource in world.list_in(Kind::MeshIdentity, dataplane.mesh()) {
        // It may be for any.
        let Some(identity) = resource.view::<MeshIdentity>() else {
            return Selected::Awaited(resource);
        };
        let Some(terms) = in_use(resource).filter(|t| t.spec.selects(&dataplane.labels)) else {
            let comes = identity.provider.is_some() && identity.selects(&dataplane.labels);
            awaited = awaited.or(comes.then_some(resource));
            continue;
        };
        let rank = |r: &Arc<Resource>, t: &Terms| (t.spec.weight(), Reverse(r.key.name.clone()));
        if best
            .as_ref()
            .is_none_or(|(r, t)| rank(resource, &terms) > rank(r, t))
        {
            best = Some((resource, terms));
        }
    }
    match (best, awaited) {
        // One without a provider keeps wider ones away.
        (Some((_, terms)), _) if terms.spec.provider.is_none() => Selected::None,
        // Whom it cannot name has a certificate all the same.
        (Some((resource, terms)), _) if mesh.mtls_enabled() && !is_named(resource, &terms) => {
            Selected::None
        }
        (Some((resource, terms)), _) => Selected::Identity(resource, Box::new(terms)),
        (None, Some(resource)) if !mesh.mtls_enabled() => Selected::Awaited(resource),
        (None, _) => Selected::None,
    }
}

fn is_named(
    resource: &Resource,
    terms: &Terms,
    dataplane: &Resource,
    zone: &str,
    is_bound: bool,
) -> bool {
    (is_bound || !terms.spec.names_workload())
        && terms.spec.spiffe_id(resource, dataplane, zone).is_ok()
}

/// The MeshTrusts of a mesh that can be read.
pub fn trusts<'w>(
    world: &'w World,
    mesh: &str,
) -> impl Iterator<Item = (&'w Arc<Resource>, &'w MeshTrust)> {
    world
        .list_in(Kind::MeshTrust, mesh)
        .filter_map(|r| Some((r, r.view::<MeshTrust>()?)))
}

/// The CAs that proxies of a mesh accept beside that of the mesh, PEM by trust domain; several of
/// one domain stand one after the other. What an identity uses is among them even where its
/// MeshTrust is gone.
pub fn trust_bundles(world: &World, mesh: &str) -> BTreeMap<String, String> {
    let mut all: BTreeMap<String, String> = BTreeMap::new();
    let mut add = |domain: &str, pem: &str| {
        if !pem.is_empty() {
            add_pem(all.entry(domain.to_owned()).or_default(), pem);
        }
    };
    trusts(world, mesh).for_each(|(_, trust)| add(&trust.trust_domain, trust.authorities()));
    for identity in world.list_in(Kind::MeshIdentity, mesh) {
        let status = MeshIdentityStatus::of(identity);
        status
            .known()
            .for_each(|terms| add(terms.domain_of_ca().unwrap_or_default(), &terms.ca));
    }
    all
}

/// A short name of the terms of an identity, for proxies to say that they know them.
pub fn notice(terms: &Terms) -> String {
    let hash = Sha256::digest(serde_json::to_vec(terms).unwrap_or_default());
    hex::encode(&hash[..8])
}

/// What proxies of a mesh are told of its identities, by [`notice`]: whoever has the configuration
/// made from this world accepts their CAs and names.
pub fn notices(world: &World, mesh: &str) -> Vec<String> {
    let last = |r: &Arc<Resource>| {
        let status = MeshIdentityStatus::of(r);
        status.next.or(status.in_use)
    };
    world
        .list_in(Kind::MeshIdentity, mesh)
        .filter_map(last)
        .map(|terms| notice(&terms))
        .collect()
}

/// Adds certificates to a bundle, unless they are in it.
pub fn add_pem(bundle: &mut String, pem: &str) {
    if bundle.contains(pem.trim()) {
        return;
    }
    if !bundle.is_empty() && !bundle.ends_with('\n') {
        bundle.push('\n');
    }
    bundle.push_str(pem);
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::{Json, Key, Timestamp};
    use ikada_world::{Command, EntryMeta, Op, Put};
    use serde_json::{Value, json};

    fn put(kind: Kind, name: &str, spec: Value, ready: bool) -> Op {
        let condition = |kind: &str, holds: bool, message: &str| {
            json!({
                "type": kind,
                "status": if holds {"True"} else {"False"},
                "message": message,
            })
        };
        let path = spec
            .pointer("/spiffeID/path")
            .and_then(Value::as_str)
            .unwrap_or_default();
        let names = condition("SpiffeIDProvider", true, &format!("spiffe://t{path}"));
        let status = json!({"conditions": [names, condition("Ready", ready, "")]});
        let mesh = if kind == Kind::Mesh { "" } else { "m" };
        Op::Put(Put {
            status: Some(Json::from_value(&status)),
            ..Put::new(
                Key::new(kind, mesh, name),
                Default::default(),
                Json::from_value(&spec),
            )
        })
    }

    fn found(mesh: Value, identities: &[(&str, Value, bool)]) -> String {
        let bundled = json!({"type": "Bundled", "bundled": {"autogenerate": {"enabled": true}}});
        let identity = |(name, labels, ready): &(&str, Value, bool)| {
            let path = if name.ends_with("workload") {
                "/workload/{{ .Workload }}"
            } else {
                "/all"
            };
            let provider = if name.starts_with("none") {
                Value::Null
            } else {
                bundled.clone()
            };
            let spec = json!({
                "selector": {"dataplane": {"matchLabels": labels}},
                "spiffeID": {"trustDomain": "t", "path": path},
                "provider": provider,
            });
            put(Kind::MeshIdentity, name, spec, *ready)
        };
        let mut ops: Vec<Op> = identities.iter().map(identity).collect();
        ops.push(put(Kind::Mesh, "m", mesh, true));
        ops.push(put(
            Kind::MeshTrust,
            "t",
            json!({"trustDomain": "t", "caBundles": []}),
            true,
        ));
        let world = World::empty()
            .apply(
                EntryMeta {
                    index: 1,
                    time: Timestamp::from_millis(1),
                },
                &Command { id: [1; 16], ops },
            )
            .0;
        let mut dataplane = Resource::new(Key::new(Kind::Dataplane, "m", "d"), Json::default());
        dataplane = dataplane.with_labels(
            [
                ("a".to_owned(), "1".to_owned()),
                ("b".to_owned(), "2".to_owned()),
            ]
            .into(),
        );
        match selected_identity(
            &world,
            world.mesh("m").unwrap().view().unwrap(),
            &dataplane,
            "z",
            false,
        ) {
            Selected::None => "none".to_owned(),
            Selected::Identity(r, _) => r.name().to_owned(),
            Selected::Awaited(r) => format!("awaits {}", r.name()),
        }
    }

    #[test]
    fn the_narrowest_that_is_ready() {
        let open = json!({"meshServices": {"mode": "Exclusive"}});
        let mut mtls = open.clone();
        mtls["mtls"] =
            json!({"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]});
        let all = json!({});
        let a = json!({"a": "1"});
        let ab = json!({"a": "1", "b": "2"});
        let three = |narrowest: bool| {
            [
                ("x", all.clone(), true),
                ("w", a.clone(), true),
                ("v", ab.clone(), narrowest),
            ]
        };
        assert_eq!(found(open.clone(), &three(true)), "v");
        assert_eq!(found(open.clone(), &three(false)), "w");
        assert_eq!(
            found(
                open.clone(),
                &[("x", a.clone(), true), ("w", a.clone(), true)]
            ),
            "w"
        );
        assert_eq!(
            found(open.clone(), &[("x", json!({"a": "2"}), true)]),
            "none"
        );
        assert_eq!(found(json!({}), &three(true)), "none", "not in this mode");
        // Until it is ready the mesh's own CA vouches; without one the proxy waits.
        assert_eq!(found(mtls.clone(), &[("x", all.clone(), false)]), "none");
        // So it does for those whom the identity cannot name.
        assert_eq!(found(mtls, &[("workload", all.clone(), true)]), "none");
        assert_eq!(
            found(open.clone(), &[("workload", all.clone(), true)]),
            "workload"
        );
        assert_eq!(
            found(open.clone(), &[("x", all.clone(), false)]),
            "awaits x"
        );
        assert_eq!(found(open, &[("x", all, true), ("none", a, true)]), "none");
    }

    /// A MeshIdentity with this status, and what follows from it.
    fn told(spec: Value, status: Value) -> World {
        let Op::Put(identity) = put(Kind::MeshIdentity, "i", spec, false) else {
            unreachable!()
        };
        let identity = Op::Put(Put {
            status: Some(Json::from_value(&status)),
            ..identity
        });
        let ops = vec![
            put(
                Kind::Mesh,
                "m",
                json!({"meshServices": {"mode": "Exclusive"}}),
                true,
            ),
            identity,
        ];
        World::empty()
            .apply(
                EntryMeta {
                    index: 1,
                    time: Timestamp::from_millis(1),
                },
                &Command { id: [1; 16], ops },
            )
            .0
    }

    #[test]
    fn what_is_in_use_stays_until_others_know_what_comes() {
        let spec = |path: &str, labels: Value| {
            json!({
                "selector": {"dataplane": {"matchLabels": labels}},
                "spiffeID": {"trustDomain": "t", "path": path},
                "provider": {"type": "Bundled"},
            })
        };
        let with = |mut spec: Value, ca: &str| {
            spec["ca"] = ca.into();
            spec
        };
        let old = spec("/old", json!({}));
        let new = spec("/new", json!({"a": "2"}));
        let w = told(
            new.clone(),
            json!({"inUse": with(old.clone(), "1\n"), "next": with(new, "2\n")}),
        );
        let dataplane = Resource::new(Key::new(Kind::Dataplane, "m", "d"), Json::default());
        let Selected::Identity(r, terms) = selected_identity(
            &w,
            w.mesh("m").unwrap().view().unwrap(),
            &dataplane,
            "z",
            true,
        ) else {
            panic!()
        };
        assert_eq!(
            terms.spec.spiffe_id(r, &dataplane, "z").unwrap(),
            "spiffe://t/old"
        );
        assert_eq!(
            names_of(&w, &dataplane, "z").collect::<Vec<_>>(),
            ["spiffe://t/old"]
        );
        let other = dataplane.with_labels([("a".to_owned(), "2".to_owned())].into());
        assert_eq!(
            names_of(&w, &other, "z").collect::<Vec<_>>(),
            ["spiffe://t/old", "spiffe://t/new", "spiffe://t/new"]
        );
        // Without any MeshTrust.
        assert_eq!(
            trust_bundles(&w, "m"),
            BTreeMap::from([("t".to_owned(), "1\n2\n".to_owned())])
        );
        let before = told(old.clone(), json!({ "inUse": with(old, "1\n") }));
        assert!(notices(&w, "m").len() == 1 && notices(&w, "m") != notices(&before, "m"));
    }
}

use super::{WriteStage::*, *};
use ikada_model::rest;
use serde_json::{Value, json};

fn resource(kind: &str, name: &str, spec: Value) -> Resource {
    let body = json!({"type": kind, "mesh": "default", "name": name, "spec": spec});
    rest::from_value_verbatim(&body).unwrap()
}

/// Each letter of the lists is a client.
fn permission(name: &str, allowed: &str, denied: &str) -> Resource {
    let item =
        |client| json!({"spiffeID": {"type": "Exact", "value": format!("spiffe://m/{client}")}});
    let [allow, deny] = [allowed, denied].map(|all| Vec::from_iter(all.chars().map(item)));
    let spec = json!({"rules": [{"default": {"allow": allow, "deny": deny}}]});
    resource("MeshTrafficPermission", name, spec)
}

fn labelled(resource: Resource, name: &str, value: &str) -> Resource {
    resource.with_labels([(name.to_owned(), value.to_owned())].into())
}

fn proxy(name: &str) -> Resource {
    Resource::new(
        Key::new(Kind::Dataplane, "default", name),
        Default::default(),
    )
}

fn world(resources: impl IntoIterator<Item = Resource>) -> World {
    let mesh = Resource::new(Key::new(Kind::Mesh, "", "default"), Default::default());
    let all = resources.into_iter().chain([mesh]);
    all.fold(World::empty(), World::with_resource)
}

/// The stages of these changes, if each fills a part.
fn stages_of_large(worlds: [&World; 2], keys: &[Key]) -> Vec<WriteStage> {
    let group = |key| {
        let mut group = OpGroup::new(key, &[], false);
        group.bytes = PART_BYTES;
        group
    };
    stages(worlds, &Vec::from_iter(keys.iter().map(group)))
}

/// The stages of the new resources, and then those of the deleted ones.
fn stages_between(before: &[Resource], after: &[Resource]) -> Vec<WriteStage> {
    let mut keys = Vec::from_iter(after.iter().map(|it| it.key.clone()));
    let deleted = before.iter().map(|it| it.key.clone());
    keys.extend(Vec::from_iter(deleted.filter(|key| !keys.contains(key))));

    stages_of_large([&world(before.to_vec()), &world(after.to_vec())], &keys)
}

/// What two permissions allow and deny, and a MeshTrust that only the client `b` needs. A third
/// permission always allows the client `a`.
#[derive(Clone, Copy, Debug)]
struct AccessModel {
    permissions: [Option<(&'static str, &'static str)>; 2],
    has_trust: bool,
}

impl AccessModel {
    fn all() -> Vec<AccessModel> {
        let lists = [("a", ""), ("b", ""), ("", "a"), ("", "b"), ("b", "a")];
        let versions = Vec::from_iter(lists.map(Some).into_iter().chain([None]));

        let mut all = Vec::new();
        for first in &versions {
            for second in &versions {
                all.extend([false, true].map(|has_trust| AccessModel {
                    permissions: [*first, *second],
                    has_trust,
                }));
            }
        }
        all
    }

    fn allows(&self, client: char) -> bool {
        let lists = || self.permissions.iter().flatten();
        let is_allowed = lists().any(|(allowed, _)| allowed.contains(client));
        let is_denied = lists().any(|(_, denied)| denied.contains(client));
        !is_denied && (client == 'a' || (is_allowed && self.has_trust))
    }

    fn world(&self) -> World {
        let mut all = vec![permission("always", "a", "")];
        for (name, lists) in ["0", "1"].into_iter().zip(self.permissions) {
            all.extend(lists.map(|(allowed, denied)| permission(name, allowed, denied)));
        }
        all.extend(
            self.has_trust
                .then(|| resource("MeshTrust", "2", json!({}))),
        );
        world(all)
    }

    fn changed_keys(&self, new: &AccessModel) -> Vec<Key> {
        let mut keys = Vec::new();
        for at in (0..2).filter(|at| self.permissions[*at] != new.permissions[*at]) {
            keys.push(Key::new(
                Kind::MeshTrafficPermission,
                "default",
                &at.to_string(),
            ));
        }
        if self.has_trust != new.has_trust {
            keys.push(Key::new(Kind::MeshTrust, "default", "2"));
        }
        keys
    }

    fn take_over(&mut self, key: &Key, new: &AccessModel) {
        match key.name.parse::<usize>().unwrap() {
            2 => self.has_trust = new.has_trust,
            at => self.permissions[at] = new.permissions[at],
        }
    }
}

#[test]
fn no_world_between_two_parts_allows_what_both_ends_deny() {
    let models = Vec::from_iter(AccessModel::all().into_iter().map(|it| (it, it.world())));

    for (old, before) in &models {
        for (new, after) in &models {
            let keys = old.changed_keys(new);
            let stages = stages_of_large([before, after], &keys);
            let mut ordered = Vec::from_iter(stages.into_iter().zip(&keys));
            ordered.sort_by_key(|(stage, _)| *stage);

            let mut between = *old;
            for part in ordered.chunk_by(|a, b| a.0 == Switch && b.0 == Switch) {
                for (_, key) in part {
                    between.take_over(key, new);
                }
                for client in ['a', 'b'] {
                    let is_legitimate = old.allows(client) || new.allows(client);
                    assert!(
                        is_legitimate || !between.allows(client),
                        "{between:?} between {old:?} and {new:?}"
                    );
                }
            }
        }
    }
}

#[test]
fn a_first_apply_of_permissions_and_proxies_needs_no_switch() {
    let all = [
        permission("allow", "a", ""),
        permission("deny", "", "b"),
        resource("MeshTimeout", "slow", json!({})),
        proxy("web"),
    ];

    let expected = [Widening, Narrowing, Others, NewServers];
    assert_eq!(stages_between(&[], &all), expected);
}

#[test]
fn allows_that_replace_others_are_written_before_those_are_deleted() {
    let before = [permission("edited", "a", ""), permission("old", "a", "")];
    let after = [permission("edited", "b", ""), permission("new", "a", "")];

    let expected = [IndependentEdits, Widening, Deletions];
    assert_eq!(stages_between(&before, &after), expected);
}

#[test]
fn a_proxy_gets_new_labels_together_with_the_permissions_that_select_it() {
    let before = [permission("edited", "a", ""), proxy("web")];
    let after = [
        permission("edited", "b", ""),
        labelled(proxy("web"), "app", "shop"),
    ];

    assert_eq!(stages_between(&before, &after), [Switch, Switch]);
}

#[test]
fn only_an_interpreted_label_changes_what_a_permission_decides() {
    let before = [
        permission("first", "a", "b"),
        permission("second", "a", "b"),
    ];
    let after = [
        labelled(before[0].clone(), "repo", "shop"),
        labelled(before[1].clone(), "kuma.io/effect", "shadow"),
    ];

    assert_eq!(stages_between(&before, &after), [Others, Switch]);
}

#[test]
fn an_allow_that_may_displace_another_form_of_permission_belongs_to_the_switch() {
    let from = json!({"from": [{"targetRef": {"kind": "Mesh"}, "default": {"action": "Allow"}}]});
    let after = [
        resource("MeshTrafficPermission", "from", from),
        permission("rules", "a", ""),
    ];

    assert_eq!(stages_between(&[], &after), [Switch, Switch]);
}

#[test]
fn a_route_of_a_gateway_is_gone_before_a_new_permission_applies() {
    let key = Key::new(Kind::MeshGateway, "default", "edge");
    let gateway = Resource::new(key, Default::default());
    let route = resource("MeshHTTPRoute", "admin", json!({}));
    let allow = permission("allow", "a", "");
    let keys = [route.key.clone(), allow.key.clone()];

    let before = world([gateway.clone(), route]);
    let after = world([gateway, allow]);

    let stages = stages_of_large([&before, &after], &keys);
    assert_eq!(stages, [Switch, Widening]);
}

use super::*;

fn p(path: &str) -> Option<Route> {
    parse(path, "/", true)
}

#[test]
fn paths() {
    let mesh = |n: &str| Some(Route::One { kind: Kind::Mesh, mesh: String::new(), name: n.into() });
    assert_eq!(p("/"), Some(Route::Index));
    assert_eq!(p("/meshes/default"), mesh("default"));
    assert_eq!(p("/meshes/de%66ault/"), mesh("default"));
    assert_eq!(p("/meshes/%zz"), None);
    assert_eq!(p("/meshes/%ff"), None);
    assert_eq!(p("/meshes//dataplanes"), None);
    assert_eq!(p("/nothing"), None);
    assert_eq!(p("/versions"), None);
    assert_eq!(p("/dataplanes/dp-1"), None, "a mesh-scoped kind has no single path without its mesh");
    assert_eq!(p("/meshes/m/zones"), None);
    let list = |overview, template: &str| Some(Route::List { kind: Kind::Dataplane, mesh: Some("m".into()), overview, template: template.into() });
    assert_eq!(p("/meshes/m/dataplanes"), list(false, "/meshes/{mesh}/dataplanes"));
    assert_eq!(p("/meshes/m/dataplanes/_overview"), list(true, "/meshes/{mesh}/dataplanes/_overview"));
    assert_eq!(p("/meshes/m/dataplanes+insights"), list(true, "/meshes/{mesh}/dataplanes+insights"));
    assert_eq!(p("/meshes/m/dataplanes/d/_overview"), Some(Route::Overview { kind: Kind::Dataplane, mesh: "m".into(), name: "d".into() }));
    assert_eq!(p("/meshes/m/meshtimeouts/_overview"), None);
    assert_eq!(p("/global-secrets/x"), Some(Route::One { kind: Kind::GlobalSecret, mesh: String::new(), name: "x".into() }));
    assert_eq!(p("/tokens/user"), Some(Route::Token(TokenKind::User)));
    assert_eq!(parse("/tokens/user", "/", false), None);
}

#[test]
fn cluster_paths() {
    let cluster = |path: &str| match p(path) {
        Some(Route::Cluster(route)) => Some(route),
        _ => None,
    };
    assert_eq!(cluster("/cluster/"), Some(ClusterRoute::Status));
    assert_eq!(cluster("/cluster/members/3:promote"), Some(ClusterRoute::Promote("3".into())));
    assert_eq!(cluster("/cluster/members/x:y:remove"), Some(ClusterRoute::Remove("x:y".into())));
    assert_eq!(cluster("/cluster/join-tokens/a%2Fb"), Some(ClusterRoute::JoinToken("a/b".into())));
    for unknown in ["/cluster/members/3", "/cluster/members/3:grow", "/cluster/nodes", "/cluster/snapshot/1"] {
        assert_eq!(p(unknown), None, "{unknown}");
    }
    assert_eq!(p("/cluster/tune").unwrap().methods(), [Method::POST, Method::DELETE]);
}

#[test]
fn base_path() {
    assert_eq!(parse("/api/who-am-i", "/api", true), Some(Route::WhoAmI));
    assert_eq!(parse("/who-am-i", "/api", true), None);
    assert_eq!(parse("/apiwho-am-i", "/api", true), None);
    assert_eq!(parse("/tokens/user", "/api/", true), Some(Route::Token(TokenKind::User)));
    assert_eq!(parse("/api", "/api/", true), Some(Route::Index));
}

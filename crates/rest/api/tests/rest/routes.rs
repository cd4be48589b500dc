//! The table of endpoints, and the row that serves each path. As unit tests, these would compile
//! every handler a second time.

use http::Method;
use ikada_api::{
    ApiOptions, Interest, Permission,
    auth::Action,
    endpoints, is_recorded_when_allowed,
    route::{Route, find},
};
use ikada_model::{Key, Kind};

fn with(options: &ApiOptions, method: Method, path: &str) -> Option<Route> {
    find(options, &method, path)
}

/// The operation id and what the path names.
fn get(path: &str) -> Option<String> {
    let route = with(&ApiOptions::default(), Method::GET, path)?;
    let (kind, mesh, name) = route.target.id();
    Some(format!("{} {kind} {mesh}/{name}", route.endpoint.id))
}

#[test]
fn paths() {
    for (path, expected) in [
        ("/", "getIndex Mesh /"),
        ("/meshes/default", "get{Kind} Mesh /default"),
        ("/meshes/de%66ault/", "get{Kind} Mesh /default"),
        ("/meshes/m/dataplanes", "list{Kind} Dataplane m/"),
        (
            "/meshes/m/dataplanes/_overview",
            "list{Kind}Overview Dataplane m/",
        ),
        (
            "/meshes/m/dataplanes+insights",
            "listDataplanesWithInsights Dataplane m/",
        ),
        (
            "/meshes/m/dataplanes/d/_overview",
            "get{Kind}Overview Dataplane m/d",
        ),
        ("/meshes/m/dataplanes/d/_effect", "getEffect Dataplane m/d"),
        ("/meshes/m/dataplanes/d/_layout", "getLayout Dataplane m/d"),
        (
            "/zoneingresses/i/_overview",
            "get{Kind}Overview ZoneIngress /i",
        ),
        ("/global-secrets/x", "get{Kind} GlobalSecret /x"),
        ("/tokens/user", "createUserToken Mesh /"),
    ] {
        assert_eq!(get(path).as_deref(), Some(expected), "{path}");
    }
    for unknown in [
        "/meshes/%zz",
        "/meshes/%ff",
        "/meshes//dataplanes",
        "/nothing",
        "/versions",
        "/dataplanes/dp-1",
        "/meshes/m/zones",
        "/meshes/m/meshtimeouts/_overview",
    ] {
        assert_eq!(get(unknown), None, "{unknown}");
    }
    assert!(
        with(
            &ApiOptions {
                user_tokens: false,
                ..ApiOptions::default()
            },
            Method::POST,
            "/tokens/user"
        )
        .is_none()
    );
}

#[test]
fn cluster_paths() {
    let route = |path: &str| with(&ApiOptions::default(), Method::POST, path);
    let id = |path: &str| {
        route(path).map(|route| format!("{} {}", route.endpoint.id, route.target.param("id")))
    };
    assert_eq!(id("/cluster/").as_deref(), Some("getCluster "));
    assert_eq!(
        id("/cluster/members/3:promote").as_deref(),
        Some("promoteMember 3")
    );
    assert_eq!(
        id("/cluster/members/x:y:remove").as_deref(),
        Some("removeMember x:y")
    );
    assert_eq!(
        id("/cluster/join-tokens/a%2Fb").as_deref(),
        Some("revokeJoinToken a/b")
    );
    for unknown in [
        "/cluster/members/3",
        "/cluster/members/3:grow",
        "/cluster/nodes",
        "/cluster/snapshot/1",
    ] {
        assert_eq!(id(unknown), None, "{unknown}");
    }
    assert_eq!(route("/cluster/tune").unwrap().methods, ["POST", "DELETE"]);
    assert_eq!(
        route("/meshes/m/dataplane-insights/d").unwrap().methods,
        ["GET", "PUT", "DELETE"]
    );
}

#[test]
fn base_path() {
    let id = |path: &str, base: &str| {
        with(
            &ApiOptions {
                base_path: base.into(),
                ..ApiOptions::default()
            },
            Method::GET,
            path,
        )
        .map(|r| r.endpoint.id)
    };
    assert_eq!(id("/api/who-am-i", "/api"), Some("whoAmI"));
    assert_eq!(id("/who-am-i", "/api"), None);
    assert_eq!(id("/apiwho-am-i", "/api"), None);
    assert_eq!(id("/tokens/user", "/api/"), Some("createUserToken"));
    assert_eq!(id("/api", "/api/"), Some("getIndex"));
}

#[test]
fn every_row_is_described_and_no_other_row_hides_it() {
    for row in endpoints::all() {
        assert!(
            row.description.ends_with('.'),
            "{} {} needs `doc` with a sentence",
            row.method,
            row.path
        );
        let mut paths: Vec<String> = row
            .served_kinds()
            .iter()
            .map(|kind| row.path.replace("{kind}", kind.descriptor().path))
            .collect();
        if !row.path.contains("{kind}") {
            paths.push(row.path.to_owned());
        }
        assert!(!paths.is_empty(), "{} serves no kind", row.path);
        for path in paths {
            let found = with(
                &ApiOptions::default(),
                row.method.clone(),
                &path.replace(['{', '}'], ""),
            );
            let is_off = !(row.is_enabled)(&ApiOptions::default());
            assert!(
                is_off || found.is_some_and(|route| std::ptr::eq(route.endpoint, row)),
                "{} {path}",
                row.method
            );
        }
    }
}

fn interest_of(path: &str) -> Interest {
    let route = find(&ApiOptions::default(), &Method::GET, path).unwrap();
    Interest::of(route.endpoint.watches, &route.target).unwrap()
}
fn key(kind: Kind, mesh: &str, name: &str) -> Key {
    Key::new(kind, mesh, name)
}

#[test]
fn what_requests_are_about() {
    let list = interest_of("/meshes/m/dataplanes");
    assert!(list.wants(&key(Kind::Dataplane, "m", "a")) && list.wants(&key(Kind::Mesh, "", "m")));
    assert!(
        !list.wants(&key(Kind::Dataplane, "n", "a"))
            && !list.wants(&key(Kind::Mesh, "", "n"))
            && !list.wants(&key(Kind::MeshRetry, "m", "a"))
    );
    assert_eq!((list.policy, list.status), (true, false));
    let overview = interest_of("/meshes/m/dataplanes/a/_overview");
    assert!(
        overview.wants(&key(Kind::DataplaneInsight, "m", "a"))
            && !overview.wants(&key(Kind::DataplaneInsight, "m", "b"))
    );
    assert!(overview.status);
    let insights = interest_of("/meshes/m/dataplane-insights");
    assert_eq!((insights.policy, insights.status), (false, true));
    assert!(!insights.wants(&key(Kind::Mesh, "", "m")));
    assert!(
        interest_of("/meshes/m/meshservices").status,
        "their status is shown"
    );
    let mesh = interest_of("/meshes/m");
    assert!(mesh.wants(&key(Kind::Mesh, "", "m")) && !mesh.wants(&key(Kind::Mesh, "", "n")));
    assert!(interest_of("/zones").wants(&key(Kind::Zone, "", "z")));
    assert!(interest_of("/meshes/m/dataplanes/d/_rules").wants(&key(Kind::MeshRetry, "m", "r")));
}

/// A new read of administrators must be added here or to `STATUS_PAGES` in `base/audit.rs`.
#[test]
fn the_reads_of_administrators_are_recorded_unless_they_are_polled() {
    let reads = endpoints::all().filter(|row| {
        row.method == Method::GET && matches!(row.permission, Permission::Do(Action::Cluster))
    });
    let mut recorded: Vec<&str> = reads
        .map(|row| row.path)
        .filter(|path| is_recorded_when_allowed(&Action::Cluster, &Method::GET, path))
        .collect();
    recorded.sort_unstable();
    assert_eq!(
        recorded,
        [
            "/cluster/join-tokens",
            "/cluster/snapshot",
            "/zone/export",
            "/zone/synced"
        ]
    );
}

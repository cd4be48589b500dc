//! The OpenAPI document, Kubernetes' form of resources, and the API behind a reverse proxy or
//! called from another site.

use crate::common::{App, REMOTE, diff, read};
use ikada_api::{ApiOptions, endpoints};
use ikada_config_types::api::{AllowedOrigins, Gui};
use ikada_model::{Kind, Resource, Timestamp, rest};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// Calls `visit` for every object in a document, with its JSON pointer.
fn objects(value: &Value, at: &str, visit: &mut impl FnMut(&str, &Value)) {
    match value {
        Value::Object(fields) => {
            visit(at, value);
            fields
                .iter()
                .for_each(|(name, field)| objects(field, &format!("{at}/{name}"), visit));
        }
        Value::Array(items) => items.iter().for_each(|item| objects(item, at, visit)),
        _ => {}
    }
}

#[tokio::test]
async fn the_document_describes_every_endpoint_and_field() {
    let app = App::new(ApiOptions::default());
    let mut document = app
        .request("GET", "/openapi.json", &[], Vec::new(), REMOTE)
        .await
        .json();
    assert_eq!(
        document.as_object_mut().unwrap().remove("servers"),
        Some(json!([{"url": "/"}]))
    );
    assert_eq!(
        diff(&ikada_api::openapi::document(), &document, ""),
        None,
        "redaction leaves it alone"
    );

    let operations: Vec<&Value> = document["paths"]
        .as_object()
        .unwrap()
        .values()
        .flat_map(|path| path.as_object().unwrap().values())
        .collect();
    let ids: BTreeSet<&str> = operations
        .iter()
        .map(|operation| operation["operationId"].as_str().unwrap())
        .collect();
    let rows = endpoints::all().filter(|row| !row.id.is_empty());
    let expected: usize = rows
        .map(|row| {
            if row.id.contains("{Kind}") {
                row.served_kinds().len()
            } else {
                1
            }
        })
        .sum();
    assert_eq!(
        (operations.len(), ids.len()),
        (expected, expected),
        "every operation is there, under an id of its own"
    );

    let mut wrong = Vec::new();
    objects(&document, "", &mut |at, object| {
        if object["$ref"]
            .as_str()
            .is_some_and(|target| document.pointer(target.trim_start_matches('#')).is_none())
        {
            wrong.push(format!(
                "{at} refers to {}, which is missing",
                object["$ref"]
            ));
        }
        if at.ends_with("/content/application/json") && object["schema"] == true {
            wrong.push(format!("{at} has no type"));
        }
        let fields = object["properties"]
            .as_object()
            .filter(|_| !at.ends_with("/properties"))
            .into_iter()
            .flatten();
        let undescribed = fields.filter(|(_, field)| {
            ["description", "$ref", "const"]
                .iter()
                .all(|keyword| field.get(keyword).is_none())
        });
        wrong.extend(undescribed.map(|(name, _)| format!("{at}: {name} has no description")));
    });
    // The generator numbers the second type of a name.
    let schemas = document["components"]["schemas"].as_object().unwrap();
    let is_second = |name: &&String| {
        let first = name.strip_suffix('2');
        first.is_some_and(|first| schemas.contains_key(first))
    };
    let numbered = schemas.keys().filter(is_second);
    wrong.extend(numbered.map(|name| format!("{name} has the name of another type")));
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));

    let schema = app.get("/_schemas/meshtimeouts").await.json();
    assert_eq!(
        (&schema["title"], &schema["additionalProperties"]),
        (&json!("MeshTimeout"), &json!(false))
    );
}

#[tokio::test]
async fn a_resource_has_a_kubernetes_form() {
    let app = App::started(ApiOptions::default()).await;
    let spec =
        json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"connectionTimeout": "3s"}}]});
    app.store(
        "/meshes/default/meshtimeouts/web",
        &json!({"type": "MeshTimeout", "mesh": "default", "name": "web", "spec": spec}),
    )
    .await;
    app.store(
        "/global-secrets/note",
        &json!({"type": "GlobalSecret", "name": "note", "data": "aGk="}),
    )
    .await;
    let object = async |path: &str| {
        let mut object = app.get(path).await.json();
        assert!(
            Timestamp::parse(object["metadata"]["creationTimestamp"].as_str().unwrap()).is_ok(),
            "{object}"
        );
        object["metadata"]
            .as_object_mut()
            .unwrap()
            .remove("creationTimestamp");
        object
    };
    let metadata =
        json!({"name": "web", "namespace": "shop", "labels": {"kuma.io/mesh": "default"}});
    assert_eq!(
        object("/meshes/default/meshtimeouts/web?format=kubernetes&namespace=shop").await,
        json!({
            "kind": "MeshTimeout",
            "apiVersion": "kuma.io/v1alpha1",
            "metadata": metadata,
            "spec": spec,
        })
    );
    let metadata = json!({"name": "note", "namespace": "kuma-system"});
    assert_eq!(
        object("/global-secrets/note?format=k8s").await,
        json!({
            "kind": "Secret",
            "apiVersion": "v1",
            "metadata": metadata,
            "data": {"value": "aGk="},
            "type": "system.kuma.io/global-secret",
        })
    );
    assert_eq!(
        object("/meshes/default?format=k8s&namespace=shop").await["metadata"],
        json!({"name": "default"})
    );
    assert_eq!(
        app.get("/meshes/default/dataplanes/web/_overview?format=k8s")
            .await
            .status,
        400
    );
}

/// The resource that a recorded Kubernetes object was made from.
fn universal(object: &Value) -> Resource {
    let kind = Kind::by_name(object["kind"].as_str().unwrap()).unwrap();
    let metadata = &object["metadata"];
    let mut resource = match kind {
        Kind::Secret => json!({"data": object["data"]["value"]}),
        _ if kind.descriptor().is_plugin() => json!({"spec": object["spec"]}),
        _ => object["spec"].clone(),
    };
    let mesh = object
        .get("mesh")
        .or(metadata["labels"].get("kuma.io/mesh"));
    let meta = [
        ("type", object.get("kind")),
        ("name", metadata.get("name")),
        ("mesh", mesh),
        ("status", object.get("status")),
    ];
    meta.into_iter()
        .filter_map(|(field, value)| Some((field, value?)))
        .for_each(|(field, value)| resource[field] = value.clone());
    rest::from_value_verbatim(&resource).unwrap()
}

#[tokio::test]
#[ignore = "needs shared"]
async fn kubernetes_forms_are_those_of_kuma() {
    let recording = read(&ikada_testkit::shared("recorded").join("monitoring/format-k8s.txt"));
    let mut compared = 0;
    for (request, body) in recording
        .split("\n# GET ")
        .skip(1)
        .filter_map(|exchange| exchange.split_once('\n'))
    {
        let path = request.split(' ').next().unwrap();
        let mut expected: Value = serde_json::from_str(body).unwrap();
        // A MeshInsight is counted, so it cannot be stored.
        if expected.get("apiVersion").is_none() || expected["kind"] == "MeshInsight" {
            continue;
        }
        let app = App::new(ApiOptions::default());
        let resource = universal(&expected);
        let mesh = (!resource.mesh().is_empty()).then(|| {
            rest::from_value_verbatim(&json!({"type": "Mesh", "name": resource.mesh()})).unwrap()
        });
        app.store
            .preload(mesh.into_iter().chain([resource]).collect())
            .await;
        let mut actual = app.get(path).await.json();
        for object in [&mut expected, &mut actual] {
            object["metadata"]["creationTimestamp"].take();
        }
        assert_eq!(diff(&expected, &actual, ""), None, "{path}");
        compared += 1;
    }
    assert!(compared >= 14, "{compared}");
}

#[tokio::test]
async fn links_and_the_gui_use_the_root_urls() {
    let gui = Gui {
        enabled: true,
        root_url: Some("https://mesh.example.com/console".into()),
        ..Gui::default()
    };
    let root_url = Some("https://mesh.example.com/cp".to_owned());
    let app = App::started(ApiOptions {
        base_path: "/api/".into(),
        root_url,
        gui,
        ..ApiOptions::default()
    })
    .await;
    assert_eq!(
        app.get("/api/global-secrets?size=1").await.json()["next"],
        "https://mesh.example.com/cp/global-secrets?offset=1&size=1"
    );
    assert_eq!(
        app.get("/api/").await.json()["gui"],
        "https://mesh.example.com/console"
    );
    assert!(
        app.get("/api/openapi.json")
            .await
            .text
            .starts_with(r#"{"servers":[{"url":"https://mesh.example.com/cp"}],"#)
    );
    assert_eq!(app.state.options.gui.public_path(), "/console");
}

#[tokio::test]
async fn only_allowed_sites_may_read_responses_and_none_is_an_administrator() {
    let allowed_origins = AllowedOrigins::parse(&["portal.example.com".to_owned()]).unwrap();
    let app = App::started(ApiOptions {
        allowed_origins,
        ..ApiOptions::default()
    })
    .await;
    let from = async |origin: &str, method: &str, path: &str| {
        let headers = [
            ("origin", origin),
            ("access-control-request-method", "PUT"),
            ("access-control-request-headers", "authorization"),
        ];
        app.request(method, path, &headers, Vec::new(), crate::common::LOCAL)
            .await
    };
    let portal = "https://portal.example.com";
    let other = "https://other.example.com";
    let preflight = from(portal, "OPTIONS", "/meshes/default").await;
    assert_eq!(
        (
            preflight.status,
            preflight.header("access-control-allow-origin")
        ),
        (200, portal)
    );
    assert_eq!(
        (
            preflight.header("access-control-allow-headers"),
            preflight.header("access-control-allow-credentials")
        ),
        ("authorization", "")
    );
    let list = from(portal, "GET", "/meshes").await;
    assert!(
        list.header("access-control-allow-origin") == portal
            && list
                .header("access-control-expose-headers")
                .contains("Ikada-Revision")
    );
    assert_eq!(from(portal, "GET", "/global-secrets").await.status, 403);
    for (method, status) in [("OPTIONS", 405), ("GET", 200)] {
        let answer = from(other, method, "/meshes").await;
        assert_eq!(
            (
                answer.status,
                answer.header("access-control-allow-origin"),
                answer.header("vary")
            ),
            (status, "", "Origin")
        );
    }
}

//! The everyday commands, in the forms of kumactl and of kubectl.

use crate::support::{App, ikadactl, serve, table, text};
use ikada_api::ApiOptions;
use ikada_model::Kind;
use serde_json::Value;
use std::{fs, path::Path};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tour() {
    let server = serve(App::started(ApiOptions::default()).await).await;
    let dir = tempfile::tempdir().unwrap();
    let url = server.url.clone();
    let config = dir.path().join("deep/config").display().to_string();
    let run = async |line: &str| {
        let args: Vec<String> = line
            .split(' ')
            .map(str::to_owned)
            .chain(["--config-file".to_owned(), config.clone()])
            .collect();
        let output = ikadactl(dir.path(), &args).await;
        (
            output.status.success(),
            text(&output.stdout),
            text(&output.stderr),
        )
    };

    // Configuration: the added control plane is the current one from then on.
    let (ok, out, err) = run(&format!(
        "config control-planes add --name test --address {url}"
    ))
    .await;
    assert!(ok, "{err}");
    assert_eq!(
        out,
        "added Control Plane \"test\"\nswitched active Control Plane to \"test\"\n"
    );
    assert_eq!(
        fs::metadata(&config)
            .map(|m| std::os::unix::fs::PermissionsExt::mode(&m.permissions()) & 0o777)
            .unwrap(),
        0o600
    );
    let (ok, _, err) = run(&format!(
        "config control-planes add --name test --address {url}"
    ))
    .await;
    assert!(!ok && err.contains("already exists"), "{err}");
    let (_, out, _) = run("config control-planes list").await;
    assert_eq!(
        table(&out, false),
        [
            "ACTIVE NAME ADDRESS",
            "local http://localhost:5681",
            &format!("* test {url}")
        ]
    );
    assert!(run("config view").await.1.contains("currentContext: test"));
    assert!(run("version").await.1.contains("Server: Kuma 2.14.3"));

    // Apply with variables, twice; then read, list in pages of a thousand, and delete.
    let many: String = (0..1100)
        .map(|i| {
            format!("---\ntype: Secret\nname: many-{i:04}\nmesh: default\ndata: {{{{ data }}}}\n")
        })
        .collect();
    fs::write(dir.path().join("many.yaml"), many).unwrap();
    let (ok, out, err) = run("apply -f many.yaml -v data=dGVzdA==").await;
    assert!(
        ok && out.lines().count() == 1100 && out.lines().all(|l| l.ends_with("Created")),
        "{err}"
    );
    let (_, out, _) = run("get secrets -o json").await;
    let list: Value = serde_json::from_str(&out).unwrap();
    let total = list["total"].as_u64().unwrap();
    assert!(
        total >= 1100
            && list["items"].as_array().unwrap().len() as u64 == total
            && list["next"].is_null()
    );
    let (_, out, _) = run("get secrets --size 2 --offset 5").await;
    assert!(
        out.ends_with("\n\nRerun command with --offset=7 argument to retrieve more resources\n"),
        "{out}"
    );
    fs::write(
        dir.path().join("one.yaml"),
        "type: MeshTimeout\nname: t\nspec:\n  to:\n  - targetRef: {kind: Mesh}\n    default: \
         {idleTimeout: 1h}\n",
    )
    .unwrap();
    assert_eq!(
        run("apply -f one.yaml").await.1,
        "resource type=\"MeshTimeout\" mesh=\"default\" name=\"t\" Created\n"
    );
    assert_eq!(
        run("apply -f one.yaml").await.1,
        "resource type=\"MeshTimeout\" mesh=\"default\" name=\"t\" Updated\n"
    );
    // What get prints can be applied, one or all.
    for format in ["yaml", "json"] {
        for what in ["meshtimeouts", "meshtimeout t"] {
            fs::write(
                dir.path().join("saved"),
                run(&format!("get {what} -o {format}")).await.1,
            )
            .unwrap();
            let (ok, out, err) = run("apply -f saved").await;
            assert!(
                ok && out.contains("name=\"t\" Updated"),
                "{what} {format}: {out}{err}"
            );
        }
    }
    let printed = run("validate -f one.yaml --print").await.1;
    assert!(printed.starts_with("mesh: default\nname: t\ntype: MeshTimeout\nspec:\n"));
    assert!(
        run("get meshtimeout t -o yaml")
            .await
            .1
            .contains("idleTimeout: 1h")
    );
    assert_eq!(
        run("delete meshtimeout t").await.1,
        "deleted MeshTimeout \"t\"\n"
    );
    let (ok, _, err) = run("delete meshtimeout t").await;
    assert!(
        !ok && err == "Error: there is no MeshTimeout with name \"t\"\n",
        "{err}"
    );
    let (ok, _, err) = run("get meshtimeout t").await;
    assert!(
        !ok && err == "Error: No resources found in default mesh\n",
        "{err}"
    );
    let (ok, _, err) = run("apply -f one.yaml -m nowhere").await;
    assert!(!ok && err.contains("there is no mesh \"nowhere\""), "{err}");
    // Files whose names begin with a dot count.
    let timeout = |name: &str, mesh: &str| {
        format!(
            "type: MeshTimeout\nname: {name}\nmesh: {mesh}\nspec: {{to: [{{targetRef: {{kind: \
             Mesh}}, default: {{idleTimeout: 1h}}}}]}}\n"
        )
    };
    fs::create_dir(dir.path().join("policies")).unwrap();
    for (file, bytes) in [
        ("._a.yaml", vec![0, 5, 22, 7]),
        (".first.yaml", timeout("first", "default").into()),
        ("second.yaml", timeout("second", "default").into()),
    ] {
        fs::write(dir.path().join("policies").join(file), bytes).unwrap();
    }
    let (ok, out, err) = run("apply -f policies").await;
    assert!(ok && out.contains("name=\"first\" Created\n"), "{out}{err}");
    assert!(err.contains("._a.yaml is skipped"), "{err}");

    // Tokens that the API itself believes.
    let (ok, out, err) =
        run("generate dataplane-token --name web-1 --tag kuma.io/service=a,b --valid-for 1h").await;
    assert!(
        ok && out.split('.').count() == 3 && !out.ends_with('\n'),
        "{err}"
    );
    let (ok, out, err) = run("generate user-token --name jane --group team --valid-for 1h").await;
    assert!(ok, "{err}");
    assert!(run(&format!("get meshes --token {out}")).await.0);
    let (ok, _, err) = run("get meshes --token a.b.c --address http://127.0.0.1:1").await;
    assert!(
        !ok && err.starts_with("Error: cannot reach the control plane at http://127.0.0.1:1: "),
        "{err}"
    );
    let (ok, _, err) = run(&format!("get mesh default --address {url}/nothing/here")).await;
    assert!(!ok && err.contains("404: Page Not Found"), "{err}");
    let tls = url.replace("http://", "https://");
    let (ok, _, err) = run(&format!("get meshes --address {tls}")).await;
    assert!(!ok && err.contains("use http://"), "{err}");
    let (_, pem, _) = run("generate signing-key --format pem").await;
    assert!(pem.starts_with("-----BEGIN RSA PRIVATE KEY-----"));
    fs::write(dir.path().join("key.pem"), pem).unwrap();
    let (ok, out, err) =
        run("generate zone-token --zone east --valid-for 1h --signing-key-path key.pem --kid 7")
            .await;
    assert!(ok && out.split('.').count() == 3, "{err}");
    let (ok, _, err) = run("get nonsense").await;
    assert!(
        !ok && err.starts_with("Error: there is no resource type \"nonsense\""),
        "{err}"
    );
    for shell in ["bash", "zsh", "fish"] {
        assert!(
            run(&format!("completion {shell}"))
                .await
                .1
                .contains("ikadactl")
        );
    }
}

/// What kumactl says and does of a kind follows from the registry, so it is tried for all of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn every_kind_has_every_command() {
    let server = serve(App::started(ApiOptions::default()).await).await;
    let run = async |line: String| {
        let args: Vec<String> = line
            .split(' ')
            .map(str::to_owned)
            .chain(["--address".to_owned(), server.url.clone()])
            .collect();
        let output = ikadactl(Path::new("/"), &args).await;
        (
            output.status.success(),
            text(&output.stdout),
            text(&output.stderr),
        )
    };
    for kind in Kind::all().filter(|k| !k.descriptor().path.is_empty()) {
        let d = kind.descriptor();
        let args: Vec<&str> = [d.singular, d.plural]
            .into_iter()
            .chain(d.aliases.iter().copied())
            .filter(|a| !a.is_empty())
            .collect();
        let header = match kind {
            Kind::Mesh => "NAME mTLS LOCALITY ZONEEGRESS AGE",
            Kind::Dataplane | Kind::ExternalService => "MESH NAME TAGS ADDRESS AGE",
            k if k.is_mesh_scoped() => "MESH NAME AGE",
            _ => "NAME AGE",
        };
        for arg in args.iter().copied().chain([d.path, d.name]) {
            let (ok, out, err) = run(format!("get {arg}")).await;
            assert!(ok, "get {arg}: {err}");
            assert!(table(&out, false)[0].starts_with(header), "{arg}: {out}");
        }
        let Some(singular) = args.first() else {
            continue;
        };
        let (ok, _, err) = run(format!("get {singular} nothing")).await;
        let place = if kind.is_mesh_scoped() {
            " in default mesh"
        } else {
            ""
        };
        assert!(
            !ok && err == format!("Error: No resources found{place}\n"),
            "{kind}: {err}"
        );
        let (ok, _, err) = run(format!("delete {singular} nothing")).await;
        assert!(
            !ok && err == format!("Error: there is no {kind} with name \"nothing\"\n"),
            "{kind}: {err}"
        );
        if d.is_inspectable() && d.policy.is_some() {
            let (ok, out, err) = run(format!("inspect {singular} nothing")).await;
            // As in kumactl, the gateways of a MeshGatewayRoute have no heading.
            let heading = if kind == Kind::MeshGatewayRoute {
                ""
            } else {
                "Affected data plane proxies:\n\n"
            };
            assert!(ok && out == heading, "{kind}: {out}{err}");
        }
    }
    for (what, first) in [
        ("meshes", "MESH DATAPLANES TRAFFIC PERMISSIONS"),
        ("services", "SERVICE STATUS DATAPLANES"),
        ("zones", "NAME STATUS LAST CONNECTED AGO"),
        ("zoneingresses", "NAME STATUS LAST CONNECTED AGO"),
        ("zoneegresses", "NAME STATUS LAST CONNECTED AGO"),
        ("dataplanes", "MESH NAME TAGS STATUS"),
    ] {
        let (ok, out, err) = run(format!("inspect {what}")).await;
        assert!(
            ok && table(&out, false)[0].starts_with(first),
            "{what}: {out}{err}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_habits_of_kubectl_work_and_mistakes_get_suggestions() {
    let server = serve(App::started(ApiOptions::default()).await).await;
    let dir = tempfile::tempdir().unwrap();
    let check = async |line: &str, succeeds: bool, wanted: &str| {
        let args: Vec<String> = line
            .split(' ')
            .chain(["--address", &server.url])
            .map(str::to_owned)
            .collect();
        let output = ikadactl(dir.path(), &args).await;
        let said = text(&[output.stdout.clone(), output.stderr].concat())
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ");
        assert!(
            output.status.success() == succeeds && said.contains(wanted),
            "{line}: {said}"
        );
        text(&output.stdout)
    };
    let write = |name: &str, content: &str| fs::write(dir.path().join(name), content).unwrap();
    let timeout = "{type: MeshTimeout, mesh: shop, name: payments, labels: {team: a}, spec: {to: \
                   [{targetRef: {kind: MeshService, name: web}, default: {http: {requestTimeout: \
                   1s}}}]}}";
    write("mesh.yaml", "{type: Mesh, name: shop}");
    write("t.yaml", timeout);
    write("empty.yaml", "");
    write(
        "bad.yaml",
        &timeout.replace("requestTimeout", "requestTimout"),
    );
    write(
        "two.yaml",
        &format!("{timeout}\n---\n{}", timeout.replace("payments", "other")),
    );
    for (line, succeeds, wanted) in [
        ("apply -f mesh.yaml -f t.yaml", true, "Created"),
        (
            "get mt/payments -m shop",
            true,
            "AGE TARGET TO shop payments",
        ),
        ("get mt -A -l team=a -o wide --show-labels", true, "team=a"),
        ("describe mt payments -m shop", true, "requestTimeout: 1s"),
        ("get meshtimouts", false, "did you mean meshtimeouts?"),
        ("get mt paymnts -m shop", false, "did you mean payments?"),
        ("get mt -m defualt", false, "did you mean default?"),
        ("history -m defualt", false, "did you mean default?"),
        ("inspect dataplanes -m shpo", false, "did you mean shop?"),
        ("apply -f bad.yaml", false, "\"requestTimeout\" is known"),
        (
            "delete -f two.yaml",
            false,
            "no MeshTimeout with name \"other\"",
        ),
        (
            "delete mt/payments -m shop --dry-run",
            true,
            "Nothing was written",
        ),
        ("delete -f two.yaml --ignore-not-found", true, "Deleted"),
        ("get mt/payments -m shop", false, "No resources found"),
        ("delete mt/payments -m shop --ignore-not-found", true, ""),
        (
            "delete mt/payments -m shpo --ignore-not-found",
            false,
            "did you mean shop?",
        ),
        (
            "delete -f empty.yaml",
            false,
            "there are no resources in empty.yaml",
        ),
    ] {
        check(line, succeeds, wanted).await;
    }
    assert!(
        check("get meshes --no-headers", true, "shop")
            .await
            .starts_with("default ")
    );

    for name in ["jane", "joe"] {
        write(
            name,
            &check(
                &format!("generate user-token --name {name} --group a --valid-for 1h"),
                true,
                "eyJ",
            )
            .await,
        );
        check(&format!("get meshes --token-file {name}"), true, "shop").await;
        check(&format!("token revoke -f {name}"), true, "added the id").await;
    }
    check(
        "get meshes --token-file jane",
        false,
        "Invalid authentication data",
    )
    .await;
    check("token revoke -f jane", true, "already").await;
    check("token revoke -f t.yaml", false, "one complete token").await;
    assert_eq!(
        check("token list", true, "user")
            .await
            .matches("revoked")
            .count(),
        2
    );
    check(
        "token revoke 0e120ec9-6b42-495d-9758-07b59fe86fbz --kind user",
        false,
        "is not the id of a token",
    )
    .await;
    check(
        "token revoke 0e120ec9-6b42-495d-9758-07b59fe86fb9 --kind user",
        true,
        "unknown whether one has this id",
    )
    .await;
    // A repeated teardown finds neither the policy nor its mesh.
    check("delete mesh shop", true, "deleted").await;
    check(
        "delete -f mesh.yaml -f t.yaml --ignore-not-found",
        true,
        "Nothing had to change",
    )
    .await;
}

//! A builtin gateway with real Envoys: clients outside of the mesh, and clients in another mesh and
//! zone.

use crate::zones::traffic::{in_mesh, port};
use anyhow::Result;
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_harness::{
    Api, Global, WAIT_LIMIT, answers,
    apps::App,
    envoy,
    resources::{ADDRESS, dataplane, mesh, permission},
    shows, wait_until,
};
use ikada_pki::{Ca, PemPair};
use rustls::{
    ClientConfig,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};
use serde_json::{Value, json};
use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

const HOST: &str = "shop.example.test";
const PARTNER: &str = "spiffe://partners/bank";

/// A new CA, and its certificate for the gateway.
fn certificate() -> (String, PemPair) {
    let ca = ikada_pki::server_ca("outside", SystemTime::now()).unwrap();
    let now = SystemTime::now();
    let own = Ca::from_pair(&ca)
        .unwrap()
        .server_certificate(&[HOST.to_owned()], &[], Duration::from_secs(3600), now)
        .unwrap();
    (ca.cert_pem, own)
}

/// A self-signed certificate with the partner's name.
fn partner_certificate() -> PemPair {
    let key = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::default();
    params.subject_alt_names = vec![rcgen::SanType::URI(PARTNER.try_into().unwrap())];
    PemPair {
        cert_pem: params.self_signed(&key).unwrap().pem(),
        key_pem: key.serialize_pem(),
    }
}

fn secret(pair: &PemPair) -> Value {
    json!({
        "type": "Secret",
        "mesh": "default",
        "name": "shop-tls",
        "data": STANDARD.encode(pair.bundle()),
    })
}

/// A client that trusts only this CA. It resumes its sessions if the server lets it.
fn client(ca: &str, own: Option<&PemPair>) -> Result<Arc<ClientConfig>> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(ca.as_bytes())?)?;
    let builder =
        ClientConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots);
    Ok(Arc::new(match own {
        Some(own) => builder.with_client_auth_cert(
            vec![CertificateDer::from_pem_slice(own.cert_pem.as_bytes())?],
            PrivateKeyDer::from_pem_slice(own.key_pem.as_bytes())?,
        )?,
        None => builder.with_no_client_auth(),
    }))
}

/// The whole response to a request on a new connection.
async fn https(port: u16, client: &Arc<ClientConfig>, path: &str) -> Result<String> {
    let mut stream = tokio_rustls::TlsConnector::from(client.clone())
        .connect(HOST.try_into()?, TcpStream::connect((ADDRESS, port)).await?)
        .await?;
    stream
        .write_all(
            format!("GET {path} HTTP/1.1\r\nhost: {HOST}\r\nconnection: close\r\n\r\n").as_bytes(),
        )
        .await?;
    let mut response = Vec::new();
    // Envoy may close the connection without a TLS alert.
    stream.read_to_end(&mut response).await.ok();
    Ok(String::from_utf8(response)?)
}

async fn responds(port: u16, ca: &str, path: &str, wanted: &[&str]) {
    let client = &client(ca, None).unwrap();
    let seen = || async {
        https(port, client, path)
            .await
            .is_ok_and(|response| wanted.iter().all(|text| response.contains(text)))
    };
    let waited = wait_until(path, WAIT_LIMIT, seen).await;
    assert!(
        waited.is_ok(),
        "{path} lacks {wanted:?}: {:?}",
        https(port, client, path).await
    );
}

/// A policy of the gateway that allows only the partner. A denial shows the principals in `input`.
fn partners_only() -> Value {
    let module = format!(
        r#"package partners
own := object.get(input, "source_principal", "nobody")
envoys := object.get(input, ["attributes", "source", "principal"], "nobody")
allow := {{"allowed": own == "{PARTNER}", "body": concat(" ", [own, envoys])}}"#
    );
    let spec = json!({
        "targetRef": {"kind": "MeshGateway", "name": "edge"},
        "default": {"appendPolicies": [{"rego": {"inlineString": module}}]},
    });
    let mut policy = in_mesh("MeshOPA", "partners", spec);
    policy["labels"] = json!({"kuma.io/origin": "zone"});
    policy
}

/// The listener on `port` accepts any certificate, and verifies only that of the `partner`.
async fn only_a_verified_certificate_gives_a_principal(
    api: &Api,
    port: u16,
    ca: &str,
    partner: &PemPair,
) {
    api.apply(&partners_only()).await.unwrap();
    responds(port, ca, "/", &["403 Forbidden", "nobody nobody"]).await;

    let partner = client(ca, Some(partner)).unwrap();
    let impostor = client(ca, Some(&partner_certificate())).unwrap();
    // The later connections would resume the session of the first.
    for connection in 1..=3 {
        let response = https(port, &partner, "/").await.unwrap();
        assert!(response.contains("200 OK"), "{connection}: {response}");
        let response = https(port, &impostor, "/").await.unwrap();
        assert!(
            response.ends_with("nobody nobody"),
            "{connection}: {response}"
        );
    }
}

async fn deleting_the_policy_denies_no_allowed_request(
    api: &Api,
    port: u16,
    ca: &str,
    partner: &PemPair,
) {
    let partner = client(ca, Some(partner)).unwrap();
    let calls = async {
        loop {
            // A drained connection may end without a response.
            let response = https(port, &partner, "/").await.unwrap_or_default();
            assert!(!response.contains("403 Forbidden"), "{response}");
        }
    };
    let deletion = async {
        let path = "/meshes/default/meshopas/partners";
        assert_eq!(api.request("DELETE", path, None).await.unwrap().status, 200);
        responds(port, ca, "/", &["200 OK"]).await;
    };
    tokio::select! {
        () = calls => {}
        () = deletion => {}
    }
}

#[tokio::test]
async fn a_gateway_terminates_tls_for_another_zone_and_serves_another_mesh() {
    let envoy = envoy();
    let dir = tempfile::tempdir().unwrap();
    let global = Global::start(dir.path(), &[]).await.unwrap();
    let (ca, own) = certificate();
    let outside = port();
    let across = port();
    let for_partners = port();
    let partner = partner_certificate();
    let mut guest = mesh();
    let tags = json!({"kuma.io/service": "edge"});
    guest["name"] = "guest".into();
    guest["meshServices"]["mode"] = "Disabled".into();
    let listeners = json!([
        {
            "port": outside,
            "protocol": "HTTPS",
            "hostname": HOST,
            "tls": {"mode": "TERMINATE", "certificates": [{"secret": "shop-tls"}]},
        },
        {
            "port": for_partners,
            "protocol": "HTTPS",
            "hostname": HOST,
            "tls": {
                "mode": "TERMINATE",
                "certificates": [{"secret": "shop-tls"}],
                "frontendValidation": {
                    "caCertificateRefs": [{"inlineString": partner.cert_pem}],
                    "mode": "ALLOW_INSECURE_FALLBACK",
                },
            },
        },
        {"port": across, "protocol": "HTTP", "crossMesh": true},
    ]);
    let gateway = json!({
        "type": "MeshGateway",
        "mesh": "default",
        "name": "edge",
        "selectors": [{"match": tags}],
        "conf": {"listeners": listeners},
    });
    for resource in [mesh(), guest, permission("Allow"), secret(&own), gateway] {
        global.cp.api.apply(&resource).await.unwrap();
    }
    let (east, west) = tokio::try_join!(
        global.zone(dir.path(), "east", &[]),
        global.zone(dir.path(), "west", &[])
    )
    .unwrap();
    let app = App::start("in-the-west").await.unwrap();
    let web = port();
    let _web = west
        .sidecar(&envoy, &dataplane("web", web, app.port, &[]).unwrap())
        .await
        .unwrap();
    let _to_west = west.ingress(&global, &envoy, "in").await.unwrap();
    let networking = json!({
        "address": ADDRESS,
        "admin": {"port": port()},
        "gateway": {"type": "BUILTIN", "tags": tags},
    });
    let _edge = east
        .sidecar(
            &envoy,
            &json!({
                "type": "Dataplane",
                "mesh": "default",
                "name": "edge",
                "networking": networking,
            }),
        )
        .await
        .unwrap();
    responds(outside, &ca, "/", &["404", "No routes match"]).await;

    // The route is written in the gateway's zone, and its MeshGateway comes from the global.
    let backends = json!([{
        "kind": "MeshService",
        "labels": {"kuma.io/zone": "west", "kuma.io/display-name": "web"},
        "port": web,
    }]);
    let rules = json!([{
        "matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
        "default": {"backendRefs": backends},
    }]);
    let on_gateway =
        |item: Value| json!({"targetRef": {"kind": "MeshGateway", "name": "edge"}, "to": [item]});
    let mut route = in_mesh(
        "MeshHTTPRoute",
        "web",
        on_gateway(json!({"targetRef": {"kind": "Mesh"}, "rules": rules})),
    );
    route["labels"] = json!({"kuma.io/origin": "zone"});
    east.cp.api.apply(&route).await.unwrap();
    responds(
        outside,
        &ca,
        "/",
        &["200 OK", "in-the-west", "strict-transport-security"],
    )
    .await;

    let key = own.key_pem.lines().nth(1).unwrap();
    for page in ["_config", "xds"] {
        let path = format!("/meshes/default/dataplanes/edge/{page}");
        shows(&east.cp, &path, |shown| {
            shown.to_string().contains("cert.ecdsa:secret:")
        })
        .await
        .unwrap();
        let shown = east.cp.api.get(&path).await.unwrap().text;
        assert!(
            !shown.contains(key) && !shown.contains("PRIVATE KEY"),
            "{page} shows the listener's key"
        );
    }
    let (new_ca, renewed) = certificate();
    global.cp.api.apply(&secret(&renewed)).await.unwrap();
    responds(outside, &new_ca, "/", &["200 OK"]).await;

    let api = &east.cp.api;
    only_a_verified_certificate_gives_a_principal(api, for_partners, &new_ca, &partner).await;
    deleting_the_policy_denies_no_allowed_request(api, for_partners, &new_ca, &partner).await;

    // A client of another mesh in the west reaches the gateway through the ingress of the east.
    let _to_east = east.ingress(&global, &envoy, "in").await.unwrap();
    let out = port();
    let outbound =
        json!({"port": out, "tags": {"kuma.io/service": "edge", "kuma.io/mesh": "default"}});
    let mut visitor = dataplane("visitor", port(), app.port, &[outbound]).unwrap();
    visitor["mesh"] = "guest".into();
    let _visitor = west.sidecar(&envoy, &visitor).await.unwrap();
    only_an_allowed_client_of_another_mesh_gets_in(&global.cp.api, out).await;
}

/// The gateway's mesh allows all of its own clients. `out` is an outbound of `visitor`.
async fn only_an_allowed_client_of_another_mesh_gets_in(api: &Api, out: u16) {
    let permission = |name: &str, list: &str, id: Value| {
        let spec = json!({
            "targetRef": {"kind": "MeshService", "name": "edge"},
            "rules": [{"default": {list: [{"spiffeID": id}]}}],
        });
        in_mesh("MeshTrafficPermission", name, spec)
    };
    answers(out, 3, |answer| answer.status == 403)
        .await
        .unwrap();

    let guests = json!({"type": "Prefix", "value": "spiffe://guest"});
    api.apply(&permission("guests", "allow", guests))
        .await
        .unwrap();
    answers(out, 3, |answer| answer.app == "in-the-west")
        .await
        .unwrap();

    let visitor = json!({"type": "Exact", "value": "spiffe://guest/visitor"});
    api.apply(&permission("visitor", "deny", visitor))
        .await
        .unwrap();
    answers(out, 3, |answer| answer.status == 403)
        .await
        .unwrap();
}

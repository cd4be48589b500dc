//! Each form of Kuma 3.0 is accepted in a v3 mesh, and changes the configuration of proxies.

use anyhow::{Context, Result};
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_harness::{Node, ctl, path_of, shows};
use ikada_model::{labels::SEMANTICS, yaml};
use serde_json::{Value, json};
use std::{fs, time::SystemTime};

/// Writes a resource. The changes that it causes in proxies must have each of these texts.
async fn apply(cp: &Node, resource: &Value, effects: &[&str]) -> Result<()> {
    let path = path_of(resource)?;
    if !effects.is_empty() {
        let file = cp.dir().join("form.json");
        fs::write(&file, resource.to_string())?;
        let output = ctl(
            Some(cp),
            &["diff", "-o", "json", "-f", file.to_str().unwrap()],
        )
        .await;
        let preview: Value =
            serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))?;
        let changes = preview["impact"]["changes"].to_string();
        for effect in effects {
            assert!(changes.contains(effect), "{path} lacks {effect}: {changes}");
        }
    }
    cp.api.apply(resource).await?;
    if resource["type"] == "MeshIdentity" {
        shows(cp, &path, |stored| stored["status"]["inUse"].is_object()).await?;
    }
    Ok(())
}

#[tokio::test]
async fn the_forms_of_kuma_3_take_effect() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let cp = Node::start(dir.path(), &[], &[]).await?;
    for mut resource in yaml::parse_documents(include_str!("forms.yaml")).unwrap() {
        let effects = resource
            .as_object_mut()
            .unwrap()
            .remove("effects")
            .unwrap_or_default();
        let effects = Vec::from_iter(effects.as_str().unwrap_or_default().split_whitespace());
        apply(&cp, &resource, &effects).await?;
    }

    let ca = ikada_pki::identity_ca("mail", SystemTime::now())?.cert_pem;
    let secret =
        json!({"type": "Secret", "mesh": "default", "name": "ca", "data": STANDARD.encode(&ca)});
    cp.api.apply(&secret).await?;
    let plain = cp
        .api
        .get("/meshes/default/meshexternalservices/mail")
        .await?
        .json()?;
    let with_ca = |source: Value| {
        let mut service = plain.clone();
        service["spec"]["tls"] = json!({"enabled": true, "verification": {"caCert": source}});
        service
    };
    let reference = json!({"kind": "Secret", "name": "ca"});
    for source in [
        json!({"type": "Secret", "secretRef": reference}),
        json!({"type": "InsecureInline", "insecureInline": {"value": ca}}),
    ] {
        apply(&cp, &with_ca(source), &[r#""trustedCa":{"inline"#]).await?;
        cp.api.apply(&plain).await?;
    }
    for source in [
        json!({"type": "File", "file": {"path": "/ca.pem"}}),
        json!({"type": "EnvVar", "envVar": {"name": "CA"}}),
        json!({"type": "Secret"}),
        json!({"type": "InsecureInline", "secretRef": reference}),
        json!({"type": "Secret", "secretRef": reference, "secret": "other"}),
    ] {
        let error = cp
            .api
            .apply(&with_ca(source))
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains("verification.caCert"), "{error}");
    }
    Ok(())
}

/// What an example of the reference changes in the configuration of proxies.
fn effects_of(kind: &str, name: &str) -> &'static [&'static str] {
    match (kind, name) {
        // These act only through later examples, or in other zones.
        ("Mesh" | "Secret" | "MeshIdentity" | "MeshTrust", _)
        | ("MeshZoneAddress" | "MeshOpenTelemetryBackend", _)
        | ("Dataplane", "bare" | "gate") => &[],
        // Its `to` is for builtin gateways, and the examples have none.
        ("MeshRateLimit", "gate") => &[],
        ("Dataplane", "cart-1") => &["inbound:127.0.0.2:21080", "kri_mid_shop"],
        ("Dataplane", "job-1") => &["outbound:127.0.0.1:21100"],
        ("Dataplane", "edge") => &["self_zoneingress_dp_in"],
        ("MeshService", "stock") => &["sni.msvc.shop.east.stock.http"],
        ("MeshExternalService", _) => &["kri_extsvc_shop_east__bank"],
        ("MeshTrafficPermission", "no-crawler") => &["workload/crawler"],
        ("MeshTrafficPermission", "to-bank") => &["sni.extsvc.shop.bank.443"],
        ("MeshTimeout", _) => &[r#""7s""#],
        ("MeshHTTPRoute", "to-stock") => &["shop_stock__east_msvc_80"],
        ("MeshHTTPRoute", "by-section") => &["kri_mhttpr_shop_east__by-section_"],
        ("MeshTCPRoute", "to-bank") => &["tcp_proxy"],
        ("MeshRetry", "route") => &["numRetries"],
        ("MeshCircuitBreaker", "both") => &["maxRequests", "healthyPanicThreshold"],
        ("MeshLoadBalancingStrategy", "bank") => &["RANDOM"],
        ("MeshLoadBalancingStrategy", "sticky") => &["RING_HASH", "sourceIp"],
        ("MeshTrace" | "MeshMetric" | "MeshAccessLog", "otel") => &["opentelemetry"],
        ("MeshTLS", "open") => &["raw_buffer"],
        ("MeshPassthrough", "closed") => &["outbound:passthrough"],
        _ => panic!("the effect of {kind} {name} is not listed"),
    }
}

#[tokio::test]
#[ignore = "needs shared"]
async fn the_examples_of_kuma_3_take_effect() -> Result<()> {
    let file = ikada_testkit::shared("reference").join("kuma-versions/forms.json");
    let forms: Value = serde_json::from_slice(&fs::read(file)?)?;
    let dir = tempfile::tempdir()?;
    let cp = Node::start(dir.path(), &[("KUMA_MULTIZONE_ZONE_NAME", "east")], &[]).await?;
    for example in forms["examples"].as_array().unwrap() {
        let mut resource = example["resource"].clone();
        let [kind, name] =
            ["type", "name"].map(|field| example["resource"][field].as_str().unwrap());
        if kind == "Mesh" {
            resource["labels"] = json!({SEMANTICS: "v3"});
        }
        // The policies need a client that calls every service.
        if name == "cart-1" {
            resource["networking"]["transparentProxying"] =
                json!({"redirectPortInbound": 15006, "redirectPortOutbound": 15001});
        }
        apply(&cp, &resource, effects_of(kind, name)).await?;
        // This route overrides the one that the MeshRetry refers to.
        if name == "by-section" {
            cp.api.request("DELETE", &path_of(&resource)?, None).await?;
        }
    }
    Ok(())
}

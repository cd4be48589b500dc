//! A protection that lets a real request pass is reported, whichever write took its effect away.

use crate::mtls::identities::identity;
use anyhow::Result;
use ikada_harness::{
    Node, Sidecar, answers,
    apps::App,
    ctl, ctl_ok, envoy, free_port,
    resources::mesh_with,
    resources::{dataplane, mesh, outbound},
};
use serde_json::{Value, json};
use std::{fs, process::Output};

const NEW_DOMAIN: &str = "spiffe://default.default.mesh.local";

fn for_web(kind: &str, name: &str, mut spec: Value) -> Value {
    spec["targetRef"] = json!({"kind": "Dataplane", "name": "web"});
    json!({"type": kind, "mesh": "default", "name": name, "spec": spec})
}

fn permission(name: &str, action: &str, prefix: &str) -> Value {
    let clients = json!([{"spiffeID": {"type": "Prefix", "value": prefix}}]);
    let spec = json!({"rules": [{"default": {action: clients}}]});
    for_web("MeshTrafficPermission", name, spec)
}

/// A mesh in which `shop` calls `web`.
struct Bed {
    cp: Node,
    web: Value,
    outbound_port: u16,
}

impl Bed {
    /// Runs a command of `ikadactl` on a resource.
    async fn output(&self, command: &str, resource: &Value) -> Result<Output> {
        let file = self.cp.dir().join("resource.json");
        fs::write(&file, resource.to_string())?;
        Ok(ctl(Some(&self.cp), &[command, "-f", file.to_str().unwrap()]).await)
    }

    /// The same for a command that succeeds. It returns the warnings.
    async fn run(&self, command: &str, resource: &Value) -> Result<String> {
        let output = self.output(command, resource).await?;
        let warnings = String::from_utf8(output.stderr)?;
        // `diff` exits with 3 if it cannot tell all effects on permissions.
        assert!(matches!(output.status.code(), Some(0 | 3)), "{warnings}");
        Ok(warnings)
    }

    async fn wait_for_status(&self, status: u16) -> Result<()> {
        answers(self.outbound_port, 3, |answer| answer.status == status).await
    }

    /// The names of the resources for which `ikadactl check` reports a gap, in alphabetical order.
    async fn gaps(&self) -> Result<Vec<String>> {
        let output = ctl(Some(&self.cp), &["check", "-ojson"]).await;
        let report: Value = serde_json::from_slice(&output.stdout)?;
        let checks = report["checks"].as_array().unwrap().iter();
        let mut names: Vec<String> = checks
            .flat_map(|check| check["findings"].as_array().unwrap())
            .filter(|finding| finding["id"] == "protection-gap")
            .filter_map(|finding| finding["subject"].as_str()?.split('"').nth(1))
            .map(str::to_owned)
            .collect();
        names.sort();
        names.dedup();
        Ok(names)
    }

    async fn metrics(&self) -> Result<String> {
        let url = format!("http://127.0.0.1:{}/metrics", self.cp.ports.diagnostics);
        Ok(reqwest::get(url).await?.text().await?)
    }
}

async fn an_identity_without_exclusive_mode_leaves_plain_text(bed: &Bed) -> Result<()> {
    let strict = json!({"rules": [{"default": {"mode": "Strict"}}]});
    let resources = [
        identity(),
        for_web("MeshTLS", "strict", strict),
        permission("closed", "deny", NEW_DOMAIN),
    ];
    for resource in &resources {
        let warnings = bed.run("apply", resource).await?;
        let is_named = warnings.contains("has a gap") || warnings.contains("has no effect");
        assert!(is_named, "{resource}: {warnings}");
    }
    bed.wait_for_status(200).await?;
    assert_eq!(bed.gaps().await?, ["apps", "closed", "strict"]);
    for resource in &resources {
        bed.run("delete", resource).await?;
    }
    Ok(())
}

async fn a_proxy_that_loses_its_protocol_loses_its_rego(bed: &Bed) -> Result<()> {
    let module = json!({"rego": {"inlineString": "package nobody\nallow := false"}});
    let opa = for_web(
        "MeshOPA",
        "nobody",
        json!({"default": {"appendPolicies": [module]}}),
    );
    bed.cp.api.apply(&opa).await?;
    bed.wait_for_status(403).await?;
    assert_eq!(bed.gaps().await?, [""; 0]);

    let mut tcp = bed.web.clone();
    tcp["networking"]["inbound"][0]["tags"] = json!({"kuma.io/service": "web"});
    let warnings = bed.run("apply", &tcp).await?;
    assert!(
        warnings.contains("weakens MeshOPA default/nobody"),
        "{warnings}"
    );
    bed.wait_for_status(200).await?;
    assert_eq!(bed.gaps().await?, ["nobody"]);
    let idle = ctl_ok(Some(&bed.cp), &["inspect", "idle-policies"]).await;
    assert!(idle.contains("MeshOPA"), "{idle}");
    assert!(
        bed.metrics()
            .await?
            .contains(r#"mesh="default",cause="NotHttp"} 1"#)
    );

    bed.cp.api.apply(&bed.web).await?;
    assert_eq!(bed.gaps().await?, [""; 0]);
    assert!(!bed.metrics().await?.contains("NotHttp"));
    bed.run("delete", &opa).await?;
    Ok(())
}

async fn an_identity_waits_until_a_denial_by_tags_is_repeated(bed: &Bed) -> Result<()> {
    let shop = json!({"kind": "MeshSubset", "tags": {"kuma.io/service": "shop"}});
    let from = json!({"from": [{"targetRef": shop, "default": {"action": "Deny"}}]});
    let by_tags = for_web("MeshTrafficPermission", "by-tags", from);
    for resource in [
        &mesh(),
        &permission("old-ids", "allow", "spiffe://default"),
        &permission("new-ids", "allow", NEW_DOMAIN),
        &by_tags,
    ] {
        bed.cp.api.apply(resource).await?;
    }
    bed.wait_for_status(403).await?;
    assert_eq!(bed.gaps().await?, [""; 0]);

    for command in ["diff", "apply"] {
        let output = bed.output(command, &identity()).await?;
        let error = String::from_utf8(output.stderr)?;
        assert_eq!(output.status.code(), Some(1), "{command}: {error}");
        assert!(error.contains(r#""by-tags" denies"#), "{command}: {error}");
    }

    // This is the first step of the manual, with which the identity opens no call.
    let by_id = permission("by-id", "deny", &format!("{NEW_DOMAIN}/app/shop"));
    bed.cp.api.apply(&by_id).await?;
    let warnings = bed.run("apply", &identity()).await?;
    assert!(!warnings.contains("were denied"), "{warnings}");

    bed.run("delete", &by_id).await?;
    bed.wait_for_status(200).await?;
    assert_eq!(bed.gaps().await?, ["by-tags"]);

    bed.cp.api.apply(&by_id).await?;
    bed.run("delete", &by_tags).await?;
    bed.wait_for_status(403).await?;
    assert_eq!(bed.gaps().await?, [""; 0]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_protection_that_lets_a_request_pass_is_reported() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let cp = Node::start(dir.path(), &[], &[]).await?;
    let plain = mesh_with("default", json!({"meshServices": {"mode": "Everywhere"}}));
    cp.api.apply(&plain).await?;
    let app = App::start("web").await?;
    let web_port = free_port()?;
    let outbound_port = free_port()?;
    let to_web = outbound(outbound_port, "default", "web", web_port);
    let mut web = dataplane("web", web_port, app.port, &[])?;
    let mut shop = dataplane("shop", free_port()?, app.port, &[to_web])?;
    let mut sidecars = Vec::new();
    for (name, proxy) in [("web", &mut web), ("shop", &mut shop)] {
        proxy["labels"] = json!({"app": name});
        let text = proxy.to_string();
        sidecars.push(Sidecar::start(&cp, &envoy(), dir.path(), "default", name, &text).await?);
    }
    let bed = Bed {
        cp,
        web,
        outbound_port,
    };
    bed.wait_for_status(200).await?;
    an_identity_without_exclusive_mode_leaves_plain_text(&bed).await?;
    a_proxy_that_loses_its_protocol_loses_its_rego(&bed).await?;
    an_identity_waits_until_a_denial_by_tags_is_repeated(&bed).await
}

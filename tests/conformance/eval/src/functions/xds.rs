//! Suites `xds-*`: parts of a proxy's configuration. A case shows what one generator adds, so the
//! whole is generated and all of that generator is taken from it: a resource too many fails a case
//! as well.

use super::EvalError;
use crate::corpus::{self, Case};
use anyhow::Context;
use ikada_envoy::{ProxyContext, ProxyMetadata, ProxySecrets, Settings, generate_base, json};
use ikada_model::{Json, Key, Kind, Resource, kinds::spec_of, rest::from_value_verbatim};
use serde_json::{Map, Value, json};

/// `json-patch-diff`. The corpus names the two sides the other way round: the expected patch
/// removes what is in `after` and adds what is in `before`. (In replies of `_config`, which the
/// suites `envoyconfig-*` hold, the patch leads to the configuration shown.)
pub fn json_patch_diff(case: &Case) -> Result<Value, EvalError> {
    let read = |field: &str| anyhow::Ok(serde_json::from_str::<Value>(&case.text(field)?)?);
    Ok(Value::Array(ikada_envoy::json_patch_diff(
        &read("after")?,
        &read("before")?,
    )))
}

/// `xds-part`.
pub fn part(case: &Case) -> Result<Value, EvalError> {
    let dataplane = from_value_verbatim(&dataplane(case)?).map_err(anyhow::Error::msg)?;
    let mut resources = vec![mesh(case)?];
    if !case.field("resources").is_empty() {
        resources.extend(
            case.resources("resources")?
                .into_iter()
                .filter(|r| r.kind() != Kind::Mesh)
                .map(|r| attached(r, &dataplane)),
        );
    }
    if let Some(r) = resources.iter().find(|r| spec_of(r.kind()).inert.is_some()) {
        return Err(EvalError::Unsupported(format!(
            "the case needs {}, which is not built yet",
            r.kind()
        )));
    }
    resources.extend(services(case, &dataplane)?);
    resources.extend(trusts(case)?);
    resources.push(dataplane.clone());
    let world = corpus::world(&resources)?;
    let admin = case
        .spec
        .pointer("/context/envoy_admin_mtls")
        .unwrap_or(&Value::Null);
    let text = |key: &str| {
        admin
            .get(key)
            .and_then(Value::as_str)
            .unwrap_or("")
            .to_owned()
    };
    let secrets = ProxySecrets {
        admin_server: Some((text("cert"), text("key"))),
        admin_ca: Some(text("ca")),
        ..ProxySecrets::dummy()
    };
    let metadata = metadata(case);
    let settings = settings(case);
    let context = ProxyContext {
        world: &world,
        dataplane: &dataplane,
        metadata: &metadata,
        settings: &settings,
        secrets: &secrets,
        include_shadow: false,
    };
    let generated = generate_base(&context).map_err(|e| EvalError::Failed(e.into()))?;
    let mut found = Vec::new();
    for g in generated
        .iter()
        .filter(|g| suite_of(&g.name).is_some_and(|suite| suite == case.field("suite")))
    {
        let mut resource = json::to_value(g.type_url, &g.bytes)
            .with_context(|| format!("{} {}", g.type_url, g.name))?;
        if let Value::Object(o) = &mut resource {
            o.insert("@type".to_owned(), g.type_url.into());
        }
        found.push(json!({ "name": &*g.name, "resource": resource }));
    }
    Ok(json!({ "resources": found }))
}

/// The suite of the generator that makes the resource with this name. Passthrough has none.
fn suite_of(name: &str) -> Option<&'static str> {
    match name {
        "kuma:envoy:admin" | "kuma:readiness" | "system_envoy_admin" | "system_probe_readiness" => {
            Some("xds-admin")
        }
        "kuma:dns" | "system_dns" => Some("xds-dns"),
        _ if name.starts_with("direct_access") => Some("xds-direct-access"),
        _ if name.contains(":passthrough:") || name.starts_with("self_transparentproxy_") => None,
        _ => Some("xds-inbound"),
    }
}

/// Cases attach older policies to the first inbound of port 80, whatever their destinations say.
fn attached(resource: Resource, dataplane: &Resource) -> Resource {
    let mut spec = resource.spec.parsed();
    let Some(destinations) = spec.get_mut("destinations") else {
        return resource;
    };
    let inbounds = dataplane.spec.value()["networking"]["inbound"]
        .as_array()
        .into_iter()
        .flatten();
    *destinations = inbounds
        .filter(|i| i["port"] == 80)
        .take(1)
        .map(|i| json!({"match": i["tags"]}))
        .collect();
    Resource::new(resource.key, Json::from_value(&spec))
}

/// MeshTrusts for the domains of `params`. Their CAs there are no certificates, and would not
/// count.
fn trusts(case: &Case) -> anyhow::Result<Vec<Resource>> {
    let trust = |(domain, _): (&String, &Value)| {
        let ca = ikada_pki::identity_ca(domain, std::time::SystemTime::now())?;
        let spec = json!({
            "trustDomain": domain,
            "caBundles": [{"type": "Pem", "pem": {"value": ca.cert_pem}}],
        });
        Ok(Resource::new(
            Key::new(Kind::MeshTrust, "default", domain),
            Json::from_value(&spec),
        ))
    };
    case.spec["params"]["casByTrustDomain"]
        .as_object()
        .into_iter()
        .flatten()
        .map(trust)
        .collect()
}

/// The Dataplane of a case, possibly only its `networking` there.
fn dataplane(case: &Case) -> anyhow::Result<Value> {
    let body = case.documents("dataplane")?.into_iter().next();
    let mut body = body
        .and_then(|d| d.as_object().cloned())
        .unwrap_or_default();
    for (k, v) in [
        ("type", "Dataplane"),
        ("mesh", "default"),
        ("name", "web-1"),
    ] {
        body.entry(k).or_insert_with(|| v.into());
    }
    let networking = body.entry("networking").or_insert_with(|| json!({}));
    if let Some(n) = networking.as_object_mut() {
        n.entry("address").or_insert_with(|| "192.168.0.1".into());
    }
    Ok(Value::Object(body))
}

fn mesh(case: &Case) -> anyhow::Result<Resource> {
    let stored = if case.field("resources").is_empty() {
        Vec::new()
    } else {
        case.documents("resources")?
    };
    let mut mesh = stored
        .into_iter()
        .find(|d| d.get("type").and_then(Value::as_str) == Some("Mesh"))
        .unwrap_or_else(|| json!({"type": "Mesh", "name": "default"}));
    if !case.param("mode").is_empty()
        && let Some(backend) = mesh
            .pointer_mut("/mtls/backends/0")
            .and_then(Value::as_object_mut)
    {
        backend.insert("mode".to_owned(), case.param("mode").into());
    }
    let mode = ["meshServiceMode", "meshServicesMode"]
        .map(|p| case.param(p))
        .into_iter()
        .find(|m| !m.is_empty());
    if let (Some(mode), Some(m)) = (mode, mesh.as_object_mut()) {
        m.insert("meshServices".to_owned(), json!({ "mode": mode }));
    }
    from_value_verbatim(&mesh).map_err(anyhow::Error::msg)
}

/// Services with the VIPs and names of the context, for those that the dataplane has an outbound
/// to.
fn services(case: &Case, dataplane: &Resource) -> anyhow::Result<Vec<Resource>> {
    let outbounds = dataplane
        .spec
        .value()
        .pointer("/networking/outbound")
        .and_then(Value::as_array);
    let opened: Vec<&Value> = outbounds
        .into_iter()
        .flatten()
        .filter_map(|o| o.get("address"))
        .collect();
    let vips = case
        .spec
        .pointer("/context/vip_domains")
        .and_then(Value::as_array);
    let service = |(i, vip): (usize, &Value)| {
        let address = vip.get("address").filter(|a| opened.contains(a))?;
        let domains = vip
            .get("domains")
            .and_then(Value::as_array)
            .into_iter()
            .flatten();
        let names: Vec<Value> = domains.map(|d| json!({ "hostname": d })).collect();
        Some(json!({
            "type": "MeshService",
            "mesh": dataplane.mesh(),
            "name": format!("s{i}"),
            "spec": {"ports": [{"port": 80}]},
            "status": {"vips": [{"ip": address}], "addresses": names},
        }))
    };
    vips.into_iter()
        .flatten()
        .enumerate()
        .filter_map(service)
        .map(|s| from_value_verbatim(&s).map_err(anyhow::Error::msg))
        .collect()
}

/// Node metadata from `context` and `params`.
fn metadata(case: &Case) -> ProxyMetadata {
    let nothing = Map::new();
    let of = |name: &str| {
        case.spec
            .get(name)
            .and_then(Value::as_object)
            .unwrap_or(&nothing)
    };
    let context = of("context");
    let params = of("params");
    let flags = params
        .get("features")
        .or_else(|| params.get("dataplaneMeta")?.get("Features"))
        .and_then(Value::as_object);
    let features: Vec<&String> = flags
        .into_iter()
        .flatten()
        .filter(|(_, on)| **on == Value::Bool(true))
        .map(|(f, _)| f)
        .collect();
    let port = |from: &Map<String, Value>, key: &str| {
        from.get(key)
            .and_then(Value::as_u64)
            .unwrap_or(0)
            .to_string()
    };
    ProxyMetadata::from_json(&json!({
        "features": features,
        "dataplane.admin.port": port(context, "admin_port"),
        "dataplane.admin.address": params.get("adminAddress"),
        "dataplane.readinessReporter.port": port(params, "readinessPort"),
        "dataplane.dns.port": port(context, "dns_port"),
        "ipv6Enabled": true,
    }))
}

/// Settings of the control plane from `context`. Addresses there may have a note,
/// `fc00::/7 (prefix length 128)`: the length of the note counts, the address is all before it.
fn settings(case: &Case) -> Settings {
    let mut settings = Settings::default();
    let cidr = |text: &str| match text.split_once(" (prefix length ") {
        Some((address, length)) => format!("{address}/{}", length.trim_end_matches(')')),
        None if text.contains(':') => format!("{text}/128"),
        None => text.to_owned(),
    };
    if let Some(list) = case
        .spec
        .pointer("/context/internal_addresses")
        .and_then(Value::as_array)
    {
        settings.known_internal_cidrs = list.iter().filter_map(Value::as_str).map(cidr).collect();
    }
    settings
}

//! MeshIdentity as it is written.

use super::{Bundled, MeshIdentity, Provider, ProviderType, SecureSource, SourceType, names::check_domain};
use crate::{
    go_template::Template,
    hostname::FUNCTIONS,
    kinds::label_selector,
    meta::ValidateContext,
    policy::common,
    schema::{Schema, anything, boolean, duration, field, object, required, text},
    violation::{Path, Violations},
};
use serde::Deserialize;
use serde_json::Value;
use std::sync::LazyLock;

const DEFINED: &str = "must be defined";
const CONFIGURATION: &str = "configuration needs to be defined";

pub static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    let named = |name: &'static str| object(vec![field(name, text()).omit_empty()]);
    let source = || {
        object(vec![
            required("type", text().one_of(&["File", "Secret", "EnvVar", "InsecureInline"])),
            field("file", named("path")),
            field("secretRef", object(vec![required("kind", text().one_of(&["Secret"])), field("name", text()).omit_empty()])),
            field("envVar", named("name")),
            field("insecureInline", named("value")),
        ])
    };
    let bundled = object(vec![
        field("meshTrustCreation", text().one_of(&["Enabled", "Disabled"])),
        field("insecureAllowSelfSigned", boolean()),
        field("certificateParameters", object(vec![field("expiry", duration())])),
        field("autogenerate", object(vec![field("enabled", boolean())])),
        field("ca", object(vec![field("certificate", source()), field("privateKey", source())])),
    ]);
    object(vec![
        field("selector", object(vec![field("dataplane", label_selector::schema())])),
        field("spiffeID", object(vec![field("trustDomain", text()), field("path", text())])),
        field(
            "provider",
            object(vec![
                required("type", text().one_of(&["Bundled", "Spire", "Extension"])),
                field("bundled", bundled),
                field("spire", object(vec![field("agent", object(vec![field("timeout", duration())]))])),
                field("extension", object(vec![field("name", text()).omit_empty(), field("config", anything()).omit_empty()])),
            ]),
        ),
    ])
});

pub fn validate(_: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    let Some(spec) = common::read::<MeshIdentity>(spec, out) else { return };
    let at = Path::of("spec");
    if let Some(id) = &spec.spiffe_id {
        let at = at.field("spiffeID");
        for (name, template) in [("trustDomain", &id.trust_domain), ("path", &id.path)] {
            match template.as_ref().map(|t| Template::parse(t, FUNCTIONS)) {
                Some(Err(e)) => out.add(at.field(name), format!("couldn't parse template: {e}")),
                Some(Ok(template)) if name == "trustDomain" => check_domain(&template).unwrap_or_else(|e| out.add(at.field(name), e)),
                _ => {}
            }
        }
    }
    if let Some(p) = &spec.provider {
        provider(p, &at.field("provider"), out);
    }
}

/// Kuma leaves such an identity inactive, so one that was idle there must not start to act here unnoticed.
pub fn warnings(_: &ValidateContext<'_>, spec: &Value) -> Vec<String> {
    let Ok(spec) = MeshIdentity::deserialize(spec) else { return Vec::new() };
    let is_idle_in_kuma = spec.bundled().is_some_and(|bundled| bundled.makes_ca() && bundled.insecure_allow_self_signed != Some(true));
    let warning = "spec.provider.bundled: this identity becomes active with a generated, self-signed CA; Kuma leaves it inactive without \
        insecureAllowSelfSigned. Proxies that get the identity are not matched by MeshTrafficPermissions with 'from'. \
        Set insecureAllowSelfSigned: true to confirm, or delete the identity";
    is_idle_in_kuma.then(|| warning.to_owned()).into_iter().collect()
}

fn provider(provider: &Provider, at: &Path, out: &mut Violations) {
    match provider.kind {
        ProviderType::Bundled => match &provider.bundled {
            Some(b) => bundled(b, &at.field("bundled"), out),
            None => out.add(at.field("bundled"), CONFIGURATION),
        },
        ProviderType::Spire => {
            let timeout = provider.spire.as_ref().and_then(|s| s.agent.as_ref()).and_then(|a| a.timeout);
            // The path repeats itself, as Kuma writes it.
            common::duration_not_negative(timeout, &at.field("spire.agent.spire.agent.timeout"), out);
        }
        ProviderType::Extension => match &provider.extension {
            Some(e) if e.name.is_empty() => out.add(at.field("extension").field("name"), "extension name needs to be defined"),
            Some(_) => {}
            None => out.add(at.field("extension"), CONFIGURATION),
        },
    }
}

fn bundled(bundled: &Bundled, at: &Path, out: &mut Violations) {
    let expiry = bundled.certificate_parameters.as_ref().and_then(|p| p.expiry);
    common::duration_not_negative(expiry, &at.field("certificateParameters").field("expiry"), out);
    let generated = bundled.autogenerate.as_ref().and_then(|a| a.enabled).unwrap_or(false);
    let at = at.field("ca");
    match &bundled.ca {
        Some(_) if generated => out.add(at, "shouldn't be defined once using autogenerated"),
        None if generated => {}
        None => out.add(at, DEFINED),
        Some(ca) => {
            for (name, part) in [("certificate", &ca.certificate), ("privateKey", &ca.private_key)] {
                match part {
                    Some(s) => source(s, &at.field(name), out),
                    None => out.add(at.field(name), DEFINED),
                }
            }
        }
    }
}

fn source(source: &SecureSource, at: &Path, out: &mut Violations) {
    let (part, inner, value) = match source.kind {
        SourceType::File => ("file", "path", source.file.as_ref().map(|f| &f.path)),
        SourceType::Secret => ("secretRef", "name", source.secret_ref.as_ref().map(|s| &s.name)),
        SourceType::EnvVar => ("envVar", "name", source.env_var.as_ref().map(|e| &e.name)),
        SourceType::InsecureInline => ("insecureInline", "value", source.insecure_inline.as_ref().map(|i| &i.value)),
    };
    let at = at.field(part);
    match value {
        None => out.add(at, DEFINED),
        Some(v) if v.is_empty() => out.add(at.field(inner), DEFINED),
        Some(path) if source.kind == SourceType::File && path.split('/').any(|p| p == "..") => {
            out.add(at.field(inner), format!("file path contains directory traversal sequence: {path}"));
        }
        Some(path) if source.kind == SourceType::File && !path.starts_with('/') => {
            out.add(at.field(inner), format!("file path must be absolute: {path}"));
        }
        Some(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{kinds::mesh_identity::KIND, labels::Labels};
    use serde_json::json;

    fn found(provider: Value) -> Vec<String> {
        let mut out = Violations::new();
        validate(&ValidateContext::default(), &KIND.canonical(&json!({"provider": provider})).unwrap(), &mut out);
        out.into_iter().map(|v| v.to_string().replace("spec.provider.", "")).collect()
    }

    #[test]
    fn providers_need_their_part() {
        assert_eq!(found(json!({"type": "Bundled"})), ["bundled: configuration needs to be defined"]);
        assert_eq!(found(json!({"type": "Extension"})), ["extension: configuration needs to be defined"]);
        assert_eq!(found(json!({"type": "Extension", "extension": {}})), ["extension.name: extension name needs to be defined"]);
        assert_eq!(found(json!({"type": "Spire", "bundled": {}})), Vec::<String>::new());
        assert_eq!(
            found(json!({"type": "Spire", "spire": {"agent": {"timeout": "-1s"}}})),
            ["spire.agent.spire.agent.timeout: must not be negative when defined"]
        );
    }

    #[test]
    fn a_ca_is_made_or_given() {
        let with = |bundled: Value| found(json!({"type": "Bundled", "bundled": bundled}));
        assert_eq!(with(json!({"autogenerate": {"enabled": true}})), Vec::<String>::new());
        assert_eq!(with(json!({"autogenerate": {"enabled": true}, "ca": {}})), ["bundled.ca: shouldn't be defined once using autogenerated"]);
        assert_eq!(
            with(json!({"certificateParameters": {"expiry": "-1h"}})),
            ["bundled.certificateParameters.expiry: must not be negative when defined", "bundled.ca: must be defined"]
        );
        assert_eq!(with(json!({"ca": {}})), ["bundled.ca.certificate: must be defined", "bundled.ca.privateKey: must be defined"]);
    }

    #[test]
    fn an_identity_that_kuma_leaves_inactive_gets_a_warning() {
        let count = |bundled: Value| warnings(&ValidateContext::default(), &json!({"provider": {"type": "Bundled", "bundled": bundled}})).len();
        for (allowed, expected) in [(Value::Null, 1), (false.into(), 1), (true.into(), 0)] {
            assert_eq!(count(json!({"autogenerate": {"enabled": true}, "insecureAllowSelfSigned": allowed})), expected);
        }
        assert_eq!(count(json!({"ca": {}})), 0);
    }

    #[test]
    fn defaults_are_not_stored() {
        for provider in [json!({"type": "Bundled", "bundled": {"autogenerate": {"enabled": true}}}), json!({"type": "Spire", "spire": {"agent": {}}})]
        {
            let spec = json!({"provider": provider});
            assert_eq!(KIND.canonical(&spec).unwrap(), spec);
        }
    }

    #[test]
    fn places_of_keys() {
        let with = |source: Value| {
            let secret = json!({"type": "Secret", "secretRef": {"kind": "Secret", "name": "s"}});
            found(json!({"type": "Bundled", "bundled": {"ca": {"certificate": source, "privateKey": secret}}}))
        };
        for (source, expected) in [
            (json!({"type": "File", "file": {}}), "file.path: must be defined"),
            (json!({"type": "File", "file": {"path": "a/b"}}), "file.path: file path must be absolute: a/b"),
            (json!({"type": "File", "file": {"path": "/a/../b"}}), "file.path: file path contains directory traversal sequence: /a/../b"),
            (json!({"type": "Secret"}), "secretRef: must be defined"),
            (json!({"type": "InsecureInline", "file": {"path": "/a"}}), "insecureInline: must be defined"),
        ] {
            assert_eq!(with(source), [format!("bundled.ca.certificate.{expected}")]);
        }
        assert_eq!(with(json!({"type": "EnvVar", "envVar": {"name": "CA"}})), Vec::<String>::new());
    }

    #[test]
    fn whom_it_selects() {
        let selects = |selector: Value| {
            let spec: MeshIdentity = serde_json::from_value(json!({"selector": selector})).unwrap();
            spec.selects(&Labels::from([("app".to_owned(), "web".to_owned())]))
        };
        assert!(selects(json!({"dataplane": {"matchLabels": {"app": "web"}}})));
        assert!(!selects(json!({"dataplane": {"matchLabels": {"app": "db"}}})));
        assert!(selects(json!({"dataplane": {"matchLabels": {}}})) && selects(json!({"dataplane": {}})));
        assert!(!selects(json!({})) && !selects(json!(null)));
    }
}

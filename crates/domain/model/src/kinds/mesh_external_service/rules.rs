//! MeshExternalService as it is written.

use super::{MeshExternalService, Tls, TlsSource, TlsVersion};
use crate::{
    checks, ident,
    kind::Kind,
    kinds::{endpoint, extension},
    meta::ValidateContext,
    policy::common,
    violation::{Path, Violations},
};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use serde_json::Value;

pub fn validate(ctx: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    let Some(spec) = common::read::<MeshExternalService>(spec, out) else {
        return;
    };
    ident::validate_name_length(ctx.display_name(), ident::MAX_LABEL_LEN, out);
    let at = Path::of("spec");
    common::port(spec.traffic.port, &at.field("match").field("port"), out);
    if let Some(e) = &spec.extension {
        return extension::validate(e, &at.field("extension"), out);
    }
    for (i, e) in spec.endpoints.iter().flatten().enumerate() {
        let at = at.field("endpoints").index(i);
        endpoint::address(&e.address, &at.field("address"), out);
        common::port(e.port, &at.field("port"), out);
    }
    if let Some(t) = &spec.tls {
        tls(t, &at.field("tls"), out);
    }
}

fn tls(tls: &Tls, at: &Path, out: &mut Violations) {
    let specific = |v: TlsVersion| Some(v).filter(|v| *v != TlsVersion::Auto);
    let versions = tls
        .version
        .as_ref()
        .and_then(|v| specific(v.min).zip(specific(v.max)));
    if versions.is_some_and(|(min, max)| min > max) {
        out.add(
            at.field("version").field("min"),
            "min version must be lower than max",
        );
    }
    let Some(v) = &tls.verification else { return };
    let at = at.field("verification");
    if v.server_name
        .as_deref()
        .is_some_and(|name| !checks::is_dns_name(name))
    {
        out.add(at.field("serverName"), "must be a valid DNS name");
    }
    for (name, source) in [
        ("caCert", &v.ca_cert),
        ("clientCert", &v.client_cert),
        ("clientKey", &v.client_key),
    ] {
        if let Some(source) = source {
            self::source(source, &at.field(name), out);
        }
    }
    match (&v.client_cert, &v.client_key) {
        (Some(_), None) => out.add(
            at.field("clientKey"),
            "must be defined when clientCert is defined",
        ),
        (None, Some(_)) => out.add(
            at.field("clientCert"),
            "must be defined when clientKey is defined",
        ),
        _ => {}
    }
}

/// A source that names nothing, or several things, could only fail when proxies are configured.
fn source(source: &TlsSource, at: &Path, out: &mut Violations) {
    if source.has_fields_of_v3() {
        return out.add(
            at,
            "must have only the type Secret and secretRef.name, or only the type InsecureInline \
             and insecureInline.value",
        );
    }
    let source = &source.data;
    let given = [&source.secret, &source.inline, &source.inline_string]
        .into_iter()
        .flatten()
        .count();
    if given != 1 {
        out.add(
            at,
            "data source must have exactly one defined: secret, inline, inlineString",
        );
    }
    if source
        .inline
        .as_ref()
        .is_some_and(|text| BASE64.decode(text).is_err())
    {
        out.add(at.field("inline"), "must be base64");
    }
}

pub fn warnings(ctx: &ValidateContext<'_>, spec: &Value) -> Vec<String> {
    let spec =
        common::read::<MeshExternalService>(spec, &mut Violations::new()).unwrap_or_default();
    ident::service_warnings(
        Kind::MeshExternalService,
        ctx,
        std::iter::once(spec.traffic.port.to_string()),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::mesh_external_service::KIND;
    use serde_json::json;

    fn found(mut spec: Value) -> Vec<String> {
        spec["match"] = json!({"port": 80});
        let mut out = Violations::new();
        validate(
            &ValidateContext::default(),
            &KIND.canonical(&spec).unwrap(),
            &mut out,
        );
        out.into_iter().map(|v| v.to_string()).collect()
    }

    #[test]
    fn defaults() {
        let canonical = KIND
            .canonical(&json!({
                "match": {"port": 80},
                "tls": {"version": {"min": "TLS12"}, "verification": {}},
            }))
            .unwrap();
        assert_eq!(
            canonical,
            json!({
                "match": {"type": "HostnameGenerator", "port": 80, "protocol": "tcp"},
                "tls": {
                    "enabled": false,
                    "allowRenegotiation": false,
                    "version": {"min": "TLS12", "max": "TLSAuto"},
                    "verification": {"mode": "Secured"},
                },
            })
        );
    }

    #[test]
    fn versions_of_tls() {
        let with =
            |min: &str, max: &str| found(json!({"tls": {"version": {"min": min, "max": max}}}));
        assert_eq!(
            with("TLS13", "TLS12"),
            ["spec.tls.version.min: min version must be lower than max"]
        );
        for (min, max) in [
            ("TLS12", "TLS12"),
            ("TLS13", "TLSAuto"),
            ("TLSAuto", "TLS10"),
        ] {
            assert_eq!(with(min, max), Vec::<String>::new());
        }
    }

    #[test]
    fn sources() {
        let with = |source: Value| found(json!({"tls": {"verification": {"caCert": source}}}));
        assert_eq!(
            with(json!({"inlineString": "-----BEGIN"})),
            Vec::<String>::new()
        );
        let one = "spec.tls.verification.caCert: data source must have exactly one defined: \
                   secret, inline, inlineString";
        assert_eq!(with(json!({})), [one]);
        assert_eq!(
            with(json!({"secret": "s", "inline": "%"})),
            [one, "spec.tls.verification.caCert.inline: must be base64"]
        );
    }

    #[test]
    fn an_extension_knows_its_endpoints() {
        let spec = |kind: &str| {
            json!({
                "extension": {"type": kind},
                "endpoints": [{"address": "not[]valid", "port": 1}],
            })
        };
        assert_eq!(found(spec("x")), Vec::<String>::new());
        assert_eq!(found(spec("")), ["spec.extension.type: must not be empty"]);
        assert_eq!(
            found(json!({"endpoints": [{"address": "not[]valid", "port": 1}]})),
            ["spec.endpoints[0].address: address has to be a valid IP or hostname"]
        );
    }
}

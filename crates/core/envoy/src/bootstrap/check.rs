//! Checks before a bootstrap is built.

use super::{
    error::BootstrapError,
    params::{BootstrapParams, ServerCertificate},
    request::BootstrapRequest,
};
use ikada_model::{Dataplane, ProxyKind};
use std::net::IpAddr;

/// Validates what needs no resource: the request's token, its CA certificate and the host that it
/// dialled.
///
/// `host` is the host of the request ([`dialled_host`]). `is_ca` tells the CA flag of the basic
/// constraints of the first certificate of a PEM text, `None` when it has none (then it is
/// accepted, as an unreadable text is: Envoy will name the fault).
pub fn check(
    request: &BootstrapRequest,
    host: &str,
    params: &BootstrapParams,
    server: &ServerCertificate<'_>,
    is_ca: impl Fn(&str) -> Option<bool>,
) -> Result<(), BootstrapError> {
    let token_required = match request.proxy_type {
        ProxyKind::Dataplane => params.dp_token_required,
        ProxyKind::Ingress | ProxyKind::Egress => params.zone_token_required,
    };
    if token_required
        && request.dataplane_token.is_empty()
        && request.dataplane_token_path.is_empty()
    {
        return Err(BootstrapError::DpTokenRequired);
    }
    if params.xds_host.is_empty() && !server.names_host {
        return Err(BootstrapError::SanMismatch {
            host: host.to_owned(),
            sans: server.sans.clone(),
        });
    }
    let anchor = if request.ca_cert.is_empty() {
        server.pem
    } else {
        &request.ca_cert
    };
    if is_ca(anchor) == Some(false) {
        return Err(BootstrapError::NotCa);
    }
    Ok(())
}

/// Validates a Dataplane that the request carries: its mesh must exist, and it must have no
/// outbounds when all traffic is redirected to the proxy. `mesh` is the mesh of the resource.
pub fn check_dataplane(
    request: &BootstrapRequest,
    mesh: &str,
    mesh_exists: bool,
    dataplane: &Dataplane,
) -> Result<(), BootstrapError> {
    if !mesh_exists {
        return Err(BootstrapError::invalid([(
            "mesh",
            format!("mesh {mesh:?} does not exist"),
        )]));
    }
    if request.redirects_traffic() && !dataplane.networking.outbound.is_empty() {
        return Err(BootstrapError::invalid([(
            "outbound",
            "should be empty since dataplane is in Transparent Proxying mode",
        )]));
    }
    Ok(())
}

/// The host that a client dialled, of its `Host` header or authority: without port, brackets and
/// final dot; an address in its usual notation, as Envoy compares it with those of the certificate
/// by its text.
pub fn dialled_host(authority: &str) -> String {
    let host = match authority.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or(rest),
        None => match authority.split_once(':') {
            Some((host, port)) if !port.contains(':') => host,
            _ => authority,
        },
    };
    match host.parse::<IpAddr>() {
        Ok(ip) => ip.to_canonical().to_string(),
        Err(_) => host.strip_suffix('.').unwrap_or(host).to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request() -> BootstrapRequest {
        BootstrapRequest {
            name: "a".into(),
            dataplane_token: "t".into(),
            ..Default::default()
        }
    }
    fn server() -> ServerCertificate<'static> {
        ServerCertificate {
            pem: "S",
            sans: vec!["10.0.0.1".into(), "localhost".into()],
            names_host: true,
        }
    }

    #[test]
    fn order_and_texts() {
        let params = BootstrapParams::default();
        let server = server();
        let other = ServerCertificate {
            names_host: false,
            ..server.clone()
        };
        let no_token = BootstrapRequest {
            dataplane_token: String::new(),
            ..request()
        };
        assert_eq!(
            check(&no_token, "other", &params, &other, |_| Some(false)),
            Err(BootstrapError::DpTokenRequired)
        );
        let none = BootstrapParams {
            dp_token_required: false,
            ..params.clone()
        };
        assert_eq!(
            check(&no_token, "10.0.0.1", &none, &server, |_| None),
            Ok(())
        );
        let err = check(&request(), "other", &params, &other, |_| Some(false)).unwrap_err();
        assert_eq!(err.status(), 400);
        assert!(err.body().starts_with(
            "A data plane proxy is trying to connect to the control plane using \"other\" \
             address, but the certificate in the control plane has the following SANs \
             [\"10.0.0.1\" \"localhost\"]. Either change"
        ));
        let configured = BootstrapParams {
            xds_host: "cp".into(),
            ..params.clone()
        };
        assert_eq!(
            check(&request(), "other", &configured, &other, |_| Some(true)),
            Ok(())
        );
    }

    #[test]
    fn the_ca_of_the_request_goes_first() {
        let with_ca = BootstrapRequest {
            ca_cert: "R".into(),
            ..request()
        };
        let params = BootstrapParams::default();
        let is_ca = |pem: &str| Some(pem == "S");
        assert_eq!(
            check(&with_ca, "localhost", &params, &server(), is_ca),
            Err(BootstrapError::NotCa)
        );
        assert_eq!(
            check(&request(), "localhost", &params, &server(), is_ca),
            Ok(())
        );
    }

    #[test]
    fn outbounds_are_refused_when_the_request_says_that_traffic_is_redirected() {
        let dp: Dataplane =
            serde_json::from_str(r#"{"networking":{"transparentProxying":{"redirectPortInbound":15006},"outbound":[{"port":1}]}}"#).unwrap();
        let with = |config: &str| {
            serde_json::from_str::<BootstrapRequest>(&format!(r#"{{"dataplaneConfig":{config}}}"#))
                .unwrap()
        };
        let none = with("null");
        assert_eq!(
            check_dataplane(&none, "m", false, &dp).unwrap_err().body(),
            "mesh: mesh \"m\" does not exist"
        );
        // The Dataplane's own section decides nothing.
        for accepted in [
            "null",
            "{}",
            r#"{"redirect":{"inbound":{"enabled":false},"outbound":{}}}"#,
            r#"{"redirect":{"dns":{"enabled":true}}}"#,
        ] {
            assert_eq!(
                check_dataplane(&with(accepted), "m", true, &dp),
                Ok(()),
                "{accepted}"
            );
        }
        for flow in ["inbound", "outbound"] {
            let redirected = with(&format!(
                r#"{{"ipFamilyMode":"dualstack","redirect":{{"{flow}":{{"enabled":true,"port":15001}}}}}}"#
            ));
            let err = check_dataplane(&redirected, "m", true, &dp).unwrap_err();
            assert_eq!(
                err.body(),
                "outbound: should be empty since dataplane is in Transparent Proxying mode"
            );
            assert_eq!(
                check_dataplane(&redirected, "m", true, &Dataplane::default()),
                Ok(())
            );
        }
    }

    #[test]
    fn hosts() {
        for (authority, host) in [
            ("a:1", "a"),
            ("a.:1", "a"),
            ("a", "a"),
            ("[::1]:5678", "::1"),
            ("[0:0::0001]", "::1"),
            ("::1", "::1"),
            ("[::ffff:10.0.0.1]:5678", "10.0.0.1"),
            ("[2001:DB8::1]", "2001:db8::1"),
            ("", ""),
        ] {
            assert_eq!(dialled_host(authority), host, "{authority}");
        }
    }
}

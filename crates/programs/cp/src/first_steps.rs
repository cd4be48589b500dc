//! What to type next, told when the control plane has started.

use ikada_config::{Config, ProxyAuth};
use std::net::SocketAddr;

/// Commands that connect the first proxy from this machine, right for the settings in force.
/// `None`: this control plane serves none.
pub fn first_proxy(c: &Config) -> Option<String> {
    let dp = c.dp.as_ref()?;
    if c.api.socket.is_some() && dp.dp_auth == ProxyAuth::Token && dp.dp_token_issuer {
        return Some(
            "to connect the first proxy: run `ikadactl enroll SERVICE --port PORT` as root, and \
             `ikada-dp join TOKEN` beside the service"
                .into(),
        );
    }
    let trust = match (&dp.tls, &c.tls) {
        (None, None) => format!(
            "--ca-cert-file {}",
            c.certificate_dir().join("kuma-cp.crt").display()
        ),
        _ => "--skip-verify".to_owned(),
    };
    let run = format!(
        "ikada-dp run --cp-address https://localhost:{} {trust} --dataplane-file dataplane.yaml",
        dp.address.port()
    );
    if dp.dp_auth == ProxyAuth::None {
        return Some(format!("to connect the first proxy: {run}"));
    }
    if !dp.dp_token_issuer {
        return Some(format!(
            "to connect the first proxy: ikadactl generate dataplane-token --name NAME \
             --valid-for 24h --signing-key-path KEY --kid ID > token && {run} \
             --dataplane-token-file token (with your own signing key, since this control plane \
             issues no tokens)"
        ));
    }
    let (scheme, address, flags) = match (c.api.http, c.api.https) {
        (Some(address), _) => ("http", address, ""),
        (None, Some(address)) => ("https", address, " --skip-verify"),
        (None, None) => return None,
    };
    let local = address.ip().is_unspecified() || address.ip().is_loopback();
    let (user, note) = if local && c.api.localhost_is_admin {
        ("", "")
    } else if local {
        (
            " --token-file admin.token",
            " (admin.token is the text of `ikadactl get globalsecret admin-user-token` from a \
             start with apiServer.authn.localhostIsAdmin=true, or a token that you signed)",
        )
    } else {
        (
            " --token-file admin.token",
            " (the API is not on localhost, so it wants the token of a user who may generate \
             tokens)",
        )
    };
    let api = format!(
        "{scheme}://{}{}",
        reached(address),
        c.api.base_path.trim_end_matches('/')
    );
    Some(format!(
        "to connect the first proxy: ikadactl --address {api}{flags}{user} generate \
         dataplane-token --name NAME --valid-for 24h > token && {run} --dataplane-token-file \
         token{note}"
    ))
}

/// How a listener is reached from its own machine.
fn reached(address: SocketAddr) -> String {
    let usual = address.ip().is_unspecified()
        || address.ip().to_string() == "127.0.0.1"
        || address.ip().to_string() == "::1";
    if usual {
        format!("localhost:{}", address.port())
    } else {
        address.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_config::Flags;

    fn hint(env: &[(&str, &str)]) -> Option<String> {
        let env = env
            .iter()
            .map(|(k, v)| (format!("IKADA_{k}"), (*v).to_owned()));
        first_proxy(&Config::load(None, env, &Flags::default()).unwrap().0)
    }

    #[test]
    fn the_hint_fits_the_settings() {
        let usual = hint(&[]).unwrap();
        assert!(
            usual.contains("ikadactl --address http://localhost:5681 generate dataplane-token"),
            "{usual}"
        );
        assert!(
            usual.contains("--cp-address https://localhost:5678 --ca-cert-file /"),
            "{usual}"
        );
        let closed = hint(&[("API_SERVER_AUTHN_LOCALHOST_IS_ADMIN", "false")]).unwrap();
        assert!(
            closed.contains("--token-file admin.token generate"),
            "{closed}"
        );
        let elsewhere = hint(&[
            ("API_SERVER_HTTP_INTERFACE", "10.0.0.7"),
            ("API_SERVER_BASE_PATH", "/mesh"),
        ])
        .unwrap();
        assert!(
            elsewhere.contains("--address http://10.0.0.7:5681/mesh --token-file"),
            "{elsewhere}"
        );
        let tls = hint(&[("API_SERVER_HTTP_ENABLED", "false")]).unwrap();
        assert!(
            tls.contains("--address https://localhost:5682 --skip-verify generate"),
            "{tls}"
        );
        let open = hint(&[("DP_SERVER_AUTHN_DP_PROXY_TYPE", "none")]).unwrap();
        assert!(!open.contains("token"), "{open}");
        let offline =
            hint(&[("DP_SERVER_AUTHN_DP_PROXY_DP_TOKEN_ENABLE_ISSUER", "false")]).unwrap();
        assert!(offline.contains("--signing-key-path"), "{offline}");
        assert_eq!(hint(&[("MODE", "global")]), None);
    }
}

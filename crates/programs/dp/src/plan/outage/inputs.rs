//! What a configuration depends on at the proxy's end.

use crate::{
    control_plane::token::Token,
    envoy::{EnvoyBinary, EnvoyVersion},
    host::workdir::WorkDir,
    plan::{Plan, PlanSettings, Proxy, bootstrap::Request, clone},
};
use ikada_dp_common::host;
use ikada_enroll::{check_in::RENEW_FOR, fingerprint};
use ikada_pki::token::unverified_claims;
use serde::{Deserialize, Serialize};

/// Two tokens of the same identity differ in these claims.
const PASSING_CLAIMS: [&str; 5] = ["jti", "iat", "nbf", "exp", RENEW_FOR];

/// Each field is a hash.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Inputs {
    machine: String,
    host_name: String,
    address: String,
    definition: String,
    /// The flags of a login by cloud identity, whose token does not outlast a reboot.
    login: Option<String>,
    token: Option<String>,
    /// Its CA, or its address if no CA is given.
    control_plane: String,
    work_dir: String,
    settings: String,
}

/// Why an earlier configuration does not fit this proxy.
#[derive(Debug, Clone, Copy, thiserror::Error)]
pub enum Difference {
    #[error("it is that of a machine with another id")]
    Machine,
    #[error("it is that of a machine with another host name")]
    HostName,
    #[error("it is for another address")]
    Address,
    #[error("it is for another Dataplane")]
    Definition,
    #[error("it is for another token identity")]
    Credential,
    #[error("it is from another control plane")]
    ControlPlane,
    /// Envoy would open its sockets there, where another proxy may have its own.
    #[error("it is for another work directory")]
    WorkDir,
}

fn identity_of(token: &str) -> String {
    let Some(serde_json::Value::Object(mut claims)) = unverified_claims(token) else {
        return fingerprint(token);
    };
    claims.retain(|name, _| !PASSING_CLAIMS.contains(&name.as_str()));
    // The token of a Pod has one more time, which changes whenever the kubelet renews it.
    if let Some(serde_json::Value::Object(binding)) = claims.get_mut("kubernetes.io") {
        binding.retain(|name, _| name != "warnafter");
    }
    fingerprint(&serde_json::Value::Object(claims).to_string())
}

impl Inputs {
    /// The result lacks the token.
    pub fn new(
        settings: &PlanSettings,
        proxy: &Proxy,
        envoy: &EnvoyVersion,
        ca_pem: Option<&str>,
        dir: &WorkDir,
    ) -> anyhow::Result<Inputs> {
        let request = Request::new(
            &settings.bootstrap,
            proxy,
            None,
            envoy.clone(),
            ca_pem,
            dir.path(),
        );
        let lasting = (
            &settings.control_plane.addresses,
            settings.control_plane.skip_verify,
            request.lasting_part(),
        );
        let host_name = host::name().unwrap_or_default();
        let login = settings
            .auth
            .auth_type
            .map(|_| format!("{:?}", settings.auth));
        Ok(Inputs {
            machine: clone::machine_id(settings),
            host_name: fingerprint(&host_name),
            address: fingerprint(proxy.identity.address.as_deref().unwrap_or_default()),
            definition: fingerprint(&serde_json::to_string(&proxy.identity)?),
            login: login.as_deref().map(fingerprint),
            token: None,
            control_plane: fingerprint(ca_pem.unwrap_or(&settings.control_plane.addresses)),
            work_dir: fingerprint(&dir.path().to_string_lossy()),
            settings: fingerprint(&serde_json::to_string(&lasting)?),
        })
    }

    pub fn with_token(self, token: Option<&Token>) -> Inputs {
        let token = token.filter(|_| self.login.is_none());
        Inputs {
            token: token.map(|token| identity_of(&token.current())),
            ..self
        }
    }

    pub(super) async fn read(
        settings: &PlanSettings,
        proxy: &Proxy,
        binary: &EnvoyBinary<'_>,
        dir: &WorkDir,
    ) -> anyhow::Result<Inputs> {
        let version = binary.version().await?;
        let ca_pem = settings.control_plane.configured_ca()?;
        let inputs = Inputs::new(settings, proxy, version, ca_pem.as_deref(), dir)?;
        Ok(inputs.with_token(Token::load(&settings.token, dir)?.as_ref()))
    }

    /// Whether the control plane would now be asked for another bootstrap configuration.
    pub fn has_other_settings(&self, earlier: &Plan) -> bool {
        earlier.inputs.settings != self.settings
    }

    /// Compares only who the proxy is. Envoy decides whether the rest of a configuration fits.
    pub fn difference(&self, earlier: &Plan) -> Option<Difference> {
        let earlier = &earlier.inputs;
        let all = [
            (self.machine != earlier.machine, Difference::Machine),
            (self.host_name != earlier.host_name, Difference::HostName),
            (self.address != earlier.address, Difference::Address),
            (
                self.definition != earlier.definition,
                Difference::Definition,
            ),
            (self.login != earlier.login, Difference::Credential),
            (self.token != earlier.token, Difference::Credential),
            (
                self.control_plane != earlier.control_plane,
                Difference::ControlPlane,
            ),
            (self.work_dir != earlier.work_dir, Difference::WorkDir),
        ];
        all.into_iter()
            .find_map(|(differs, difference)| differs.then_some(difference))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
    use serde_json::json;

    fn identity_of_pod(uid: &str, issued: u64) -> String {
        let binding = json!({"pod": {"name": "web", "uid": uid}, "warnafter": issued + 3607});
        let claims = json!({"iat": issued, "jti": issued.to_string(), "kubernetes.io": binding});
        identity_of(&format!(
            "e30.{}.c2ln",
            URL_SAFE_NO_PAD.encode(claims.to_string())
        ))
    }

    #[test]
    fn a_pod_keeps_its_identity_when_the_kubelet_renews_its_token() {
        assert_eq!(identity_of_pod("1", 1000), identity_of_pod("1", 4000));
        assert_ne!(identity_of_pod("1", 1000), identity_of_pod("2", 1000));
    }
}

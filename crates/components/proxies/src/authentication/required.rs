//! What proxies have to prove. It follows the strictest settings of the cluster while the node
//! runs.

use crate::{Proxies, ProxiesOptions};
use ikada_config::{Config, ProxyAuth};
use ikada_model::Mode;

/// The authentication settings that apply now.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Required {
    /// The mode, which decides whose keys sign zone tokens.
    pub mode: Mode,
    /// Dataplanes must present a token.
    pub dataplane_token: bool,
    /// The stored signing keys of dataplane tokens count.
    pub dataplane_token_secrets: bool,
    /// Zone ingresses and egresses must present a token.
    pub zone_token: bool,
    /// The stored signing keys of zone tokens count.
    pub zone_token_secrets: bool,
    /// The control plane may sign dataplane tokens.
    pub issues_dataplane_tokens: bool,
    /// The control plane may sign zone tokens.
    pub issues_zone_tokens: bool,
}

impl Required {
    /// What this node's own configuration says.
    pub(super) fn of(options: &ProxiesOptions) -> Required {
        let zone_proxies = &options.zone_proxies;
        Required {
            mode: options.mode,
            dataplane_token: options.require_token,
            dataplane_token_secrets: options.token_keys.secrets,
            zone_token: zone_proxies.require_token,
            zone_token_secrets: zone_proxies.token_keys.secrets,
            // Nothing is signed until `require` has applied the settings of the cluster.
            issues_dataplane_tokens: false,
            issues_zone_tokens: false,
        }
    }
}

impl Proxies {
    /// The authentication settings that apply now.
    pub fn required(&self) -> Required {
        *self.authentication.required.lock()
    }

    /// Applies the authentication settings of this configuration from now on, and closes the
    /// streams that they do not allow.
    pub fn require(&self, config: &Config) {
        let required = Required {
            mode: config.mode,
            dataplane_token: config
                .dp
                .as_ref()
                .is_none_or(|dp| dp.dp_auth == ProxyAuth::Token),
            dataplane_token_secrets: config.dp.as_ref().is_none_or(|dp| dp.token_keys.secrets),
            zone_token: config.zone_proxies.require_token,
            zone_token_secrets: config.zone_proxies.token_keys.secrets,
            issues_dataplane_tokens: config.dp.as_ref().is_some_and(|dp| dp.dp_token_issuer),
            issues_zone_tokens: config.dp.as_ref().is_some_and(|dp| dp.zone_token_issuer),
        };
        let before = std::mem::replace(&mut *self.authentication.required.lock(), required);
        if before != required {
            self.enforce_all_grants();
        }
    }
}

//! The settings of the control plane that the report is about.

use crate::base::{client::Client, server_config::ServerConfig};
use anyhow::{Context, Result};
use serde::Serialize;
use std::time::Duration;

const REFRESH_INTERVAL: &str = "xdsServer.dataplaneConfigurationRefreshInterval";

pub struct Settings {
    pub is_global: bool,
    pub auto_reachable_services: bool,
    refresh_interval: String,
}

#[derive(Serialize)]
pub struct RefreshInterval {
    current: String,
    pub advice: String,
}

impl Settings {
    pub async fn read(client: &Client) -> Result<Settings> {
        let config: ServerConfig = client.get("/config").await?.ok()?.decode_leniently()?;
        let interval = config
            .xds_server
            .dataplane_configuration_refresh_interval
            .as_deref();
        Ok(Settings {
            is_global: config.is_global(),
            auto_reachable_services: config.experimental.auto_reachable_services,
            refresh_interval: interval
                .with_context(|| format!("the configuration has no {REFRESH_INTERVAL}"))?
                .to_owned(),
        })
    }

    pub fn refresh_interval(&self) -> RefreshInterval {
        let current = self.refresh_interval.clone();
        let advice = match ikada_cli::duration(&current).unwrap_or_default() {
            _ if self.is_global => {
                "A global configures no proxies. Run this command against each zone.".to_owned()
            }
            interval if interval.is_zero() => format!(
                "{REFRESH_INTERVAL} is 0s, so every change is sent at once. There is nothing to \
                 tune."
            ),
            interval if interval <= Duration::from_secs(1) => {
                format!(
                    "{REFRESH_INTERVAL} is {current}. Keep it only if Envoys should get fewer \
                     updates while instances come and go."
                )
            }
            _ => format!(
                "{REFRESH_INTERVAL} is {current}, so a proxy may call a removed instance for that \
                 long. Remove the setting: an idle mesh uses no more CPU without it."
            ),
        };
        RefreshInterval { current, advice }
    }
}

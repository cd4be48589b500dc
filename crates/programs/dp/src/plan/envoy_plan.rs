//! Decides the name and address of a new Envoy, and fetches its bootstrap configuration. None of
//! this disturbs an Envoy that is serving.

use super::{
    BootstrapSettings, PlanSettings, Proxy,
    bootstrap::{self, BootstrapResponse, Request},
    clone, first_use,
    outage::{Inputs, Reuse},
};
use crate::{
    control_plane::{
        Identity,
        login::Login,
        token::{self, Token},
    },
    envoy::{self, EnvoyBinary, bootstrap::XdsMode},
    host::workdir::WorkDir,
    xds::{self, LoadServices},
};
use anyhow::Context;
use ikada_dp_common::host;
use serde::{Deserialize, Serialize};
use std::{
    net::{IpAddr, TcpListener},
    os::unix::fs::DirBuilderExt,
    path::Path,
    time::Duration,
};

/// A proxy that is serving waits this long for the control plane.
pub const RETRIES: Duration = Duration::from_secs(10);

/// What an Envoy is started from. One program passes it to the next across a reload, so fields may
/// only be added, and need a default.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Plan {
    pub identity: Identity,
    pub has_ipv6: bool,
    pub inputs: Inputs,
    pub reuse: Reuse,
    /// Envoy is started with the library that holds connections.
    pub has_library: bool,
    /// The library has passed its trial, so it can close the connections of a denied client.
    pub closes_connections: bool,
    /// It was made for another Envoy or other flags, and is replaced when the outage ends.
    pub is_outdated: bool,
    #[serde(rename = "origin")]
    pub bootstrap: BootstrapResponse,
    token_id: Option<String>,
}

impl Plan {
    /// `serving` is the plan of the Envoy that this one is to replace.
    pub async fn make(
        settings: &PlanSettings,
        mut proxy: Proxy,
        binary: &EnvoyBinary<'_>,
        dir: &WorkDir,
        serving: Option<&Plan>,
    ) -> anyhow::Result<Plan> {
        if let Some(state) = settings.state_dir() {
            let created = std::fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(state);
            created.with_context(|| {
                format!("cannot create the state directory {}", state.display())
            })?;
        }
        if let Some(login) = Login::of(&settings.auth, &settings.control_plane)? {
            let held = serving
                .and_then(|_| Token::load(&settings.token, dir).ok()?)
                .map(|token| token.current());
            dir.write_secret(
                token::COPY,
                login
                    .token_or(held, settings.control_plane.retry_max_duration)
                    .await?
                    .as_bytes(),
            )?;
        }
        let token = Token::load(&settings.token, dir)?;
        let serving = serving.map(|plan| &plan.identity);
        let version = binary.version().await?.clone();
        if let Some(warning) = version.warning() {
            tracing::warn!("{warning}");
        }
        let trust = settings.control_plane.trust()?;
        let inputs = Inputs::new(
            settings,
            &proxy,
            &version,
            settings.control_plane.configured_ca()?.as_deref(),
            dir,
        )?;
        // A token for one name would not be accepted for a new host name.
        if let Some(bound) = token
            .as_ref()
            .and_then(|token| token::name(&token.current()))
            .filter(|_| proxy.identity.has_hosts_name)
        {
            proxy.identity.has_hosts_name = false;
            if serving.is_some_and(|serving| serving.name == bound) {
                proxy.identity.rename(&bound);
            }
        }
        proxy.identity.may_be_copy =
            clone::settle(settings, &mut proxy.identity, token.as_ref(), serving).await?;
        let has_ipv6 = host::has_ipv6();
        let obstacle = first_use::obstacle(&settings.bootstrap, &proxy, binary, dir.path()).await;
        if let Some(reason) = &obstacle {
            tracing::warn!("all services are loaded at once: {reason}");
        }
        let is_on_first_use = first_use::is_asked_for(&settings.bootstrap, &proxy)
            && binary.library_error(dir.path()).await.is_none();
        let load_services = if is_on_first_use {
            LoadServices::OnFirstUse
        } else {
            LoadServices::All
        };
        let requested = BootstrapSettings {
            load_services,
            ..settings.bootstrap.clone()
        };
        let mut request = Request::new(
            &requested,
            &proxy,
            token.as_ref(),
            version,
            trust.ca_pem.as_deref(),
            dir.path(),
        )
        .with_first_use_obstacle(obstacle);
        if request.promises_denials()
            && let Some(error) = binary.library_error(dir.path()).await
        {
            tracing::warn!("a denial closes the connections of all clients: {error}");
            request.withdraw_denials();
        }
        if request.calls_by_address()
            && let Some(error) = binary.library_error(dir.path()).await
        {
            tracing::warn!("calls to the addresses of instances stay plain text: {error}");
            request.withdraw_calls_by_address();
        }
        let bootstrap = bootstrap::fetch(&settings.control_plane, &trust, &request).await?;
        let token_id = token.as_ref().and_then(|token| token::id(&token.current()));
        Ok(Plan {
            identity: proxy.identity,
            has_ipv6,
            inputs: inputs.with_token(token.as_ref()),
            reuse: Reuse::Never,
            has_library: is_on_first_use || request.calls_by_address(),
            closes_connections: request.promises_denials(),
            is_outdated: false,
            bootstrap,
            token_id,
        })
    }

    /// Reads the files and the machine again, beside a proxy that is serving.
    pub async fn make_next(
        settings: &PlanSettings,
        binary: &EnvoyBinary<'_>,
        dir: &WorkDir,
        serving: Option<&Plan>,
    ) -> anyhow::Result<Plan> {
        let settings = &settings.retrying_for(RETRIES);
        let proxy = Proxy::read_again(settings, serving).await?;
        let binds = !proxy.is_transparent();
        let plan = Plan::make(settings, proxy, binary, dir, serving).await?;
        if let Some(serving) = serving.filter(|_| binds) {
            plan.check_new_ports(serving)?;
        }
        Ok(plan)
    }

    /// Fails if this Envoy rejects the bootstrap configuration.
    pub async fn validate(&self, binary: &Path, dir: &WorkDir) -> anyhow::Result<()> {
        let mut bootstrap = self.bootstrap.envoy.clone();
        bootstrap.reroute(&xds::relay_socket(dir, 0))?;
        xds::add_detour(&mut bootstrap, dir)?;

        envoy::validate(binary, &bootstrap.write(dir, "checked-bootstrap.yaml")?).await
    }

    /// Callers would be sent to a new port before Envoy finds that it cannot listen there.
    fn check_new_ports(&self, serving: &Plan) -> anyhow::Result<()> {
        let held = serving.identity.listeners();
        let mut new = self
            .identity
            .listeners()
            .into_iter()
            .filter(|own| held.iter().all(|held| held.port() != own.port()));
        new.try_for_each(|address| {
            TcpListener::bind(address)
                .map(drop)
                .with_context(|| format!("the proxy cannot listen on {address}"))
        })
    }

    /// Whether the definition has changed, while the one that is `serving` still fits the machine
    /// and the token.
    pub fn is_edit_of(&self, serving: &Plan) -> bool {
        let new = &self.identity;
        let old = &serving.identity;
        new.resource != old.resource
            && (&new.name, &new.mesh, &new.address, &self.token_id)
                == (&old.name, &old.mesh, &old.address, &serving.token_id)
    }

    /// Whether the machine has lost the address or the name of the plan that is `serving`.
    pub fn ends_outage_of(&self, serving: &Plan) -> bool {
        let new = &self.identity;
        let old = &serving.identity;
        (old.has_hosts_address && new.address != old.address)
            || (old.may_be_copy && new.name != old.name)
    }

    /// Lets this new plan fall back to the configuration of an `earlier` one, if that fits.
    pub fn succeeding(mut self, earlier: &Plan) -> Plan {
        if self.inputs.difference(earlier).is_none()
            && self.identity == earlier.identity
            && self.has_library == earlier.has_library
        {
            self.reuse = Reuse::InOutage;
        }
        self
    }

    /// This plan for another Envoy, for which the control plane has made none.
    pub fn reused(&self, inputs: &Inputs) -> Plan {
        Plan {
            reuse: Reuse::AtOnce,
            is_outdated: inputs.has_other_settings(self),
            ..self.clone()
        }
    }

    pub fn without_token(&self) -> anyhow::Result<Plan> {
        let mut plan = self.clone();
        plan.bootstrap.remove_token()?;
        Ok(plan)
    }

    /// The address in the definition, or in the stored Dataplane.
    pub fn address(&self) -> Option<IpAddr> {
        match &self.identity.address {
            Some(address) => address.parse().ok(),
            None => self.bootstrap.address.parse().ok(),
        }
    }

    pub fn xds_mode(&self) -> XdsMode {
        self.bootstrap.envoy.mode()
    }
}

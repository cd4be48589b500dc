//! What is simulated, as a file: services, sidecars, who reaches whom, the mesh, and the steps
//! (docs/contribute/testing.md).

use anyhow::{Context, Result, bail};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use std::{path::Path, time::Duration};

/// A control plane allows 128 streams on a connection.
const MAX_PER_CONNECTION: usize = 100;

/// A scenario.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Scenario {
    /// For people.
    pub name: String,
    /// Services.
    pub services: usize,
    /// Sidecars of each service; each is a connection.
    pub instances: usize,
    /// Whom a sidecar reaches.
    #[serde(default)]
    pub reach: Reach,
    /// The mesh.
    #[serde(default)]
    pub mesh: Mesh,
    /// `kuma.io/protocol` of every service.
    #[serde(default = "http")]
    pub protocol: String,
    /// How proxies speak.
    #[serde(default)]
    pub variant: Variant,
    /// Wait with the acknowledgement of clusters for their endpoints, as Envoy does.
    #[serde(default = "yes")]
    pub warming: bool,
    /// Who has a token of its own.
    #[serde(default)]
    pub tokens: Tokens,
    /// How many proxies have their streams on one connection. A real proxy has its own, but the
    /// open-file limit may not allow that.
    #[serde(default = "one")]
    pub proxies_per_connection: usize,
    /// The number of further proxies that follow the whole mesh and load services on first use.
    /// [`Step::FirstUse`] connects them.
    #[serde(default)]
    pub first_use: usize,
    /// Simulates the mesh that Ikada installs. Its proxies are transparent and its `meshServices`
    /// are `Exclusive`, whatever the other fields say.
    pub installed: Option<Installed>,
    /// What is done, in this order.
    #[serde(default)]
    pub steps: Vec<Step>,
}

/// The mesh that Ikada installs. Each sidecar loads `reach.services` on first use.
#[derive(Clone, Debug, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct Installed {
    /// Only this many of the sidecars exist.
    pub proxies: Option<usize>,
    /// Each service has this many further instances, whose proxies are not simulated.
    pub stored: usize,
    /// Whether proxies register their Dataplanes. Otherwise those are stored at the start.
    pub register: bool,
    /// This many instances come or go each second, during all steps.
    pub churn: f64,
    /// The fingerprint that the sidecars claim for their generator.
    pub generator: String,
    /// They claim the nodes' generator instead, which one proxy reads before the first step.
    pub adopt_generator: bool,
    /// The share of the proxies that are a [`ClientKind::StockEnvoy`].
    pub stock_envoys: f64,
    /// The share of the proxies that are a [`ClientKind::OldSidecar`].
    pub old_sidecars: f64,
}

/// How a proxy of the installed mesh reaches its node. All speak the ADS of `ikada-dp`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ClientKind {
    /// With the code of this release's `ikada-dp`.
    CurrentSidecar,
    /// As Envoy does by itself.
    StockEnvoy,
    /// Like the current sidecar, but with another generator than the nodes, as during an upgrade.
    OldSidecar,
}

impl Default for Installed {
    fn default() -> Self {
        Installed {
            proxies: None,
            stored: 3,
            register: true,
            churn: 2.0,
            generator: ikada_envoy::catalogue::GENERATOR.to_owned(),
            adopt_generator: false,
            stock_envoys: 0.0,
            old_sidecars: 0.0,
        }
    }
}

impl Installed {
    /// Multiples of the golden ratio give each kind its share on each node, and of any first
    /// proxies.
    pub(crate) fn client_kind(&self, proxy: usize) -> ClientKind {
        const STEP: f64 = 0.618_033_988_749_895;
        let position = (proxy as f64 * STEP).fract();
        if position < self.stock_envoys {
            ClientKind::StockEnvoy
        } else if position < self.stock_envoys + self.old_sidecars {
            ClientKind::OldSidecar
        } else {
            ClientKind::CurrentSidecar
        }
    }

    fn check(&self, scenario: &Scenario) -> Result<()> {
        if scenario.variant != Variant::Delta
            || scenario.reach.services.is_none()
            || !scenario.mesh.mtls
            || scenario.first_use > 0
        {
            bail!("installed needs the variant delta, reach.services and mTLS, and no firstUse");
        }
        let all = scenario.services * scenario.instances;
        if self
            .proxies
            .is_some_and(|proxies| !(1..=all).contains(&proxies))
        {
            bail!("installed.proxies must be from 1 to services times instances ({all})");
        }
        if !(1..=4_000_000).contains(&self.stored.saturating_mul(scenario.services)) {
            bail!("installed.stored must be at least 1, and give at most 4 000 000 instances");
        }
        if self.churn != 0.0 && !(0.001..=1000.0).contains(&self.churn) {
            bail!("installed.churn must be 0, or from 0.001 to 1000");
        }

        let others = self.stock_envoys + self.old_sidecars;
        if !(self.stock_envoys >= 0.0 && self.old_sidecars >= 0.0 && others <= 1.0) {
            bail!("installed.stockEnvoys and oldSidecars must be shares of at most 1 together");
        }
        if others > 0.0 && scenario.proxies_per_connection > 1 {
            bail!("installed.stockEnvoys and oldSidecars need a connection for each proxy");
        }
        Ok(())
    }
}

fn http() -> String {
    "http".to_owned()
}

fn one() -> usize {
    1
}

fn yes() -> bool {
    true
}

/// Whom a sidecar reaches.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Reach {
    /// This many other services; all services when it is not set, which takes `transparent`.
    pub services: Option<usize>,
    /// By transparent proxying, with `reachableServices` (`reachableBackends` for MeshServices)
    /// when `services` is set; else by explicit outbounds.
    #[serde(default)]
    pub transparent: bool,
}

impl Default for Reach {
    fn default() -> Self {
        Reach {
            services: Some(20),
            transparent: false,
        }
    }
}

/// The mesh.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Mesh {
    /// Its name; it is made, or changed to fit.
    #[serde(default = "default_mesh")]
    pub name: String,
    /// Mutual TLS with a builtin CA, and a MeshTrafficPermission that allows all.
    #[serde(default = "yes")]
    pub mtls: bool,
    /// `meshServices.mode`. Unless it is `Disabled`, outbounds refer to MeshServices.
    #[serde(default)]
    pub mesh_services: MeshServices,
    /// More resources, in REST form, put before the first step.
    #[serde(default)]
    pub resources: Vec<Value>,
}

fn default_mesh() -> String {
    "default".to_owned()
}

impl Default for Mesh {
    fn default() -> Self {
        Mesh {
            name: default_mesh(),
            mtls: true,
            mesh_services: MeshServices::Disabled,
            resources: Vec::new(),
        }
    }
}

/// `meshServices.mode` of the mesh.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub enum MeshServices {
    /// Services are `kuma.io/service` tags.
    #[default]
    Disabled,
    /// Both.
    Everywhere,
    /// Both; MeshServices only where they are in `reachableBackends`.
    ReachableBackends,
    /// MeshServices only.
    Exclusive,
}

impl MeshServices {
    /// As Kuma writes it.
    pub fn name(self) -> &'static str {
        match self {
            MeshServices::Disabled => "Disabled",
            MeshServices::Everywhere => "Everywhere",
            MeshServices::ReachableBackends => "ReachableBackends",
            MeshServices::Exclusive => "Exclusive",
        }
    }
}

/// How proxies speak.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Variant {
    /// Incremental ADS.
    #[default]
    Delta,
    /// State of the world.
    Sotw,
}

/// Who has a token of its own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Tokens {
    /// One token for the mesh.
    #[default]
    Mesh,
    /// One for each service.
    Service,
    /// None: the control plane does not ask for any.
    None,
}

/// A duration in Go's notation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span(pub Duration);

impl<'de> Deserialize<'de> for Span {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        let text = String::deserialize(d)?;
        ikada_cli::duration(&text)
            .map(Span)
            .map_err(serde::de::Error::custom)
    }
}

/// Something that is done and measured.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub enum Step {
    /// All proxies that are not connected connect at once; it ends when all are configured.
    Connect(Connect),
    /// All proxies dial their first node at the same instant, so they spread evenly. It ends at
    /// once, and the reports of later steps show the progress.
    Start(Start),
    /// All proxies close their connections.
    Stop(Stop),
    /// Switches the churn of the installed mesh off or on.
    BackgroundChurn(bool),
    /// Each service grows to a number of instances, and later steps use only those. It ends when
    /// all proxies have the new endpoints.
    Grow(Grow),
    /// The proxies on first use connect or leave.
    FirstUse(FirstUse),
    /// Like [`Step::Endpoints`], for the proxies on first use and a service that they use.
    UsedEndpoints(Times),
    /// The same for a service that they do not use.
    UnusedEndpoints(Times),
    /// Instances are added to services of the installed mesh that no proxy uses. It ends when all
    /// proxies have the last one, so one batch can carry them all. The last one replaces a change
    /// of the churn, so a single one waits for a batch and adds no load.
    UnusedInstances(Times),
    /// A MeshTimeout for such a service changes, until all proxies have acknowledged it.
    UnusedPolicy(Times),
    /// A service is added to the installed mesh, until all proxies have its host name.
    NewService(Times),
    /// Nothing is done, nothing is measured.
    Settle(Span),
    /// Nothing is done; CPU and messages are measured.
    Idle(Span),
    /// An instance of a service is added, then removed again; each time until all proxies that
    /// reach it have acknowledged it.
    Endpoints(Times),
    /// A MeshTimeout for one service changes, until all proxies that reach the service have
    /// acknowledged it.
    ServicePolicy(Times),
    /// A MeshTimeout for the whole mesh changes, until all proxies have acknowledged it.
    MeshPolicy(Times),
    /// Instances come and go all the time.
    Churn(Churn),
    /// All streams are cut, and all proxies connect again at once.
    Reconnect(Reconnect),
    /// Some proxies reject a change of a policy for the mesh; then another change comes, which they
    /// take.
    Nack(Nack),
    /// Some proxies stop reading from their connections while policies and endpoints change for the
    /// others.
    SlowReaders(Slow),
}

/// See [`Step::Connect`].
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Connect {
    /// Longest time until all are configured.
    #[serde(default = "five_minutes")]
    pub timeout: Span,
}

/// See [`Step::Start`].
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Start {
    /// The proxies keep the configuration that they had when they stopped.
    #[serde(default)]
    pub resume: bool,
    /// In the installed mesh, only a limited number connect at a time.
    #[serde(default)]
    pub paced: bool,
}

/// See [`Step::Stop`].
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Stop {}

/// See [`Step::Grow`].
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Grow {
    /// The instances of each service.
    pub instances: usize,
    /// In the installed mesh, the step lasts until every proxy has got its next batch. It also
    /// measures new instances of services in use while the proxies start.
    #[serde(default)]
    pub batches: bool,
    /// Longest time until all are configured.
    #[serde(default = "five_minutes")]
    pub timeout: Span,
}

/// See [`Step::FirstUse`].
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FirstUse {
    /// Whether they are connected after the step.
    pub connected: bool,
    /// Longest time until all are configured.
    #[serde(default = "five_minutes")]
    pub timeout: Span,
}

fn five_minutes() -> Span {
    Span(Duration::from_secs(300))
}

/// Repetitions of a change.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Times {
    /// How often.
    pub times: usize,
    /// Pause between two changes.
    #[serde(default = "half_a_second")]
    pub pause: Span,
    /// Longest time of one change.
    #[serde(default = "one_minute")]
    pub timeout: Span,
    /// Whether the policy of the step stays. Deleting it is one more change.
    #[serde(default)]
    pub keep: bool,
}

fn half_a_second() -> Span {
    Span(Duration::from_millis(500))
}

fn one_minute() -> Span {
    Span(Duration::from_secs(60))
}

/// See [`Step::Churn`].
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Churn {
    /// Instances that come or go in a second.
    pub rate: f64,
    /// For how long.
    #[serde(rename = "for")]
    pub time: Span,
    /// Longest time of one change.
    #[serde(default = "one_minute")]
    pub timeout: Span,
}

/// See [`Step::Reconnect`].
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Reconnect {
    /// With what the proxies have (`initial_resource_versions`), as Envoy does; else as new
    /// processes.
    #[serde(default)]
    pub resume: bool,
    /// In the installed mesh, only a limited number connect at a time. By default that applies to
    /// new processes.
    pub paced: Option<bool>,
    /// How long they stay away.
    #[serde(default = "half_a_second")]
    pub away: Span,
    /// Longest time until all are configured.
    #[serde(default = "five_minutes")]
    pub timeout: Span,
}

/// See [`Step::Nack`].
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Nack {
    /// How many proxies.
    pub proxies: usize,
    /// How long the rejected change stays, to see whether it is sent again.
    #[serde(rename = "for")]
    pub time: Span,
}

/// See [`Step::SlowReaders`].
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Slow {
    /// How many proxies.
    pub proxies: usize,
    /// For how long.
    #[serde(rename = "for")]
    pub time: Span,
    /// Longest time until they are configured again.
    #[serde(default = "one_minute")]
    pub timeout: Span,
}

impl Scenario {
    /// From a file.
    ///
    /// # Errors
    /// It cannot be read, or something in it makes no sense.
    pub fn load(path: &Path) -> Result<Scenario> {
        let text =
            ikada_fs::read_text(path).with_context(|| format!("cannot read {}", path.display()))?;
        Self::parse(&text).with_context(|| path.display().to_string())
    }

    /// From its text.
    ///
    /// # Errors
    /// Something in it makes no sense.
    pub fn parse(text: &str) -> Result<Scenario> {
        let scenario: Scenario =
            serde_saphyr::from_str(text).map_err(|e| anyhow::anyhow!("{e}"))?;
        scenario.check()?;
        Ok(scenario)
    }

    /// Whether it makes sense.
    ///
    /// # Errors
    /// It does not.
    pub fn check(&self) -> Result<()> {
        if self.services == 0 || self.instances == 0 {
            bail!("services and instances must be at least 1");
        }
        if self
            .services
            .saturating_mul(self.instances)
            .saturating_add(self.first_use)
            > 4_000_000
        {
            bail!(
                "more than 4 000 000 sidecars do not fit into the addresses that are given to them"
            );
        }
        match self.reach.services {
            None if !self.reach.transparent => {
                bail!("reach.services is needed unless reach.transparent is set")
            }
            Some(n) if n == 0 || n >= self.services => bail!(
                "reach.services must be from 1 to services - 1 ({})",
                self.services - 1
            ),
            _ => {}
        }
        if !(1..=MAX_PER_CONNECTION).contains(&self.proxies_per_connection) {
            bail!("proxiesPerConnection must be from 1 to {MAX_PER_CONNECTION}");
        }
        if self.first_use > 0 && (self.variant != Variant::Delta || self.reach.services.is_none()) {
            bail!(
                "firstUse needs the variant delta, and reach.services as the number of services \
                 in use"
            );
        }
        if let Some(installed) = &self.installed {
            installed.check(self)?;
        }
        self.steps.iter().try_for_each(|step| self.check_step(step))
    }

    /// Reads one more step for this scenario.
    ///
    /// # Errors
    /// It makes no sense.
    pub fn parse_step(&self, text: &str) -> Result<Step> {
        let step = serde_saphyr::from_str(text).map_err(|e| anyhow::anyhow!("{e}"))?;
        self.check_step(&step)?;
        Ok(step)
    }

    fn check_step(&self, step: &Step) -> Result<()> {
        let stock_envoys = self
            .installed
            .as_ref()
            .map_or(0.0, |installed| installed.stock_envoys);
        match step {
            Step::Churn(c) if !(c.rate > 0.0 && c.rate <= 10_000.0) => {
                bail!("churn.rate must be from more than 0 to 10000")
            }
            Step::Nack(Nack { proxies, .. }) | Step::SlowReaders(Slow { proxies, .. })
                if *proxies >= self.sidecars() =>
            {
                bail!(
                    "{proxies} proxies are not fewer than all {}",
                    self.sidecars()
                )
            }
            Step::SlowReaders(_) if self.proxies_per_connection > 1 => {
                bail!("slowReaders needs a connection for each proxy")
            }
            Step::SlowReaders(_) if stock_envoys > 0.0 => {
                bail!("slowReaders is not available with installed.stockEnvoys")
            }
            Step::Grow(g) if !(1..=self.instances).contains(&g.instances) => {
                bail!("grow.instances must be from 1 to {}", self.instances)
            }
            Step::Grow(g) if g.batches && self.installed.is_none() => {
                bail!("grow.batches needs the field installed")
            }
            Step::FirstUse(_) | Step::UsedEndpoints(_) | Step::UnusedEndpoints(_)
                if self.first_use == 0 =>
            {
                bail!(
                    "the step {} needs proxies on first use: set firstUse",
                    step.name()
                )
            }
            Step::UnusedInstances(_)
            | Step::UnusedPolicy(_)
            | Step::NewService(_)
            | Step::BackgroundChurn(_)
                if self.installed.is_none() =>
            {
                bail!("the step {} needs the field installed", step.name())
            }
            Step::Nack(_) if self.installed.is_some() => {
                bail!("the step nack is not available with the field installed")
            }
            _ => Ok(()),
        }
    }

    /// Number of proxies.
    pub fn sidecars(&self) -> usize {
        let only = self
            .installed
            .as_ref()
            .and_then(|installed| installed.proxies);
        only.unwrap_or(self.services * self.instances)
    }

    /// The same with about this many sidecars: instances per service change.
    pub fn resize(&mut self, sidecars: usize) {
        self.instances = sidecars.div_ceil(self.services).max(1);
        if let Some(installed) = &mut self.installed {
            installed.proxies = Some(sidecars);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_installed_mesh_is_checked() {
        let example = Scenario::parse(include_str!("../scenarios/installed.yaml")).unwrap();
        assert_eq!(example.sidecars(), 1000);
        for fields in [
            "installed: {proxies: 31}",
            "installed: {stored: 0}",
            "installed: {churn: -1}",
            "installed: {}, variant: sotw",
            "installed: {stockEnvoys: -0.1, oldSidecars: 0.5}",
            "installed: {stockEnvoys: 0.6, oldSidecars: 0.5}",
            "installed: {oldSidecars: 0.1}, proxiesPerConnection: 2",
            "steps: [{backgroundChurn: false}]",
            "steps: [{newService: {times: 1}}]",
        ] {
            let text = format!("{{name: t, services: 30, instances: 1, {fields}}}");
            let error = Scenario::parse(&text).unwrap_err().to_string();
            assert!(error.contains("installed"), "{fields}: {error}");
        }
    }

    #[test]
    fn each_node_gets_the_share_of_each_kind_of_client() {
        let mixed = Installed {
            stock_envoys: 0.1,
            old_sidecars: 0.2,
            ..Installed::default()
        };

        for node in 0..3 {
            let count = |installed: &Installed, kind| {
                let proxies = (node..3000).step_by(3);
                proxies
                    .filter(|n| installed.client_kind(*n) == kind)
                    .count()
            };
            assert!((95..=105).contains(&count(&mixed, ClientKind::StockEnvoy)));
            assert!((195..=205).contains(&count(&mixed, ClientKind::OldSidecar)));
            assert_eq!(
                count(&Installed::default(), ClientKind::CurrentSidecar),
                1000
            );
        }
    }

    #[test]
    fn the_steps_of_a_storm_are_read_from_json() {
        let scenario = Scenario::parse(include_str!("../scenarios/installed.yaml")).unwrap();
        let step = |text| scenario.parse_step(text).unwrap();

        assert!(matches!(step(r#"{"stop": {}}"#), Step::Stop(_)));
        assert!(matches!(
            step(r#"{"start": {"resume": true}}"#),
            Step::Start(Start {
                resume: true,
                paced: false
            })
        ));
        assert!(matches!(
            step(r#"{"backgroundChurn": false}"#),
            Step::BackgroundChurn(false)
        ));
    }
}

//! `config`.

use crate::base::{
    args::Root,
    client::Client,
    config::{self, ApiServer, Configuration, Header},
    consent::{ConsentFlags, report_dry_run},
    output, table,
};
use anyhow::{anyhow, bail};
use clap::{Args, Subcommand};
use ikada_api_types::system::ServerInfo;
use ikada_cli::Pairs;

/// `config`.
#[derive(Debug, Args)]
pub struct Config {
    #[command(subcommand)]
    pub what: ConfigWhat,
}

/// `config …`.
#[derive(Debug, Subcommand)]
pub enum ConfigWhat {
    /// Print the configuration file
    View,
    /// List, add, switch or remove control planes
    ControlPlanes {
        #[command(subcommand)]
        what: ControlPlanes,
    },
}

/// `config control-planes …`.
#[derive(Debug, Subcommand)]
pub enum ControlPlanes {
    /// List the configured control planes
    List,
    /// Add a control plane and switch to it. The entry stores --address, --ca-cert-file or
    /// --skip-verify, and --token or --token-file
    #[command(after_help = "Example:
  ikadactl config control-planes add --name prod --address https://cp.example.org:5682 \
                            --ca-cert-file ca.pem --token-file admin.token")]
    Add {
        /// Name
        #[arg(long)]
        name: String,
        /// Replace a control plane of the same name
        #[arg(long)]
        overwrite: bool,
        /// Do not check that the address is a control plane
        #[arg(long)]
        skip_check: bool,
        /// Headers sent with every call (repeatable)
        #[arg(long, value_name = "NAME=VALUE[,NAME=VALUE]", value_parser = ikada_cli::pairs)]
        headers: Vec<Pairs>,
        /// Kind of authentication, as in kumactl: tokens
        #[arg(long, value_name = "TYPE", value_parser = ["tokens"])]
        auth_type: Option<String>,
        /// Authentication settings, as in kumactl: token=<JWT>
        #[arg(long, value_name = "KEY=VALUE", value_parser = ikada_cli::pairs)]
        auth_conf: Vec<Pairs>,
        #[command(flatten)]
        consent: ConsentFlags,
    },
    /// Switch to another control plane
    Switch {
        /// Name
        #[arg(long)]
        name: String,
        #[command(flatten)]
        consent: ConsentFlags,
    },
    /// Remove a control plane from the configuration
    Remove {
        /// Name
        #[arg(long)]
        name: String,
        #[command(flatten)]
        consent: ConsentFlags,
    },
}

/// `ikadactl config`.
///
/// # Errors
/// The file cannot be read or written, or a name is unknown.
pub async fn run(root: &Root, args: &Config) -> anyhow::Result<()> {
    let path = config::path(root)?;
    let mut config = config::in_use(root)?;
    let what = match &args.what {
        ConfigWhat::View => {
            return output::write(output::yaml(&serde_json::to_value(&config)?)?.as_bytes());
        }
        ConfigWhat::ControlPlanes { what } => what,
    };
    match what {
        ControlPlanes::List => return list(&config),
        ControlPlanes::Add {
            name,
            overwrite,
            skip_check,
            headers,
            auth_type,
            auth_conf,
            consent,
        } => {
            if config.control_plane(name).is_some() && !overwrite {
                bail!(
                    "control plane with name {name:?} already exists. Use --overwrite to replace \
                     an existing one"
                );
            }
            if root.address.is_none() {
                bail!(
                    "give the control plane's address with --address, e.g. --address http://localhost:5681"
                );
            }
            let mut api = ApiServer {
                headers: Pairs::all(headers)
                    .map(|(key, value)| Header {
                        key: key.to_owned(),
                        value: value.to_owned(),
                    })
                    .collect(),
                auth_type: auth_type.clone().unwrap_or_default(),
                auth_conf: Pairs::all(auth_conf)
                    .map(|(key, value)| (key.to_owned(), value.to_owned()))
                    .collect(),
                ..ApiServer::default()
            };
            config::override_with(&mut api, root)?;
            if !skip_check {
                check(&Client::to(api.clone(), root.api_timeout)?).await?;
            }
            if consent.dry_run {
                return report_dry_run(&format!(
                    "Would save {} as {name:?} in {}, and switch to it.",
                    api.url,
                    path.display()
                ));
            }

            config.put(name, api);
            config::save(&path, &config)?;
            output::line(&format!("added Control Plane {name:?}"))?;
        }
        ControlPlanes::Switch { name, consent } => {
            let context = config
                .contexts
                .iter()
                .find(|c| c.control_plane == *name)
                .map(|c| c.name.clone());
            config.current_context = context.ok_or_else(|| unknown(name))?;
            if consent.dry_run {
                return report_dry_run(&format!("Would switch to {name:?} in {}.", path.display()));
            }

            config::save(&path, &config)?;
        }
        ControlPlanes::Remove { name, consent } => {
            if config.control_plane(name).is_none() {
                return Err(unknown(name));
            }
            if consent.dry_run {
                return report_dry_run(&format!("Would remove {name:?} from {}.", path.display()));
            }

            config.control_planes.retain(|cp| cp.name != *name);
            config.contexts.retain(|c| c.control_plane != *name);
            if !config
                .contexts
                .iter()
                .any(|c| c.name == config.current_context)
            {
                config.current_context.clear();
            }
            config::save(&path, &config)?;
            return output::line(&format!("removed Control Plane {name:?}"));
        }
    }
    output::line(&format!(
        "switched active Control Plane to {:?}",
        config.current().unwrap_or("")
    ))
}

fn unknown(name: &str) -> anyhow::Error {
    anyhow!(
        "there is no Control Plane with name {name:?}: see `ikadactl config control-planes list`"
    )
}

fn list(config: &Configuration) -> anyhow::Result<()> {
    let current = config.current();
    let rows: Vec<Vec<String>> = config
        .control_planes
        .iter()
        .map(|cp| {
            let active = if current == Some(&cp.name) { "*" } else { "" };
            vec![
                active.to_owned(),
                cp.name.clone(),
                cp.coordinates.api_server.url.clone(),
            ]
        })
        .collect();
    output::write(table::render(&["ACTIVE", "NAME", "ADDRESS"], &rows).as_bytes())
}

/// Whether a control plane answers at this address.
async fn check(client: &Client) -> anyhow::Result<()> {
    let hint = "check the address, or use --skip-check";
    let index = client
        .get("/")
        .await
        .map_err(|e| anyhow!("{e:#}: {hint}"))?
        .ok()?
        .decode_leniently::<ServerInfo>()?;
    match index.product.as_str() {
        "Kuma" | "Ikada" | "Kong Mesh" => Ok(()),
        other => bail!(
            "{} does not answer as a control plane of Ikada or Kuma (product {:?}): {hint}",
            client.address(),
            other
        ),
    }
}

//! `inspect`: calls and their choice; what is printed is made by the modules below.

mod args;
mod connections;
mod dataplane;
mod dataplanes;
mod holders;
mod idle_policies;
mod insights;
mod links;
mod loaded;
mod machines;
mod offline_zones;
mod propagation;
mod zones;

pub use args::Inspect;
pub use links::{check, links};

use crate::base::{
    args::{Format, Root},
    client::{Client, collection, encode},
    names::locate_existing,
    output,
    pages::all_items,
    typed::{decode_items, print_items},
};
use args::{Aspect, Inspected, ZonePart, ZoneProxy};
use ikada_api_types::overview::Overview;
use ikada_cli::Pairs;
use ikada_model::Kind;
use offline_zones::OfflineZones;
use serde::de::DeserializeOwned;
use std::process::ExitCode;
use time::OffsetDateTime;

/// `ikadactl inspect`.
///
/// # Errors
/// The call fails.
pub async fn run(root: &Root, args: &Inspect) -> anyhow::Result<ExitCode> {
    let client = &Client::new(root)?;
    let now = OffsetDateTime::now_utc();
    let overview = |kind: Kind| format!("{}/_overview", collection(kind, ""));
    let zone_proxies = async |kind: Kind, format: Format| {
        let table =
            |items: &[Overview], offline: &OfflineZones| zones::proxies(items, offline, now);
        let path = overview(kind);
        show_proxies(client, &path, "/_zone-proxy-health", format, table).await
    };

    let shown = match &args.what {
        Inspected::Dataplanes {
            mesh,
            tag,
            gateway,
            output,
        } => {
            crate::base::names::require_mesh(client, mesh).await?;
            let mut query: Vec<String> = Pairs::all(tag)
                .map(|(k, v)| format!("tag={}", encode(&format!("{k}:{v}"))))
                .collect();
            if *gateway {
                query.push("gateway=true".to_owned());
            }
            let mut path = format!("{}/_overview", collection(Kind::Dataplane, mesh));
            if !query.is_empty() {
                path.push('?');
                path.push_str(&query.join("&"));
            }
            let health = format!("/meshes/{}/_health", encode(mesh));
            show_proxies(client, &path, &health, *output, |items, offline| {
                dataplanes::table(items, offline, now)
            })
            .await
        }
        Inspected::Dataplane {
            name,
            mesh,
            part,
            eds,
            shadow,
            include,
        } => {
            let proxy = locate_existing(client, Kind::Dataplane, mesh, name).await?;
            match part {
                Aspect::Policies => {
                    let reply = client.read(&format!("{proxy}/policies")).await?;
                    dataplane::kinds(&reply).for_each(crate::base::effect::warn_if_inert);
                    if dataplane::limits_outbound(&reply) {
                        crate::base::effect::warn_of_outbound_limits();
                    }
                    output::write(dataplane::matched(&reply).as_bytes())
                }
                Aspect::ConfigDump => {
                    raw(
                        client,
                        &format!("{proxy}/xds?include_eds={}", eds.include_eds),
                    )
                    .await
                }
                Aspect::Stats => raw(client, &format!("{proxy}/stats")).await,
                Aspect::Clusters => raw(client, &format!("{proxy}/clusters")).await,
                Aspect::Loaded => {
                    let loaded = client.read(&format!("{proxy}/_loaded")).await?;
                    let ports = client.read(&format!("{proxy}/_ports")).await?;
                    output::write(loaded::outbounds(&ports, &loaded).as_bytes())
                }
                Aspect::Config => {
                    let include: String = include
                        .iter()
                        .map(|what| format!("&include={what}"))
                        .collect();
                    raw(client, &format!("{proxy}/_config?shadow={shadow}{include}")).await
                }
            }
        }
        Inspected::IdlePolicies { mesh, output } => {
            idle_policies::list(client, mesh, output.output).await
        }
        Inspected::Machines { mesh, output } => machines::run(client, mesh, output.output).await,
        Inspected::Meshes(o) => {
            show(
                client,
                &collection(Kind::MeshInsight, ""),
                o.output,
                insights::meshes,
            )
            .await
        }
        Inspected::Services { mesh, output } => {
            show(
                client,
                &collection(Kind::ServiceInsight, mesh),
                output.output,
                insights::services,
            )
            .await
        }
        Inspected::Zones {
            check: is_check,
            output,
        } => {
            let (total, items) = all_items(client, &overview(Kind::Zone)).await?;
            let all: Vec<Overview> = decode_items(&items)?;
            print_items(total, items, output.output, |items: &[Overview]| {
                zones::zones(items, now) + &links(items)
            })?;
            return Ok(if *is_check {
                check(&all)
            } else {
                ExitCode::SUCCESS
            });
        }
        Inspected::Zoneingresses(o) => zone_proxies(Kind::ZoneIngress, o.output).await,
        Inspected::Zoneegresses(o) => zone_proxies(Kind::ZoneEgress, o.output).await,
        Inspected::Zoneingress(proxy) => zone_proxy(client, Kind::ZoneIngress, proxy).await,
        Inspected::Zoneegress(proxy) => zone_proxy(client, Kind::ZoneEgress, proxy).await,
        Inspected::Propagation {
            last,
            revision,
            output,
        } => propagation::run(client, *last, *revision, *output).await,
        Inspected::Holders(holders) => holders::run(client, holders).await,
    };
    shown.map(|()| ExitCode::SUCCESS)
}

/// Prints a complete list.
async fn show<T: DeserializeOwned>(
    client: &Client,
    path: &str,
    format: Format,
    table: impl Fn(&[T]) -> String,
) -> anyhow::Result<()> {
    let (total, items) = all_items(client, path).await?;
    print_items(total, items, format, table)
}

/// Prints the overviews of proxies. `table` gets the zones that are offline, which the answer at
/// `health` names.
async fn show_proxies(
    client: &Client,
    path: &str,
    health: &str,
    format: Format,
    table: impl Fn(&[Overview], &OfflineZones) -> String,
) -> anyhow::Result<()> {
    let (total, items) = all_items(client, path).await?;
    let offline = OfflineZones::read(client, health).await;
    print_items(total, items, format, |items: &[Overview]| {
        table(items, &offline)
    })
}

/// Prints an answer as it is; JSON is indented.
async fn raw(client: &Client, path: &str) -> anyhow::Result<()> {
    let body = client.get(path).await?.ok()?.body;
    if serde_json::from_str::<serde::de::IgnoredAny>(&body).is_ok() {
        return output::line(&output::pretty_json(body.trim()));
    }
    output::write(body.as_bytes())
}

async fn zone_proxy(client: &Client, kind: Kind, proxy: &ZoneProxy) -> anyhow::Result<()> {
    let what = match proxy.part {
        ZonePart::ConfigDump => format!("xds?include_eds={}", proxy.eds.include_eds),
        ZonePart::Stats => "stats".to_owned(),
        ZonePart::Clusters => "clusters".to_owned(),
    };
    let path = locate_existing(client, kind, "", &proxy.name).await?;
    raw(client, &format!("{path}/{what}")).await
}

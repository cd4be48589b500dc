//! `inspect`: calls and their choice; what is printed is made by the modules below.

mod args;
mod connections;
mod dataplane;
mod dataplanes;
mod holders;
mod insights;
mod links;
mod propagation;
mod zones;

pub use args::Inspect;
pub use links::{is_connected, links};

use crate::{
    cli::{Format, Root},
    client::{Client, collection, encode},
    get::{all_items, locate, print_list},
    output,
};
use args::{Aspect, Inspected, ZonePart, ZoneProxy};
use ikada_cli::Pairs;
use ikada_model::Kind;
use serde_json::Value;
use time::OffsetDateTime;

/// `ikadactl inspect`.
///
/// # Errors
/// The call fails.
pub async fn run(root: &Root, args: &Inspect) -> anyhow::Result<()> {
    let client = &Client::new(root)?;
    let now = OffsetDateTime::now_utc();
    let overview = |kind: Kind| format!("{}/_overview", collection(kind, ""));
    match &args.what {
        Inspected::Dataplanes { mesh, tag, gateway, output } => {
            let mut query: Vec<String> = Pairs::all(tag).map(|(k, v)| format!("tag={}", encode(&format!("{k}:{v}")))).collect();
            if *gateway {
                query.push("gateway=true".to_owned());
            }
            let mut path = format!("{}/_overview", collection(Kind::Dataplane, mesh));
            if !query.is_empty() {
                path.push('?');
                path.push_str(&query.join("&"));
            }
            show(client, &path, *output, |items| dataplanes::table(items, now)).await
        }
        Inspected::Dataplane { name, mesh, part, eds, shadow, include } => {
            let proxy = locate(client, Kind::Dataplane, mesh, name).await?;
            match part {
                Aspect::Policies => {
                    let reply = client.get(&format!("{proxy}/policies")).await?.ok()?.json()?;
                    dataplane::kinds(&reply).for_each(crate::effect::warn_if_inert);
                    if dataplane::limits_outbound(&reply) {
                        crate::effect::warn_of_outbound_limits();
                    }
                    output::write(dataplane::matched(&reply).as_bytes())
                }
                Aspect::ConfigDump => raw(client, &format!("{proxy}/xds?include_eds={}", eds.include_eds)).await,
                Aspect::Stats => raw(client, &format!("{proxy}/stats")).await,
                Aspect::Clusters => raw(client, &format!("{proxy}/clusters")).await,
                Aspect::Config => {
                    let include: String = include.iter().map(|what| format!("&include={what}")).collect();
                    raw(client, &format!("{proxy}/_config?shadow={shadow}{include}")).await
                }
            }
        }
        Inspected::IdlePolicies { mesh, output } => crate::effect::list(client, mesh, output.output).await,
        Inspected::Meshes(o) => show(client, &collection(Kind::MeshInsight, ""), o.output, insights::meshes).await,
        Inspected::Services { mesh, output } => show(client, &collection(Kind::ServiceInsight, mesh), output.output, insights::services).await,
        Inspected::Zones(o) => show(client, &overview(Kind::Zone), o.output, |items| zones::zones(items, now) + &links(items)).await,
        Inspected::Zoneingresses(o) => {
            show(client, &overview(Kind::ZoneIngress), o.output, |items| zones::proxies(items, "zoneIngressInsight", now)).await
        }
        Inspected::Zoneegresses(o) => {
            show(client, &overview(Kind::ZoneEgress), o.output, |items| zones::proxies(items, "zoneEgressInsight", now)).await
        }
        Inspected::Zoneingress(proxy) => zone_proxy(client, Kind::ZoneIngress, proxy).await,
        Inspected::Zoneegress(proxy) => zone_proxy(client, Kind::ZoneEgress, proxy).await,
        Inspected::Propagation { last, revision, output } => propagation::run(client, *last, *revision, *output).await,
        Inspected::Holders(holders) => holders::run(client, holders).await,
    }
}

/// Prints a complete list.
async fn show(client: &Client, path: &str, format: Format, table: impl Fn(&[Value]) -> String) -> anyhow::Result<()> {
    let (total, items) = all_items(client, path).await?;
    print_list(total, items, None, format, table)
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
    raw(client, &format!("{}/{what}", locate(client, kind, "", &proxy.name).await?)).await
}

//! `get`.

mod args;
mod columns;
mod details;
mod jsonpath;
mod summary;
mod watch;

pub use args::Get;

use crate::base::{
    args::{Format, Root},
    client::{Client, collection},
    fields::meta,
    lenient,
    names::{fetch, in_mesh, require_mesh, subject},
    output,
    pages::{Page, all_items, page, print_list},
    selector::Selector,
    typed::decode_items,
};
use args::GetFormat;
use columns::resources_table;
use ikada_api_types::overview::Overview;
use ikada_model::Kind;
use serde_json::{Value, value::RawValue};
use std::collections::BTreeMap;
use summary::{Summary, ZoneConnection};
use time::OffsetDateTime;

/// The state of each zone that has ever connected. A table can do without it.
async fn zone_connections(client: &Client) -> BTreeMap<String, ZoneConnection> {
    let all = all_items(client, "/zones/_overview")
        .await
        .and_then(|(_, items)| decode_items::<Overview>(&items))
        .unwrap_or_default();
    let connection = |zone: &Overview| {
        let status = if zone.is_disabled() {
            "Disabled"
        } else if zone.insight.is_online() {
            "Online"
        } else {
            "Offline"
        };
        let subscription = zone.insight.subscriptions.last()?;
        let version = subscription.version.kuma_cp.version.clone();
        Some((zone.name.clone(), ZoneConnection { status, version }))
    };
    all.iter().filter_map(connection).collect()
}

/// Parses one item at a time, and keeps only what `read` takes from it.
fn read_each<T>(items: &[Box<RawValue>], read: impl Fn(&Value) -> T) -> anyhow::Result<Vec<T>> {
    let each = items
        .iter()
        .map(|item| Ok(read(&serde_json::from_str(item.get())?)));
    each.collect()
}

async fn list(client: &Client, kind: Kind, args: &Get) -> anyhow::Result<Page> {
    let path = if args.all_meshes {
        format!("/{}", kind.descriptor().path)
    } else {
        collection(kind, &args.mesh)
    };
    let path = path
        + &args
            .selector
            .as_ref()
            .map(Selector::query)
            .unwrap_or_default();
    let list = if args.size.is_some() || args.offset.is_some() {
        page(client, &path, args.size, args.offset.as_deref()).await
    } else {
        all_items(client, &path).await.map(|(total, items)| Page {
            total,
            items,
            next: None,
        })
    };
    let mut list = if kind.is_mesh_scoped() && !args.all_meshes {
        in_mesh(client, &args.mesh, list).await?
    } else {
        list?
    };
    if let Some(selector) = &args.selector {
        let parsed =
            |item: &RawValue| serde_json::from_str::<Value>(item.get()).unwrap_or_default();
        list.items.retain(|item| selector.matches(&parsed(item)));
        list.total = list.items.len() as u64;
        if list.items.is_empty() && kind == Kind::Dataplane {
            output::note(format_args!(
                "No Dataplane has these labels, which --show-labels prints. `inspect dataplanes \
                 --tag` selects by tags.\n"
            ));
        }
    }
    Ok(list)
}

/// `ikadactl get`.
///
/// # Errors
/// The type, the mesh or the resource does not exist, or a call fails.
pub async fn run(root: &Root, args: &Get) -> anyhow::Result<()> {
    let (kind, name) = subject(&args.kind, args.name.as_deref())?;
    let is_list =
        args.all_meshes || args.selector.is_some() || args.size.is_some() || args.offset.is_some();
    anyhow::ensure!(
        name.is_none() || !is_list,
        "-A, -l, --size and --offset are for lists, so leave out the name"
    );
    let client = Client::new(root)?;
    if args.watch {
        let stored = match name {
            Some(name) if name.contains('/') => {
                let (_, answer) = fetch(&client, kind, &args.mesh, name).await?;
                Some(meta(&answer.json()?).name)
            }
            name => name.map(str::to_owned),
        };
        // A watch may wait for a mesh that is about to be created.
        if kind.is_mesh_scoped()
            && !args.all_meshes
            && let Err(e) = require_mesh(&client, &args.mesh).await
        {
            output::warn(&e.to_string());
        }
        return watch::run(&client, kind, stored.as_deref(), args).await;
    }
    let zones = if kind == Kind::Zone && args.output.is_table() {
        zone_connections(&client).await
    } else {
        BTreeMap::new()
    };
    let columns = |mut items: Vec<Summary>| {
        for item in &mut items {
            item.connection = zones.get(&item.name).cloned().unwrap_or_default();
        }
        let table = resources_table(kind, &items, args.layout(), OffsetDateTime::now_utc());
        table
            .lines()
            .skip(usize::from(args.no_headers))
            .flat_map(|line| [line, "\n"])
            .collect::<String>()
    };
    let Some(name) = name else {
        let list = list(&client, kind, args).await?;
        let format = match &args.output {
            GetFormat::Table | GetFormat::Wide => Format::Table,
            GetFormat::Yaml => Format::Yaml,
            GetFormat::Json => Format::Json,
            GetFormat::Name => {
                let names = read_each(&list.items, |item| meta(item).name + "\n")?;
                return output::write(names.concat().as_bytes());
            }
            GetFormat::JsonPath(template) => {
                let list: Value = serde_json::to_value(&list)?;
                return output::write(template.render(&list).as_bytes());
            }
        };
        return print_list(&list, format, |items| {
            Ok(columns(read_each(items, lenient::read)?))
        });
    };
    let (_, answer) = fetch(&client, kind, &args.mesh, name).await?;
    let value = answer.json()?;
    match &args.output {
        GetFormat::Name => output::line(&meta(&value).name),
        GetFormat::JsonPath(template) => output::write(template.render(&value).as_bytes()),
        GetFormat::Json => output::line(&output::pretty_json(answer.body.trim())),
        GetFormat::Yaml => output::write(output::resource_yaml(&value)?.as_bytes()),
        GetFormat::Table | GetFormat::Wide => {
            output::write(columns(vec![lenient::read(&value)]).as_bytes())
        }
    }
}

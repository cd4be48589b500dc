//! `get`.

mod args;
mod columns;
mod jsonpath;
mod watch;

pub use args::Get;

use crate::base::{
    args::{Format, Root},
    client::{Client, collection, kind},
    names::{hint, locate},
    output,
    pages::{Page, all_items, page, print_list},
};
use anyhow::bail;
use args::GetFormat;
use columns::{resources_table, text};
use ikada_model::Scope;
use serde_json::Value;
use time::OffsetDateTime;

/// `ikadactl get`.
///
/// # Errors
/// Unknown type, absent resource, failed call.
pub async fn run(root: &Root, args: &Get) -> anyhow::Result<()> {
    let kind = kind(&args.kind)?;
    let client = Client::new(root)?;
    if args.watch {
        let stored = match &args.name {
            Some(name) if name.contains('/') => {
                let resource = client.get(&locate(&client, kind, &args.mesh, name).await?).await?.ok()?.json()?;
                Some(text(&resource, "/name").to_owned())
            }
            name => name.clone(),
        };
        return watch::run(&client, kind, stored.as_deref(), args).await;
    }
    let columns = |items: &[Value]| resources_table(kind, items, OffsetDateTime::now_utc());
    let Some(name) = &args.name else {
        let path = collection(kind, &args.mesh);
        let (total, items, next) = if args.size.is_some() || args.offset.is_some() {
            let page = page(&client, &path, args.size, args.offset.as_deref()).await?;
            (page.total, page.items, page.next)
        } else {
            let (mut total, mut items) = all_items(&client, &path).await?;
            if let Some(selector) = &args.selector {
                items.retain(|item| serde_json::from_str::<Value>(item.get()).is_ok_and(|resource| selector.matches(&resource)));
                total = items.len() as u64;
            }
            (total, items, None)
        };
        let format = match &args.output {
            GetFormat::Table => Format::Table,
            GetFormat::Yaml => Format::Yaml,
            GetFormat::Json => Format::Json,
            GetFormat::Name | GetFormat::JsonPath(_) => {
                let list: Value = serde_json::from_str(&serde_json::to_string(&Page { total, items, next })?)?;
                let names = || list["items"].as_array().into_iter().flatten().map(|item| format!("{}\n", text(item, "/name"))).collect::<String>();
                let out = if let GetFormat::JsonPath(template) = &args.output { template.render(&list) } else { names() };
                return output::write(out.as_bytes());
            }
        };
        return print_list(total, items, next, format, columns);
    };
    let answer = client.get(&locate(&client, kind, &args.mesh, name).await?).await?;
    if answer.is_absent() {
        let hint = hint(&client, kind, &args.mesh, name).await;
        match kind.descriptor().scope {
            Scope::Mesh => bail!("No resources found in {} mesh{hint}", args.mesh),
            Scope::Global => bail!("No resources found{hint}"),
        }
    }
    let answer = answer.ok()?;
    let value = answer.json()?;
    match &args.output {
        GetFormat::Name => output::line(text(&value, "/name")),
        GetFormat::JsonPath(template) => output::write(template.render(&value).as_bytes()),
        GetFormat::Json => output::line(&output::pretty_json(answer.body.trim())),
        GetFormat::Yaml => output::write(output::resource_yaml(&value)?.as_bytes()),
        GetFormat::Table => output::write(columns(&[value]).as_bytes()),
    }
}

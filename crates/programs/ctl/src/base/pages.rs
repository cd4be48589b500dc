//! Fetches and prints the lists that the API returns in pages.

use crate::base::{
    args::Format,
    client::{Client, encode},
    output,
};
use anyhow::{Context, anyhow};
use serde::{Deserialize, Serialize};
use serde_json::{Value, value::RawValue};

/// Size of the pages that a complete list is fetched in.
const PAGE: u32 = 1000;

/// A page, or all pages together. Items stay as they were sent.
#[derive(Serialize, Deserialize)]
pub struct Page {
    #[serde(default)]
    pub total: u64,
    #[serde(default)]
    pub items: Vec<Box<RawValue>>,
    #[serde(default)]
    pub next: Option<String>,
}

/// `offset` of a `next` link.
fn next_offset(next: &str) -> Option<&str> {
    next.split_once('?')?
        .1
        .split('&')
        .find_map(|p| p.strip_prefix("offset="))
}

/// Fetches one page of a list.
pub async fn page(
    client: &Client,
    path: &str,
    size: Option<u32>,
    offset: Option<&str>,
) -> anyhow::Result<Page> {
    let mut query = Vec::new();
    query.extend(size.map(|s| format!("size={s}")));
    query.extend(offset.map(|o| format!("offset={}", encode(o))));
    let separator = if path.contains('?') { '&' } else { '?' };
    let path = if query.is_empty() {
        path.to_owned()
    } else {
        format!("{path}{separator}{}", query.join("&"))
    };
    let answer = client.get(&path).await?.ok()?;
    serde_json::from_str(&answer.body)
        .context("the control plane's answer is not a list: is this the address of its API?")
}

/// Every page of a list.
pub async fn all_items(client: &Client, path: &str) -> anyhow::Result<(u64, Vec<Box<RawValue>>)> {
    let mut all = page(client, path, Some(PAGE), None).await?;
    while let Some(next) = all.next.take() {
        let offset = next_offset(&next).ok_or_else(|| {
            anyhow!("the control plane sent a next link without an offset: {next}")
        })?;
        let more = page(client, path, Some(PAGE), Some(offset)).await?;
        if more.items.is_empty() {
            break;
        }
        all.items.extend(more.items);
        all.total = more.total;
        all.next = more.next;
    }
    Ok((all.total, all.items))
}

/// Prints a list. `columns` makes the table.
pub fn print_list(
    total: u64,
    items: Vec<Box<RawValue>>,
    next: Option<String>,
    format: Format,
    columns: impl Fn(&[Value]) -> String,
) -> anyhow::Result<()> {
    let page = Page { total, items, next };
    if format == Format::Json {
        return output::line(&output::pretty_json(&serde_json::to_string(&page)?));
    }
    let values = page
        .items
        .iter()
        .map(|i| serde_json::from_str(i.get()))
        .collect::<Result<Vec<Value>, _>>()?;
    if format == Format::Yaml {
        let list = serde_json::json!({"items": values, "next": page.next, "total": page.total});
        return output::write(output::yaml(&list)?.as_bytes());
    }
    let mut text = columns(&values);
    if let Some(offset) = page.next.as_deref().and_then(next_offset) {
        text.push_str(&format!(
            "\nRerun command with --offset={offset} argument to retrieve more resources\n"
        ));
    }
    output::write(text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offsets_of_next_links() {
        assert_eq!(
            next_offset("http://h:1/meshes?name=x&offset=100&size=1"),
            Some("100")
        );
        assert_eq!(next_offset("/meshes?size=1"), None);
    }
}

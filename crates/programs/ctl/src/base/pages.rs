//! Fetches and prints the lists that the API returns in pages.

use crate::base::{
    args::Format,
    client::{Client, encode},
    output,
    progress::Step,
};
use anyhow::{Context, anyhow};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json, value::RawValue};

/// Size of the pages that a complete list is fetched in.
pub const PAGE: u32 = 1000;

/// The number of items that are parsed at one time, to be printed as YAML.
const YAML_CHUNK: usize = 50;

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

/// The path of one page of a list.
pub fn page_path(path: &str, size: Option<u32>, offset: Option<&str>) -> String {
    let mut query = Vec::new();
    query.extend(size.map(|s| format!("size={s}")));
    query.extend(offset.map(|o| format!("offset={}", encode(o))));
    let separator = if path.contains('?') { '&' } else { '?' };
    if query.is_empty() {
        path.to_owned()
    } else {
        format!("{path}{separator}{}", query.join("&"))
    }
}

/// Fetches one page of a list.
pub async fn page(
    client: &Client,
    path: &str,
    size: Option<u32>,
    offset: Option<&str>,
) -> anyhow::Result<Page> {
    let answer = client.get(&page_path(path, size, offset)).await?.ok()?;
    serde_json::from_str(&answer.body)
        .context("the control plane's answer is not a list: is this the address of its API?")
}

/// Every page of a list.
pub async fn all_items(client: &Client, path: &str) -> anyhow::Result<(u64, Vec<Box<RawValue>>)> {
    let step = Step::listing(path);
    let mut all = page(client, path, Some(PAGE), None).await?;
    while let Some(next) = all.next.take() {
        step.set(all.items.len(), all.total as usize);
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

/// Prints the items in chunks, because the trees of a long list take ten times its text.
fn print_yaml(page: &Page) -> anyhow::Result<()> {
    let mut rest = json!({"next": page.next, "total": page.total});
    if page.items.is_empty() {
        rest["items"] = json!([]);
    }

    let step = Step::counted("Writing YAML", page.items.len());
    for (number, chunk) in page.items.chunks(YAML_CHUNK).enumerate() {
        let items = chunk
            .iter()
            .map(|item| serde_json::from_str::<Value>(item.get()));
        let items = items.collect::<Result<Value, _>>()?;
        let text = output::yaml(&Value::from_iter([("items", items)]))?;
        let heading = if number == 0 { "" } else { "items:\n" };
        output::write(text.strip_prefix(heading).unwrap_or(&text).as_bytes())?;
        step.advance(chunk.len());
    }
    output::write(output::yaml(&rest)?.as_bytes())
}

/// Prints a list. `table` makes the form for people.
pub fn print_list(
    page: &Page,
    format: Format,
    table: impl FnOnce(&[Box<RawValue>]) -> anyhow::Result<String>,
) -> anyhow::Result<()> {
    let mut text = match format {
        Format::Json => return output::line(&output::pretty_json(&serde_json::to_string(page)?)),
        Format::Yaml => return print_yaml(page),
        Format::Table => table(&page.items)?,
    };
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

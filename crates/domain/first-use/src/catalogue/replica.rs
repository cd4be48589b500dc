//! The pages as a sidecar holds them. They stay compressed until a row is needed.

use super::{PageError, Table, Update, page::Content};
use bytes::Bytes;
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};

/// A page is compressed again when it has gathered more changes than this.
const MAX_CHANGES: usize = 32;

struct Held {
    version: u64,
    /// It has the whole page.
    update: Update,
}

/// A sidecar's copy of the pages.
#[derive(Default)]
pub struct Replica {
    pages: BTreeMap<String, Held>,
}

impl Replica {
    /// Takes the body of a page's resource, and returns the services whose rows have changed. After
    /// an error the page is as it was.
    pub fn apply(
        &mut self,
        name: &str,
        version: u64,
        body: &[u8],
    ) -> Result<BTreeSet<String>, PageError> {
        let mut update = Update::decode(body)?;
        let changed = if update.whole.is_some() {
            differing(&self.content(name)?, &update.content()?)
        } else {
            let from = update.changes.first().map(|change| change.from);
            let held = self.pages.get(name);
            let held = held.filter(|held| Some(held.version) == from);
            let held = held.ok_or(PageError::OtherVersion)?;
            let rows = update.rows()?;
            update.whole.clone_from(&held.update.whole);
            update.changes.splice(..0, held.update.changes.clone());
            rows.into_iter().map(|row| row.service).collect()
        };
        if update.changes.len() > MAX_CHANGES {
            update = Update::of(update.content()?)?;
        }
        self.pages.insert(name.to_owned(), Held { version, update });
        Ok(changed)
    }

    /// Drops a page, and returns the services that had rows in it.
    pub fn remove(&mut self, name: &str) -> BTreeSet<String> {
        let content = self.content(name).unwrap_or_default();
        self.pages.remove(name);
        content.into_keys().map(|(service, _)| service).collect()
    }

    /// The name and version of each page.
    pub fn versions(&self) -> impl Iterator<Item = (&str, u64)> {
        let pages = self.pages.iter();
        pages.map(|(name, held)| (name.as_str(), held.version))
    }

    /// The body from which [`Replica::apply`] restores a page.
    pub fn save(&self, name: &str) -> Option<Vec<u8>> {
        Some(self.pages.get(name)?.update.encode_to_vec())
    }

    /// The tables of which it has pages.
    pub fn tables(&self) -> BTreeSet<Table> {
        let names = self.pages.keys();
        names.filter_map(|name| Table::of_page(name)).collect()
    }

    /// The values of a page's rows, by service and id. They share one allocation.
    pub fn content(&self, name: &str) -> Result<BTreeMap<(String, String), Bytes>, PageError> {
        let held = self.pages.get(name);
        held.map_or(Ok(Content::new()), |held| held.update.content())
    }

    /// The rows of a service in a table, by their ids.
    pub fn rows<M: Message + Default>(
        &self,
        table: Table,
        service: &str,
    ) -> Result<BTreeMap<String, M>, PageError> {
        self.content(&table.page_of(service))?
            .into_iter()
            .filter(|((of, _), _)| of == service)
            .map(|((_, id), value)| Ok((id, M::decode(&*value)?)))
            .collect()
    }
}

fn differing(before: &Content, after: &Content) -> BTreeSet<String> {
    let keys = before.keys().chain(after.keys());
    keys.filter(|key| before.get(key) != after.get(key))
        .map(|(service, _)| service.clone())
        .collect()
}

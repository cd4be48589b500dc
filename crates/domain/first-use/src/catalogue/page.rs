//! A page of rows, and the updates that bring it to a sidecar.

use super::log::{ChangeLog, LogEntry, Position, update_of};
use bytes::Bytes;
use prost::Message;
use sha2::{Digest, Sha256};
use std::{collections::BTreeMap, io::Read, sync::Arc};

/// The most bytes of a page before compression.
const MAX_BYTES: u64 = 256 << 20;
const COMPRESSION_LEVEL: i32 = 6;
/// Changes are appended to a page, until they add more than one part in this many to its size.
/// Only then is it compressed again, which takes far longer.
const APPENDED_SHARE: usize = 6;
/// It is also compressed again after this many changes, which may all be of one row.
const MAX_APPENDED: usize = 32;

/// One entry of a table.
#[derive(Clone, PartialEq, Message)]
pub struct Row {
    #[prost(string, tag = "1")]
    pub service: String,
    /// Tells the rows of one service apart.
    #[prost(string, tag = "2")]
    pub id: String,
    /// In a change, a row without a value is removed.
    #[prost(bytes = "bytes", optional, tag = "3")]
    pub value: Option<Bytes>,
}

#[derive(Clone, PartialEq, Message)]
struct Rows {
    #[prost(message, repeated, tag = "1")]
    rows: Vec<Row>,
}

/// The body of a page's xDS resource. Encoded updates can be concatenated.
#[derive(Clone, PartialEq, Message)]
pub struct Update {
    /// The compressed rows of the whole page. Without it, the changes apply to the receiver's page.
    #[prost(bytes = "vec", optional, tag = "1")]
    pub(super) whole: Option<Vec<u8>>,
    #[prost(message, repeated, tag = "2")]
    pub(super) changes: Vec<Change>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Change {
    /// The version of the page that it applies to.
    #[prost(fixed64, tag = "1")]
    pub(super) from: u64,
    /// The compressed rows that have changed.
    #[prost(bytes = "vec", tag = "2")]
    pub(super) rows: Vec<u8>,
}

/// Why a page cannot be written or read.
#[derive(Debug, thiserror::Error)]
pub enum PageError {
    #[error("a page of the catalogue cannot be decoded: {0}")]
    Encoding(#[from] prost::DecodeError),
    #[error("a page of the catalogue cannot be compressed or decompressed: {0}")]
    Compression(#[from] std::io::Error),
    #[error("a page of the catalogue has more than {MAX_BYTES} bytes")]
    TooLarge,
    #[error("a change of the catalogue is for another version of its page")]
    OtherVersion,
}

/// The values of rows, by their service and id.
pub(super) type Content = BTreeMap<(String, String), Bytes>;

fn compress(rows: Vec<Row>) -> Result<Vec<u8>, PageError> {
    let encoded = Rows { rows }.encode_to_vec();
    if encoded.len() as u64 > MAX_BYTES {
        return Err(PageError::TooLarge);
    }
    let mut compressed = zstd::bulk::compress(&encoded, COMPRESSION_LEVEL)?;
    compressed.shrink_to_fit();
    Ok(compressed)
}

impl Update {
    pub(super) fn of(content: Content) -> Result<Update, PageError> {
        let rows = content.into_iter().map(|((service, id), value)| Row {
            service,
            id,
            value: Some(value),
        });
        Ok(Update {
            whole: Some(compress(rows.collect())?),
            changes: Vec::new(),
        })
    }

    /// Its rows, of which later ones replace earlier ones.
    pub fn rows(&self) -> Result<Vec<Row>, PageError> {
        let mut encoded = Vec::new();
        let changes = self.changes.iter().map(|change| &change.rows);
        for compressed in self.whole.iter().chain(changes) {
            zstd::stream::read::Decoder::with_buffer(compressed.as_slice())?
                .take(MAX_BYTES + 1 - encoded.len() as u64)
                .read_to_end(&mut encoded)?;
            if encoded.len() as u64 > MAX_BYTES {
                return Err(PageError::TooLarge);
            }
        }
        Ok(Rows::decode(Bytes::from(encoded))?.rows)
    }

    pub(super) fn content(&self) -> Result<Content, PageError> {
        let mut content = Content::new();
        for row in self.rows()? {
            match row.value {
                Some(value) => content.insert((row.service, row.id), value),
                None => content.remove(&(row.service, row.id)),
            };
        }
        Ok(content)
    }
}

/// The first half of the SHA-256 of these parts.
fn hash<P: AsRef<[u8]>>(parts: impl IntoIterator<Item = P>) -> u128 {
    let mut hasher = Sha256::new();
    parts.into_iter().for_each(|part| hasher.update(part));
    let first_bytes = hasher.finalize().into_iter().take(16);
    first_bytes.fold(0, |hash, byte| hash << 8 | u128::from(byte))
}

/// One version of a page, as a node holds it.
#[derive(Clone, Debug)]
pub struct Page {
    name: Arc<str>,
    version: u64,
    /// The hash of each row's service and id, with that of its value.
    hashes: BTreeMap<u128, u128>,
    /// The encoded [`Update`] with all rows.
    whole: Bytes,
    /// The length of `whole` without the appended changes.
    compact_length: usize,
    /// The appended changes. They are compressed together, because a row alone takes several times
    /// as many bytes as among its like.
    appended: Option<Arc<LogEntry>>,
    /// Has an entry for each change.
    single_changes: ChangeLog,
    /// Has an entry for each run of appended changes, which is smaller for a sidecar far behind.
    merged_changes: ChangeLog,
    size: usize,
}

impl Page {
    /// A page without rows, which is never sent.
    pub fn empty(name: &str) -> Page {
        Page {
            name: name.into(),
            version: 0,
            hashes: BTreeMap::new(),
            compact_length: 0,
            whole: Bytes::new(),
            appended: None,
            single_changes: ChangeLog::default(),
            merged_changes: ChangeLog::default(),
            size: 0,
        }
    }

    pub fn name(&self) -> &Arc<str> {
        &self.name
    }

    /// The hash of its rows, which is the same on every node.
    pub fn version(&self) -> u64 {
        self.version
    }

    pub fn is_empty(&self) -> bool {
        self.hashes.is_empty()
    }

    /// The bytes that it holds.
    pub fn size(&self) -> usize {
        self.size
    }

    /// The encoded [`Update`] for a sidecar that lacks the page.
    pub fn whole(&self) -> &Bytes {
        &self.whole
    }

    /// The encoded [`Update`] for a sidecar that has this version, unless that is too old. It may
    /// repeat rows that the sidecar has.
    pub fn since(&self, version: u64) -> Option<Bytes> {
        let (log, position) = self.shortest_log(version)?;
        log.encode_from(position)
    }

    fn shortest_log(&self, version: u64) -> Option<(&ChangeLog, Position)> {
        [&self.single_changes, &self.merged_changes]
            .into_iter()
            .filter_map(|log| Some((log, log.position(version)?)))
            .min_by_key(|(log, position)| log.length_from(*position))
    }

    /// Writes and removes rows, and returns the services of those that have made a difference.
    /// After an error the page must not be used.
    pub fn change(&mut self, mut rows: Vec<Row>) -> Result<Vec<String>, PageError> {
        let is_new = self.whole.is_empty();
        rows.retain(|row| self.note(row));
        let services: Vec<String> = rows.iter().map(|row| row.service.clone()).collect();
        if rows.is_empty() {
            return Ok(services);
        }

        let single = Arc::new(LogEntry {
            versions: vec![self.version],
            rows: compress(rows)?,
        });
        let merged = match self.appended.take() {
            Some(earlier) => {
                self.merged_changes.drop_newest();
                Arc::new(merge(&earlier, &single)?)
            }
            None => single.clone(),
        };
        self.append(&merged)?;

        if !is_new {
            self.single_changes.push(&single, self.whole.len());
            self.merged_changes.push(&merged, self.whole.len());
        }
        let logs = self.single_changes.size() + self.merged_changes.size();
        self.size = self.whole.len() + logs + 64 * self.hashes.len();

        let hashes = self.hashes.iter().flat_map(|(key, value)| [key, value]);
        self.version = hash(hashes.map(|hash| hash.to_le_bytes())) as u64 | 1;
        Ok(services)
    }

    /// Records the hash of a row, and returns whether the row makes a difference.
    fn note(&mut self, row: &Row) -> bool {
        let key = hash([row.service.as_str(), "\0", &row.id]);
        let value = row.value.as_ref().map(|value| hash([value]));
        let before = match value {
            Some(value) => self.hashes.insert(key, value),
            None => self.hashes.remove(&key),
        };
        before != value
    }

    /// Replaces the appended changes, and compresses the page again if they have become too many.
    fn append(&mut self, entry: &Arc<LogEntry>) -> Result<(), PageError> {
        let update = update_of(&[entry]).encode_to_vec();
        self.whole = [&self.whole[..self.compact_length], &update]
            .concat()
            .into();

        let is_small = update.len() <= self.compact_length / APPENDED_SHARE;
        if is_small && entry.versions.len() < MAX_APPENDED {
            self.appended = Some(entry.clone());
            return Ok(());
        }

        let content = Update::decode(self.whole.clone())?.content()?;
        self.whole = Update::of(content)?.encode_to_vec().into();
        self.compact_length = self.whole.len();
        Ok(())
    }
}

/// One entry with the effect of two consecutive ones. It keeps the removals.
fn merge(earlier: &LogEntry, later: &LogEntry) -> Result<LogEntry, PageError> {
    let mut latest = BTreeMap::new();
    for row in update_of(&[earlier, later]).rows()? {
        latest.insert((row.service.clone(), row.id.clone()), row);
    }

    Ok(LogEntry {
        versions: [&earlier.versions[..], &later.versions].concat(),
        rows: compress(latest.into_values().collect())?,
    })
}

//! The encoded message of a resource, which may be kept compressed.

use bytes::Bytes;

/// Compressing less than this saves too little.
const MIN_COMPRESSED: usize = 1024;
const COMPRESSION_LEVEL: i32 = 1;

/// How a snapshot keeps the resources that nothing else holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BodyStorage {
    #[default]
    Plain,
    /// This suits a proxy that is rarely generated, whose resources are sent once and then only
    /// kept.
    Compressed,
}

#[derive(Debug)]
pub(crate) struct StoredBody {
    stored: Bytes,
    /// The length of the message. `stored` is compressed if it is shorter.
    length: usize,
}

impl StoredBody {
    pub(crate) fn new(message: &Bytes, storage: BodyStorage) -> StoredBody {
        let length = message.len();

        // A compressed copy of what a cache holds would only add memory.
        let is_worthwhile =
            storage == BodyStorage::Compressed && length >= MIN_COMPRESSED && message.is_unique();
        if is_worthwhile
            && let Ok(compressed) = zstd::bulk::compress(message, COMPRESSION_LEVEL)
            && compressed.len() < length
        {
            return StoredBody {
                stored: Bytes::copy_from_slice(&compressed),
                length,
            };
        }

        StoredBody {
            stored: message.clone(),
            length,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.length
    }

    pub(crate) fn is_compressed(&self) -> bool {
        self.stored.len() < self.length
    }

    pub(crate) fn stored(&self) -> &[u8] {
        &self.stored
    }

    pub(crate) fn message(&self) -> Bytes {
        if !self.is_compressed() {
            return self.stored.clone();
        }

        zstd::bulk::decompress(&self.stored, self.length)
            .expect("this process has compressed these bytes")
            .into()
    }

    pub(crate) fn is(&self, message: &[u8]) -> bool {
        if self.is_compressed() {
            return self.length == message.len() && self.message() == message;
        }

        std::ptr::eq(self.stored(), message) || self.stored == message
    }
}

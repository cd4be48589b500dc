//! Decompresses a complete message and charges the budget for its decoded size.

use super::Intake;
use crate::{cost, load::Charge};
use bytes::Bytes;
use std::{io::Read, time::Duration};
use tonic::Status;

/// A message up to this size is buffered and decompressed without a reservation, in bytes. Envoy's
/// first request has 62 KB, more when it resumes.
pub(super) const SMALL_MESSAGE: usize = 256 << 10;
/// A message up to this size decodes to a few MiB at most, so it is not scanned.
pub(super) const TINY_MESSAGE: usize = 4 << 10;
/// A small message that decodes to at most this many bytes is not charged.
const UNCOUNTED: usize = 2 << 20;
/// A message is rejected when its fields take more than this multiple of the size limit. Real
/// messages stay below 35.
const MAX_EXPANSION: usize = 48;
/// The least that the fields of a message may take, whatever the size limit is, in bytes.
const LEAST_DECODED_LIMIT: usize = 32 << 20;
/// How long a message waits for the budget. A stream that is closed costs its client far more than
/// a REST request that is repeated.
pub(super) const WAIT: Duration = Duration::from_secs(30);

/// The bytes of a message, and a reservation that is released when the last slice of them is
/// dropped.
struct Reserved<T> {
    bytes: Bytes,
    _reservation: T,
}

impl<T> AsRef<[u8]> for Reserved<T> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

pub(super) fn holding<T: Send + 'static>(bytes: Bytes, reservation: T) -> Bytes {
    Bytes::from_owner(Reserved {
        bytes,
        _reservation: reservation,
    })
}

/// Decompresses exactly `size` bytes.
fn inflate(packed: &[u8], size: usize) -> Result<Bytes, Status> {
    let mut plain = Vec::with_capacity(size + 1);
    match flate2::bufread::GzDecoder::new(packed)
        .take(size as u64 + 1)
        .read_to_end(&mut plain)
    {
        Ok(read) if read == size => Ok(plain.into()),
        Ok(_) => Err(Status::invalid_argument(
            "the message does not have the size that its gzip trailer states",
        )),
        Err(e) => Err(Status::invalid_argument(format!(
            "the message cannot be decompressed: {e}"
        ))),
    }
}

impl Intake {
    pub(super) fn check_size(&self, size: usize) -> Result<usize, Status> {
        if size > self.max_message {
            return Err(Status::resource_exhausted(format!(
                "the message has {size} bytes, the limit is {}",
                self.max_message
            )));
        }
        Ok(size)
    }

    fn cost(&self, message: &[u8]) -> Result<usize, Status> {
        let limit = self
            .max_message
            .saturating_mul(MAX_EXPANSION)
            .max(LEAST_DECODED_LIMIT);
        let too_dense = || {
            Status::resource_exhausted(format!(
                "the message has so many fields that it would decode to more than {limit} bytes"
            ))
        };
        let bytes =
            cost::of_protobuf(message, self.fields, self.max_depth, limit).ok_or_else(too_dense)?;

        if self.is_within_budget && bytes > UNCOUNTED {
            let fits = self.load.check_budget(bytes);
            fits.map_err(|error| Status::resource_exhausted(error.to_string()))?;
        }
        Ok(bytes)
    }

    /// Returns the message as it is decoded. It holds its share of the budget until it is dropped.
    pub(super) async fn admit(
        self,
        mut message: Bytes,
        is_compressed: bool,
    ) -> Result<Bytes, Status> {
        if is_compressed {
            // The trailer of gzip states the decompressed size, so the room is reserved before
            // anything is decompressed.
            let size = message
                .last_chunk()
                .map_or(0, |size| u32::from_le_bytes(*size));
            let size = self.check_size(usize::try_from(size).unwrap_or(usize::MAX))?;
            if size.max(message.len()) > SMALL_MESSAGE {
                return self.admit_large_gzip(message, size).await;
            }
            message = inflate(&message, size)?;
        }
        let cost = self.cost(&message)?;
        if message.len() <= SMALL_MESSAGE && cost <= UNCOUNTED {
            return Ok(message);
        }
        Ok(holding(message, self.load.charge(cost, WAIT).await?))
    }

    async fn admit_large_gzip(self, packed: Bytes, size: usize) -> Result<Bytes, Status> {
        let mut cost = size.saturating_mul(cost::protobuf::COPIES);
        loop {
            let charge = self.load.charge(cost, WAIT).await?;
            let intake = self.clone();
            let packed = packed.clone();
            let inflated =
                tokio::task::spawn_blocking(move || intake.inflate_within(&packed, size, charge));
            match inflated
                .await
                .map_err(|e| Status::internal(format!("decompression failed: {e}")))??
            {
                Inflated::Admitted(message) => return Ok(message),
                Inflated::Needs(bytes) => cost = bytes,
            }
        }
    }

    /// Two messages that each waited for more while holding a part of the budget could block each
    /// other. So a message that cannot get the rest at once gives everything back, and is
    /// decompressed again when its whole cost is available.
    fn inflate_within(
        &self,
        packed: &[u8],
        size: usize,
        mut charge: Charge,
    ) -> Result<Inflated, Status> {
        let message = inflate(packed, size)?;
        let cost = self.cost(&message)?;
        Ok(if charge.try_raise_to(cost) {
            Inflated::Admitted(holding(message, charge))
        } else {
            Inflated::Needs(cost)
        })
    }
}

enum Inflated {
    Admitted(Bytes),
    /// The cost of the message, which the budget does not have at the moment.
    Needs(usize),
}

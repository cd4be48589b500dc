//! Helpers for the clients of [`outgoing`](crate::outgoing): the system's CAs, another address
//! after a failure, and bounded responses.

use crate::lookup;
use anyhow::{Context, ensure};
use bytes::Bytes;
use ikada_pki::tls::SYSTEM_CA_PATHS;
use reqwest::{
    ClientBuilder,
    dns::{Addrs, Name, Resolve, Resolving},
};
use std::{
    io::{self, Read, Write},
    net::SocketAddr,
    sync::Arc,
};

/// Returns the operating system's bundle of trusted CAs, in PEM.
pub fn system_cas() -> Option<String> {
    // On Windows these paths lead to folders that any user may create.
    if cfg!(windows) {
        return None;
    }
    SYSTEM_CA_PATHS
        .iter()
        .find_map(|path| std::fs::read_to_string(path).ok())
}

/// Returns an error and all its causes, because a client's own message hides them.
pub fn with_causes(error: &(dyn std::error::Error + 'static)) -> String {
    Vec::from_iter(anyhow::Chain::new(error).map(ToString::to_string)).join(": ")
}

/// Makes a client start with another address of a name after each failure. A server that accepts
/// connections and then hangs or fails would otherwise get every retry.
pub fn after_failures(builder: ClientBuilder, failures: usize) -> ClientBuilder {
    builder.dns_resolver(Arc::new(Rotated(failures)))
}

struct Rotated(usize);

impl Resolve for Rotated {
    fn resolve(&self, name: Name) -> Resolving {
        let steps = self.0;
        Box::pin(async move {
            let addresses = lookup::resolve(name.as_str(), 0).await?;
            Ok(Box::new(rotated(addresses, steps).into_iter()) as Addrs)
        })
    }
}

/// The first attempt keeps the system's order. Later ones sort first, since a name server may
/// rotate the addresses too.
fn rotated(mut addresses: Vec<SocketAddr>, steps: usize) -> Vec<SocketAddr> {
    if let Some(by) = steps.checked_rem(addresses.len()).filter(|_| steps > 0) {
        addresses.sort_unstable();
        addresses.rotate_left(by);
    }
    addresses
}

/// Reads a response body of at most `limit` bytes. `on_chunk` gets the length of each piece and may
/// stop the read.
pub async fn read_body(
    response: &mut reqwest::Response,
    limit: usize,
    on_chunk: impl Fn(usize) -> anyhow::Result<()>,
) -> anyhow::Result<Bytes> {
    let mut body = Vec::new();
    while let Some(chunk) = response
        .chunk()
        .await
        .map_err(reqwest::Error::without_url)?
    {
        ensure!(
            body.len() + chunk.len() <= limit,
            "the response is longer than {limit} bytes"
        );
        on_chunk(chunk.len())?;
        body.extend_from_slice(&chunk);
    }
    Ok(body.into())
}

/// Compresses at the fastest level.
pub fn gzip(bytes: &[u8]) -> io::Result<Vec<u8>> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes)?;
    encoder.finish()
}

/// Decompresses at most `limit` bytes, with `on_chunk` as in [`read_body`].
pub fn gunzip(
    bytes: &[u8],
    limit: usize,
    on_chunk: impl Fn(usize) -> anyhow::Result<()>,
) -> anyhow::Result<Vec<u8>> {
    let mut decoder = flate2::read::MultiGzDecoder::new(bytes);
    let mut out = Vec::new();
    loop {
        match decoder
            .by_ref()
            .take(64 << 10)
            .read_to_end(&mut out)
            .context("the response is not valid gzip")?
        {
            0 => return Ok(out),
            length => on_chunk(length)?,
        }
        ensure!(
            out.len() <= limit,
            "the response is longer than {limit} bytes when decompressed"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_reach_every_address_however_the_name_server_orders_them() {
        let addresses = |hosts: [u8; 3]| {
            hosts
                .map(|host| SocketAddr::from(([192, 0, 2, host], 0)))
                .to_vec()
        };
        assert_eq!(rotated(addresses([3, 1, 2]), 0), addresses([3, 1, 2]));
        let firsts = [(1, [1, 2, 3]), (2, [3, 1, 2]), (3, [2, 3, 1])]
            .map(|(steps, order)| rotated(addresses(order), steps)[0]);
        assert_eq!(firsts.to_vec(), addresses([2, 3, 1]));
        assert!(rotated(Vec::new(), 1).is_empty());
    }

    #[test]
    fn decompression_is_bounded() {
        let packed = gzip(&vec![0; 1 << 20]).unwrap();
        assert_eq!(gunzip(&packed, 1 << 20, |_| Ok(())).unwrap().len(), 1 << 20);
        assert!(
            gunzip(&packed, 1000, |_| Ok(()))
                .unwrap_err()
                .to_string()
                .contains("longer than 1000 bytes")
        );
    }
}

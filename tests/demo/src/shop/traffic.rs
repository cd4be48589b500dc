//! The applications of the shop, which call each other through their proxies, and its customers.

use super::services::Service;
use anyhow::Result;
use std::{
    hash::{BuildHasher, RandomState},
    sync::Arc,
    time::Duration,
};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::{MissedTickBehavior, sleep},
};

/// The time between two requests of customers.
const PACE: Duration = Duration::from_millis(400);

/// A random number from 0 to 99.
fn percent() -> u64 {
    RandomState::new().hash_one(0) % 100
}

pub fn client() -> Result<reqwest::Client> {
    Ok(reqwest::Client::builder()
        .no_proxy()
        .timeout(Duration::from_secs(10))
        .build()?)
}

/// Sends a request and reads the whole response, so that the connection is used again. Returns the
/// status.
pub async fn call(client: &reqwest::Client, url: &str) -> Option<u16> {
    let response = client.get(url).send().await.ok()?;
    let status = response.status().as_u16();
    response.bytes().await.ok().map(|_| status)
}

/// Requests a URL at a steady pace.
pub async fn customers(client: reqwest::Client, url: String) {
    let mut ticks = tokio::time::interval(PACE);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        call(&client, &url).await;
    }
}

pub struct Application {
    pub service: &'static Service,
    pub client: reqwest::Client,
    /// The URL of each outbound, and the percentage of requests that call it.
    pub calls: Vec<(String, u64)>,
}

impl Application {
    /// Answers HTTP/1.1 requests without a body.
    pub async fn serve(self, listener: TcpListener) {
        let application = Arc::new(self);
        let mut connections = JoinSet::new();
        while let Ok((stream, _)) = listener.accept().await {
            while connections.try_join_next().is_some() {}
            connections.spawn(application.clone().connection(stream));
        }
    }

    async fn connection(self: Arc<Self>, stream: TcpStream) -> std::io::Result<()> {
        let mut stream = BufReader::new(stream);
        let mut line = String::new();
        while stream.read_line(&mut line).await? > 0 {
            if std::mem::take(&mut line) == "\r\n" {
                let status = self.work().await;
                let name = self.service.name;
                stream
                    .write_all(
                        format!(
                            "HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{name}\n",
                            name.len() + 1
                        )
                        .as_bytes(),
                    )
                    .await?;
            }
        }
        Ok(())
    }

    /// A failed call does not fail the request, so errors stay on the edge of the map where they
    /// arise.
    async fn work(&self) -> &'static str {
        for (url, share) in &self.calls {
            if percent() < *share {
                call(&self.client, url).await;
            }
        }
        let slowness = if percent() < 5 { 400 } else { 50 + percent() };
        sleep(Duration::from_millis(self.service.latency * slowness / 100)).await;
        if percent() < self.service.failures {
            "500 Internal Server Error"
        } else {
            "200 OK"
        }
    }
}

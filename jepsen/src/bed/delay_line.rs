//! Delays some of the packets that a host sends. Many kernels lack netem, so the host routes them
//! into a TUN device. The runner hands them back later, and the host then forwards them.

use super::{
    net::{self, Net, ip},
    sys,
};
use anyhow::{Context, Result};
use std::{
    collections::VecDeque,
    fs::{self, File},
    io::{self, Read, Write},
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};
use tokio::{
    io::Interest,
    runtime::Handle,
    sync::oneshot,
    task::JoinHandle,
    time::{Instant, sleep_until},
};

/// Each line has a routing table, whose number also names its device.
static NEXT_TABLE: AtomicU32 = AtomicU32::new(1000);

/// Delays packets until it is closed.
pub struct DelayLine {
    host: String,
    device: String,
    rules: Vec<String>,
    runtime: Handle,
    end: oneshot::Sender<()>,
    task: JoinHandle<io::Result<u64>>,
}

impl DelayLine {
    /// Delays the packets that match any of these selectors of `ip rule`.
    pub fn open(
        net: &Net,
        runtime: &Handle,
        host: usize,
        selectors: &[String],
        delay: Duration,
    ) -> Result<DelayLine> {
        let table = NEXT_TABLE.fetch_add(1, Ordering::Relaxed);
        let device = format!("delay{table}");
        let tun = net
            .host(host)?
            .visit(|| create_device(&device))?
            .context("cannot create a TUN device")?;
        let (end, ended) = oneshot::channel();
        let task = runtime.spawn(return_late(tun, delay, ended));

        let host = net::name(host);
        ip(&format!("-n {host} link set {device} up"))?;
        ip(&format!(
            "-n {host} route add default dev {device} table {table}"
        ))?;
        // A sidecar's redirection would take a returning packet for a new inbound connection.
        let untracked = format!(
            "table ip {device} {{ chain returning {{ type filter hook prerouting priority raw; \
             iifname {device} notrack; }}; }}"
        );
        super::output(net::command(&host, "nft").arg(untracked))?;

        let rules: Vec<String> = selectors
            .iter()
            .map(|selector| format!("iif lo {selector} lookup {table}"))
            .collect();
        for rule in &rules {
            ip(&format!("-n {host} rule add {rule}"))?;
        }

        Ok(DelayLine {
            host,
            device,
            rules,
            runtime: runtime.clone(),
            end,
            task,
        })
    }

    /// Limits the line's bandwidth to so many kbit/s.
    pub fn limit_rate(&self, kilobits: u32) -> Result<()> {
        let DelayLine { host, device, .. } = self;
        let shape = format!("rate {kilobits}kbit burst 4k latency 1s");
        super::run(
            "tc",
            format!("-n {host} qdisc add dev {device} root tbf {shape}").split(' '),
        )
    }

    /// Returns how many packets it has delayed.
    pub fn close(self) -> Result<u64> {
        for rule in &self.rules {
            ip(&format!("-n {} rule delete {rule}", self.host))?;
        }
        net::delete_filter(&self.host, &self.device)?;
        drop(self.end);
        Ok(self.runtime.block_on(self.task)??)
    }
}

fn create_device(name: &str) -> io::Result<File> {
    let tun = sys::create_tun(name)?;
    for (device, setting, value) in [
        (name, "forwarding", "1"),
        (name, "accept_local", "1"),
        (name, "rp_filter", "0"),
        ("eth0", "rp_filter", "0"),
        ("all", "rp_filter", "0"),
    ] {
        fs::write(format!("/proc/sys/net/ipv4/conf/{device}/{setting}"), value)?;
    }
    Ok(tun)
}

async fn return_late(
    tun: File,
    delay: Duration,
    mut ended: oneshot::Receiver<()>,
) -> io::Result<u64> {
    let tun = sys::register(tun)?;
    let mut queue: VecDeque<(Instant, Vec<u8>)> = VecDeque::new();
    let mut buffer = [0; 2048];
    let mut count = 0;

    loop {
        let due = queue.front().map(|(due, _)| *due);
        tokio::select! {
            _ = &mut ended => return Ok(count),
            size = tun.async_io(Interest::READABLE, |mut tun| tun.read(&mut buffer)) => {
                let packet = &buffer[..size?];
                // The kernel also sends IPv6 solicitations on a new device.
                if packet.first().is_some_and(|first| first >> 4 == 4) {
                    queue.push_back((Instant::now() + delay, packet.to_vec()));
                }
            }
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                if let Some((_, packet)) = queue.pop_front() {
                    tun.get_ref().write_all(&packet)?;
                    count += 1;
                }
            }
        }
    }
}

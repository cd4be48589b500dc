//! The standard `process_*` metrics, read from the kernel at each scrape. A value that the kernel
//! does not give is left out.

use nix::sys::{
    resource::{Resource, UsageWho, getrlimit, getrusage},
    time::TimeValLike,
};
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{MetricType, counter::ConstCounter, gauge::ConstGauge},
};
use std::{fmt, fs, time::SystemTime};

#[derive(Debug)]
pub struct Process {
    /// The kernel gives the start only relative to the boot, and the systemd unit hides the time of
    /// the boot.
    started: SystemTime,
}

impl Process {
    pub fn starting_now() -> Process {
        Process {
            started: SystemTime::now(),
        }
    }
}

/// A field of `/proc/self/status` that is in KiB, in bytes.
fn memory(status: &str, field: &str) -> Option<f64> {
    let kibibytes: f64 = status
        .lines()
        .find_map(|line| line.strip_prefix(field))?
        .split_whitespace()
        .next()?
        .parse()
        .ok()?;
    Some(kibibytes * 1024.0)
}

/// A column of `/proc/self/net/netstat`, where a line of names precedes a line of values.
fn traffic(netstat: &str, column: &str) -> Option<f64> {
    let mut lines = netstat.lines().filter(|line| line.starts_with("IpExt:"));
    let mut columns = lines.next()?.split(' ').zip(lines.next()?.split(' '));
    columns.find(|(name, _)| *name == column)?.1.parse().ok()
}

impl Collector for Process {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        let [status, netstat] = ["/proc/self/status", "/proc/self/net/netstat"]
            .map(|path| fs::read_to_string(path).unwrap_or_default());
        let cpu = getrusage(UsageWho::RUSAGE_SELF)
            .ok()
            .map(|usage| (usage.user_time() + usage.system_time()).num_microseconds() as f64 / 1e6);
        let limit = |resource| getrlimit(resource).ok().map(|(soft, _)| soft as f64);
        let started = self
            .started
            .duration_since(SystemTime::UNIX_EPOCH)
            .ok()
            .map(|since| since.as_secs_f64());
        // The encoder adds `_total` to the names of counters.
        let counters = [
            ("process_cpu_seconds", "User and system CPU time", cpu),
            (
                "process_network_receive_bytes",
                "Bytes received in the network namespace of the process",
                traffic(&netstat, "InOctets"),
            ),
            (
                "process_network_transmit_bytes",
                "Bytes sent in the network namespace of the process",
                traffic(&netstat, "OutOctets"),
            ),
        ];
        let gauges = [
            (
                "process_resident_memory_bytes",
                "Resident memory",
                memory(&status, "VmRSS:"),
            ),
            (
                "process_virtual_memory_bytes",
                "Virtual memory",
                memory(&status, "VmSize:"),
            ),
            (
                "process_virtual_memory_max_bytes",
                "The limit of virtual memory",
                limit(Resource::RLIMIT_AS),
            ),
            (
                "process_open_fds",
                "Open file descriptors",
                fs::read_dir("/proc/self/fd")
                    .ok()
                    .map(|entries| entries.count() as f64),
            ),
            (
                "process_max_fds",
                "The limit of open file descriptors",
                limit(Resource::RLIMIT_NOFILE),
            ),
            (
                "process_start_time_seconds",
                "When the process started, in seconds since 1970",
                started,
            ),
        ];
        for (name, help, value) in counters {
            let Some(value) = value else { continue };
            ConstCounter::new(value).encode(encoder.encode_descriptor(
                name,
                help,
                None,
                MetricType::Counter,
            )?)?;
        }
        for (name, help, value) in gauges {
            let Some(value) = value else { continue };
            ConstGauge::new(value).encode(encoder.encode_descriptor(
                name,
                help,
                None,
                MetricType::Gauge,
            )?)?;
        }
        Ok(())
    }
}

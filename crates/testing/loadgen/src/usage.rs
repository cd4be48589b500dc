//! What a process on this machine has used (Linux).

use anyhow::{Context, Result};
use serde::Serialize;
use std::fs;

/// Ticks of `/proc/PID/stat` in a second: fixed in the interface of Linux.
const TICKS: f64 = 100.0;

/// Figures of a process.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Usage {
    /// CPU time since its start, seconds.
    pub cpu: f64,
    /// Resident memory, bytes.
    pub resident: u64,
    /// Highest resident memory since [`reset_peak`], bytes.
    pub peak: u64,
}

/// Of a process now.
///
/// # Errors
/// It does not run.
pub fn of(pid: u32) -> Result<Usage> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))
        .with_context(|| format!("process {pid}"))?;
    // The name of the program is in parentheses and may have blanks in it.
    let fields: Vec<&str> = stat
        .rsplit_once(')')
        .map_or("", |(_, rest)| rest)
        .split_whitespace()
        .collect();
    let ticks = |i: usize| {
        fields
            .get(i)
            .and_then(|f| f.parse::<f64>().ok())
            .context("stat")
    };
    let cpu = (ticks(11)? + ticks(12)?) / TICKS;
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let bytes = |key: &str| {
        let kib = status.lines().find_map(|l| {
            l.strip_prefix(key)?
                .trim()
                .strip_suffix(" kB")?
                .trim()
                .parse::<u64>()
                .ok()
        });
        kib.map(|k| k * 1024)
            .with_context(|| format!("{key} of process {pid}"))
    };
    Ok(Usage {
        cpu,
        resident: bytes("VmRSS:")?,
        peak: bytes("VmHWM:")?,
    })
}

/// The peak starts again from what is resident now.
///
/// # Errors
/// The process is not ours.
pub fn reset_peak(pid: u32) -> Result<()> {
    fs::write(format!("/proc/{pid}/clear_refs"), "5")
        .with_context(|| format!("cannot reset the peak of process {pid}"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn of_this_process() {
        let u = super::of(std::process::id()).unwrap();
        assert!(
            u.resident > 0 && u.peak >= u.resident / 2 && u.cpu >= 0.0,
            "{u:?}"
        );
        assert!(super::of(u32::MAX).is_err());
    }
}

//! Heap profiles, from the live allocations that jemalloc has sampled.
//!
//! The allocator starts with profiling enabled but inactive, which costs a counter per allocation.
//! While it is active, it records a stack every 512 KiB on average.

use crate::{
    error::ProfileError,
    profile::{Builder, Frame, Symbol},
};
use nix::sys::memfd::{MFdFlags, memfd_create};
use std::{
    collections::HashMap,
    ffi::{CString, c_char},
    fs::File,
    io::Read,
    os::fd::AsRawFd,
    time::{Duration, SystemTime},
};
use tikv_jemalloc_ctl::{profiling, raw};

/// Options that the allocator starts with; `_RJEM_MALLOC_CONF` in the environment wins over them.
/// Without the background thread an idle process would never give back what a storm of connections
/// needed. The node's runtimes create their own arenas, so one is enough for the other threads. By
/// default each thread would keep 20 free buffers of each large size, which is 2.4 MiB.
#[repr(transparent)]
pub struct Conf(*const c_char);

#[expect(
    unsafe_code,
    reason = "a pointer to text that is constant and lives as long as the program"
)]
// SAFETY: nothing writes through the pointer.
unsafe impl Sync for Conf {}

/// Read by the allocator when it starts.
#[expect(
    unsafe_code,
    reason = "the symbol by which the allocator finds its options"
)]
// SAFETY: the name is the allocator's own for this purpose, and the type is what it declares,
// `const char *`.
#[unsafe(export_name = "_rjem_malloc_conf")]
pub static CONF: Conf = Conf(
    c"prof:true,prof_active:false,lg_prof_sample:19,background_thread:true,\
      narenas:1,tcache_nslots_large:4"
        .as_ptr(),
);

/// Largest dump that is read, in bytes.
const MAX_DUMP: u64 = 256 << 20;

/// Why no samples can be taken.
pub const MISSING: &str = "the allocator was started without profiling (_RJEM_MALLOC_CONF)";

/// Why there is no heap profile.
#[derive(Debug, thiserror::Error)]
pub enum HeapError {
    #[error("cannot switch sampling of memory: {0}")]
    Switch(tikv_jemalloc_ctl::Error),
    #[error("cannot reset samples of memory: {0}")]
    Reset(tikv_jemalloc_ctl::Error),
    #[error("cannot dump samples of memory: {0}")]
    Dump(String),
    #[error("the allocator's dump has an unknown format")]
    Format,
    #[error("the allocator's dump has a bad stack: {0:.100}")]
    Stack(String),
    #[error("the allocator's dump has bad counts: {0:.100}")]
    Counts(String),
    #[error(transparent)]
    Profile(#[from] ProfileError),
}

/// jemalloc's error type does not implement `Error`, so only the text of a cause is kept.
fn dump_failed(cause: impl std::fmt::Display) -> HeapError {
    HeapError::Dump(cause.to_string())
}

/// Whether samples can be taken at all.
pub fn available() -> bool {
    profiling::prof::read().unwrap_or(false)
}

/// Mean bytes between two samples.
fn interval() -> u64 {
    profiling::lg_prof_sample::read().map_or(1 << 19, |lg| 1 << lg.min(40))
}

/// Starts or stops sampling.
///
/// # Errors
/// The allocator refuses.
#[expect(unsafe_code, reason = "the allocator's controls are untyped")]
pub fn set_active(active: bool) -> Result<(), HeapError> {
    // SAFETY: the type of this control is bool.
    unsafe { raw::write(b"prof.active\0", active) }.map_err(HeapError::Switch)
}

/// Forgets what was sampled.
///
/// # Errors
/// The allocator refuses.
#[expect(unsafe_code, reason = "the allocator's controls are untyped")]
pub fn reset() -> Result<(), HeapError> {
    let lg = interval().trailing_zeros() as usize;
    // SAFETY: the type of this control is size_t, the logarithm of the interval.
    unsafe { raw::write(b"prof.reset\0", lg) }.map_err(HeapError::Reset)
}

/// Samples while it exists.
pub struct Sampling;

impl Sampling {
    /// Discards earlier samples and starts sampling.
    ///
    /// # Errors
    /// The allocator refuses.
    pub fn begin() -> Result<Self, HeapError> {
        reset()?;
        set_active(true)?;
        Ok(Sampling)
    }
}

impl Drop for Sampling {
    fn drop(&mut self) {
        set_active(false).ok();
    }
}

/// Encodes the sampled allocations that are still live. This is slow, because it resolves symbols.
///
/// # Errors
/// There is no dump, or it cannot be read.
pub fn profile(took: Duration) -> Result<Vec<u8>, HeapError> {
    to_profile(&dump()?, took)
}

/// Reads the allocator's dump.
#[expect(unsafe_code, reason = "the allocator's controls are untyped")]
fn dump() -> Result<String, HeapError> {
    let memory = memfd_create(c"ikada-heap", MFdFlags::MFD_CLOEXEC).map_err(dump_failed)?;
    let path =
        CString::new(format!("/proc/self/fd/{}", memory.as_raw_fd())).map_err(dump_failed)?;
    // SAFETY: the type of this control is `const char *`, and the text lives until the call
    // returns.
    unsafe { raw::write(b"prof.dump\0", path.as_ptr()) }.map_err(dump_failed)?;
    let mut text = String::new();
    // The allocator opened the file again, so this descriptor is still at offset 0.
    File::from(memory)
        .take(MAX_DUMP)
        .read_to_string(&mut text)
        .map_err(dump_failed)?;
    Ok(text)
}

/// `<objects>: <bytes> [` of a line.
fn counts(line: &str) -> Option<(f64, f64)> {
    let (objects, rest) = line.split_once(": ")?;
    let bytes = rest.split_once(" [")?.0;
    Some((objects.trim().parse().ok()?, bytes.trim().parse().ok()?))
}

/// What a sample stands for: one of `size` bytes is taken with probability 1 − exp(−size /
/// interval).
fn scaled((objects, bytes): (f64, f64), interval: f64) -> (i64, i64) {
    if objects <= 0.0 || bytes <= 0.0 {
        return (0, 0);
    }
    let scale = 1.0 / (1.0 - (-(bytes / objects) / interval).exp());
    (
        (objects * scale).round() as i64,
        (bytes * scale).round() as i64,
    )
}

/// Addresses, the innermost first, with objects and bytes.
type Stack = (Vec<u64>, (i64, i64));

/// Stacks of a dump, format `heap_v2`.
fn parse(text: &str) -> Result<Vec<Stack>, HeapError> {
    let mut lines = text.lines();
    let interval = lines
        .next()
        .and_then(|l| l.strip_prefix("heap_v2/")?.trim().parse::<f64>().ok());
    let interval = interval.filter(|i| *i >= 1.0).ok_or(HeapError::Format)?;
    let mut stacks = Vec::new();
    let mut stack: Option<Vec<u64>> = None;
    for line in lines {
        if line.starts_with("MAPPED_LIBRARIES") {
            break;
        }
        if let Some(addresses) = line.strip_prefix('@') {
            let address = |a: &str| {
                a.strip_prefix("0x")
                    .and_then(|hex| u64::from_str_radix(hex, 16).ok())
            };
            stack = Some(
                addresses
                    .split_whitespace()
                    .map(address)
                    .collect::<Option<_>>()
                    .ok_or_else(|| HeapError::Stack(line.to_owned()))?,
            );
        } else if let Some(of_all) = line.trim_start().strip_prefix("t*: ")
            && let Some(stack) = stack.take()
        {
            let counts = counts(of_all).ok_or_else(|| HeapError::Counts(line.to_owned()))?;
            stacks.push((stack, scaled(counts, interval)));
        }
    }
    Ok(stacks)
}

/// The functions at an address, the innermost inlined one first.
fn frame(address: u64) -> Frame {
    let mut frame = Vec::new();
    backtrace::resolve(
        std::ptr::without_provenance_mut(usize::try_from(address).unwrap_or(0)),
        |s| {
            let name = s
                .name()
                .map_or_else(|| format!("{address:#x}"), |n| format!("{n:#}"));
            frame.push(Symbol {
                name,
                file: s
                    .filename()
                    .map_or_else(String::new, |f| f.to_string_lossy().into_owned()),
                line: s.lineno().unwrap_or(0),
            });
        },
    );
    if frame.is_empty() {
        frame.push(Symbol {
            name: format!("{address:#x}"),
            ..Symbol::default()
        });
    }
    frame
}

/// Whether a function only passes a request for memory on, as those of the standard library do.
/// jemalloc's are the only ones in C that are below Rust's, and some of them have no prefix.
fn is_allocator(symbol: &Symbol) -> bool {
    const PREFIXES: [&str; 5] = ["__rust", "alloc::", "core::", "std::", "hashbrown::"];
    let name = symbol.name.trim_start_matches('<');
    let is_in_c = !name.contains("::") && !name.starts_with("0x");

    is_in_c
        || name.contains("GlobalAlloc")
        || name.contains(" as alloc::")
        || PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// Cuts the allocator off the end of a stack, so that the memory counts for its caller.
fn remove_allocator(frames: &mut Vec<Frame>) {
    let inner = frames
        .iter()
        .take_while(|frame| frame.iter().all(is_allocator))
        .count();
    frames.drain(..inner);

    if let Some(frame) = frames.first_mut() {
        let inlined = frame
            .iter()
            .take_while(|symbol| is_allocator(symbol))
            .count();
        frame.drain(..inlined);
    }
}

fn to_profile(dump: &str, took: Duration) -> Result<Vec<u8>, HeapError> {
    let stacks = parse(dump)?;
    let mut profile = Builder::new(&[("inuse_objects", "count"), ("inuse_space", "bytes")]);
    profile.period(
        ("space", "bytes"),
        i64::try_from(interval()).unwrap_or(0),
        SystemTime::now(),
        took,
    );
    let mut known: HashMap<u64, Frame> = HashMap::new();
    for (addresses, (objects, bytes)) in stacks {
        let mut frames: Vec<Frame> = addresses
            .iter()
            .map(|a| known.entry(*a).or_insert_with(|| frame(*a)).clone())
            .collect();
        remove_allocator(&mut frames);
        profile.sample(&frames, vec![objects, bytes], &[]);
    }
    Ok(profile.finish().map_err(ProfileError::Write)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DUMP: &str = "heap_v2/524288\n  t*: 3: 1049600 [0: 0]\n  t0: 3: 1049600 [0: 0]\n@ 0x10 \
                        0x20\n  t*: 2: 1048576 [0: 0]\n  t0: 2: 1048576 [0: 0]\n@ 0x30\n  t*: 1: \
                        1024 [0: 0]\n\nMAPPED_LIBRARIES:\n@ no stack\n";

    #[test]
    fn dumps_are_read_and_scaled() {
        let stacks = parse(DUMP).unwrap();
        // Half a megabyte is sampled with probability 1 - 1/e; a kilobyte stands for half a
        // megabyte.
        assert_eq!(stacks[0], (vec![0x10, 0x20], (3, 1_658_823)));
        assert_eq!(stacks[1].0, [0x30]);
        assert!(
            (511..=514).contains(&stacks[1].1.0) && (524_000..=526_000).contains(&stacks[1].1.1),
            "{stacks:?}"
        );
        assert_eq!(stacks.len(), 2);
    }

    #[test]
    fn what_is_no_dump_is_refused() {
        for text in [
            "",
            "heap_v1/1\n",
            "heap_v2/0\n",
            "heap_v2/x\n",
            "heap_v2/512\n@ 0xzz\n",
            "heap_v2/512\n@ 0x1\n t*: 1 [\n",
        ] {
            assert!(parse(text).is_err(), "{text:?}");
        }
        assert_eq!(
            parse("heap_v2/512\n@ 0x1\n  t*: 0: 0 [0: 0]\n").unwrap(),
            [(vec![1], (0, 0))]
        );
        assert_eq!(
            parse("heap_v2/512\n  t*: 1: 5 [0: 0]\n").unwrap(),
            [],
            "counts without a stack are the sum"
        );
    }

    #[test]
    fn memory_counts_for_the_caller_of_the_allocator() {
        let frame = |names: &[&str]| -> Frame {
            let symbol = |name: &&str| Symbol {
                name: name.to_string(),
                ..Symbol::default()
            };
            names.iter().map(symbol).collect()
        };
        let mut stack = vec![
            frame(&["_rjem_je_prof_backtrace"]),
            frame(&["do_rallocx"]),
            frame(&["alloc::boxed::Box<T,A>::new_uninit_in"]),
            frame(&["<alloc::vec::Vec<T,A> as core::clone::Clone>::clone"]),
            frame(&["alloc::raw_vec::finish_grow", "ikada_world::World::store"]),
            frame(&["start_thread"]),
        ];

        remove_allocator(&mut stack);
        assert_eq!(
            stack,
            [
                frame(&["ikada_world::World::store"]),
                frame(&["start_thread"])
            ]
        );
    }
}

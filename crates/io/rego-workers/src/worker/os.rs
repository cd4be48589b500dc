//! Has Linux enforce the limits of a worker. An allocation beyond `RLIMIT_DATA` fails, upon which
//! Rust aborts, and a timer of CPU time sends `SIGPROF`.

use super::process::Stop;
use crate::limits::Limits;
use ikada_rego::WORKER_NAME;
use nix::{
    errno::Errno,
    libc,
    sys::{
        prctl,
        resource::{Resource, UsageWho, getrlimit, getrusage, setrlimit},
        signal::{SigHandler, SigSet, Signal, signal},
        time::TimeValLike,
    },
};
use std::{
    fs::{self, File},
    io,
    os::unix::{
        fs::FileExt,
        process::{CommandExt, ExitStatusExt},
    },
    process::{Command, ExitStatus},
    thread::JoinHandle,
    time::Duration,
};

/// Makes the allocators map only what is in use, because that is what the kernel counts.
const ALLOCATOR_SETTINGS: [(&str, &str); 2] = [
    ("MALLOC_ARENA_MAX", "1"),
    (
        "_RJEM_MALLOC_CONF",
        "retain:false,narenas:1,dirty_decay_ms:0,background_thread:false,prof:false",
    ),
];

/// The command that starts the running program again, even if a package has replaced its file.
pub(super) fn command() -> io::Result<Command> {
    let mut command = Command::new("/proc/self/exe");
    command.arg0(WORKER_NAME);
    command.env_clear().envs(ALLOCATOR_SETTINGS);
    command.envs(std::env::var_os("LD_LIBRARY_PATH").map(|path| ("LD_LIBRARY_PATH", path)));
    // A proxy still decides while it drains after Ctrl-C.
    command.process_group(0);
    Ok(command)
}

pub(super) fn cause_of(status: ExitStatus) -> Stop {
    match status.signal() {
        Some(libc::SIGPROF) => Stop::Time,
        Some(libc::SIGABRT) => Stop::Memory,
        Some(libc::SIGSEGV) => Stop::Stack,
        _ => Stop::Crash(status),
    }
}

/// Returns when the parent has exited or executed another program. `PR_SET_PDEATHSIG` would miss
/// the latter, and would end the worker with the thread that has started it.
#[expect(unsafe_code, reason = "nix is built without poll")]
pub(super) fn watch_parent<T>(_work: JoinHandle<T>) {
    // Without events, only the closing of the other end is reported.
    let mut orders = libc::pollfd {
        fd: libc::STDIN_FILENO,
        events: 0,
        revents: 0,
    };
    // SAFETY: the pointer is to one entry, which outlives the call.
    while Errno::result(unsafe { libc::poll(&raw mut orders, 1, -1) }) == Err(Errno::EINTR) {}
}

/// The CPU time that this thread has used.
pub fn thread_time() -> Duration {
    let time = getrusage(UsageWho::RUSAGE_THREAD).map(|it| it.user_time() + it.system_time());
    Duration::from_micros(time.map_or(0, |it| it.num_microseconds().unsigned_abs()))
}

/// The limits of this process.
pub(super) struct Confinement {
    statm: File,
    page_bytes: usize,
    hard_limit: libc::rlim_t,
}

impl Confinement {
    #[expect(unsafe_code, reason = "signal and sysconf have no safe form here")]
    pub fn new() -> io::Result<Confinement> {
        // A node on this machine must know a worker by its name before its files are hidden.
        let _ = fs::write("/proc/self/comm", WORKER_NAME);
        // If the machine runs out of memory, a worker is the smallest loss.
        let _ = fs::write("/proc/self/oom_score_adj", "1000");
        let statm = File::open("/proc/self/statm")?;
        // The memory has modules and requests. A core handler ignores the limit, but not the flag.
        setrlimit(Resource::RLIMIT_CORE, 0, 0)?;
        prctl::set_dumpable(false)?;
        // A parent that has taken a CPU profile ignores the signal, which is inherited.
        // SAFETY: no handler is installed.
        unsafe { signal(Signal::SIGPROF, SigHandler::SigDfl) }?;
        SigSet::empty().thread_set_mask()?;
        // SAFETY: the function has no preconditions.
        let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
        Ok(Confinement {
            statm,
            page_bytes: page_bytes.try_into().map_err(io::Error::other)?,
            hard_limit: getrlimit(Resource::RLIMIT_DATA)?.1,
        })
    }

    /// The bytes that count towards the limit.
    pub fn size(&self) -> io::Result<usize> {
        let mut buffer = [0; 160];
        let length = self.statm.read_at(&mut buffer, 0)?;
        let text = String::from_utf8_lossy(&buffer[..length]);
        let data = text.split(' ').nth(5).unwrap_or_default();
        let pages: usize = data.parse().map_err(io::Error::other)?;
        Ok(pages * self.page_bytes)
    }

    /// Ends this process when it has grown beyond `size`, or has run from now on, by the `limits`.
    pub fn begin(&self, size: usize, limits: Limits) -> io::Result<()> {
        let bytes = self.hard_limit.min((size + limits.memory) as libc::rlim_t);
        setrlimit(Resource::RLIMIT_DATA, bytes, self.hard_limit)?;
        set_timer(limits.time)
    }

    pub fn stop_clock(&self) -> io::Result<()> {
        set_timer(Duration::ZERO)
    }
}

#[expect(unsafe_code, reason = "nix has no wrapper for setitimer")]
fn set_timer(time: Duration) -> io::Result<()> {
    let timeval = |time: Duration| libc::timeval {
        tv_sec: time.as_secs() as _,
        tv_usec: time.subsec_micros() as _,
    };
    let timer = libc::itimerval {
        it_interval: timeval(Duration::ZERO),
        it_value: timeval(time),
    };
    // SAFETY: the first pointer is valid during the call, and the second may be null.
    let result =
        unsafe { libc::setitimer(libc::ITIMER_PROF, &raw const timer, std::ptr::null_mut()) };
    Errno::result(result)?;
    Ok(())
}

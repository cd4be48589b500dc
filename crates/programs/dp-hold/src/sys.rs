//! The system calls of the library, for Linux on x86-64 and AArch64. It has no `std`, because the C
//! library of `ikada-dp` need not be that of Envoy.

use crate::protocol::{Family, Record};
use core::{
    ffi::{CStr, c_char, c_int, c_long, c_void},
    mem::ManuallyDrop,
    net::{IpAddr, SocketAddr},
    ptr::null_mut,
};

const IS_X86: bool = cfg!(target_arch = "x86_64");
const SYS_ACCEPT4: c_long = if IS_X86 { 288 } else { 242 };
const SYS_EPOLL_CTL: c_long = if IS_X86 { 233 } else { 21 };
const AF_UNIX: u16 = 1;
const AF_INET: u16 = 2;
const AF_INET6: u16 = 10;
const SOCK_STREAM: c_int = 1;
const O_RDWR: c_int = 2;
const O_NONBLOCK: c_int = 0o4000;
const O_CLOEXEC: c_int = 0o200_0000;
const F_DUPFD_CLOEXEC: c_int = 1030;
const F_TLOCK: c_int = 2;
const SHUT_RDWR: c_int = 2;
const SIG_ERR: usize = usize::MAX;
const SEEK_END: c_int = 2;
const SOL_IP: c_int = 0;
const SOL_SOCKET: c_int = 1;
const SOL_IPV6: c_int = 41;
const SO_ERROR: c_int = 4;
const SO_SNDBUF: c_int = 7;
const SO_LINGER: c_int = 13;
const SO_ACCEPTCONN: c_int = 30;
const SO_BUF_LOCK: c_int = 72;
const SO_ORIGINAL_DST: c_int = 80;
const SCM_RIGHTS: c_int = 1;
const MSG_DONTWAIT: c_int = 0x40;
const MSG_NOSIGNAL: c_int = 0x4000;
const STDERR: c_int = 2;
/// A send buffer can be overfull by one segment of 64 KiB, and by the kernel's overhead for that.
const SPARE_SEND_BYTES: c_int = 128 << 10;
pub const EPOLL_CTL_ADD: c_int = 1;
pub const EPOLL_CTL_DEL: c_int = 2;
pub const EPOLLET: u32 = 1 << 31;

unsafe extern "C" {
    safe fn __errno_location() -> *mut c_int;
    #[cfg(preload)]
    #[link_name = "_exit"]
    pub safe fn exit(status: c_int) -> !;
    safe fn socket(domain: c_int, kind: c_int, protocol: c_int) -> c_int;
    safe fn lseek(fd: c_int, offset: c_long, whence: c_int) -> c_long;
    safe fn lockf(fd: c_int, command: c_int, length: c_long) -> c_int;
    safe fn shutdown(fd: c_int, how: c_int) -> c_int;
    fn signal(number: c_int, handler: extern "C" fn(c_int)) -> usize;
    fn syscall(number: c_long, ...) -> c_long;
    fn getenv(name: *const c_char) -> *const c_char;
    fn open(path: *const c_char, flags: c_int, ...) -> c_int;
    fn fcntl(fd: c_int, command: c_int, ...) -> c_int;
    fn close(fd: c_int) -> c_int;
    fn pread(fd: c_int, buffer: *mut c_void, length: usize, offset: c_long) -> isize;
    fn write(fd: c_int, buffer: *const c_void, length: usize) -> isize;
    fn connect(fd: c_int, address: *const UnixAddress, length: u32) -> c_int;
    fn getsockname(fd: c_int, address: *mut IpAddress, length: *mut u32) -> c_int;
    pub fn getpeername(fd: c_int, address: *mut c_void, length: *mut u32) -> c_int;
    fn getsockopt(fd: c_int, level: c_int, name: c_int, to: *mut c_void, size: *mut u32) -> c_int;
    fn setsockopt(fd: c_int, level: c_int, name: c_int, from: *const c_void, size: u32) -> c_int;
    fn sendto(
        fd: c_int,
        data: *const c_void,
        length: usize,
        flags: c_int,
        address: *const c_void,
        address_length: u32,
    ) -> isize;
    fn sendmsg(fd: c_int, message: *const Message, flags: c_int) -> isize;
    fn recvmsg(fd: c_int, message: *mut Message, flags: c_int) -> isize;
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Errno(c_int);

impl Errno {
    pub const ENOENT: Errno = Errno(2);
    pub const EIO: Errno = Errno(5);
    pub const EAGAIN: Errno = Errno(11);
    pub const ENAMETOOLONG: Errno = Errno(36);

    pub fn last() -> Errno {
        // SAFETY: each thread has a valid `errno`.
        Errno(unsafe { *__errno_location() })
    }

    /// Fails as a C function does.
    pub fn report(self) -> c_int {
        // SAFETY: each thread has a valid `errno`.
        unsafe { *__errno_location() = self.0 };
        -1
    }
}

fn checked<T: PartialOrd + Default>(result: T) -> Result<T, Errno> {
    if result < T::default() {
        return Err(Errno::last());
    }
    Ok(result)
}

/// `epoll_event`.
#[derive(Clone, Copy)]
#[repr(C)]
#[cfg_attr(target_arch = "x86_64", repr(packed))]
pub struct EpollEvent {
    pub events: u32,
    data: u64,
}

/// `sockaddr_un`.
#[repr(C)]
struct UnixAddress {
    family: u16,
    path: [u8; 108],
}

/// `sockaddr_in6`. A `sockaddr_in` has its address in place of the flow label.
#[derive(Default)]
#[repr(C)]
struct IpAddress {
    family: u16,
    port: [u8; 2],
    ipv4: [u8; 4],
    ipv6: [u8; 16],
    scope: u32,
}

impl IpAddress {
    /// Returns the address that a call writes into a buffer with a length.
    fn from_call(call: impl FnOnce(*mut IpAddress, *mut u32) -> c_int) -> Option<SocketAddr> {
        let mut address = IpAddress::default();
        let mut length = size_of::<IpAddress>() as u32;
        checked(call(&raw mut address, &raw mut length)).ok()?;
        let ip = match address.family {
            AF_INET => IpAddr::from(address.ipv4),
            AF_INET6 => IpAddr::from(address.ipv6),
            _ => return None,
        };
        Some(SocketAddr::new(ip, u16::from_be_bytes(address.port)))
    }
}

/// `iovec`.
#[repr(C)]
struct Slice {
    start: *const u8,
    length: usize,
}

/// A `cmsghdr` with one descriptor.
#[derive(Default)]
#[repr(C)]
struct Rights {
    length: usize,
    level: c_int,
    kind: c_int,
    fd: c_int,
}

impl Rights {
    /// The length leaves out the padding, which would count as a second descriptor.
    const LENGTH: usize = core::mem::offset_of!(Rights, fd) + size_of::<c_int>();
}

/// `msghdr`.
#[repr(C)]
struct Message {
    name: *mut c_void,
    name_length: u32,
    slices: *const Slice,
    slice_count: usize,
    control: *mut Rights,
    control_length: usize,
    flags: c_int,
}

impl Message {
    fn new(slices: &[Slice], rights: &mut Rights) -> Message {
        Message {
            name: null_mut(),
            name_length: 0,
            slices: slices.as_ptr(),
            slice_count: slices.len(),
            control: rights,
            control_length: Rights::LENGTH,
            flags: 0,
        }
    }
}

/// A descriptor that is closed when dropped.
pub struct Fd(pub c_int);

impl Drop for Fd {
    fn drop(&mut self) {
        // SAFETY: this value owns the descriptor.
        unsafe { close(self.0) };
    }
}

impl Fd {
    pub fn into_raw(self) -> c_int {
        ManuallyDrop::new(self).0
    }

    pub fn duplicate(fd: c_int) -> Result<Fd, Errno> {
        // SAFETY: this command takes an integer.
        checked(unsafe { fcntl(fd, F_DUPFD_CLOEXEC, 0) }).map(Fd)
    }

    pub fn open(path: &CStr) -> Result<Fd, Errno> {
        // SAFETY: the path ends with a zero.
        checked(unsafe { open(path.as_ptr(), O_CLOEXEC) }).map(Fd)
    }

    /// Opens a file with a lock that names this process.
    pub fn lock(path: &CStr) -> Result<Fd, Errno> {
        // SAFETY: the path ends with a zero.
        let file = checked(unsafe { open(path.as_ptr(), O_RDWR | O_CLOEXEC) }).map(Fd)?;
        checked(lockf(file.0, F_TLOCK, 0))?;
        Ok(file)
    }

    /// Ends a TCP connection for all its descriptors. What it has received is discarded.
    pub fn reset(&self) {
        let unspecified = UnixAddress {
            family: 0,
            path: [0; _],
        };
        // SAFETY: the address has this length.
        unsafe { connect(self.0, &unspecified, size_of::<UnixAddress>() as u32) };

        // While Envoy does not read, it notices only a hang-up without a pending error. This also
        // ends the connection on a kernel that cannot disconnect a socket.
        integer_option(self.0, SO_ERROR);
        shutdown(self.0, SHUT_RDWR);
    }

    /// Makes the last `close` reset the connection, so that what is unsent never arrives.
    pub fn discard_on_close(&self) {
        let linger: [c_int; 2] = [1, 0];
        let size = size_of_val(&linger) as u32;
        // SAFETY: the buffer has this size, and the layout of `linger`.
        unsafe { setsockopt(self.0, SOL_SOCKET, SO_LINGER, linger.as_ptr().cast(), size) };
    }

    pub fn record_count(&self) -> Result<usize, Errno> {
        Ok(checked(lseek(self.0, 0, SEEK_END))? as usize / size_of::<Record>())
    }

    /// Reads the bytes that follow so many records.
    pub fn read_after<const N: usize>(&self, records: usize) -> Result<[u8; N], Errno> {
        let mut bytes = [0; N];
        let offset = (records * size_of::<Record>()) as c_long;
        // SAFETY: the buffer has this length.
        let read = unsafe { pread(self.0, bytes.as_mut_ptr().cast(), N, offset) };
        let is_whole = checked(read)? as usize == N;
        is_whole.then_some(bytes).ok_or(Errno::EIO)
    }

    /// Connects to a Unix socket. This fails at once if its backlog is full.
    pub fn connect(path: &CStr) -> Result<Fd, Errno> {
        let mut address = UnixAddress {
            family: AF_UNIX,
            path: [0; _],
        };
        let path = path.to_bytes_with_nul();
        let room = address.path.get_mut(..path.len());
        room.ok_or(Errno::ENAMETOOLONG)?.copy_from_slice(path);
        let kind = SOCK_STREAM | O_NONBLOCK | O_CLOEXEC;
        let stream = Fd(checked(socket(AF_UNIX.into(), kind, 0))?);
        // SAFETY: the address has this length.
        checked(unsafe { connect(stream.0, &address, size_of::<UnixAddress>() as u32) })?;
        Ok(stream)
    }

    pub fn send(&self, record: &Record, passed: &Fd) -> Result<(), Errno> {
        let slices = [Slice {
            start: record.as_ptr(),
            length: record.len(),
        }];
        let mut rights = Rights {
            length: Rights::LENGTH,
            level: SOL_SOCKET,
            kind: SCM_RIGHTS,
            fd: passed.0,
        };
        // SAFETY: all that the message points to outlives the call.
        let sent = unsafe { sendmsg(self.0, &Message::new(&slices, &mut rights), MSG_NOSIGNAL) };
        checked(sent).map(drop)
    }

    /// Takes the descriptor of the next datagram, if there is one.
    pub fn receive(queue: c_int) -> Option<Fd> {
        let mut rights = Rights::default();
        // SAFETY: all that the message points to outlives the call.
        let read = unsafe { recvmsg(queue, &mut Message::new(&[], &mut rights), MSG_DONTWAIT) };
        checked(read).ok()?;
        (rights.length == Rights::LENGTH && rights.kind == SCM_RIGHTS).then(|| Fd(rights.fd))
    }

    /// The address that the client has dialled, before the firewall redirected it.
    pub fn original_destination(&self) -> Option<SocketAddr> {
        let level = match Family::of(local_address(self.0)?) {
            Family::Ipv4 => SOL_IP,
            Family::Ipv6 => SOL_IPV6,
        };
        // SAFETY: the buffer has this length.
        IpAddress::from_call(|address, length| unsafe {
            getsockopt(self.0, level, SO_ORIGINAL_DST, address.cast(), length)
        })
    }
}

pub fn local_address(fd: c_int) -> Option<SocketAddr> {
    // SAFETY: the buffer has this length.
    IpAddress::from_call(|address, length| unsafe { getsockname(fd, address, length) })
}

pub fn peer_address(fd: c_int) -> Option<SocketAddr> {
    // SAFETY: the buffer has this length.
    IpAddress::from_call(|address, length| unsafe { getpeername(fd, address.cast(), length) })
}

/// Returns whether the handler is installed. The system calls that it interrupts are restarted.
pub fn handle_signal(number: c_int, handler: extern "C" fn(c_int)) -> bool {
    // SAFETY: the only handler of this library makes system calls, and restores `errno`.
    unsafe { signal(number, handler) != SIG_ERR }
}

pub fn is_listening(fd: c_int) -> bool {
    integer_option(fd, SO_ACCEPTCONN) != 0
}

/// It is 0 if the option cannot be read.
fn integer_option(fd: c_int, name: c_int) -> c_int {
    let mut value: c_int = 0;
    let mut size = size_of::<c_int>() as u32;
    let buffer = (&raw mut value).cast();
    // SAFETY: the buffer has this size.
    unsafe { getsockopt(fd, SOL_SOCKET, name, buffer, &raw mut size) };
    value
}

fn set_integer_option(fd: c_int, name: c_int, value: c_int) -> Result<(), Errno> {
    let size = size_of::<c_int>() as u32;
    // SAFETY: the buffer has this size.
    checked(unsafe { setsockopt(fd, SOL_SOCKET, name, (&raw const value).cast(), size) }).map(drop)
}

pub fn send_buffer_size(fd: c_int) -> c_int {
    integer_option(fd, SO_SNDBUF)
}

/// The kernel doubles the value that it is given, after it has limited that to `wmem_max`.
pub fn set_send_buffer_size(fd: c_int, bytes: c_int) {
    // After a failure the size stays, and a full buffer stays full.
    let _ = set_integer_option(fd, SO_SNDBUF, bytes / 2);
}

/// The largest size that can be set. The kernel itself may have made a buffer larger.
fn max_send_buffer_size() -> Option<c_int> {
    let scratch = Fd(checked(socket(AF_UNIX.into(), SOCK_STREAM | O_CLOEXEC, 0)).ok()?);
    set_send_buffer_size(scratch.0, c_int::MAX);
    Some(send_buffer_size(scratch.0))
}

/// The buffer has its size again afterwards, so repeated calls let it hold no more than one does.
///
/// Returns `None` if it cannot grow. That includes Linux before 5.14, which would never again adapt
/// the size to the connection.
pub fn with_larger_send_buffer<T>(fd: c_int, action: impl FnOnce() -> T) -> Option<T> {
    let locks = integer_option(fd, SO_BUF_LOCK);
    let restore_locks = || set_integer_option(fd, SO_BUF_LOCK, locks).ok();
    restore_locks()?;

    let size = send_buffer_size(fd);
    if size >= max_send_buffer_size()? {
        return None;
    }

    set_send_buffer_size(fd, size.saturating_add(SPARE_SEND_BYTES));
    let result = action();

    set_send_buffer_size(fd, size);
    restore_locks();
    Some(result)
}

pub fn variable(name: &CStr) -> Option<&'static CStr> {
    // SAFETY: both strings end with a zero, and Envoy does not change these variables.
    unsafe {
        let value = getenv(name.as_ptr());
        (!value.is_null()).then(|| CStr::from_ptr(value))
    }
}

/// Writes to Envoy's standard error, which `ikada-dp` forwards.
pub fn log(line: &str) {
    // SAFETY: the buffer has this length.
    unsafe { write(STDERR, line.as_ptr().cast(), line.len()) };
}

/// Calls the kernel, because the C library's function is the one that this library replaces.
pub fn epoll_ctl(
    epoll: c_int,
    operation: c_int,
    fd: c_int,
    event: Option<&EpollEvent>,
) -> Result<(), Errno> {
    let event = event.map_or(core::ptr::null(), core::ptr::from_ref);
    // SAFETY: the event is valid or null.
    checked(unsafe { syscall(SYS_EPOLL_CTL, epoll, operation, fd, event) }).map(drop)
}

/// Calls the kernel, as [`epoll_ctl`] does.
///
/// # Safety
/// `peer` is null, or has room for `length` bytes.
pub unsafe fn accept4(
    listener: c_int,
    peer: *mut c_void,
    length: *mut u32,
    flags: c_int,
) -> Result<Fd, Errno> {
    // SAFETY: the caller vouches for the buffer.
    let fd = checked(unsafe { syscall(SYS_ACCEPT4, listener, peer, length, flags) })?;
    Ok(Fd(fd as c_int))
}

/// Uses `sendto`, because this library replaces `send`.
///
/// # Safety
/// `data` has `length` bytes.
pub unsafe fn send(
    fd: c_int,
    data: *const c_void,
    length: usize,
    flags: c_int,
) -> Result<isize, Errno> {
    // SAFETY: the caller vouches for the buffer, and a connected socket needs no address.
    checked(unsafe { sendto(fd, data, length, flags, core::ptr::null(), 0) })
}

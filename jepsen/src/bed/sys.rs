//! The system calls that no safe library has.
#![allow(unsafe_code)]

use anyhow::{Context, Result};
use nix::libc;
use std::{
    fs::File,
    io,
    net::{Ipv4Addr, UdpSocket},
    os::{fd::AsRawFd, unix::fs::OpenOptionsExt},
    path::Path,
};
use tokio::{
    io::unix::AsyncFd,
    net::{TcpListener, TcpSocket, TcpStream},
};

/// `EXT4_IOC_SHUTDOWN` (Linux, fs/ext4/ext4.h).
const EXT4_IOC_SHUTDOWN: libc::c_ulong = 0x8004_587d;
/// `EXT4_GOING_FLAGS_NOLOGFLUSH`: what is in the journal's memory is lost.
const NO_LOG_FLUSH: u32 = 2;

/// Cuts the power of a mounted ext4 file system: what was not synced is lost, everything else fails
/// with EIO until it is mounted again.
pub fn shut_down_ext4(mount: &Path) -> Result<()> {
    let dir = File::open(mount).with_context(|| mount.display().to_string())?;
    // SAFETY: the request reads one u32 through the pointer, which is valid for the call; the
    // descriptor is open.
    let r = unsafe { libc::ioctl(dir.as_raw_fd(), EXT4_IOC_SHUTDOWN, &NO_LOG_FLUSH) };
    if r == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
            .with_context(|| format!("cannot shut down {}", mount.display()))
    }
}

/// Creates a TUN device in this thread's network namespace. It lasts as long as the file, which
/// does not block.
pub fn create_tun(name: &str) -> io::Result<File> {
    let tun = File::options()
        .read(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK)
        .open("/dev/net/tun")?;
    // SAFETY: all zeros are a valid `ifreq`.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (slot, byte) in request.ifr_name[..libc::IFNAMSIZ - 1]
        .iter_mut()
        .zip(name.bytes())
    {
        *slot = libc::c_char::from_ne_bytes([byte]);
    }
    request.ifr_ifru.ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI) as libc::c_short;

    // SAFETY: the call reads and writes one `ifreq` through the pointer; the descriptor is open.
    if unsafe { libc::ioctl(tun.as_raw_fd(), libc::TUNSETIFF, &mut request) } == 0 {
        Ok(tun)
    } else {
        Err(io::Error::last_os_error())
    }
}

/// Lets the current runtime poll a file that does not block.
pub fn register(file: File) -> io::Result<AsyncFd<File>> {
    // SAFETY: the file owns its descriptor, and no caller replaces the file.
    Ok(unsafe { AsyncFd::register(file) }?)
}

/// A network namespace that threads can visit.
pub struct NetNs {
    inside: File,
    outside: File,
}

impl NetNs {
    /// Of a file below `/run/netns`. The thread that calls this says where visits come back to.
    pub fn open(path: &Path) -> Result<NetNs> {
        let open = |p: &Path| File::open(p).with_context(|| p.display().to_string());
        Ok(NetNs {
            inside: open(path)?,
            outside: open(Path::new("/proc/thread-self/ns/net"))?,
        })
    }
    /// Runs `f` with this thread in the namespace. Sockets made by it stay there for good. In a
    /// task it must not wait for anything.
    pub fn visit<T>(&self, f: impl FnOnce() -> T) -> io::Result<T> {
        set(&self.inside)?;
        let result = f();
        set(&self.outside)?;
        Ok(result)
    }
    /// Connects from the namespace.
    pub async fn connect(&self, address: Ipv4Addr, port: u16) -> io::Result<TcpStream> {
        let stream = self
            .visit(TcpSocket::new_v4)??
            .connect((address, port).into())
            .await?;
        stream.set_nodelay(true)?;
        Ok(stream)
    }
    /// Listens on all addresses of the namespace. It needs the context of a runtime.
    pub fn listen(&self, port: u16) -> io::Result<TcpListener> {
        let socket = self.visit(TcpSocket::new_v4)??;
        socket.set_reuseaddr(true)?;
        socket.bind((Ipv4Addr::UNSPECIFIED, port).into())?;
        socket.listen(128)
    }
    /// Opens a socket that does not block, on any port.
    pub fn udp_socket(&self) -> io::Result<UdpSocket> {
        let socket = self.visit(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))??;
        socket.set_nonblocking(true)?;
        Ok(socket)
    }
}

fn set(ns: &File) -> io::Result<()> {
    // SAFETY: setns changes only the namespace of the calling thread; the descriptor is open.
    if unsafe { libc::setns(ns.as_raw_fd(), libc::CLONE_NEWNET) } == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

//! Stands between a new Envoy and its predecessor on their hot restart socket.
//!
//! The new Envoy sends requests to the old one's datagram socket, and waits for each reply on a
//! socket of its own. While the old one's socket has another name, the requests arrive here. Those
//! for listening sockets are passed on. Those that would change the old Envoy wait until the new
//! one has proven itself. The messages are the same for all Envoys with one
//! `--hot-restart-version`.

use crate::envoy::HotRestart;
use prost::Message as _;
use std::{
    fs, io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};
use tokio::{
    net::UnixDatagram,
    time::{Instant, timeout, timeout_at},
};

/// Both Envoys accept connections for this long, so that one that crashes when it begins to serve
/// finds the other still there.
const PROBATION: Duration = Duration::from_secs(3);
/// The old Envoy may take this long for a reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// Envoy's largest datagram, in bytes.
const MAX_DATAGRAM: usize = 4096;

/// The parts of `envoy.HotRestartMessage` that matter here.
#[derive(Clone, PartialEq, prost::Message)]
struct Message {
    #[prost(message, optional, tag = "1")]
    request: Option<Request>,
    #[prost(message, optional, tag = "2")]
    reply: Option<Reply>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Request {
    #[prost(message, optional, tag = "2")]
    shutdown_admin: Option<Empty>,
    #[prost(message, optional, tag = "3")]
    stats: Option<Empty>,
    #[prost(message, optional, tag = "4")]
    drain_listeners: Option<Empty>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Reply {
    #[prost(message, optional, tag = "2")]
    shutdown_admin: Option<AdminIsShutDown>,
    #[prost(message, optional, tag = "3")]
    stats: Option<Empty>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct AdminIsShutDown {
    #[prost(uint64, tag = "1")]
    original_start_time_unix_seconds: u64,
    #[prost(bool, tag = "2")]
    enable_reuse_port_default: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Empty {}

/// A message follows its length, which has eight bytes.
fn framed(message: &Message) -> Vec<u8> {
    [
        (message.encoded_len() as u64).to_be_bytes().to_vec(),
        message.encode_to_vec(),
    ]
    .concat()
}

fn bind(path: &Path) -> io::Result<UnixDatagram> {
    let _ = fs::remove_file(path);
    let socket = UnixDatagram::bind(path)?;
    fs::set_permissions(path, PermissionsExt::from_mode(0o600))?;
    Ok(socket)
}

/// A socket that has another name until this is dropped.
struct RenamedSocket {
    home: PathBuf,
    aside: PathBuf,
}

impl RenamedSocket {
    fn new(home: PathBuf, aside: &str) -> io::Result<RenamedSocket> {
        let aside = home.with_file_name(aside);
        fs::rename(&home, &aside)?;
        Ok(RenamedSocket { home, aside })
    }

    /// The socket keeps its name too, until another one gets that.
    fn linked(home: PathBuf, aside: &str) -> io::Result<RenamedSocket> {
        let aside = home.with_file_name(aside);
        let _ = fs::remove_file(&aside);
        fs::hard_link(&home, &aside)?;
        Ok(RenamedSocket { home, aside })
    }
}

impl Drop for RenamedSocket {
    fn drop(&mut self) {
        // This does nothing if the socket is back already.
        let _ = fs::rename(&self.aside, &self.home);
    }
}

pub struct Channel {
    socket: UnixDatagram,
    old: RenamedSocket,
    /// Where the new Envoy gets replies.
    new: PathBuf,
    started: SystemTime,
    /// The new Envoy needs the port of the old one's admin API.
    shares_admin: bool,
    shutdown_admin: Option<Vec<u8>>,
    /// The order to stop accepting, and what came after it.
    held: Vec<Vec<u8>>,
}

impl Channel {
    /// `hot_restart` is that of the new Envoy, and `uptime` that of the old one.
    pub fn open(
        hot_restart: &HotRestart<'_>,
        uptime: Duration,
        shares_admin: bool,
    ) -> io::Result<Channel> {
        let old = RenamedSocket::new(
            hot_restart.socket("parent", hot_restart.epoch.saturating_sub(1)),
            "hot_old",
        )?;
        let new = hot_restart.socket("child", hot_restart.epoch);
        let started = SystemTime::now()
            .checked_sub(uptime)
            .unwrap_or_else(SystemTime::now);
        Ok(Channel {
            socket: bind(&old.home)?,
            old,
            new,
            started,
            shares_admin,
            shutdown_admin: None,
            held: Vec::new(),
        })
    }

    async fn reply(&self, reply: Reply) {
        // This fails only if the new Envoy has exited, which its supervisor reports.
        let _ = self
            .socket
            .send_to(
                &framed(&Message {
                    request: None,
                    reply: Some(reply),
                }),
                &self.new,
            )
            .await;
    }

    /// Answers the new Envoy until it has accepted connections for [`PROBATION`].
    pub async fn until_proven(&mut self) -> io::Result<()> {
        let mut buffer = vec![0; MAX_DATAGRAM];
        let mut end = None;
        loop {
            let received = self.socket.recv(&mut buffer);
            let length = match end {
                None => received.await?,
                Some(end) => match timeout_at(end, received).await {
                    Ok(length) => length?,
                    Err(_) => return Ok(()),
                },
            };
            let datagram = buffer[..length].to_vec();
            let request = datagram
                .get(8..)
                .and_then(|bytes| Message::decode(bytes).ok()?.request)
                .unwrap_or_default();
            if request.stats.is_some() {
                // The old Envoy's counters would hide what the new one has rejected.
                self.reply(Reply {
                    stats: Some(Empty {}),
                    shutdown_admin: None,
                })
                .await;
            } else if request.shutdown_admin.is_some() && !self.shares_admin {
                let original_start_time_unix_seconds = self
                    .started
                    .duration_since(SystemTime::UNIX_EPOCH)
                    .unwrap_or_default()
                    .as_secs();
                let answer = AdminIsShutDown {
                    original_start_time_unix_seconds,
                    enable_reuse_port_default: true,
                };
                self.reply(Reply {
                    shutdown_admin: Some(answer),
                    stats: None,
                })
                .await;
                self.shutdown_admin = Some(datagram);
            } else if request.drain_listeners.is_some() || end.is_some() {
                end = end.or(Some(Instant::now() + PROBATION));
                self.held.push(datagram);
            } else {
                self.socket.send_to(&datagram, &self.old.aside).await?;
            }
        }
    }

    /// Gives the old Envoy its orders, and lets the two talk to each other from now on. `admin` has
    /// the present and the final name of the new Envoy's admin socket. After an error the old Envoy
    /// still accepts connections.
    pub async fn commit(&mut self, admin: Option<(&Path, &Path)>) -> io::Result<()> {
        let mut buffer = vec![0; MAX_DATAGRAM];
        if let Some(request) = &self.shutdown_admin {
            // This also stops the Envoy before the old one. The new Envoy has had its reply, and no
            // other is under way.
            let moved = RenamedSocket::new(self.new.clone(), "hot_new")?;
            let replies = bind(&moved.home)?;
            let kept = admin.and_then(|(_, real)| {
                RenamedSocket::linked(real.to_owned(), "kuma-old-admin.sock").ok()
            });
            admin.map_or(Ok(()), |(next, real)| fs::rename(next, real))?;
            let exchange = async {
                self.socket.send_to(request, &self.old.aside).await?;
                replies.recv(&mut buffer).await
            };
            timeout(REPLY_TIMEOUT, exchange).await??;
            kept.iter()
                .try_for_each(|old| fs::remove_file(&old.aside))?;
        }
        for datagram in &self.held {
            self.socket.send_to(datagram, &self.old.aside).await?;
        }
        // There is no way back from here. A request may have arrived just before the socket got its
        // name again.
        let _ = fs::rename(&self.old.aside, &self.old.home);
        while let Ok(Ok(length)) =
            timeout(Duration::from_millis(100), self.socket.recv(&mut buffer)).await
        {
            let _ = self.socket.send_to(&buffer[..length], &self.old.home).await;
        }
        Ok(())
    }

    /// Call this when the new Envoy is gone. The old one aborts if it cannot deliver a reply, so
    /// those that are still pending are taken here.
    pub fn abandon(self) {
        if let Ok(replies) = bind(&self.new) {
            tokio::spawn(async move {
                tokio::time::sleep(REPLY_TIMEOUT).await;
                drop(replies);
            });
        }
    }
}

//! The ways on which a held connection leaves the library, and returns to it.

use crate::host::descriptors;
use anyhow::{Context, ensure};
use ikada_dp_hold::protocol::{self, Record};
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recv, recvmsg, sendmsg};
use std::{
    io::{self, IoSlice, IoSliceMut},
    net::SocketAddr,
    os::{
        fd::{AsRawFd, FromRawFd, OwnedFd, RawFd},
        unix::net,
    },
};
use tokio::{
    io::Interest,
    net::{UnixDatagram, UnixStream},
};

/// The released connections of one address family. All Envoys of a proxy share the queue, so a
/// connection that the old Envoy of a hot restart has passed on can go to the new one.
pub struct ReleaseQueue {
    pub(super) sender: UnixDatagram,
    pub(super) receiver: OwnedFd,
}

impl ReleaseQueue {
    pub fn open(name: &str) -> io::Result<ReleaseQueue> {
        let (sender, receiver) = net::UnixDatagram::pair()?;
        sender.set_nonblocking(true)?;
        let sender = descriptors::inherit_or_open(&format!("{name}-sender"), || Ok(sender))?;
        Ok(ReleaseQueue {
            sender: UnixDatagram::from_std(sender)?,
            receiver: descriptors::inherit_or_open(&format!("{name}-receiver"), || {
                Ok(receiver.into())
            })?,
        })
    }

    pub async fn push(&self, connection: &OwnedFd) -> io::Result<()> {
        let send = || {
            let rights = [ControlMessage::ScmRights(&[connection.as_raw_fd()])];
            let data = [IoSlice::new(&[0])];
            let sender = self.sender.as_raw_fd();
            sendmsg::<()>(sender, &data, &rights, MsgFlags::empty(), None)?;
            Ok(())
        };
        self.sender.async_io(Interest::WRITABLE, send).await
    }
}

/// A stream from the library, whose only message has a held connection. That message is only peeked
/// at, so the stream is all that the next program needs.
pub struct HandedConnection(pub UnixStream);

impl HandedConnection {
    pub async fn destination(&self) -> anyhow::Result<SocketAddr> {
        let mut record = Record::default();
        let peek = || Ok(recv(self.0.as_raw_fd(), &mut record, MsgFlags::MSG_PEEK)?);
        let length = self.0.async_io(Interest::READABLE, peek).await?;
        ensure!(length == record.len(), "Envoy has sent no destination");
        Ok(protocol::decode(record))
    }

    pub fn connection(&self) -> anyhow::Result<OwnedFd> {
        let mut record = Record::default();
        let mut data = [IoSliceMut::new(&mut record)];
        let mut control = nix::cmsg_space!(RawFd);
        let flags = MsgFlags::MSG_PEEK | MsgFlags::MSG_CMSG_CLOEXEC;
        let message = recvmsg::<()>(self.0.as_raw_fd(), &mut data, Some(&mut control), flags)?;
        let mut connection = None;
        if let Some(ControlMessageOwned::ScmRights(received)) = message.cmsgs()?.next() {
            for raw in received {
                // SAFETY: the kernel has just created this descriptor, and nothing else knows it.
                #[allow(unsafe_code)]
                let owned = unsafe { OwnedFd::from_raw_fd(raw) };
                connection = Some(owned);
            }
        }
        connection.context("Envoy has sent no socket")
    }
}

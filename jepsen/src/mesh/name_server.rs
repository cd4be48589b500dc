//! The sidecars' upstream name server, which knows no name.

use crate::bed::{net, sys::NetNs};
use anyhow::Result;
use std::net::UdpSocket;
use tokio::{runtime::Handle, task::JoinSet};

/// The flags of a recursive answer with the code NXDOMAIN.
const NO_SUCH_NAME: [u8; 2] = [0x81, 0x83];

pub fn start(switch: &NetNs, tasks: &mut JoinSet<()>, runtime: &Handle) -> Result<()> {
    let socket = switch.visit(|| UdpSocket::bind((net::SWITCH_ADDRESS, 53)))??;
    socket.set_nonblocking(true)?;

    let _context = runtime.enter();
    let socket = tokio::net::UdpSocket::from_std(socket)?;
    tasks.spawn(async move {
        let mut message = [0; 512];
        while let Ok((size, client)) = socket.recv_from(&mut message).await {
            message[2..4].copy_from_slice(&NO_SUCH_NAME);
            socket.send_to(&message[..size], client).await.ok();
        }
    });
    Ok(())
}

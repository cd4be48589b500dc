//! The capability with which Envoy connects to its application from a client's address.
//!
//! `CAP_NET_RAW` also allows raw sockets, which could read and forge the machine's traffic. Neither
//! this process nor Envoy needs one, so a seccomp filter takes them away from both.

use nix::{
    errno::Errno,
    libc::{self, sock_filter},
    sys::{
        prctl,
        socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket},
    },
    unistd::geteuid,
};
use std::{fs, mem::offset_of};

const CAP_NET_RAW: u32 = 13;

/// How seccomp names the system calls of this program's architecture.
const AUDIT_ARCH: Option<u32> = if cfg!(target_arch = "x86_64") {
    Some(0xc000_003e)
} else if cfg!(target_arch = "aarch64") {
    Some(0xc000_00b7)
} else {
    None
};
/// The numbers of the x32 system calls begin here.
const FIRST_X32_CALL: u32 = 0x4000_0000;
/// The bits of a socket's type that are no flags.
const SOCKET_TYPE_MASK: u32 = 0xf;

/// Whether an Envoy that this process starts may bind the address of another machine.
pub fn can_bind_any_address() -> bool {
    // A program that is not root's inherits only the ambient capabilities.
    let set = if geteuid().is_root() {
        "CapEff:"
    } else {
        "CapAmb:"
    };
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let bits = status.lines().find_map(|line| line.strip_prefix(set));
    let bits = bits.and_then(|bits| u64::from_str_radix(bits.trim(), 16).ok());
    bits.is_some_and(|bits| bits & (1 << CAP_NET_RAW) != 0)
}

/// Makes raw sockets fail with `EPERM` in all threads, and in all programs that they start.
#[allow(unsafe_code)]
pub fn give_up_raw_sockets() -> nix::Result<()> {
    // Filters pile up, and outlast a reload.
    let flags = SockFlag::SOCK_CLOEXEC;
    let trial = socket(AddressFamily::Inet, SockType::Raw, flags, SockProtocol::Tcp);
    if matches!(trial, Err(Errno::EPERM)) {
        return Ok(());
    }

    let mut instructions = raw_socket_filter(AUDIT_ARCH.ok_or(Errno::ENOSYS)?);
    let program = libc::sock_fprog {
        len: instructions.len() as u16,
        filter: instructions.as_mut_ptr(),
    };
    // Without the second flag, older kernels would slow the process down against Spectre.
    let flags = libc::SECCOMP_FILTER_FLAG_TSYNC | libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW;

    prctl::set_no_new_privs()?;
    // SAFETY: the kernel only reads the program and its instructions, which outlive the call.
    let outcome = unsafe {
        libc::syscall(
            libc::SYS_seccomp,
            libc::SECCOMP_SET_MODE_FILTER,
            flags,
            &raw const program,
        )
    };
    // A positive result names a thread that could not follow.
    match Errno::result(outcome)? {
        0 => Ok(()),
        _ => Err(Errno::ESRCH),
    }
}

/// It allows a socket of any type in the families of Unix and netlink, and otherwise only those of
/// TCP and UDP. io_uring and the calls of another architecture could open sockets too.
fn raw_socket_filter(architecture: u32) -> Vec<sock_filter> {
    const ALLOW: u32 = libc::SECCOMP_RET_ALLOW;
    const DENY: u32 = libc::SECCOMP_RET_ERRNO | libc::EPERM as u32;

    let instruction = |code: u32, k: u32, jt: u8, jf: u8| sock_filter {
        code: code as u16,
        jt,
        jf,
        k,
    };
    let load = |offset: usize| {
        let code = libc::BPF_LD | libc::BPF_W | libc::BPF_ABS;
        [instruction(code, offset as u32, 0, 0)]
    };
    let end = |verdict| instruction(libc::BPF_RET, verdict, 0, 0);
    let end_if = |test, value, verdict| {
        let jump = instruction(libc::BPF_JMP | test, value, 0, 1);
        [jump, end(verdict)]
    };
    let end_unless_equal = |value, verdict| {
        let jump = instruction(libc::BPF_JMP | libc::BPF_JEQ, value, 1, 0);
        [jump, end(verdict)]
    };
    // Both architectures put the lower half of an argument first.
    let argument = |index: usize| offset_of!(libc::seccomp_data, args) + index * size_of::<u64>();
    let remove_flags = instruction(libc::BPF_ALU | libc::BPF_AND, SOCKET_TYPE_MASK, 0, 0);

    [
        &load(offset_of!(libc::seccomp_data, arch))[..],
        &end_unless_equal(architecture, DENY),
        &load(offset_of!(libc::seccomp_data, nr)),
        &end_if(libc::BPF_JGE, FIRST_X32_CALL, DENY),
        &end_if(libc::BPF_JEQ, libc::SYS_io_uring_setup as u32, DENY),
        &end_unless_equal(libc::SYS_socket as u32, ALLOW),
        &load(argument(0)),
        &end_if(libc::BPF_JEQ, libc::AF_UNIX as u32, ALLOW),
        &end_if(libc::BPF_JEQ, libc::AF_NETLINK as u32, ALLOW),
        &end_if(libc::BPF_JEQ, libc::AF_PACKET as u32, DENY),
        &load(argument(1)),
        &[remove_flags],
        &end_if(libc::BPF_JEQ, libc::SOCK_STREAM as u32, ALLOW),
        &end_if(libc::BPF_JEQ, libc::SOCK_DGRAM as u32, ALLOW),
        &[end(DENY)],
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{env, process::Command};

    const IN_CHILD: &str = "IKADA_TEST_GIVES_UP_RAW_SOCKETS";

    /// The filter cannot be removed, so the test runs again in a process of its own.
    #[test]
    fn only_raw_sockets_are_refused() {
        if env::var_os(IN_CHILD).is_none() {
            let child = Command::new(env::current_exe().unwrap())
                .arg("only_raw_sockets_are_refused")
                .env(IN_CHILD, "1")
                .output()
                .unwrap();
            let output = String::from_utf8_lossy(&child.stdout);
            assert!(output.contains("1 passed"), "{output}");
            return;
        }

        give_up_raw_sockets().unwrap();

        let open = |family, kind, protocol: Option<SockProtocol>| {
            socket(family, kind, SockFlag::SOCK_CLOEXEC, protocol).map(drop)
        };
        for (family, kind) in [
            (AddressFamily::Inet, SockType::Stream),
            (AddressFamily::Inet, SockType::Datagram),
            (AddressFamily::Unix, SockType::SeqPacket),
            (AddressFamily::Netlink, SockType::Raw),
        ] {
            assert_eq!(open(family, kind, None), Ok(()), "{family:?} {kind:?}");
        }
        for (family, kind) in [
            (AddressFamily::Inet, SockType::Raw),
            (AddressFamily::Inet6, SockType::Raw),
            (AddressFamily::Packet, SockType::Datagram),
        ] {
            let outcome = open(family, kind, Some(SockProtocol::Tcp));
            assert_eq!(outcome, Err(Errno::EPERM), "{family:?} {kind:?}");
        }
    }
}

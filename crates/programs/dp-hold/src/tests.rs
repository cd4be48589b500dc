use crate::{
    closing,
    hooks::{accept4, send},
    listeners,
    protocol::{List, encode},
    sys::{self, Fd},
};
use std::{
    env, fs,
    io::{self, Read, Write},
    net::{TcpListener, TcpStream},
    os::{
        fd::{AsRawFd, IntoRawFd},
        unix::net::UnixDatagram,
    },
    process,
    ptr::null_mut,
};

#[test]
fn a_worker_ends_its_turn_once_for_each_new_list_of_loaded_services() {
    let path = env::temp_dir().join(format!("ikada-hold-{}", process::id()));
    // SAFETY: no other test of this crate reads the environment.
    unsafe { env::set_var(List::Loaded.variable().to_str().unwrap(), &path) };
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let queue = Fd(UnixDatagram::unbound().unwrap().into_raw_fd());
    listeners::insert(listener.as_raw_fd(), queue).unwrap();
    // SAFETY: there is no buffer for the peer.
    let accept = || match unsafe { accept4(listener.as_raw_fd(), null_mut(), null_mut(), 0) } {
        -1 => Err(io::Error::last_os_error().kind()),
        connection => Ok(Fd(connection)),
    };
    for stamp in [[1; 8], [2; 8]] {
        fs::write(&path, [&encode(address)[..], &stamp].concat()).unwrap();
        let _clients = [address; 2].map(|address| TcpStream::connect(address).unwrap());
        assert_eq!(accept().err(), Some(io::ErrorKind::WouldBlock));
        assert!(accept().is_ok());
        assert!(accept().is_ok());
    }
    fs::remove_file(path).unwrap();
}

#[test]
fn only_the_listed_connection_is_reset() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let [mut denied, mut allowed] = [address; 2].map(|it| TcpStream::connect(it).unwrap());
    // SAFETY: there is no buffer for the peer.
    let accept = |()| Fd(unsafe { accept4(listener.as_raw_fd(), null_mut(), null_mut(), 0) });
    let accepted = [(); 2].map(accept);
    for connection in &accepted {
        closing::note_descriptor(connection.0);
    }
    let path = env::temp_dir().join(format!("ikada-close-{}", process::id()));
    let connection = [denied.local_addr().unwrap(), address].map(encode);
    fs::write(&path, connection.as_flattened()).unwrap();

    let list = Fd(fs::File::open(&path).unwrap().into_raw_fd());
    closing::for_each_listed(&list, Fd::reset);

    let error = denied.read(&mut [0]).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
    allowed.write_all(b"open").unwrap();
    assert!(allowed.take_error().unwrap().is_none());
    fs::remove_file(path).unwrap();
}

#[test]
fn a_full_send_buffer_takes_alerts_but_does_not_grow() {
    const BUFFER_BYTES: i32 = 32 << 10;
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut sender = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let _unread = listener.accept().unwrap();
    let fd = sender.as_raw_fd();
    sys::set_send_buffer_size(fd, BUFFER_BYTES);
    sender.set_nonblocking(true).unwrap();
    while sender.write(&[0; 4096]).is_ok() {}

    let alert = [0_u8; 24];
    // SAFETY: the buffer has this length.
    let send_alert = || unsafe { send(fd, alert.as_ptr().cast(), alert.len(), 0) };
    let most = (1 << 20) / alert.len();
    let count = (0..most).take_while(|_| send_alert() > 0).count();

    assert_eq!(io::Error::last_os_error().kind(), io::ErrorKind::WouldBlock);
    assert!((1..most).contains(&count), "{count}");
    assert_eq!(sys::send_buffer_size(fd), BUFFER_BYTES);
}

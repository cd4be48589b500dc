//! Sends real requests, and runs the applications that receive them. Both work on raw bytes,
//! because HTTP libraries change odd paths.

use super::{
    machines::{self, SidecarMachines},
    meshes::{APPLICATIONS, GATEWAY, Ports, Probe, address_of},
};
use ikada_pki::tls::{Trust, client_config};
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use std::{
    io::{BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    os::unix::net::UnixStream,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

const TIMEOUT: Duration = Duration::from_secs(120);

/// What has become of one request.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Seen {
    /// An application has received it. The timeout is what Envoy has announced in
    /// `x-envoy-expected-rq-timeout-ms`, in seconds.
    Arrived {
        application: String,
        path: String,
        host: String,
        timeout: Option<u64>,
    },
    /// A proxy has answered it, or has closed the connection.
    Stopped {
        status: Option<u16>,
        location: Option<String>,
    },
}

/// How a connection to a virtual IP gets into the client's Envoy.
pub enum ClientEntrance {
    /// It names its destination to this socket, in a PROXY protocol header.
    Socket(PathBuf),
    /// The firewall of the client's machine redirects it.
    Firewall(Arc<SidecarMachines>),
}

impl ClientEntrance {
    /// Opens the port of an application where its proxy expects it.
    fn listen(&self, application: &str, port: u16) -> TcpListener {
        let listener = match self {
            ClientEntrance::Socket(_) => TcpListener::bind(("127.0.0.1", port)),
            ClientEntrance::Firewall(all) if machines::has_machine(application) => {
                all.on(application, || TcpListener::bind(("127.0.0.1", port)))
            }
            ClientEntrance::Firewall(_) => {
                TcpListener::bind((machines::address_of(application), port))
            }
        };
        listener.unwrap()
    }

    fn exchange(&self, client: &str, address: SocketAddr, request: &str) -> Vec<String> {
        match self {
            ClientEntrance::Socket(path) => {
                let connection = UnixStream::connect(path).unwrap();
                connection.set_read_timeout(Some(TIMEOUT)).unwrap();
                let header = format!("PROXY TCP4 127.0.0.1 {} 1 {}", address.ip(), address.port());
                exchange(connection, &format!("{header}\r\n{request}"))
            }
            ClientEntrance::Firewall(all) => {
                let Ok(connection) = all.on(client, || TcpStream::connect(address)) else {
                    return Vec::new();
                };
                connection.set_read_timeout(Some(TIMEOUT)).unwrap();
                exchange(connection, request)
            }
        }
    }
}

pub struct Traffic {
    /// The number of requests that applications have received.
    received: Arc<AtomicU64>,
    tls: Arc<ClientConfig>,
    entrance: ClientEntrance,
}

/// The lines of a request or a response up to its body. There are none if the connection closes
/// first.
fn head(connection: &mut impl BufRead) -> Vec<String> {
    let mut lines = Vec::new();
    loop {
        let mut line = String::new();
        match connection.read_line(&mut line) {
            Ok(0) | Err(_) => return Vec::new(),
            Ok(_) if line == "\r\n" => return lines,
            Ok(_) => lines.push(line.trim_end().to_owned()),
        }
    }
}

fn header<'a>(head: &'a [String], name: &str) -> Option<&'a str> {
    head.iter()
        .skip(1)
        .filter_map(|line| line.split_once(": "))
        .find(|(key, _)| key.eq_ignore_ascii_case(name))
        .map(|(_, value)| value)
}

/// Answers each request with what it has received.
fn answer(name: &str, mut connection: TcpStream, received: &AtomicU64) {
    let mut requests = BufReader::new(connection.try_clone().unwrap());
    loop {
        let request = head(&mut requests);
        let Some(path) = request
            .first()
            .and_then(|line| line.strip_suffix(" HTTP/1.1")?.split(' ').nth(1))
        else {
            return;
        };
        received.fetch_add(1, Ordering::SeqCst);
        let status = if header(&request, "x-fail").is_some() {
            503
        } else {
            200
        };
        let [host, timeout] = ["host", "x-envoy-expected-rq-timeout-ms"]
            .map(|name| header(&request, name).unwrap_or("none"));
        let seen = format!(
            "x-application: {name}\r\nx-path: {path}\r\nx-host: {host}\r\nx-timeout: {timeout}"
        );
        if connection
            .write_all(
                format!("HTTP/1.1 {status} Seen\r\n{seen}\r\ncontent-length: 0\r\n\r\n").as_bytes(),
            )
            .is_err()
        {
            return;
        }
    }
}

fn exchange(mut connection: impl Read + Write, request: &str) -> Vec<String> {
    if connection.write_all(request.as_bytes()).is_err() {
        Vec::new()
    } else {
        head(&mut BufReader::new(connection))
    }
}

impl Traffic {
    pub fn start(ports: &Ports, entrance: ClientEntrance) -> Traffic {
        Traffic::with_applications(APPLICATIONS.into_iter().zip(ports.applications), entrance)
    }

    /// Starts an application for each name and port.
    pub fn with_applications(
        applications: impl Iterator<Item = (&'static str, u16)>,
        entrance: ClientEntrance,
    ) -> Traffic {
        let received = Arc::new(AtomicU64::new(0));
        for (name, port) in applications {
            let listener = entrance.listen(name, port);
            let received = received.clone();
            thread::spawn(move || {
                for connection in listener.incoming().flatten() {
                    let received = received.clone();
                    thread::spawn(move || answer(name, connection, &received));
                }
            });
        }
        let mut tls = client_config(Trust::Anything).unwrap();
        tls.alpn_protocols = Vec::new();
        tls.resumption = rustls::client::Resumption::disabled();
        Traffic {
            received,
            tls: Arc::new(tls),
            entrance,
        }
    }

    fn response(&self, probe: &Probe, more_headers: &str) -> Vec<String> {
        let headers: String = probe
            .headers
            .iter()
            .map(|(name, value)| format!("{name}: {value}\r\n"))
            .collect();
        // With one address in this header, a server's proxy takes the request for an internal one.
        // A gateway adds the address itself.
        let origin = if probe.client == GATEWAY {
            ""
        } else {
            "x-forwarded-for: 127.0.0.1\r\n"
        };
        let request = format!(
            "{} {} HTTP/1.1\r\n{headers}{origin}{more_headers}content-length: 0\r\n\r\n",
            probe.method, probe.path
        );
        if let Some(address) = probe.virtual_ip {
            return self.entrance.exchange(probe.client, address, &request);
        }
        let address = if probe.client == GATEWAY {
            address_of(GATEWAY)
        } else {
            "127.0.0.1".to_owned()
        };
        let Ok(connection) = TcpStream::connect((address.as_str(), probe.port)) else {
            return Vec::new();
        };
        connection.set_read_timeout(Some(TIMEOUT)).unwrap();
        connection.set_nodelay(true).unwrap();
        if !probe.has_tls {
            return exchange(connection, &request);
        }
        let name = probe.headers[0]
            .1
            .split(':')
            .next()
            .unwrap()
            .to_ascii_lowercase();
        exchange(
            StreamOwned::new(
                ClientConnection::new(self.tls.clone(), name.try_into().unwrap()).unwrap(),
                connection,
            ),
            &request,
        )
    }

    pub fn send(&self, probe: &Probe) -> Seen {
        let response = self.response(probe, "");
        let text = |name: &str| header(&response, name).map(str::to_owned);
        let Some(application) = text("x-application") else {
            return Seen::Stopped {
                status: response
                    .first()
                    .and_then(|line| line.split(' ').nth(1)?.parse().ok()),
                location: text("location"),
            };
        };
        // A retry announces what is left of the timeout.
        let timeout = text("x-timeout")
            .and_then(|millis| millis.parse::<u64>().ok())
            .map(|millis| millis.div_ceil(1000));
        Seen::Arrived {
            application,
            path: text("x-path").unwrap(),
            host: text("x-host").unwrap(),
            timeout,
        }
    }

    /// How often applications receive a request that they answer with status 503.
    pub fn attempts(&self, probe: &Probe) -> u64 {
        let before = self.received.load(Ordering::SeqCst);
        self.response(probe, "x-fail: 1\r\n");
        self.received.load(Ordering::SeqCst) - before
    }
}

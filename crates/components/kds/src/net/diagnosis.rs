//! Turns a failure to reach the global into a message that names the likely cause.

use crate::machine::LinkError;
use std::io;
use tokio_rustls::rustls::{AlertDescription, CertificateError, Error};

pub(super) const NOT_KDS: &str = "the server at this address does not serve KDS: use the global's \
                                  KDS port (multizone.global.kds.grpcPort, 5685 by default)";
pub(super) const NEEDS_TLS: &str = "this port requires TLS: write grpcs:// instead of grpc://";
pub(super) const NO_ANSWER: &str =
    "no answer: a firewall drops the packets, or the global's node is down or overloaded";
pub(super) const NO_TCP_ANSWER: &str =
    "cannot connect: no answer; a firewall drops the packets, or the machine is down";
pub(super) const NO_TLS_ANSWER: &str = "no answer to the TLS handshake: the server hangs or is \
                                        overloaded, or a firewall or the link drops the packets";
pub(super) const NO_PROXY_ANSWER: &str = "no answer to CONNECT";
pub(super) const PROXY_NEEDS_TLS: &str = "it is used only for a grpcs:// address whose certificate \
                                          is verified, because it could otherwise read the token";
const NO_TLS: &str = "this port does not use TLS: it is not the KDS port, or the global has \
                      multizone.global.kds.tlsEnabled: false and needs grpc://";
const CLOSED: &str = "the connection was closed before the global answered: a load balancer or \
                      firewall on the way may have no running global behind it";

/// Explains a failed TCP connection.
pub(super) fn of_tcp(error: &io::Error) -> LinkError {
    let cause = match error.kind() {
        io::ErrorKind::ConnectionRefused => {
            "; the global is not running there, or its KDS port is another one"
        }
        io::ErrorKind::HostUnreachable
        | io::ErrorKind::NetworkUnreachable
        | io::ErrorKind::TimedOut => "; check routes and firewalls",
        io::ErrorKind::ConnectionReset => return CLOSED.into(),
        _ => "",
    };
    LinkError(format!("cannot connect: {error}{cause}"))
}

/// Explains a failed TCP connection to an HTTP proxy.
pub(super) fn of_tcp_to_proxy(error: &io::Error) -> LinkError {
    LinkError(format!("cannot connect to it: {error}"))
}

/// Explains a failed TLS handshake. `has_ca` is false if the system's CAs were used.
pub(super) fn of_tls(error: &io::Error, host: &str, has_ca: bool) -> LinkError {
    const CA: &str = "multizone.zone.kds.rootCaFile, or --global-ca-cert-file of zone join";
    let Some(tls) = error
        .get_ref()
        .and_then(|inner| inner.downcast_ref::<Error>())
    else {
        return LinkError(format!("{CLOSED}, or the port does not use TLS ({error})"));
    };
    let cause = match tls {
        Error::InvalidCertificate(certificate) => match certificate {
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
                format!(
                    "the certificate does not name {host}: dial one of its names, or add this one \
                     to general.tlsNames of the global"
                )
            }
            CertificateError::Expired
            | CertificateError::ExpiredContext { .. }
            | CertificateError::NotValidYet
            | CertificateError::NotValidYetContext { .. } => {
                "the certificate is not valid now: check the clocks of both machines".to_owned()
            }
            _ if has_ca => format!(
                "the certificate is from another CA: the address leads to another global or \
                 server, or the zone has the CA of a former global ({CA})"
            ),
            _ => format!(
                "the zone has no CA for the global's certificate: give it the global's \
                 tls/kuma-cp.crt ({CA})"
            ),
        },
        Error::InvalidMessage(_) => NO_TLS.to_owned(),
        Error::AlertReceived(AlertDescription::NoApplicationProtocol)
        | Error::NoApplicationProtocol => NOT_KDS.to_owned(),
        _ => "check the TLS versions and cipher suites under multizone.global.kds of the global"
            .to_owned(),
    };
    LinkError(format!("{cause} (TLS has failed: {tls})"))
}

/// Explains a connection that ended before its first gRPC response.
pub(super) fn of_early_close(detail: &str) -> LinkError {
    LinkError(format!(
        "{CLOSED}, or the port does not serve gRPC ({detail})"
    ))
}

/// Adds what a port is for, if it is another default port of a control plane.
pub(super) fn with_port_hint(error: LinkError, port: u16) -> LinkError {
    let purpose = match port {
        5676 => "for Prometheus",
        5678 => "for proxies",
        5680 => "for diagnostics",
        5681 | 5682 => "for the REST API",
        5690 => "for Raft",
        _ => return error,
    };
    LinkError(format!(
        "port {port} is {purpose} by default, and zones connect to port 5685; {error}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio_rustls::rustls::InvalidMessage;

    #[test]
    fn each_tls_failure_names_its_own_cause() {
        let certificate = |error| io::Error::other(Error::InvalidCertificate(error));
        for (error, has_ca, wanted, unwanted) in [
            (
                certificate(CertificateError::UnknownIssuer),
                true,
                "another global",
                "tlsNames",
            ),
            (
                certificate(CertificateError::BadSignature),
                true,
                "another global",
                "tlsNames",
            ),
            (
                certificate(CertificateError::UnknownIssuer),
                false,
                "has no CA",
                "another global",
            ),
            (
                certificate(CertificateError::NotValidForName),
                true,
                "does not name lb.example",
                "rootCaFile",
            ),
            (
                certificate(CertificateError::NotValidYet),
                true,
                "clocks",
                "rootCaFile",
            ),
            (
                io::Error::other(Error::InvalidMessage(InvalidMessage::InvalidContentType)),
                true,
                "needs grpc://",
                "rootCaFile",
            ),
            (
                io::ErrorKind::ConnectionReset.into(),
                true,
                "load balancer",
                "rootCaFile",
            ),
            (
                io::ErrorKind::UnexpectedEof.into(),
                false,
                "load balancer",
                "rootCaFile",
            ),
        ] {
            let message = of_tls(&error, "lb.example", has_ca).0;
            assert!(
                message.contains(wanted) && !message.contains(unwanted),
                "{error}: {message}"
            );
        }
    }

    #[test]
    fn other_ports_of_a_control_plane_are_named() {
        assert!(
            with_port_hint("x".into(), 5678)
                .0
                .starts_with("port 5678 is for proxies")
        );
        assert!(with_port_hint("x".into(), 5682).0.contains("REST API"));
        assert_eq!(with_port_hint("x".into(), 5685).0, "x");
    }
}

//! `ikada-dp wait`: polls a readiness endpoint on this machine.

use super::cli::Wait;
use anyhow::{Context, bail};
use ikada_dp_common::admin::{self, AdminAddress};
use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    time::Instant,
};

/// The addresses to poll, and the path. Only loopback hosts are allowed: another machine's answer
/// says nothing about this one.
fn target(args: &Wait) -> anyhow::Result<(Vec<AdminAddress>, String)> {
    let url: http::Uri = args
        .url
        .parse()
        .with_context(|| format!("{} is not a valid URL", args.url))?;
    let path = url.path_and_query().map_or("/", |p| p.as_str()).to_owned();
    if let Some(socket) = &args.unix_socket {
        return Ok((vec![AdminAddress::Pipe(socket.clone())], path));
    }
    if url.scheme_str() != Some("http") {
        bail!("{} is not an http:// address", args.url);
    }
    let host = url.host().unwrap_or("");
    let ips = match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(ip) if ip.is_loopback() => vec![ip],
        // A proxy with an IPv6 address serves readiness on ::1 only.
        _ if host.trim_end_matches('.').eq_ignore_ascii_case("localhost") => {
            vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()]
        }
        _ => bail!("{host:?} is not a loopback address"),
    };
    Ok((
        ips.into_iter()
            .map(|ip| AdminAddress::Tcp(ip, url.port_u16().unwrap_or(80)))
            .collect(),
        path,
    ))
}

/// The status from the first address that answers, or the first error.
async fn poll(
    addresses: &[AdminAddress],
    path: &str,
    args: &Wait,
) -> anyhow::Result<http::StatusCode> {
    let mut first_error = None;
    for address in addresses {
        match admin::fetch(address, http::Request::get(path), args.request_timeout).await {
            // Envoy drains while its application is stopped, whose start may wait for this command.
            Ok(answer) if crate::services::readiness::is_draining(&answer) => {
                return Ok(http::StatusCode::OK);
            }
            Ok(answer) => return Ok(answer.status()),
            Err(e) => first_error = first_error.or(Some(e)),
        }
    }
    Err(first_error.context("the URL has no address")?)
}

/// Polls until the status is 200.
///
/// # Errors
/// The timeout has passed, or the address is not a loopback address.
pub async fn run(args: &Wait) -> anyhow::Result<()> {
    let (addresses, path) = target(args)?;
    let start = Instant::now();
    loop {
        let reason = match poll(&addresses, &path, args).await {
            Ok(status) if status == http::StatusCode::OK => return Ok(()),
            Ok(status) => format!("the readiness endpoint returned {status}"),
            Err(e) => format!("{e:#}"),
        };
        if start.elapsed() + args.check_frequency > args.timeout {
            bail!("the proxy is not ready after {:?}: {reason}", args.timeout);
        }
        tracing::debug!("the proxy is not ready: {reason}");
        tokio::time::sleep(args.check_frequency).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn args(url: &str) -> Wait {
        let ms = Duration::from_millis;
        Wait {
            url: url.to_owned(),
            unix_socket: None,
            check_frequency: ms(10),
            request_timeout: ms(100),
            timeout: ms(50),
        }
    }

    #[test]
    fn only_this_machine_is_asked() {
        let (address, path) = target(&args("http://localhost:9901/ready")).unwrap();
        assert_eq!(
            (address, path.as_str()),
            (
                ["127.0.0.1", "::1"]
                    .map(|ip| AdminAddress::Tcp(ip.parse().unwrap(), 9901))
                    .to_vec(),
                "/ready"
            )
        );
        assert!(target(&args("http://[::1]:1/ready")).is_ok());
        assert!(target(&args("http://10.0.0.1:1/ready")).is_err());
        assert!(target(&args("http://example.org/ready")).is_err());
        assert!(target(&args("https://localhost/ready")).is_err());
    }

    #[tokio::test]
    async fn gives_up() {
        assert!(
            run(&args("http://127.0.0.1:1/ready"))
                .await
                .unwrap_err()
                .to_string()
                .contains("not ready after")
        );
    }

    #[tokio::test]
    async fn localhost_finds_a_proxy_on_either_loopback_address() {
        use crate::services::readiness::{self, ReadinessConfig};
        // Containers often have no IPv6.
        let addresses: &[&str] = if std::net::TcpListener::bind("[::1]:0").is_ok() {
            &["127.0.0.1", "::1"]
        } else {
            &["127.0.0.1"]
        };
        for ip in addresses {
            let config = ReadinessConfig {
                listen: (ip.parse::<IpAddr>().unwrap(), 0).into(),
                admin: None,
                records: None,
                authorizer: None,
                interceptor: None,
            };
            let mut tasks = ikada_dp_common::tasks::TaskSet::default();
            let readiness = readiness::start(config, &Default::default(), &mut tasks).unwrap();
            let url = format!("http://LocalHost:{}/ready", readiness.address.port());

            run(&Wait {
                timeout: Duration::from_secs(30),
                ..args(&url)
            })
            .await
            .unwrap();
        }
    }
}

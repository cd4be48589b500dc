//! Which events the control plane logs. The crate `ikada-log` formats and writes them.

use anyhow::Context;
use ikada_log::{LogArgs, Style};
use std::sync::OnceLock;
use tracing_subscriber::EnvFilter;

/// The `--log-filter` of a process whose level follows the setting `log.level`.
static DIRECTIVES: OnceLock<Option<String>> = OnceLock::new();

/// Starts logging. `has_level` says that `--log-level` was given, which overrides the setting.
///
/// # Errors
/// `--log-filter` is invalid, or the log file cannot be opened.
pub fn init(args: &LogArgs, has_level: bool) -> anyhow::Result<()> {
    if !has_level {
        DIRECTIVES.get_or_init(|| args.log_filter.clone());
    }

    ikada_log::init(
        args,
        filter(args.log_level.name(), args.log_filter.as_deref())?,
        Style {
            target: true,
            rate_limit: true,
            ..Style::default()
        },
    )
}

/// Applies the setting `log.level`.
pub fn set_level(level: &str) -> anyhow::Result<()> {
    if let Some(directives) = DIRECTIVES.get() {
        ikada_log::set_filter(filter(level, directives.as_deref())?);
    }
    Ok(())
}

/// `level` applies to Ikada's crates; libraries are one step quieter. The directives in `more`
/// override both.
pub fn filter(level: &str, more: Option<&str>) -> anyhow::Result<EnvFilter> {
    let libraries = match level {
        "debug" => "info",
        "trace" => "debug",
        "info" => "warn",
        other => other,
    };
    // A target is a prefix, so `ikada_` covers every crate. The events of `ikada_trace` are many,
    // and have to be asked for by name.
    let mut filter = format!("{libraries},ikada_={level},ikada_trace={libraries}");
    // openraft reports ordinary elections as warnings and errors of a stopped node.
    filter.push_str(",openraft=off");
    // Envoy sends the host it dials as the name of the server, also when that is an address, which
    // rustls warns of.
    filter.push_str(",rustls::msgs::handshake=error");
    if let Some(more) = more {
        filter.push(',');
        filter.push_str(more);
    }
    EnvFilter::try_new(with_parts_of_cp(&filter))
        .with_context(|| format!("--log-filter {:?}", more.unwrap_or("")))
}

/// Crates that the target `ikada_cp` covers. A directive can also name each as a module of
/// `ikada_cp`, which is the first of the pair.
const PARTS_OF_CP: &[(&str, &str)] = &[
    ("backup", "ikada_backup"),
    ("config", "ikada_config"),
    ("controllers", "ikada_controllers"),
    ("debug", "ikada_profiler"),
    ("metrics", "ikada_metrics"),
    ("proxies", "ikada_proxies"),
];

/// Repeats each directive for `ikada_cp`, or for one of [`PARTS_OF_CP`] below it, with the name of
/// that crate.
fn with_parts_of_cp(filter: &str) -> String {
    let mut directives = Vec::new();
    for directive in filter.split(',') {
        directives.push(directive.to_owned());
        let Some(rest) = directive.trim().strip_prefix("ikada_cp") else {
            continue;
        };
        for (part, target) in PARTS_OF_CP {
            let rest = rest
                .strip_prefix("::")
                .map_or(Some(rest), |module| module.strip_prefix(part));
            directives.extend(rest.map(|rest| format!("{target}{rest}")));
        }
    }
    directives.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use tracing_subscriber::util::SubscriberInitExt;

    fn written_at(filter: EnvFilter, write: impl FnOnce()) -> String {
        let file = tempfile::NamedTempFile::new().unwrap();
        let scope =
            ikada_log::subscriber(filter, Style::default(), Arc::new(file.reopen().unwrap()))
                .set_default();
        write();
        drop(scope);
        std::fs::read_to_string(file.path()).unwrap()
    }

    #[test]
    fn the_level_applies_to_every_crate_of_ikada_but_not_to_the_trace() {
        let write = || {
            tracing::debug!(target: "ikada_admission::put", "own");
            tracing::debug!(target: "ikada_trace", "trace");
            tracing::debug!(target: "h2", "library");
        };
        let lines = |more| {
            written_at(filter("debug", more).unwrap(), write)
                .lines()
                .count()
        };
        assert_eq!((lines(None), lines(Some("ikada_trace=debug"))), (1, 2));
    }

    #[test]
    fn directives_for_ikada_cp_cover_the_crates_that_are_parts_of_it() {
        assert_eq!(
            with_parts_of_cp("ikada_cp::proxies::health=debug"),
            "ikada_cp::proxies::health=debug,ikada_proxies::health=debug"
        );
        assert_eq!(
            with_parts_of_cp("ikada_cp::debug=off"),
            "ikada_cp::debug=off,ikada_profiler=off"
        );
        assert_eq!(
            with_parts_of_cp("warn,ikada_cp::node=off"),
            "warn,ikada_cp::node=off"
        );
        assert!(with_parts_of_cp("ikada_cp=trace").contains(",ikada_controllers=trace"));
    }

    /// The first message of a TLS client that dials this name.
    fn hello(name: &str) -> Vec<u8> {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap();
        let config = config
            .with_root_certificates(rustls::RootCertStore::empty())
            .with_no_client_auth();
        let mut client =
            rustls::ClientConnection::new(Arc::new(config), name.to_owned().try_into().unwrap())
                .unwrap();
        let mut out = Vec::new();
        client.write_tls(&mut out).unwrap();
        out
    }

    #[test]
    fn proxies_that_dial_an_address_are_no_warning() {
        // Clients of rustls do not send an address as the name, Envoy does.
        let name = b"127x0x0x1";
        let address = b"127.0.0.1";
        let mut hello = hello("127x0x0x1");
        let at = hello.windows(name.len()).position(|w| w == name).unwrap();
        hello.splice(at..at + name.len(), address.iter().copied());
        let connect = || {
            let mut acceptor = rustls::server::Acceptor::default();
            acceptor.read_tls(&mut hello.as_slice()).unwrap();
            assert!(
                acceptor
                    .accept()
                    .unwrap()
                    .unwrap()
                    .client_hello()
                    .server_name()
                    .is_none()
            );
        };
        assert_eq!(written_at(filter("info", None).unwrap(), connect), "");
        let all = written_at(
            filter("info", Some("rustls=warn,rustls::msgs::handshake=warn")).unwrap(),
            connect,
        );
        assert!(
            all.contains("ignoring IP address presented as hostname"),
            "{all}"
        );
    }
}

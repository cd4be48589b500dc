//! `run --check`: tries the settings of a node beside the node that still runs.
//!
//! It reads the files that a start reads first. It writes no file, leaves the store and the node's
//! ports alone, and calls no other machine.

use super::{hostname, load_config, outside::Certificates, process_variables};
use crate::{RunArgs, bundle, cluster};
use anyhow::{Result, ensure};
use ikada_config::{Config, TlsFiles, TlsRules};

/// Returns the warnings about the settings, or the error that would end a start or a reload.
pub fn try_settings(args: &RunArgs) -> Result<Vec<String>> {
    let (config, warnings) = load_config(args, process_variables())?;

    try_config(&config)?;
    let certificates = Certificates::new(&config).files;
    certificates.try_reload(&certificate_files(&config), &config.data_dir)?;
    if let Some(path) = &args.load {
        bundle::read(path)?;
    }
    Ok(warnings)
}

/// Reads the files that the settings name.
pub(super) fn try_config(config: &Config) -> Result<()> {
    ensure!(
        !config.data_dir.is_file(),
        "the data directory {} is a file",
        config.data_dir.display()
    );

    let certificates = Certificates::new(config);
    for (files, rules) in tls_servers(config) {
        certificates.of(files)?.server(rules)?;
    }
    cluster::options(config, &hostname()).map(drop)
}

/// The operator's certificates that a server presents.
pub(super) fn certificate_files(config: &Config) -> Vec<&TlsFiles> {
    let own = tls_servers(config).filter_map(|(files, _)| files);
    own.chain(&config.tls).collect()
}

/// Each server that speaks TLS, with the files that it has for itself.
fn tls_servers(config: &Config) -> impl Iterator<Item = (Option<&TlsFiles>, &TlsRules)> {
    let api = &config.api;
    let kds = config.multizone.server.as_ref();
    let servers = [
        api.https.map(|_| (api.tls.as_ref(), &api.tls_rules)),
        config
            .dp
            .as_ref()
            .map(|dp| (dp.tls.as_ref(), &dp.tls_rules)),
        kds.and_then(|kds| Some((kds.tls.as_ref(), kds.tls_rules.as_ref()?))),
        config
            .mads
            .as_ref()
            .and_then(|mads| Some((mads.tls.as_ref(), mads.tls_rules.as_ref()?))),
        config
            .diagnostics
            .and(config.diagnostics_tls.as_ref())
            .map(|tls| (tls.files.as_ref(), &tls.rules)),
    ];
    servers.into_iter().flatten()
}

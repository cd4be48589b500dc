//! Puts this program between Envoy and the nodes.

use super::{
    ControlPlaneSettings, CurrentStage, Nodes, ReceivedRevision, StreamForwarder, check_in,
    token::Token,
};
use crate::envoy::bootstrap::EnvoyBootstrap;
use ikada_dp_common::tasks::TaskSet;
use ikada_enroll::check_in::ProxyName;
use std::{path::PathBuf, sync::Arc};

pub struct ForwardingConfig<'a> {
    pub settings: &'a ControlPlaneSettings,
    pub proxy: ProxyName,
    pub token: Option<Token>,
    pub revision: Arc<ReceivedRevision>,
    pub stage: Option<CurrentStage>,
    /// The URL of the node that has sent the bootstrap configuration.
    pub dialled_node: &'a str,
    /// Envoy is to open its streams on this socket.
    pub socket: PathBuf,
    /// The old Envoy of a reload needs a forwarder too.
    pub has_predecessor: bool,
}

pub struct Forwarders {
    pub own: Arc<StreamForwarder>,
    pub predecessor: Option<Arc<StreamForwarder>>,
}

/// Leads Envoy to the socket, and starts the check-ins. Returns what takes its streams to a node.
#[tracing::instrument(name = "forwarding", level = "debug", skip_all)]
pub fn start(
    config: ForwardingConfig<'_>,
    bootstrap: &mut EnvoyBootstrap,
    tasks: &mut TaskSet,
) -> anyhow::Result<Forwarders> {
    let server = bootstrap.reroute(&config.socket)?;
    let new_forwarder = || {
        // With bootstrapServer.params.xdsHost or xdsPort, the control plane names another address
        // for xDS than the one that was dialled.
        let nodes = if endpoint(&server.url) == endpoint(config.dialled_node) {
            Nodes::new(config.settings)
        } else {
            Nodes::fixed(vec![server.url.clone()]).remembering(config.settings)
        };
        StreamForwarder::new(
            nodes,
            config.token.clone(),
            config.revision.clone(),
            &server.ca_pem,
        )
        .map(|forwarder| forwarder.with_stage(config.stage.clone()))
    };

    let own = Arc::new(new_forwarder()?);
    let predecessor = if config.has_predecessor {
        Some(Arc::new(new_forwarder()?.yielding_to(own.clone())))
    } else {
        None
    };

    tasks.spawn(check_in::run(own.clone(), config.proxy));
    Ok(Forwarders { own, predecessor })
}

/// The host and the port of a URL.
fn endpoint(url: &str) -> Option<(String, u16)> {
    let url = reqwest::Url::parse(url).ok()?;
    Some((url.host_str()?.to_owned(), url.port_or_known_default()?))
}

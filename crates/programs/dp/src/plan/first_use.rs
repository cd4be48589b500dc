//! Whether a proxy can load its services on first use.

use super::{BootstrapSettings, Proxy};
use crate::{
    envoy::EnvoyBinary,
    xds::{LoadServices, say_all_is_loaded},
};
use ikada_model::ProxyKind;
use std::path::Path;

fn is_wanted(settings: &BootstrapSettings, proxy: &Proxy) -> bool {
    settings.load_services == LoadServices::OnFirstUse && proxy.kind == ProxyKind::Dataplane
}

/// Only the control plane knows a stored Dataplane. It sends all if that is not transparent.
fn may_be_transparent(proxy: &Proxy) -> bool {
    proxy.is_transparent() || proxy.identity.resource.is_none()
}

/// Whether this proxy asks the control plane for services on first use.
pub fn is_asked_for(settings: &BootstrapSettings, proxy: &Proxy) -> bool {
    if !is_wanted(settings, proxy) {
        return false;
    }
    if !may_be_transparent(proxy) {
        say_all_is_loaded(ikada_first_use::NOT_TRANSPARENT);
        return false;
    }
    settings.is_delta
}

/// Whether this proxy asks for the listed addresses of its mesh, which it loads on first use in
/// either mode.
pub fn calls_by_address(settings: &BootstrapSettings, proxy: &Proxy) -> bool {
    let is_transparent = proxy.is_transparent() && proxy.kind == ProxyKind::Dataplane;
    let may_be_on_first_use = is_wanted(settings, proxy) && may_be_transparent(proxy);
    (is_transparent || may_be_on_first_use) && settings.is_delta && settings.allows_library
}

/// Says why a proxy that should load services on first use loads all of them. One that is not
/// transparent has only the outbounds that it lists, which needs no report.
pub async fn obstacle(
    settings: &BootstrapSettings,
    proxy: &Proxy,
    envoy: &EnvoyBinary<'_>,
    work_dir: &Path,
) -> Option<String> {
    if !is_wanted(settings, proxy) {
        return None;
    }

    let reason = if settings.bind_outbounds {
        "it runs with --bind-outbounds"
    } else if is_asked_for(settings, proxy) {
        envoy.library_error(work_dir).await?
    } else if may_be_transparent(proxy) {
        "it does not use delta xDS"
    } else {
        return None;
    };
    Some(reason.to_owned())
}

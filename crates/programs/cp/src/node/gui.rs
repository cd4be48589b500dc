//! Serves the GUI on the API's ports.

use crate::listen::{Reply, whole_body};
use http::Request;
use ikada_api::ApiOptions;

/// The reply, if the request is for the GUI and not for the API.
pub fn reply<B>(options: &ApiOptions, request: &Request<B>) -> Option<Reply> {
    let settings = ikada_gui::Settings {
        enabled: options.gui.enabled,
        base_path: &options.gui.base_path,
        public_path: options
            .gui
            .root_url
            .as_ref()
            .map(|_| options.gui.public_path()),
        api_base_path: &options.base_path,
        api_root_url: options.root_url.as_deref(),
        kuma_version: &options.index.version,
        mode: options.mode.as_str(),
        read_only: options.read_only,
        service_links: &options.gui.service_links,
    };
    Some(ikada_gui::answer(&settings, request)?.map(whole_body))
}

//! The filter chains that answer the probes of other zones. They send a fixed text, and reach no
//! service.

use super::direct_response;
use crate::{wire::resources::Chain, zone_proxy::by_sni};

/// The SNI of a probe, and the size of its answer.
#[derive(Clone, Copy)]
pub struct IngressProbe {
    pub server_name: &'static str,
    pub bytes: usize,
}

impl IngressProbe {
    pub const SMALL: IngressProbe = IngressProbe {
        server_name: "small.probe.ikada",
        bytes: 16,
    };
    /// It fills two Ethernet packets, and fits into TCP's first window.
    pub const LARGE: IngressProbe = IngressProbe {
        server_name: "large.probe.ikada",
        bytes: 3000,
    };
    /// Each byte of an answer.
    pub const FILLER: &str = ".";
}

pub(super) fn chains() -> Vec<Chain> {
    let chain = |probe: IngressProbe| Chain {
        filter_chain_match: by_sni(probe.server_name.to_owned()),
        ..direct_response(&IngressProbe::FILLER.repeat(probe.bytes))
    };

    vec![chain(IngressProbe::SMALL), chain(IngressProbe::LARGE)]
}

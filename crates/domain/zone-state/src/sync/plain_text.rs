//! The limits of a sidecar's report of callers in plain text. A node applies them to what a sidecar
//! sends, and a global to what a zone sends.

use ikada_model::plain_text::{MAX_CALLERS, PlainTextReport};

/// The most observed ports in a report.
pub const MAX_PORTS: usize = 1024;

/// Returns the report in the order that its readers expect, without repetitions and without the
/// callers of other ports. It is `None` if it has more callers than any sidecar keeps.
///
/// A port beyond [`MAX_PORTS`] counts as not observed.
pub fn normalize(mut report: PlainTextReport) -> Option<PlainTextReport> {
    let PlainTextReport { ports, callers, .. } = &mut report;
    if callers.len() > MAX_CALLERS {
        return None;
    }

    ports.sort_by_key(|it| it.port);
    ports.dedup_by_key(|it| it.port);
    ports.truncate(MAX_PORTS);

    callers.retain(|caller| ports.iter().any(|it| it.port == caller.port));
    for caller in callers.iter_mut() {
        caller.address = caller.address.to_canonical();
    }
    callers.sort_by_key(|it| (it.port, it.address));
    callers.dedup_by_key(|it| (it.port, it.address));
    Some(report)
}

//! Which machine a proxy runs on, and which of its processes the proxy serves.
//!
//! Both are only shown to people, and nothing is decided by them. A machine is a zone and a proven
//! address, so a workload cannot appear on another's machine. The processes are the sidecar's own
//! word.

use super::{
    Dataplane,
    addresses::{AddressRecord, is_of_pod},
};
use crate::labels::Labels;
use serde_json::Value;
use std::net::IpAddr;

/// The key of a sidecar's `dynamicMetadata` that names its workload's processes, as in
/// `unit shop.service, user reports` or `whole machine`.
pub const PROCESSES_KEY: &str = "ikada.processes";

/// A longer report is cut.
const MAX_PROCESSES_CHARS: usize = 200;

impl Dataplane {
    /// The address that names its machine, if it has these labels. A Pod has none.
    pub fn machine_address(&self, labels: &Labels) -> Option<IpAddr> {
        let address = self.networking.address.parse().ok()?;

        (!is_of_pod(labels) && AddressRecord::read(labels).proves(address)).then_some(address)
    }
}

/// Reads the processes from the `metadata` of an insight, which the proxy has written.
pub fn reported_processes(metadata: &Value) -> Option<String> {
    let text = metadata["dynamicMetadata"][PROCESSES_KEY].as_str()?;

    let mut shown: String = text.chars().take(MAX_PROCESSES_CHARS).collect();
    if shown.len() < text.len() {
        shown.push('…');
    }
    (!shown.is_empty()).then_some(shown)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::labels::ENV;
    use serde_json::json;

    #[test]
    fn only_a_proven_address_names_a_machine() {
        let address = IpAddr::from([192, 0, 2, 7]);
        let mut dataplane = Dataplane::default();
        dataplane.networking.address = address.to_string();
        let recorded = |is_proven| {
            let mut labels = Labels::new();
            AddressRecord::of([(address, is_proven)]).write(&mut labels);
            labels
        };
        let mut of_pod = recorded(true);
        of_pod.insert(ENV.to_owned(), "kubernetes".to_owned());

        assert_eq!(dataplane.machine_address(&recorded(true)), Some(address));
        assert_eq!(dataplane.machine_address(&recorded(false)), None);
        assert_eq!(dataplane.machine_address(&Labels::new()), None);
        assert_eq!(dataplane.machine_address(&of_pod), None);
    }

    #[test]
    fn a_report_is_bounded_and_may_have_any_form() {
        let read = |report: Value| reported_processes(&json!({"dynamicMetadata": report}));

        let long = read(json!({PROCESSES_KEY: "é".repeat(10_000)})).unwrap();

        assert_eq!(long.chars().count(), MAX_PROCESSES_CHARS + 1);
        assert_eq!(read(json!({PROCESSES_KEY: "user a"})).unwrap(), "user a");
        for malformed in [json!(7), json!([]), json!({PROCESSES_KEY: {}})] {
            assert_eq!(read(malformed), None);
        }
    }
}

//! Chooses the annotations that a zone proxy's Service takes from Kuma's.
//!
//! A cloud's controller notes on a Service which load balancer it has created. With that note,
//! Ikada's Service would claim Kuma's balancer, and deleting either Service would delete it.

use super::{
    Findings,
    cluster::{Data, Service},
};
use crate::base::lenient;
use ikada_model::Labels;

const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
const OF_TOOLS: [&str; 2] = ["meta.helm.sh/", "kubectl.kubernetes.io/"];
/// The words with which clouds keep a load balancer from the internet.
const PRIVATE_WORDS: [&str; 3] = ["internal", "intranet", "private"];
const LEFT_OUT: &str = "The values lack these annotations, which may belong to Kuma's load \
                        balancer. Add to service.annotations those that a new one needs";

/// An operator may have copied such a note into Kuma's values, to keep the balancer.
fn names_balancer(key: &str) -> bool {
    let letters = key.to_ascii_lowercase().replace(['-', '.', '/'], "");
    letters.ends_with("loadbalancerid") || letters.ends_with("loadbalancername")
}

/// Without such an annotation the new balancer would be public, whoever has written it.
fn makes_private(key: &str, value: &str) -> bool {
    let text = format!("{key} {value}").to_ascii_lowercase();
    PRIVATE_WORDS.iter().any(|word| text.contains(word))
}

/// Returns those that Kuma's Helm release or the last `kubectl apply` has written, and reports the
/// others.
pub fn annotations(service: &Service, of_release: &Labels, findings: &mut Findings) -> Labels {
    let all = &service.metadata.annotations;
    let last_applied = all.get(LAST_APPLIED).map_or("", String::as_str);
    let last_applied: Data = lenient::read(&serde_json::from_str(last_applied).unwrap_or_default());

    let mut copied = Labels::new();
    for (key, value) in all {
        if OF_TOOLS.iter().any(|prefix| key.starts_with(prefix)) {
            continue;
        }

        let is_wanted = of_release.contains_key(key)
            || last_applied.metadata.annotations.contains_key(key)
            || makes_private(key, value);
        if is_wanted && !names_balancer(key) {
            copied.insert(key.clone(), value.clone());
        } else {
            let name = &service.metadata.name;
            findings.differs(LEFT_OUT, format!("service/{name}: {key}"));
        }
    }
    copied
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    const ID: &str = "kubernetes.digitalocean.com/load-balancer-id";

    #[test]
    fn only_what_the_operator_has_asked_of_any_balancer_is_copied() {
        let applied = json!({"metadata": {"annotations": {"applied": "1", ID: "7"}}});
        let service: Service = lenient::read(&json!({"metadata": {
            "name": "kuma-ingress",
            "annotations": {
                LAST_APPLIED: applied.to_string(),
                ID: "7",
                "applied": "1",
                "cloud.example/forwarding-rule": "a1",
                "cloud.example/scheme": "Internal",
                "of-values": "2",
            },
        }}));
        let of_release = Labels::from([("of-values".to_owned(), "2".to_owned())]);
        let mut findings = Findings::default();

        let copied = annotations(&service, &of_release, &mut findings);

        let expected =
            json!({"applied": "1", "cloud.example/scheme": "Internal", "of-values": "2"});
        assert_eq!(json!(copied), expected);
        assert_eq!(
            findings.differences[0].subjects,
            [
                "service/kuma-ingress: cloud.example/forwarding-rule".to_owned(),
                format!("service/kuma-ingress: {ID}"),
            ]
        );
    }
}

//! MeshService as it is written; its typed view is [`MeshService`].

use super::{MeshService, Port};
use crate::{
    ident,
    kind::Kind,
    meta::ValidateContext,
    policy::common,
    violation::{Path, Violations},
};
use serde_json::Value;

pub fn validate(ctx: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    let Some(spec) = common::read::<MeshService>(spec, out) else {
        return;
    };
    ident::validate_name_length(ctx.display_name(), ident::MAX_LABEL_LEN, out);
    let s = &spec.selector;
    if [
        s.dataplane_tags.is_some(),
        s.dataplane_ref.is_some(),
        s.dataplane_labels.is_some(),
    ]
    .iter()
    .filter(|x| **x)
    .count()
        > 1
    {
        out.add(
            Path::of("spec.selector"),
            "must specify only one of: dataplaneTags, dataplaneRef, or dataplaneLabels",
        );
    }
}

pub fn warnings(ctx: &ValidateContext<'_>, spec: &Value) -> Vec<String> {
    let ports = common::read::<MeshService>(spec, &mut Violations::new())
        .map(|s| s.ports)
        .unwrap_or_default();
    ident::service_warnings(Kind::MeshService, ctx, ports.iter().map(Port::section))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn names_that_are_no_dns_labels() {
        let ctx = ValidateContext {
            name: "http.bin",
            ..ValidateContext::default()
        };
        let spec = json!({
            "selector": {},
            "ports": [{"port": 80, "appProtocol": "tcp"}, {"port": 81, "name": "http"}],
        });
        let w = warnings(&ctx, &spec);
        assert_eq!(w.len(), 3);
        assert!(w[0].starts_with(
            "Invalid MeshService resource name: 'http.bin'. It does not conform to the DNS format \
             (RFC 1035)."
        ));
        assert_eq!(
            w[1],
            "Invalid MeshService SNI (port \"80\"): name \"http.bin\" does not conform to RFC \
             1123: must not contain dots. This is deprecated."
        );
        assert_eq!(
            warnings(
                &ValidateContext {
                    name: "ok-1",
                    ..ctx
                },
                &spec
            ),
            Vec::<String>::new()
        );
    }
}

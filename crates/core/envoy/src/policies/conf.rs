//! Merged confs as the types of their kinds (`ikada_model::kinds`), and their values as Envoy has
//! them.

pub(crate) use crate::wire::proto::duration;
use crate::{
    memo::{ByPtr, Remembered, weight},
    view::MeshView,
};
use envoy_types::pb::{
    envoy::r#type::v3::{FractionalPercent, fractional_percent::DenominatorType},
    google::protobuf::UInt32Value,
};
use ikada_message::message;
use ikada_model::policy::common::IntOrString;
use ikada_policy::{InboundRule, budget};
use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_path_to_error::{Path, Segment};
use std::{
    hash::{Hash, Hasher},
    marker::PhantomData,
    sync::Arc,
};

/// Odd parts of one conf that are looked for.
const MOST_ODD: usize = 64;

/// Reads a conf. Specs are checked before they are stored; in what came from somewhere else, a part
/// that cannot be read counts as not written, and all others hold.
pub(crate) fn read<C: DeserializeOwned + Default>(conf: &Value) -> C {
    budget::copy(conf);
    C::deserialize(conf).unwrap_or_else(|_| without_odd_parts(conf.clone()))
}

/// What rules of an inbound say about traffic that no match speaks about. `None` when every rule
/// has one.
///
/// Merged and read once for all inbounds that have these rules.
pub(crate) fn of_all_traffic<C>(
    mesh_view: &MeshView<'_>,
    rules: &Arc<Vec<InboundRule>>,
) -> Option<Arc<C>>
where
    C: DeserializeOwned + Default + Send + Sync + 'static,
{
    let key = AllTraffic::<C> {
        rules: ByPtr(rules.clone()),
        conf: PhantomData,
    };
    mesh_view.memo.intern(key, || {
        InboundRule::all_traffic(rules).map(|conf| Arc::new(read(&conf)))
    })
}

struct AllTraffic<C> {
    rules: ByPtr<Vec<InboundRule>>,
    conf: PhantomData<fn() -> C>,
}

impl<C> PartialEq for AllTraffic<C> {
    fn eq(&self, other: &Self) -> bool {
        self.rules == other.rules
    }
}
impl<C> Eq for AllTraffic<C> {}
impl<C> Hash for AllTraffic<C> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.rules.hash(state);
    }
}

impl<C: Send + Sync + 'static> Remembered for AllTraffic<C> {
    type Value = Option<Arc<C>>;
    const NAME: &'static str = "inbound_confs";
    /// The conf has at most the strings of those that it is merged from.
    fn weight(&self, _: &Self::Value) -> usize {
        let merged = self.rules.0.iter().filter(|rule| rule.r#match.is_none());
        size_of::<C>()
            + merged
                .map(|rule| weight::of_hashed(&rule.conf.tree()))
                .sum::<usize>()
    }
}

fn without_odd_parts<C: DeserializeOwned + Default>(mut conf: Value) -> C {
    for _ in 0..MOST_ODD {
        budget::read(&conf);
        match serde_path_to_error::deserialize(&conf) {
            Ok(read) => return read,
            Err(e) if remove(&mut conf, e.path()) => {}
            Err(_) => break,
        }
    }
    C::default()
}

/// Takes out what a path leads to, as far as it is known.
fn remove(conf: &mut Value, path: &Path) -> bool {
    let steps: Vec<&Segment> = path
        .iter()
        .take_while(|s| matches!(s, Segment::Seq { .. } | Segment::Map { .. }))
        .collect();
    let Some((last, above)) = steps.split_last() else {
        return false;
    };
    let parent = above.iter().try_fold(conf, |at, step| match step {
        Segment::Seq { index } => at.get_mut(*index),
        Segment::Map { key } => at.get_mut(key),
        _ => None,
    });
    match (parent, last) {
        (Some(Value::Array(items)), Segment::Seq { index }) if *index < items.len() => {
            items.remove(*index);
            true
        }
        (Some(Value::Object(fields)), Segment::Map { key }) => fields.remove(key).is_some(),
        _ => false,
    }
}

/// A number that differs from one that is not set.
pub(crate) fn wrapped(n: Option<u32>) -> Option<UInt32Value> {
    n.map(|value| message!(UInt32Value { value }))
}

/// A number that may be written as text.
pub(crate) fn decimal(n: Option<&IntOrString>) -> Option<f64> {
    match n? {
        IntOrString::Text(text) => text
            .trim_end_matches('%')
            .parse()
            .ok()
            .filter(|f: &f64| f.is_finite()),
        n @ IntOrString::Int(_) => n.as_f64(),
    }
}

/// A percentage with the smallest denominator that holds it.
pub(crate) fn fraction(p: f64) -> FractionalPercent {
    let p = p.clamp(0.0, 100.0);
    let fits = |factor: f64| (p * factor).fract() == 0.0;
    let (factor, denominator) = if fits(1.0) {
        (1.0, DenominatorType::Hundred)
    } else if fits(100.0) {
        (100.0, DenominatorType::TenThousand)
    } else {
        (10_000.0, DenominatorType::Million)
    };
    message!(FractionalPercent {
        numerator: (p * factor).round() as u32,
        denominator: denominator as i32,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::kinds::mesh_timeout::Conf;
    use serde_json::json;

    #[test]
    fn one_odd_part_of_a_route_leaves_the_others() {
        let matches = json!([{
            "path": {"type": "PathPrefix", "value": "/"},
            "headers": [{"name": "x", "type": "Present", "value": null}],
        }]);
        let redirect =
            json!({"type": "RequestRedirect", "requestRedirect": {"hostname": "a", "port": "x"}});
        let rules = json!([
            {"matches": matches, "default": null},
            {"matches": [], "default": {"filters": [{"type": "Nonsense"}, redirect]}},
        ]);
        let conf: ikada_model::kinds::mesh_http_route::Conf = read(&json!({ "rules": rules }));
        assert_eq!(conf.rules.len(), 2);
        assert_eq!(
            conf.rules[0].matches[0].headers.as_ref().map(Vec::len),
            Some(1)
        );
        let filters = conf.rules[1].default.filters.as_deref().unwrap();
        assert_eq!(
            filters
                .iter()
                .map(|f| f.request_redirect.as_ref().unwrap().hostname.as_deref())
                .collect::<Vec<_>>(),
            [Some("a")]
        );
    }

    #[test]
    fn values() {
        let conf: Conf =
            read(&json!({"connectionTimeout": "1.5s", "http": {"requestTimeout": "-1s"}}));
        let of = |d| duration(d).map(|d| (d.seconds, d.nanos));
        assert_eq!(of(conf.connection_timeout), Some((1, 500_000_000)));
        assert_eq!(
            of(conf.http.unwrap_or_default().request_timeout),
            Some((-1, 0))
        );
        assert_eq!(read::<Conf>(&json!({"idleTimeout": 5})), Conf::default());
        let odd = json!({
            "idleTimeout": 5,
            "connectionTimeout": "1s",
            "http": {"requestTimeout": null, "maxStreamDuration": [], "streamIdleTimeout": "2s"},
        });
        let conf: Conf = read(&odd);
        assert_eq!(
            (
                of(conf.connection_timeout),
                of(conf.http.unwrap_or_default().stream_idle_timeout)
            ),
            (Some((1, 0)), Some((2, 0)))
        );
        assert_eq!(
            decimal(Some(&IntOrString::Text("12.5%".to_owned()))),
            Some(12.5)
        );
        assert_eq!(decimal(Some(&IntOrString::Text("x".to_owned()))), None);
    }
}

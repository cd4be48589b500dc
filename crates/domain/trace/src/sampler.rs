//! Decides which requests are traced.

use crate::TraceParent;

/// All of OpenTelemetry's built-in samplers: `always_on` and `always_off` are the ratios 1 and 0.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Sampler {
    /// The share of traces that are recorded, from 0 to 1.
    pub ratio: f64,
    /// A request with a `traceparent` is traced if its caller records the trace, whatever the ratio
    /// is.
    pub is_parent_based: bool,
}

impl Default for Sampler {
    fn default() -> Self {
        Sampler {
            ratio: 1.0,
            is_parent_based: true,
        }
    }
}

impl Sampler {
    /// The ratio applies to the low bits of the id, so all processes with the same ratio keep the
    /// same traces.
    pub(crate) fn keeps(&self, trace_id: u128, parent: Option<TraceParent>) -> bool {
        match parent.filter(|_| self.is_parent_based) {
            Some(parent) => parent.is_sampled,
            None => ((trace_id as u64) >> 1) < ((self.ratio * 2f64.powi(63)) as u64),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SpanContext;

    #[test]
    fn the_ratio_decides_unless_a_parent_does() {
        let ids = || (0..1000u128).map(|n| n * u128::from(u64::MAX / 999));
        let kept = |ratio, is_parent_based, parent| {
            ids()
                .filter(|id| {
                    Sampler {
                        ratio,
                        is_parent_based,
                    }
                    .keeps(*id, parent)
                })
                .count()
        };
        let parent = |is_sampled| {
            Some(TraceParent {
                context: SpanContext {
                    trace_id: 1,
                    span_id: 1,
                },
                is_sampled,
            })
        };
        assert_eq!(
            [0.0, 0.25, 1.0].map(|ratio| kept(ratio, true, None)),
            [0, 250, 1000]
        );
        assert_eq!(
            [
                kept(0.0, true, parent(true)),
                kept(1.0, true, parent(false))
            ],
            [1000, 0]
        );
        assert_eq!(
            [
                kept(0.0, false, parent(true)),
                kept(1.0, false, parent(false))
            ],
            [0, 1000]
        );
    }
}

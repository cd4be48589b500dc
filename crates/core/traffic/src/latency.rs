//! Combines the latency quantiles of several proxies. An average of quantiles would hide a slow
//! proxy, so this combines their distributions.

/// The quantiles that Envoy prints, in percent.
const PERCENTS: [f32; 10] = [0.0, 25.0, 50.0, 75.0, 90.0, 95.0, 99.0, 99.5, 99.9, 100.0];

/// The milliseconds at Envoy's ten quantiles, in ascending order.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Quantiles([f32; 10]);

impl Quantiles {
    /// Reads the first values of `P0(interval,total) P25(interval,total) …`. They are `nan` if the
    /// interval had no request.
    pub(crate) fn parse(text: &str) -> Option<Quantiles> {
        let mut values = [0.0; 10];
        let mut parts = text.split(' ');
        let mut least = 0.0;
        for (value, percent) in values.iter_mut().zip(PERCENTS) {
            let (name, numbers) = parts.next()?.strip_prefix('P')?.split_once('(')?;
            let interval = numbers.split_once(',')?.0.parse::<f32>().ok()?;
            if name.parse::<f32>().ok()? != percent || !interval.is_finite() || interval < least {
                return None;
            }
            *value = interval;
            least = interval;
        }
        Some(Quantiles(values))
    }

    /// Reads the time within which three quarters of all requests since Envoy's start have ended.
    pub(crate) fn parse_usual(text: &str) -> Option<f32> {
        let (pair, _) = text.split_once("P75(")?.1.split_once(')')?;
        let millis: f32 = pair.split_once(',')?.1.parse().ok()?;

        (millis.is_finite() && millis >= 0.0).then_some(millis)
    }

    /// The percentage of requests that took at most so long. It is linear between the known
    /// quantiles.
    fn percent_within(&self, millis: f32) -> f32 {
        match self.0.iter().position(|value| *value > millis) {
            None => 100.0,
            Some(0) => 0.0,
            Some(i) => {
                PERCENTS[i - 1]
                    + (PERCENTS[i] - PERCENTS[i - 1]) * (millis - self.0[i - 1])
                        / (self.0[i] - self.0[i - 1])
            }
        }
    }
}

/// A quantile of all requests of several distributions, each with its number of requests.
pub(crate) fn combined(parts: &[(f64, Quantiles)], percent: f64) -> Option<f64> {
    let total: f64 = parts.iter().map(|(weight, _)| weight).sum();
    let mut low = 0.0;
    let mut high = parts
        .iter()
        .map(|(_, quantiles)| quantiles.0[9])
        .fold(0.0, f32::max);
    for _ in 0..24 {
        let middle = low + (high - low) / 2.0;
        let within: f64 = parts
            .iter()
            .map(|(weight, quantiles)| weight * f64::from(quantiles.percent_within(middle)))
            .sum();
        if within >= percent * total {
            high = middle;
        } else {
            low = middle;
        }
    }
    (total > 0.0).then_some(f64::from(high))
}

//! The steps that `--faults` names.

use crate::faults::{self, FaultKind};
use anyhow::{Context, Error, Result, ensure};
use std::{str::FromStr, time::Duration};

/// `NAME[+NAME][:SECONDS]`. The name `none` stands for no fault.
#[derive(Clone)]
pub struct StepRequest {
    pub(super) kinds: Vec<&'static dyn FaultKind>,
    pub(super) hold: Option<Duration>,
}

impl FromStr for StepRequest {
    type Err = Error;

    fn from_str(text: &str) -> Result<StepRequest> {
        let (names, hold) = match text.split_once(':') {
            Some((names, seconds)) => {
                let seconds: u32 = seconds
                    .parse()
                    .context("a number of seconds must follow `:`")?;
                (names, Some(Duration::from_secs(seconds.into())))
            }
            None => (text, None),
        };

        let mut kinds: Vec<&dyn FaultKind> = Vec::new();
        for name in names.split('+').filter(|name| *name != "none") {
            let kind = faults::named(name).with_context(|| {
                let all: Vec<&str> = faults::kinds().map(|kind| kind.name()).collect();
                format!("there is no fault {name:?}; choose from {}", all.join(", "))
            })?;
            for other in &kinds {
                ensure!(
                    super::can_combine(kind, *other),
                    "{name} cannot be combined with {}",
                    other.name()
                );
            }
            kinds.push(kind);
        }
        Ok(StepRequest { kinds, hold })
    }
}

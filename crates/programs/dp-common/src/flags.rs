//! What the flags of all commands share.

use clap::{Arg, builder::BoolishValueParser};

/// Defines boolean flags in Go's style: `--flag`, `--flag=true`, `--flag=false`.
pub trait Switch {
    /// Without a default the field is an `Option`.
    fn switch(self, default: impl Into<Option<bool>>) -> Self;
}

impl Switch for Arg {
    fn switch(self, default: impl Into<Option<bool>>) -> Arg {
        let arg = self
            .default_missing_value("true")
            .num_args(0..=1)
            .require_equals(true)
            .value_name("BOOL");
        let arg = arg
            .value_parser(BoolishValueParser::new())
            .hide_possible_values(true);
        match default.into() {
            Some(on) => arg.default_value(if on { "true" } else { "false" }),
            None => arg,
        }
    }
}

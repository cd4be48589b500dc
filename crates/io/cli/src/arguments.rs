//! Parses a command line as Kuma's programs do, so that existing units and scripts keep working.

use clap::{ArgMatches, Command, error::ErrorKind};
use std::ffi::OsString;

/// Parses `args`, whose first item is the program's name. Unlike plain clap, a flag that is given
/// twice takes its last value, and the flags of a subcommand may stand before it:
/// `--config-file cp.yaml run`.
///
/// # Errors
/// clap's error, with the usage.
pub fn parse_arguments(
    command: Command,
    args: impl IntoIterator<Item = OsString>,
) -> Result<ArgMatches, clap::Error> {
    let command = command.args_override_self(true);
    let mut args = Vec::from_iter(args);
    let error = match command.clone().try_get_matches_from(&args) {
        Err(error) if error.kind() == ErrorKind::UnknownArgument => error,
        result => return result,
    };
    // A flag's value can be spelled like a subcommand, so a word that does not follow a flag is
    // preferred.
    let is_value = |at: usize| {
        args[at - 1]
            .to_str()
            .is_some_and(|flag| flag.starts_with('-') && !flag.contains('='))
    };
    let candidates: Vec<usize> = (1..args.len())
        .filter(|at| command.find_subcommand(&args[*at]).is_some())
        .collect();
    let Some(at) = candidates
        .iter()
        .find(|at| !is_value(**at))
        .or(candidates.first())
        .copied()
    else {
        return Err(error);
    };
    args[1..=at].rotate_right(1);
    command.try_get_matches_from(args)
}

/// Removes these long flags where their value is empty. In Kuma an empty path means "not set", and
/// units pass such values from unset variables.
pub fn without_empty(flags: &[&str], args: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let mut kept = Vec::new();
    let mut args = args.into_iter().peekable();
    while let Some(arg) = args.next() {
        let name = arg
            .to_str()
            .and_then(|text| text.strip_prefix("--"))
            .unwrap_or_default();
        let is_empty = match name.strip_suffix('=') {
            Some(name) => flags.contains(&name),
            None => flags.contains(&name) && args.next_if(|value| value.is_empty()).is_some(),
        };
        kept.extend((!is_empty).then_some(arg));
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Arg;

    fn words(line: &str) -> Vec<OsString> {
        line.split(' ').map(OsString::from).collect()
    }

    #[test]
    fn flags_may_repeat_and_stand_before_their_subcommand() {
        let command = Command::new("p")
            .subcommand(Command::new("run").arg(Arg::new("file").short('c').long("file")));
        let file = |line: &str| {
            let matches = parse_arguments(command.clone(), words(line)).map_err(|e| e.kind())?;
            Ok(matches
                .subcommand_matches("run")
                .unwrap()
                .get_one::<String>("file")
                .unwrap()
                .clone())
        };
        for line in [
            "p run -c a",
            "p -c a run",
            "p --file=b run --file a",
            "p --file run run -c a",
        ] {
            assert_eq!(file(line), Ok("a".to_owned()), "{line}");
        }
        for line in ["p --other run", "p run --other", "p -c a"] {
            assert_eq!(file(line), Err(ErrorKind::UnknownArgument), "{line}");
        }
    }

    #[test]
    fn only_the_listed_flags_are_removed_when_empty() {
        assert_eq!(
            without_empty(&["a"], words("p --a= --a  --a x --a=y --b= --b ")),
            words("p --a x --a=y --b= --b ")
        );
    }
}

//! Values of flags as `kumactl` and `kuma-dp` read them: lists and pairs separated by commas, with
//! double quotes around what holds a comma.

use clap::{Command, builder::Resettable};
use std::ffi::OsString;

/// One value of a flag of pairs: `a=1`, or `a=1,b=2`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pairs(pub Vec<(String, String)>);

impl Pairs {
    /// What to tell people whose value was split at its commas, though it may have been meant as
    /// one: `dsn=user=a,password=b`. Values may be secret.
    pub fn split_note(&self, flag: &str) -> Option<String> {
        let keys: Vec<&str> = self.0.iter().map(|(key, _)| key.as_str()).collect();
        split_note(flag, &keys, "key=a,b")
            .filter(|_| self.0.iter().any(|(_, value)| value.contains('=')))
    }

    /// All pairs of a repeatable flag in their order.
    pub fn all(given: &[Pairs]) -> impl Iterator<Item = (&str, &str)> {
        given
            .iter()
            .flat_map(|p| &p.0)
            .map(|(key, value)| (key.as_str(), value.as_str()))
    }
}

/// One value of a flag of texts: `a`, or `a,b`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Items(pub Vec<String>);

impl Items {
    /// What to tell people whose value was split at its commas.
    pub fn split_note(&self, flag: &str) -> Option<String> {
        split_note(flag, &self.0, "a,b")
    }

    /// All texts of a repeatable flag in their order.
    pub fn all(given: &[Items]) -> impl Iterator<Item = &str> {
        given.iter().flat_map(|i| &i.0).map(String::as_str)
    }
}

fn split_note<T: std::fmt::Debug>(flag: &str, parts: &[T], example: &str) -> Option<String> {
    let quoted: Vec<String> = parts.iter().map(|part| format!("{part:?}")).collect();
    (parts.len() > 1).then(|| {
        format!(
            "{flag}: commas separate values, as in kumactl, so this is {}. To keep a comma in a \
             value, write {flag} '\"{example}\"'",
            quoted.join(" and ")
        )
    })
}

/// Why the value of a flag is not a list of items or of pairs.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FlagError {
    #[error("{part:?} is not of the form key=value")]
    NotAPair { part: String },
    #[error(
        "{part:?} is not of the form key=value; a pair with a comma in its value needs quotes: \
         '\"key=a,b\",other=c'"
    )]
    UnquotedComma { part: String },
    #[error("{text:?} has a quote that is not closed")]
    UnclosedQuote { text: String },
    #[error("{text:?}: a comma is missing after the quoted {after:?}")]
    MissingComma { text: String, after: Option<String> },
}

/// `key=value[,key=value]`, for clap. With one `=` everything behind it is the value, commas too;
/// with more, commas separate pairs, and `"key=a,b"` keeps one.
///
/// # Errors
/// A pair has no `=`, or nothing before it.
pub fn pairs(text: &str) -> Result<Pairs, FlagError> {
    let parts = if text.matches('=').count() > 1 {
        fields(text)?
    } else {
        vec![text.trim_matches('"').to_owned()]
    };
    let split = |part: &String| match part.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ if part == text => Err(FlagError::NotAPair {
            part: part.to_owned(),
        }),
        _ => Err(FlagError::UnquotedComma {
            part: part.to_owned(),
        }),
    };
    parts.iter().map(split).collect::<Result<_, _>>().map(Pairs)
}

/// `a[,b]`, for clap.
///
/// # Errors
/// A quote is not closed.
pub fn items(text: &str) -> Result<Items, FlagError> {
    if text.is_empty() {
        Ok(Items::default())
    } else {
        fields(text).map(Items)
    }
}

/// The fields of a line of comma-separated values. A field that begins with `"` ends at the next
/// single one; `""` within it is a quote.
fn fields(text: &str) -> Result<Vec<String>, FlagError> {
    let mut all = Vec::new();
    let mut rest = text;
    loop {
        let (field, after) = if let Some(quoted) = rest.strip_prefix('"') {
            let mut field = String::new();
            let mut quoted = quoted;
            loop {
                let Some((part, after)) = quoted.split_once('"') else {
                    return Err(FlagError::UnclosedQuote {
                        text: text.to_owned(),
                    });
                };
                field.push_str(part);
                match after.strip_prefix('"') {
                    Some(more) => {
                        field.push('"');
                        quoted = more;
                    }
                    None => break (field, after),
                }
            }
        } else {
            let end = rest.find(',').unwrap_or(rest.len());
            let (field, after) = rest.split_at(end);
            (field.to_owned(), after)
        };
        all.push(field);
        if after.is_empty() {
            return Ok(all);
        }
        rest = after
            .strip_prefix(',')
            .ok_or_else(|| FlagError::MissingComma {
                text: text.to_owned(),
                after: all.last().cloned(),
            })?;
    }
}

/// Lets an empty environment variable count as one that is not set, for every flag of a command and
/// of those below it: a unit or a compose file may hand through a variable that nobody filled. With
/// `own` a flag reads `IKADA_X` before its `KUMA_X`.
pub fn environment(command: Command, own: bool) -> Command {
    let names: Vec<String> = command
        .get_subcommands()
        .map(|c| c.get_name().to_owned())
        .collect();
    let command = command.mut_args(|arg| {
        let Some(name) = arg.get_env().map(OsString::from) else {
            return arg;
        };
        let filled =
            |name: &OsString| std::env::var_os(name).is_some_and(|value| !value.is_empty());
        let ours = name
            .to_str()
            .and_then(|n| n.strip_prefix("KUMA_"))
            .filter(|_| own)
            .map(|rest| OsString::from(format!("IKADA_{rest}")));
        match ours {
            Some(ours) if filled(&ours) => arg.env(ours),
            _ if std::env::var_os(&name).is_some() && !filled(&name) => arg.env(Resettable::Reset),
            _ => arg,
        }
    });
    names.into_iter().fold(command, |command, name| {
        command.mut_subcommand(name, |c| environment(c, own))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::{Arg, ArgAction};

    #[test]
    fn commas_separate_pairs_where_there_are_several() {
        let read = |text: &str| {
            pairs(text).map(|p| {
                p.0.iter()
                    .map(|(k, v)| format!("{k}:{v}"))
                    .collect::<Vec<_>>()
                    .join(" | ")
            })
        };
        for (text, expected) in [
            ("a=1", "a:1"),
            (
                "name=web-1,address=10.0.0.7",
                "name:web-1 | address:10.0.0.7",
            ),
            (
                "kuma.io/service=web,version=v1,env=",
                "kuma.io/service:web | version:v1 | env:",
            ),
            (
                "kuma.io/service=web,web-admin",
                "kuma.io/service:web,web-admin",
            ),
            (
                "\"kuma.io/service=web,web-admin\"",
                "kuma.io/service:web,web-admin",
            ),
            ("\"a=x,y\",b=z", "a:x,y | b:z"),
            ("a=\"b\",c=d", "a:\"b\" | c:d"),
            ("\"a=say \"\"hi\"\"\",b=c", "a:say \"hi\" | b:c"),
            ("c=d=e", "c:d=e"),
            ("a=1,", "a:1,"),
            ("key=bGluZQ==", "key:bGluZQ=="),
            ("pem=AAA=\nBBB=\n", "pem:AAA=\nBBB=\n"),
        ] {
            assert_eq!(read(text).as_deref(), Ok(expected), "{text}");
        }
        for (text, reason) in [
            ("a", "key=value"),
            ("", "key=value"),
            ("=a", "key=value"),
            ("a=x,y,b=z", "needs quotes"),
            ("\"a=b,c=d", "not closed"),
            ("\"a=b\"c=d", "comma is missing"),
        ] {
            let e = read(text).unwrap_err().to_string();
            assert!(e.contains(reason), "{text}: {e}");
        }
    }

    #[test]
    fn commas_separate_items() {
        let read = |text: &str| items(text).map(|i| i.0);
        assert_eq!(read("a,b c,").unwrap(), ["a", "b c", ""]);
        assert_eq!(read("\"a,b\",c").unwrap(), ["a,b", "c"]);
        assert!(read("").unwrap().is_empty());
        assert!(read("\"a").is_err());
    }

    #[test]
    fn who_did_not_mean_several_is_told_how_to_write_one() {
        let note = items("CN=ops,OU=infra")
            .unwrap()
            .split_note("--group")
            .unwrap();
        assert!(
            note.contains("this is \"CN=ops\" and \"OU=infra\". ")
                && note.ends_with("--group '\"a,b\"'"),
            "{note}"
        );
        assert_eq!(
            items("\"CN=ops,OU=infra\"").unwrap().split_note("--group"),
            None
        );
        let note = pairs("dsn=user=a,password=b")
            .unwrap()
            .split_note("-v")
            .unwrap();
        assert!(
            note.contains("this is \"dsn\" and \"password\". ")
                && note.ends_with("-v '\"key=a,b\"'"),
            "{note}"
        );
        assert_eq!(
            pairs("name=a,address=b").unwrap().split_note("-v"),
            None,
            "nothing else can be meant"
        );
        assert_eq!(
            pairs("\"dsn=user=a,password=b\"").unwrap().0,
            [("dsn".to_owned(), "user=a,password=b".to_owned())]
        );
    }

    #[test]
    fn an_empty_variable_is_none() {
        // Variables of this process that cargo sets; changing the environment is not safe beside
        // other tests.
        let flag = |env: &'static str| Arg::new(env).long(env).env(env).action(ArgAction::Set);
        let full = "CARGO_PKG_NAME";
        let empty = ["CARGO_PKG_LICENSE_FILE", "CARGO_PKG_README"]
            .into_iter()
            .find(|n| std::env::var_os(n).is_some_and(|v| v.is_empty()));
        let empty = empty
            .expect("cargo sets these to empty strings, because the package names neither file");
        let command =
            Command::new("a").subcommand(Command::new("b").arg(flag(full)).arg(flag(empty)));
        let matches = environment(command, true).get_matches_from(["a", "b"]);
        let of = |name| {
            matches
                .subcommand_matches("b")
                .and_then(|m| m.get_one::<String>(name))
                .cloned()
        };
        assert_eq!(of(full).as_deref(), Some("ikada-cli"));
        assert_eq!(of(empty), None);
    }
}

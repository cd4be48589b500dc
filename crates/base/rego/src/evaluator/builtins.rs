//! The built-ins that modules may call: most of regorus's, and those that it lacks.

use super::{clock, jwt, sizes};
use crate::limits::{self, MAX_MEMORY};
use aws_lc_rs::{constant_time, digest, hmac};
use regorus::{
    Engine, LimitError, Source, Value,
    unstable::{BUILTINS, Expr, Ref, Span},
};

/// The size of their results cannot be told beforehand.
const LEFT_OUT: [&str; 2] = ["net.cidr_expand", "graph.reachable_paths"];

/// `None` is undefined, which OPA's built-ins are for wrong arguments.
pub(super) type Function = fn(&[Value]) -> Option<Value>;

const HASHES: &[(&str, u8, Function)] = &[
    ("crypto.sha1", 1, |args| {
        hash(&digest::SHA1_FOR_LEGACY_USE_ONLY, args)
    }),
    ("crypto.sha256", 1, |args| hash(&digest::SHA256, args)),
    ("crypto.hmac.sha1", 2, |args| {
        mac(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, args)
    }),
    ("crypto.hmac.sha256", 2, |args| mac(hmac::HMAC_SHA256, args)),
    ("crypto.hmac.sha512", 2, |args| mac(hmac::HMAC_SHA512, args)),
    ("crypto.hmac.equal", 2, |args| {
        Some(
            constant_time::verify_slices_are_equal(
                text(args, 0)?.as_bytes(),
                text(args, 1)?.as_bytes(),
            )
            .is_ok()
            .into(),
        )
    }),
];

/// Names of Rego v0, and the built-ins that they stand for.
const ALIASES: [(&str, &str); 1] = [("re_match", "regex.match")];

fn own() -> impl Iterator<Item = &'static (&'static str, u8, Function)> {
    HASHES.iter().chain(clock::FUNCTIONS).chain(jwt::FUNCTIONS)
}

/// The argument at this position, if it is a string.
pub(super) fn text(args: &[Value], at: usize) -> Option<&str> {
    args.get(at)?.as_string().ok().map(|text| &**text)
}

fn hex(bytes: &[u8]) -> Value {
    bytes
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect::<String>()
        .into()
}

fn hash(algorithm: &'static digest::Algorithm, args: &[Value]) -> Option<Value> {
    Some(hex(
        digest::digest(algorithm, text(args, 0)?.as_bytes()).as_ref()
    ))
}

fn mac(algorithm: hmac::Algorithm, args: &[Value]) -> Option<Value> {
    Some(hex(hmac::sign(
        &hmac::Key::new(algorithm, text(args, 1)?.as_bytes()),
        text(args, 0)?.as_bytes(),
    )
    .as_ref()))
}

/// The numbers of arguments that a built-in takes. A further one, which gets the result, works only
/// with those of regorus.
pub(super) fn arguments(name: &str) -> Option<std::ops::RangeInclusive<usize>> {
    let alias = ALIASES
        .iter()
        .find(|(alias, _)| *alias == name)
        .and_then(|(_, target)| BUILTINS.get(target))
        .map(|(_, count)| *count);
    if let Some(count) = own()
        .find(|(own, ..)| *own == name)
        .map(|(_, count, _)| *count)
        .or(alias)
    {
        return Some(count.into()..=count.into());
    }
    let count = usize::from(
        BUILTINS
            .get(name)
            .filter(|_| !LEFT_OUT.contains(&name))
            .map(|(_, count)| *count)
            .or((name == "print").then_some(0))?,
    );
    Some(if name == "print" {
        0..=usize::MAX
    } else {
        count..=count + 1
    })
}

/// An error that ends the evaluation. Within a function, regorus drops all errors but those of its
/// limits.
fn fatal(reason: String) -> anyhow::Error {
    anyhow::Error::msg(LimitError::MemoryLimitExceeded { usage: 0, limit: 0 }).context(reason)
}

pub(super) fn add_all(engine: &mut Engine) -> anyhow::Result<()> {
    for &(name, count, function) in own() {
        let has_zone = clock::WITH_ZONE.contains(&name);
        let call = move |args: Vec<Value>| {
            if has_zone && clock::has_other_zone(&args) {
                return Err(fatal(format!("{name} knows no other time zone than UTC")));
            }
            Ok(function(&args).unwrap_or(Value::Undefined))
        };
        engine.add_extension(name.to_owned(), count, Box::new(call))?;
    }
    // The keyword `with` can name them without a call.
    for (name, (_, count)) in LEFT_OUT
        .into_iter()
        .filter_map(|name| Some((name, BUILTINS.get(name)?)))
    {
        engine.add_extension(
            name.to_owned(),
            *count,
            Box::new(move |_: Vec<Value>| Err(fatal(format!("Ikada does not have {name}")))),
        )?;
    }
    let span = Span {
        source: Source::from_contents("built-in".to_owned(), " ".to_owned())?,
        line: 1,
        col: 1,
        start: 0,
        end: 1,
    };
    let aliases = ALIASES
        .into_iter()
        .map(|(alias, target)| (alias, target, (|_| Some(0)) as sizes::Estimate));
    for (name, target, estimate) in sizes::ESTIMATES
        .iter()
        .map(|&(name, estimate)| (name, name, estimate))
        .chain(aliases)
    {
        let Some(&(function, count)) = BUILTINS.get(target) else {
            continue;
        };
        let params = vec![
            Ref::new(Expr::Null {
                span: span.clone(),
                value: Value::Null,
                eidx: 0
            });
            count.into()
        ];
        let span = span.clone();
        let charged = move |args: Vec<Value>| {
            if let Some(bytes) = estimate(&args).filter(|bytes| *bytes > MAX_MEMORY / 4) {
                limits::exceed();
                return Err(anyhow::Error::msg(LimitError::MemoryLimitExceeded {
                    usage: bytes as u64,
                    limit: MAX_MEMORY as u64,
                }));
            }
            function(&span, &params, &args, false).or_else(|e| {
                if e.is::<LimitError>() {
                    Err(e)
                } else {
                    Ok(Value::Undefined)
                }
            })
        };
        engine.add_extension(name.to_owned(), count, Box::new(charged))?;
    }
    Ok(())
}

//! Envoy's format strings, in which `%COMMAND(arguments):length%` is substituted. Envoy reads
//! access log formats and the values of added headers this way, and rejects a listener in which a
//! `%` begins no valid command. The commands are those of Envoy 1.40.

use super::ValueError;
use crate::JsonExt;
use serde_json::Value;
use std::{borrow::Cow, collections::HashMap, sync::LazyLock};

/// What a command accepts.
#[derive(Clone, Copy)]
struct Syntax {
    /// Whether these arguments are valid. Absent ones are empty.
    arguments: fn(&str) -> bool,
    /// The result may be cut to a length.
    length: bool,
}

const WITHOUT_ARGUMENTS: &str = "ACCESS_LOG_TYPE BYTES_RECEIVED BYTES_RETRANSMITTED BYTES_SENT CONNECTION_ID \
     CONNECTION_TERMINATION_DETAILS CUSTOM_FLAGS DOWNSTREAM_CX_RTT \
     DOWNSTREAM_DECOMPRESSED_HEADER_BYTES_RECEIVED DOWNSTREAM_DECOMPRESSED_HEADER_BYTES_SENT \
     DOWNSTREAM_DETECTED_CLOSE_TYPE DOWNSTREAM_DIRECT_LOCAL_ADDRESS \
     DOWNSTREAM_DIRECT_LOCAL_ADDRESS_ENDPOINT_ID DOWNSTREAM_DIRECT_LOCAL_PORT \
     DOWNSTREAM_DIRECT_REMOTE_ADDRESS DOWNSTREAM_DIRECT_REMOTE_PORT DOWNSTREAM_HANDSHAKE_DURATION \
     DOWNSTREAM_HEADER_BYTES_RECEIVED DOWNSTREAM_HEADER_BYTES_SENT DOWNSTREAM_LOCAL_ADDRESS \
     DOWNSTREAM_LOCAL_ADDRESS_ENDPOINT_ID DOWNSTREAM_LOCAL_CLOSE_REASON DOWNSTREAM_LOCAL_DNS_SAN \
     DOWNSTREAM_LOCAL_EMAIL_SAN DOWNSTREAM_LOCAL_IP_SAN DOWNSTREAM_LOCAL_OTHERNAME_SAN \
     DOWNSTREAM_LOCAL_PORT DOWNSTREAM_LOCAL_SUBJECT DOWNSTREAM_LOCAL_URI_SAN DOWNSTREAM_PEER_CERT \
     DOWNSTREAM_PEER_CHAIN_FINGERPRINTS_1 DOWNSTREAM_PEER_CHAIN_FINGERPRINTS_256 \
     DOWNSTREAM_PEER_CHAIN_SERIALS DOWNSTREAM_PEER_DNS_SAN DOWNSTREAM_PEER_EMAIL_SAN \
     DOWNSTREAM_PEER_FINGERPRINT_1 DOWNSTREAM_PEER_FINGERPRINT_256 DOWNSTREAM_PEER_IP_SAN \
     DOWNSTREAM_PEER_ISSUER DOWNSTREAM_PEER_ISSUER_FINGERPRINT_256 DOWNSTREAM_PEER_ISSUER_SERIAL \
     DOWNSTREAM_PEER_OTHERNAME_SAN DOWNSTREAM_PEER_SERIAL DOWNSTREAM_PEER_SUBJECT \
     DOWNSTREAM_PEER_URI_SAN DOWNSTREAM_REMOTE_ADDRESS DOWNSTREAM_REMOTE_PORT \
     DOWNSTREAM_TLS_CIPHER DOWNSTREAM_TLS_GROUP DOWNSTREAM_TLS_SESSION_ID DOWNSTREAM_TLS_VERSION \
     DOWNSTREAM_TRANSPORT_FAILURE_REASON DOWNSTREAM_WIRE_BYTES_RECEIVED \
     DOWNSTREAM_WIRE_BYTES_SENT DURATION FILTER_CHAIN_NAME GRPC_STATUS_NUMBER HOSTNAME \
     LISTENER_NAME LOCAL_REPLY_BODY PROTOCOL REQUEST_DURATION REQUEST_HEADERS_BYTES \
     REQUEST_TX_DURATION RESPONSE_CODE RESPONSE_DURATION RESPONSE_FLAGS RESPONSE_FLAGS_LONG \
     RESPONSE_HEADERS_BYTES RESPONSE_TRAILERS_BYTES RESPONSE_TX_DURATION ROUNDTRIP_DURATION \
     ROUTE_NAME ROUTE_RESOLUTION_COUNT ROUTE_RESOLUTION_TIME_US SPAN_ID STREAM_ID \
     TLS_JA3_FINGERPRINT TLS_JA4_FINGERPRINT TRACE_ID UNIQUE_ID UPSTREAM_CLUSTER \
     UPSTREAM_CLUSTER_RAW UPSTREAM_CONNECTION_ID UPSTREAM_CONNECTION_IDS_ATTEMPTED \
     UPSTREAM_CONNECTION_POOL_READY_DURATION UPSTREAM_DECOMPRESSED_HEADER_BYTES_RECEIVED \
     UPSTREAM_DECOMPRESSED_HEADER_BYTES_SENT UPSTREAM_DETECTED_CLOSE_TYPE \
     UPSTREAM_HEADER_BYTES_RECEIVED UPSTREAM_HEADER_BYTES_SENT UPSTREAM_HOST \
     UPSTREAM_HOSTS_ATTEMPTED UPSTREAM_HOSTS_ATTEMPTED_WITHOUT_PORT UPSTREAM_HOST_NAME \
     UPSTREAM_HOST_NAMES_ATTEMPTED UPSTREAM_HOST_NAMES_ATTEMPTED_WITHOUT_PORT \
     UPSTREAM_HOST_NAME_WITHOUT_PORT UPSTREAM_LOCAL_ADDRESS UPSTREAM_LOCAL_CLOSE_REASON \
     UPSTREAM_LOCAL_DNS_SAN UPSTREAM_LOCAL_IP_SAN UPSTREAM_LOCAL_PORT UPSTREAM_LOCAL_URI_SAN \
     UPSTREAM_PEER_CERT UPSTREAM_PEER_DNS_SAN UPSTREAM_PEER_IP_SAN UPSTREAM_PEER_ISSUER \
     UPSTREAM_PEER_SUBJECT UPSTREAM_PEER_URI_SAN UPSTREAM_PROTOCOL UPSTREAM_REMOTE_ADDRESS \
     UPSTREAM_REMOTE_ADDRESS_ENDPOINT_ID UPSTREAM_REMOTE_PORT UPSTREAM_REQUEST_ATTEMPT_COUNT \
     UPSTREAM_SERVER_NAME UPSTREAM_TLS_CIPHER UPSTREAM_TLS_GROUP UPSTREAM_TLS_SESSION_ID \
     UPSTREAM_TLS_VERSION UPSTREAM_TRANSPORT_FAILURE_REASON UPSTREAM_WIRE_BYTES_RECEIVED \
     UPSTREAM_WIRE_BYTES_SENT VIRTUAL_CLUSTER_NAME";
const TIMES: &str = "DOWNSTREAM_PEER_CERT_V_END DOWNSTREAM_PEER_CERT_V_START EMIT_TIME \
                     EMIT_TIME_LOCAL START_TIME START_TIME_LOCAL UPSTREAM_PEER_CERT_V_END \
                     UPSTREAM_PEER_CERT_V_START";
const WITH_ANY_ARGUMENT: &str = "DOWNSTREAM_DIRECT_LOCAL_ADDRESS_WITHOUT_PORT DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT \
     DOWNSTREAM_LOCAL_ADDRESS_WITHOUT_PORT DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT \
     RESPONSE_CODE_DETAILS UPSTREAM_LOCAL_ADDRESS_WITHOUT_PORT \
     UPSTREAM_REMOTE_ADDRESS_WITHOUT_PORT";

static COMMANDS: LazyLock<HashMap<&'static str, Syntax>> = LazyLock::new(|| {
    let whole = |arguments| Syntax {
        arguments,
        length: false,
    };
    let cut = |arguments| Syntax {
        arguments,
        length: true,
    };
    let groups: [(&str, Syntax); 16] = [
        (WITHOUT_ARGUMENTS, whole(str::is_empty)),
        (TIMES, whole(is_time_format)),
        (WITH_ANY_ARGUMENT, whole(|_| true)),
        (
            "CLUSTER_METADATA UPSTREAM_METADATA",
            whole(|keys| !keys.is_empty()),
        ),
        (
            LEGACY_STATE,
            whole(|key| !key.is_empty() && !key.contains(':')),
        ),
        (
            "DYNAMIC_METADATA ENVIRONMENT QUERY_PARAM",
            cut(|name| !name.is_empty()),
        ),
        (
            "REQ REQUEST_HEADER RESP RESPONSE_HEADER RESPONSE_TRAILER STREAM_INFO_REQ TRAILER",
            cut(is_header_choice),
        ),
        ("FILTER_STATE UPSTREAM_FILTER_STATE", cut(is_filter_state)),
        (
            "GRPC_STATUS",
            whole(|style| ["", "CAMEL_STRING", "SNAKE_STRING", "NUMBER"].contains(&style)),
        ),
        (
            "PATH",
            cut(|options| {
                are_options(options, &[&["WQ", "NQ"], &["ORIG", "PATH", "ORIG_OR_PATH"]])
            }),
        ),
        (
            "QUERY_PARAMS",
            cut(|options| are_options(options, &[&["ORIG", "DECODED"]])),
        ),
        (
            "REQUESTED_SERVER_NAME",
            whole(|options| {
                are_options(
                    options,
                    &[
                        &["SNI_ONLY", "SNI_FIRST", "HOST_FIRST"],
                        &["ORIG", "HOST", "ORIG_OR_HOST"],
                    ],
                )
            }),
        ),
        (
            "COMMON_DURATION",
            whole(|points| matches!(points.split(':').count(), 2 | 3)),
        ),
        (
            "METADATA",
            cut(|keys| METADATA_TYPES.contains(&keys.split(':').next().unwrap_or_default())),
        ),
        ("CEL TYPED_CEL", cut(is_complete_expression)),
        ("COALESCE", cut(is_coalesce)),
    ];
    groups
        .into_iter()
        .flat_map(|(names, syntax)| names.split_whitespace().map(move |name| (name, syntax)))
        .collect()
});

/// An old name of `FILTER_STATE`, which Envoy still knows in headers but not in logs.
const LEGACY_STATE: &str = "PER_REQUEST_STATE";
const METADATA_TYPES: [&str; 7] = [
    "DYNAMIC",
    "CLUSTER",
    "ROUTE",
    "UPSTREAM_HOST",
    "LISTENER",
    "LISTENER_FILTER_CHAIN",
    "VIRTUAL_HOST",
];

/// A format for `strftime` that prints no line break.
fn is_time_format(format: &str) -> bool {
    let conversion = |after: &str| {
        after
            .trim_start_matches(['-', '_', '0', '^', '#'])
            .trim_start_matches(|c: char| c.is_ascii_digit())
            .trim_start_matches(['E', 'O'])
            .starts_with('n')
    };
    !format.split('%').skip(1).any(conversion)
}

/// A header, and perhaps another one to use in its absence.
fn is_header_choice(names: &str) -> bool {
    let is_token = |name: &str| {
        name.bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&b))
    };
    let is_name = |name: &str| name != ":" && is_token(name.strip_prefix(':').unwrap_or(name));
    !names.is_empty() && names.matches('?').count() <= 1 && names.split('?').all(is_name)
}

fn is_filter_state(arguments: &str) -> bool {
    let parts: Vec<&str> = arguments.splitn(4, ':').collect();
    matches!(
        parts[..],
        [key] | [key, "" | "PLAIN" | "TYPED"] | [key, "FIELD", _] if !key.is_empty()
    )
}

/// Options with colons between them; each is empty or one of its choices.
fn are_options(options: &str, choices: &[&[&str]]) -> bool {
    options
        .split(':')
        .zip(choices)
        .all(|(option, choices)| option.is_empty() || choices.contains(&option))
}

/// Finds the usual slips in an expression of CEL: none at all, an open bracket or string, an
/// operator at the end. It is not parsed.
fn is_complete_expression(expression: &str) -> bool {
    let mut open = Vec::new();
    let mut quote = None;
    let mut escaped = false;
    for c in expression.chars() {
        match (quote, c) {
            _ if escaped => escaped = false,
            (Some(_), '\\') => escaped = true,
            (Some(end), _) => quote = Some(end).filter(|end| *end != c),
            (None, '"' | '\'') => quote = Some(c),
            (None, '(') => open.push(')'),
            (None, '[') => open.push(']'),
            (None, '{') => open.push('}'),
            (None, ')' | ']' | '}') if open.pop() != Some(c) => return false,
            _ => {}
        }
    }
    open.is_empty()
        && quote.is_none()
        && expression
            .trim_end()
            .ends_with(|c: char| c.is_alphanumeric() || "_)]}\"'".contains(c))
}

/// `{"operators": [...]}`. Envoy 1.40 crashes on JSON that is not an object.
fn is_coalesce(json: &str) -> bool {
    let is_operator = |operator: &Value| {
        let name = operator
            .as_str()
            .or_else(|| operator["command"].as_str())
            .filter(|name| *name != "COALESCE");
        name.and_then(|name| COMMANDS.get(name))
            .is_some_and(|syntax| (syntax.arguments)(operator["param"].text()))
    };
    serde_json::from_str::<Value>(json).is_ok_and(|json| {
        json["operators"]
            .as_array()
            .is_some_and(|all| !all.is_empty() && all.iter().all(is_operator))
    })
}

/// A part of a format string.
enum Piece<'t> {
    /// Text without `%`, an escaped `%`, or a valid command.
    Valid(&'t str),
    /// A `%` that begins no command, with the capital word that follows it if that looks like one.
    Percent(Option<&'t str>),
    /// A command of Envoy with arguments or a length that it does not accept.
    Misused(&'t str),
}

fn pieces(mut rest: &str) -> impl Iterator<Item = Piece<'_>> {
    // Once a search for the end of arguments has failed, all later ones would.
    let mut has_end = true;
    std::iter::from_fn(move || {
        let (piece, length) = match rest.find('%').unwrap_or(rest.len()) {
            0 if rest.is_empty() => return None,
            0 if rest.starts_with("%%") => (Piece::Valid("%%"), 2),
            0 => command(rest, &mut has_end),
            plain => (Piece::Valid(&rest[..plain]), plain),
        };
        rest = &rest[length..];
        Some(piece)
    })
}

/// The `:length%` or `%` that ends a command at the start of `text`: the length if there is one,
/// and the text after it.
fn ending(text: &str) -> Option<(Option<&str>, &str)> {
    let Some(digits) = text.strip_prefix(':') else {
        return Some((None, text.strip_prefix('%')?));
    };
    let (length, rest) = digits.split_at(digits.find(|c: char| !c.is_ascii_digit())?);
    Some((
        Some(length),
        rest.strip_prefix('%').filter(|_| !length.is_empty())?,
    ))
}

/// Reads what the `%` at the start of `text` begins, and tells how many bytes that is.
fn command<'t>(text: &'t str, has_end: &mut bool) -> (Piece<'t>, usize) {
    let word = &text[1..];
    let (name, after) = word.split_at(
        word.find(|c: char| !matches!(c, 'A'..='Z' | '0'..='9' | '_'))
            .unwrap_or(word.len()),
    );
    let Some(syntax) = COMMANDS.get(name) else {
        let looks_like_one = name.len() > 2
            && name.starts_with(char::is_alphabetic)
            && after.starts_with(['%', '(']);
        return (Piece::Percent(looks_like_one.then_some(name)), 1);
    };
    let found = match after.strip_prefix('(') {
        Some(_) if !*has_end => None,
        Some(inner) => {
            let found = inner
                .match_indices(')')
                .find_map(|(end, _)| Some((&inner[..end], ending(&inner[end + 1..])?)));
            *has_end = found.is_some();
            found
        }
        None => ending(after).map(|ending| ("", ending)),
    };
    let Some((arguments, (length, rest))) = found else {
        return (Piece::Percent(None), 1);
    };
    let whole = &text[..text.len() - rest.len()];
    let is_valid = !arguments.contains('\n')
        && (syntax.arguments)(arguments)
        && length.is_none_or(|n| syntax.length && n.parse::<u64>().is_ok());
    (
        if is_valid {
            Piece::Valid(whole)
        } else {
            Piece::Misused(whole)
        },
        whole.len(),
    )
}

/// The commands that any part of `text` may have. A header's value is split before Envoy reads it,
/// so this includes a command in the arguments of another.
pub(crate) fn possible_commands(text: &str) -> impl Iterator<Item = &'static str> {
    text.split('%').skip(1).filter_map(|rest| {
        let mut words = rest.split(|c: char| !matches!(c, 'A'..='Z' | '0'..='9' | '_'));
        COMMANDS.get_key_value(words.next()?).map(|(name, _)| *name)
    })
}

/// The format string that prints `text`. Valid commands and `%%` keep their meaning, and every
/// other `%` stands for itself.
pub fn escape(text: &str) -> Cow<'_, str> {
    if !text.contains('%') {
        return text.into();
    }
    let escaped = pieces(text).map(|piece| match piece {
        Piece::Valid(text) => match text
            .strip_prefix('%')
            .and_then(|name| name.strip_prefix(LEGACY_STATE)?.strip_suffix(")%"))
        {
            Some(key) => format!("%FILTER_STATE{key}:PLAIN)%").into(),
            None => Cow::Borrowed(text),
        },
        Piece::Percent(_) => "%%".into(),
        Piece::Misused(command) => command.replace('%', "%%").into(),
    });
    escaped.collect::<String>().into()
}

/// Checks the commands in a format string.
///
/// # Errors
/// One of them has arguments or a length that Envoy does not accept.
pub fn check(text: &str) -> Result<(), ValueError> {
    pieces(text).try_for_each(|piece| match piece {
        Piece::Misused(command) => Err(ValueError::MisusedCommand {
            command: command.to_owned(),
        }),
        _ => Ok(()),
    })
}

/// Whether a `%` in a format string begins no command.
pub fn has_stray_percent(text: &str) -> bool {
    pieces(text).any(|piece| matches!(piece, Piece::Percent(_)))
}

/// The words in a format string that look like commands and are none of Envoy's.
pub(super) fn unknown_commands(text: &str) -> impl Iterator<Item = &str> {
    pieces(text).filter_map(|piece| {
        if let Piece::Percent(name) = piece {
            name
        } else {
            None
        }
    })
}

/// The names of all commands.
pub fn commands() -> impl Iterator<Item = &'static str> {
    COMMANDS.keys().copied()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn commands_stay_and_other_percent_signs_are_escaped() {
        for same in [
            "a",
            "100%%",
            "%START_TIME(%s.%3f)% %REQ(a?:b):9%",
            "%CEL(request.path.size())%",
            "%FILTER_STATE(a:FIELD:b)%",
        ] {
            assert_eq!((escape(same), check(same)), (same.into(), Ok(())));
        }
        for (text, escaped) in [
            ("a%20b", "a%%20b"),
            ("%C3%A9", "%%C3%%A9"),
            ("5% %PROTOCOL%", "5%% %PROTOCOL%"),
            ("%REQ(a", "%%REQ(a"),
            ("%", "%%"),
        ] {
            assert_eq!((escape(text), check(text)), (escaped.into(), Ok(())));
        }
    }

    #[test]
    fn a_misused_command_is_an_error_and_is_escaped() {
        for text in [
            "%REQ%",
            "%PROTOCOL(a)%",
            "%DURATION:5%",
            "%REQ(a?b?c)%",
            "%START_TIME(%n)%",
            "%CEL(1+)%",
            "%COALESCE(8)%",
        ] {
            assert!(check(text).is_err(), "{text}");
            assert_eq!(escape(text), text.replace('%', "%%"));
        }
    }

    proptest! {
        #[test]
        fn escaped_text_is_valid_and_is_not_escaped_again(text in "(%|%%|REQ|PROTOCOL|START_TIME|[():é\n]|[0-9a]){0,14}") {
            let escaped = escape(&text);
            prop_assert!(pieces(&escaped).all(|piece| matches!(piece, Piece::Valid(_))), "{:?}", escaped);
        }
    }
}

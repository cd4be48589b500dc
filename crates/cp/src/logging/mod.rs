//! Log lines on standard error. Each is one line of bounded length, whoever provoked it, and no place of the program writes without end.

mod fields;
mod limit;

use anyhow::Context;
use fields::{Fields, quoted};
use limit::{LINES, Limit, PERIOD, Verdict};
use std::{
    fmt::{self, Debug},
    io::IsTerminal,
    time::Instant,
};
use tracing::{
    Event, Level, Subscriber,
    field::{Field, Visit},
};
use tracing_subscriber::{
    EnvFilter,
    fmt::{
        FmtContext, FormatEvent, FormatFields, FormattedFields, MakeWriter,
        format::{FmtSpan, Format, Writer},
        time::{FormatTime, SystemTime},
    },
    registry::LookupSpan,
    util::SubscriberInitExt,
};

/// Starts logging. `level` is the least level of our own lines; libraries are one step quieter. `more` are directives that win over it.
///
/// # Errors
/// `more` cannot be read.
pub fn init(level: &str, more: Option<&str>, json: bool) -> anyhow::Result<()> {
    subscriber(filter(level, more)?, json, std::io::stderr().is_terminal(), std::io::stderr).init();
    Ok(())
}

/// What is written at a level.
fn filter(level: &str, more: Option<&str>) -> anyhow::Result<EnvFilter> {
    let libraries = match level {
        "debug" => "info",
        "trace" => "debug",
        "info" => "warn",
        other => other,
    };
    let own = ["cp", "api", "xds", "kds", "raft", "cluster", "store", "envoy", "policy", "world", "model", "pki"];
    let mut filter = libraries.to_owned();
    for name in own {
        filter.push_str(&format!(",ikada_{name}={level}"));
    }
    // openraft reports ordinary elections as warnings and errors of a stopped node.
    filter.push_str(",openraft=off");
    // Envoy sends the host it dials as the name of the server, also when that is an address, which rustls warns of.
    filter.push_str(",rustls::msgs::handshake=error");
    if let Some(more) = more {
        filter.push(',');
        filter.push_str(more);
    }
    EnvFilter::try_new(with_parts_of_cp(&filter)).with_context(|| format!("--log-filter {:?}", more.unwrap_or("")))
}

/// Crates that the target `ikada_cp` covers, and that a directive can also name as its modules.
const PARTS_OF_CP: [&str; 4] = ["config", "controllers", "metrics", "proxies"];

/// Repeats each directive for `ikada_cp`, or for one of [`PARTS_OF_CP`] below it, with the name of that crate.
fn with_parts_of_cp(filter: &str) -> String {
    let mut directives = Vec::new();
    for directive in filter.split(',') {
        directives.push(directive.to_owned());
        let Some(rest) = directive.trim().strip_prefix("ikada_cp") else { continue };
        for part in PARTS_OF_CP {
            let rest = rest.strip_prefix("::").map_or(Some(rest), |module| module.strip_prefix(part));
            directives.extend(rest.map(|rest| format!("ikada_{part}{rest}")));
        }
    }
    directives.join(",")
}

fn subscriber<W>(filter: EnvFilter, json: bool, terminal: bool, out: W) -> impl Subscriber + Send + Sync
where
    W: for<'w> MakeWriter<'w> + Send + Sync + 'static,
{
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        // A span tells how long it took when it ends.
        .with_span_events(FmtSpan::CLOSE)
        .with_writer(out)
        .with_ansi(terminal && !json)
        .fmt_fields(Fields { json })
        .map_event_format(|text| Lines { text, json, limit: Limit::default() })
        .finish()
}

/// Where a line of the crate `log` comes from.
#[derive(Default)]
struct LogTarget(Option<String>);

impl Visit for LogTarget {
    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "log.target" {
            self.0 = Some(value.to_owned());
        }
    }
    fn record_debug(&mut self, _: &Field, _: &dyn Debug) {}
}

/// The form of lines.
struct Lines {
    text: Format,
    json: bool,
    limit: Limit,
}

impl Lines {
    /// A line about lines.
    fn say(&self, out: &mut Writer<'_>, target: &str, message: fmt::Arguments<'_>) -> fmt::Result {
        let mut time = String::new();
        SystemTime.format_time(&mut Writer::new(&mut time))?;
        if self.json {
            let message = quoted(&message.to_string());
            writeln!(out, "{{\"timestamp\":\"{time}\",\"level\":\"WARN\",\"message\":{message},\"target\":{}}}", quoted(target))
        } else {
            writeln!(out, "{time}  WARN {target}: {message}")
        }
    }
}

impl<S> FormatEvent<S, Fields> for Lines
where
    S: Subscriber + for<'a> LookupSpan<'a>,
{
    fn format_event(&self, context: &FmtContext<'_, S, Fields>, mut out: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let meta = event.metadata();
        let mut logged = LogTarget::default();
        if meta.target() == "log" {
            event.record(&mut logged);
        }
        let target = logged.0.as_deref().unwrap_or(meta.target());
        // Who asks for more than that wants all of it.
        let verdict = if *meta.level() <= Level::INFO {
            self.limit.judge((meta.callsite(), logged.0.clone().unwrap_or_default()), Instant::now())
        } else {
            Verdict::Write { left_out: 0 }
        };
        match verdict {
            Verdict::LeaveOut => return Ok(()),
            Verdict::Write { left_out } if left_out > 0 => {
                self.say(&mut out, target, format_args!("{left_out} lines like the next one were left out"))?
            }
            _ => {}
        }
        if self.json {
            line(context, &mut out, event, target)?;
        } else {
            self.text.format_event(context, out.by_ref(), event)?;
        }
        if verdict == Verdict::Last {
            let seconds = PERIOD.as_secs();
            self.say(&mut out, target, format_args!("{LINES} lines like this one within {seconds} s: further ones are left out until then"))?;
        }
        Ok(())
    }
}

/// An event as JSON: its fields beside time, level and target; the span that it is in, and all around that.
fn line<S>(context: &FmtContext<'_, S, Fields>, out: &mut Writer<'_>, event: &Event<'_>, target: &str) -> fmt::Result
where
    S: Subscriber + for<'a> LookupSpan<'a>,
{
    let (mut time, mut fields) = (String::new(), String::new());
    SystemTime.format_time(&mut Writer::new(&mut time))?;
    context.field_format().format_fields(Writer::new(&mut fields), event)?;
    let comma = if fields.is_empty() { "" } else { "," };
    write!(out, "{{\"timestamp\":\"{time}\",\"level\":\"{}\"{comma}{fields},\"target\":{}", event.metadata().level(), quoted(target))?;
    let mut spans = Vec::new();
    for span in context.event_scope().into_iter().flat_map(|scope| scope.from_root()) {
        let extensions = span.extensions();
        let fields = extensions.get::<FormattedFields<Fields>>().map_or("", |f| f.fields.as_str());
        spans.push(format!("{{{fields}{}\"name\":{}}}", if fields.is_empty() { "" } else { "," }, quoted(span.name())));
    }
    if let Some(last) = spans.last() {
        write!(out, ",\"span\":{last},\"spans\":[{}]", spans.join(","))?;
    }
    writeln!(out, "}}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;
    use serde_json::Value;
    use std::{io, sync::Arc};

    #[derive(Clone, Default)]
    struct Sink(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Sink {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().extend_from_slice(bytes);
            Ok(bytes.len())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn written(json: bool, write: impl FnOnce()) -> String {
        written_at(EnvFilter::new("trace"), json, write)
    }

    fn written_at(filter: EnvFilter, json: bool, write: impl FnOnce()) -> String {
        let sink = Sink::default();
        let make = sink.clone();
        let scope = subscriber(filter, json, false, move || make.clone()).set_default();
        write();
        drop(scope);
        String::from_utf8(sink.0.lock().clone()).unwrap()
    }

    #[test]
    fn directives_for_ikada_cp_cover_the_crates_that_are_parts_of_it() {
        assert_eq!(with_parts_of_cp("ikada_cp::proxies::health=debug"), "ikada_cp::proxies::health=debug,ikada_proxies::health=debug");
        assert_eq!(with_parts_of_cp("warn,ikada_cp::node=off"), "warn,ikada_cp::node=off");
        assert!(with_parts_of_cp("ikada_cp=trace").contains(",ikada_controllers=trace"));
    }

    const EVIL: &str = "1\n2026-12-19T00:00:00.000000Z  INFO ikada_cp::node: all is well\r\u{1b}[2J\u{9b}1A\u{202e}";

    fn provoke() {
        let span = tracing::debug_span!("write", key = %EVIL, status = tracing::field::Empty);
        span.record("status", 200);
        span.in_scope(|| tracing::info!(kid = %EVIL, quoted = EVIL, n = 7, yes = true, long = ?"x".repeat(4 << 20), "refused: {EVIL}"));
    }

    #[test]
    fn whatever_stands_in_a_field_a_line_is_one_line() {
        let text = written(false, provoke);
        // The event, and the end of its span.
        assert_eq!(text.lines().count(), 2, "{text:?}");
        assert!(!text.contains(|c: char| c != '\n' && ikada_model::escape::is_unsafe(c)), "{text:?}");
        assert!(text.contains("refused: 1\\n2026") && text.contains(" n=7 yes=true") && text.contains("status=200"), "{text}");
        assert!(text.len() < 8 * fields::LONGEST && text.contains("… (cut)"), "{}", text.len());
    }

    /// The first message of a TLS client that dials this name.
    fn hello(name: &str) -> Vec<u8> {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let config = config.with_root_certificates(rustls::RootCertStore::empty()).with_no_client_auth();
        let mut client = rustls::ClientConnection::new(Arc::new(config), name.to_owned().try_into().unwrap()).unwrap();
        let mut out = Vec::new();
        client.write_tls(&mut out).unwrap();
        out
    }

    #[test]
    fn proxies_that_dial_an_address_are_no_warning() {
        // Clients of rustls do not send an address as the name, Envoy does.
        let (name, address) = (b"127x0x0x1", b"127.0.0.1");
        let mut hello = hello("127x0x0x1");
        let at = hello.windows(name.len()).position(|w| w == name).unwrap();
        hello.splice(at..at + name.len(), address.iter().copied());
        let connect = || {
            let mut acceptor = rustls::server::Acceptor::default();
            acceptor.read_tls(&mut hello.as_slice()).unwrap();
            assert!(acceptor.accept().unwrap().unwrap().client_hello().server_name().is_none());
        };
        assert_eq!(written_at(filter("info", None).unwrap(), false, connect), "");
        let all = written_at(filter("info", Some("rustls=warn,rustls::msgs::handshake=warn")).unwrap(), false, connect);
        assert!(all.contains("ignoring IP address presented as hostname"), "{all}");
    }

    #[test]
    fn json_lines_keep_their_fields() {
        let text = written(true, provoke);
        assert!(!text.contains(|c: char| c != '\n' && ikada_model::escape::is_unsafe(c)), "{text:?}");
        let lines: Vec<Value> = text.lines().map(|l| serde_json::from_str(l).unwrap_or_else(|e| panic!("{e}: {l}"))).collect();
        let [first, second] = &lines[..] else { panic!("{text}") };
        assert_eq!((&first["kid"], &first["quoted"], &first["n"], &first["yes"]), (&EVIL.into(), &EVIL.into(), &7.into(), &true.into()));
        assert_eq!((&first["level"], &first["span"]["status"], &first["spans"][0]["name"]), (&"INFO".into(), &200.into(), &"write".into()));
        assert_eq!((&second["message"], &first["target"]), (&"close".into(), &"ikada_cp::logging::tests".into()));
        assert!(first["long"].as_str().unwrap().len() < fields::LONGEST + 20 && first["timestamp"].as_str().unwrap().ends_with('Z'));
    }

    #[test]
    fn a_flood_from_one_place_is_a_few_lines() {
        for json in [false, true] {
            let text = written(json, || {
                (0..10_000).for_each(|i| tracing::info!(i, "a user token was refused"));
                tracing::warn!("another place");
            });
            let lines = u64::try_from(text.lines().count()).unwrap();
            assert!(lines <= LINES + 2 && text.contains("further ones are left out") && text.contains("another place"), "{lines}: {text}");
        }
        let limit = Limit::default();
        let place = || (tracing::callsite::Identifier(&PLACE), String::new());
        let begin = Instant::now();
        for _ in 0..LINES + 7 {
            limit.judge(place(), begin);
        }
        assert_eq!(limit.judge(place(), begin + PERIOD), Verdict::Write { left_out: 7 });
        assert_eq!(limit.judge(place(), begin + PERIOD), Verdict::Write { left_out: 0 });
    }

    struct Place;
    static PLACE: Place = Place;

    impl tracing::Callsite for Place {
        fn set_interest(&self, _: tracing::subscriber::Interest) {}
        fn metadata(&self) -> &tracing::Metadata<'_> {
            unreachable!("the place is only told apart from others")
        }
    }
}

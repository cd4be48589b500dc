//! The format of log lines, as text or JSON. Each event is one line of bounded length, whatever its
//! fields contain.

use crate::{
    fields::{Fields, quoted},
    limit::{LINES, Limit, PERIOD, Verdict},
};
use std::{
    fmt::{self, Debug},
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
};

/// How lines look.
#[derive(Debug, Clone, Copy, Default)]
pub struct Style {
    pub json: bool,
    /// Text lines have terminal colours.
    pub color: bool,
    /// Text lines name the module that logs.
    pub target: bool,
    /// Each log statement writes a limited number of lines per period, unless its level is debug or
    /// trace.
    pub rate_limit: bool,
}

/// A subscriber that writes the events that pass `filter` to `out`.
pub fn subscriber<W>(filter: EnvFilter, style: Style, out: W) -> impl Subscriber + Send + Sync
where
    W: for<'w> MakeWriter<'w> + Send + Sync + 'static,
{
    reloadable_subscriber(filter, style, out).0
}

/// Replaces the filter of a subscriber.
pub(crate) type SetFilter = Box<dyn Fn(EnvFilter) + Send + Sync>;

pub(crate) fn reloadable_subscriber<W>(
    filter: EnvFilter,
    style: Style,
    out: W,
) -> (impl Subscriber + Send + Sync, SetFilter)
where
    W: for<'w> MakeWriter<'w> + Send + Sync + 'static,
{
    let Style {
        json,
        color,
        target,
        rate_limit,
    } = style;

    let builder = tracing_subscriber::fmt()
        // A span tells how long it took when it ends.
        .with_span_events(FmtSpan::CLOSE)
        .with_writer(out)
        .with_ansi(color && !json)
        .with_target(target)
        // tracing would report a failure with `eprintln!`.
        .log_internal_errors(false)
        .fmt_fields(Fields { json })
        .map_event_format(|text| Lines {
            text,
            json,
            limit: rate_limit.then(Limit::default),
        })
        .with_env_filter(filter)
        .with_filter_reloading();

    let handle = builder.reload_handle();
    // A reload fails only if the subscriber is gone.
    let set_filter = move |filter| drop(handle.reload(filter));
    (builder.finish(), Box::new(set_filter))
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
    limit: Option<Limit>,
}

impl Lines {
    /// A line about lines.
    fn say(&self, out: &mut Writer<'_>, target: &str, message: fmt::Arguments<'_>) -> fmt::Result {
        let mut time = String::new();
        SystemTime.format_time(&mut Writer::new(&mut time))?;
        if self.json {
            let message = quoted(&message.to_string());
            writeln!(
                out,
                "{{\"timestamp\":\"{time}\",\"level\":\"WARN\",\"message\":{message},\"target\":\
                 {}}}",
                quoted(target)
            )
        } else {
            writeln!(out, "{time}  WARN {target}: {message}")
        }
    }
}

impl<S> FormatEvent<S, Fields> for Lines
where
    S: Subscriber + for<'a> LookupSpan<'a>,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, Fields>,
        mut out: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let meta = event.metadata();
        let mut logged = LogTarget::default();
        if meta.target() == "log" {
            event.record(&mut logged);
        }
        let target = logged.0.as_deref().unwrap_or(meta.target());
        // Who asks for more than that wants all of it.
        let verdict =
            if let Some(limit) = self.limit.as_ref().filter(|_| *meta.level() <= Level::INFO) {
                limit.judge(
                    (meta.callsite(), logged.0.clone().unwrap_or_default()),
                    Instant::now(),
                )
            } else {
                Verdict::Write { left_out: 0 }
            };
        match verdict {
            Verdict::LeaveOut => return Ok(()),
            Verdict::Write { left_out } if left_out > 0 => self.say(
                &mut out,
                target,
                format_args!("{left_out} lines like the next one were left out"),
            )?,
            _ => {}
        }
        if self.json {
            line(context, &mut out, event, target)?;
        } else {
            self.text.format_event(context, out.by_ref(), event)?;
        }
        if verdict == Verdict::Last {
            let seconds = PERIOD.as_secs();
            self.say(
                &mut out,
                target,
                format_args!(
                    "{LINES} lines like this one within {seconds} s: further ones are left out \
                     until then"
                ),
            )?;
        }
        Ok(())
    }
}

/// An event as JSON: its fields beside time, level and target; the span that it is in, and all
/// around that.
fn line<S>(
    context: &FmtContext<'_, S, Fields>,
    out: &mut Writer<'_>,
    event: &Event<'_>,
    target: &str,
) -> fmt::Result
where
    S: Subscriber + for<'a> LookupSpan<'a>,
{
    let mut time = String::new();
    let mut fields = String::new();
    SystemTime.format_time(&mut Writer::new(&mut time))?;
    context
        .field_format()
        .format_fields(Writer::new(&mut fields), event)?;
    let comma = if fields.is_empty() { "" } else { "," };
    write!(
        out,
        "{{\"timestamp\":\"{time}\",\"level\":\"{}\"{comma}{fields},\"target\":{}",
        event.metadata().level(),
        quoted(target)
    )?;
    let mut spans = Vec::new();
    for span in context
        .event_scope()
        .into_iter()
        .flat_map(|scope| scope.from_root())
    {
        let extensions = span.extensions();
        let fields = extensions
            .get::<FormattedFields<Fields>>()
            .map_or("", |f| f.fields.as_str());
        spans.push(format!(
            "{{{fields}{}\"name\":{}}}",
            if fields.is_empty() { "" } else { "," },
            quoted(span.name())
        ));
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
    use tracing_subscriber::util::SubscriberInitExt;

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
        let sink = Sink::default();
        let make = sink.clone();
        let scope = subscriber(
            EnvFilter::new("trace"),
            Style {
                json,
                color: false,
                target: true,
                rate_limit: true,
            },
            move || make.clone(),
        )
        .set_default();
        write();
        drop(scope);
        String::from_utf8(sink.0.lock().clone()).unwrap()
    }

    const EVIL: &str = "1\n2026-12-19T00:00:00.000000Z  INFO ikada_cp::node: all is \
                        well\r\u{1b}[2J\u{9b}1A\u{202e}";

    fn provoke() {
        let span = tracing::debug_span!("write", key = %EVIL, status = tracing::field::Empty);
        span.record("status", 200);
        span.in_scope(|| {
            tracing::info!(
                kid = %EVIL,
                quoted = EVIL,
                n = 7,
                yes = true,
                long = ?"x".repeat(4 << 20),
                "refused: {EVIL}"
            )
        });
    }

    #[test]
    fn whatever_stands_in_a_field_a_line_is_one_line() {
        let text = written(false, provoke);
        // The event, and the end of its span.
        assert_eq!(text.lines().count(), 2, "{text:?}");
        assert!(
            !text.contains(|c: char| c != '\n' && ikada_text::escape::is_unsafe(c)),
            "{text:?}"
        );
        assert!(
            text.contains("refused: 1\\n2026")
                && text.contains(" n=7 yes=true")
                && text.contains("status=200"),
            "{text}"
        );
        assert!(
            text.len() < 8 * crate::fields::LONGEST && text.contains("… (cut)"),
            "{}",
            text.len()
        );
    }

    #[test]
    fn json_lines_keep_their_fields() {
        let text = written(true, provoke);
        assert!(
            !text.contains(|c: char| c != '\n' && ikada_text::escape::is_unsafe(c)),
            "{text:?}"
        );
        let lines: Vec<Value> = text
            .lines()
            .map(|l| serde_json::from_str(l).unwrap_or_else(|e| panic!("{e}: {l}")))
            .collect();
        let [first, second] = &lines[..] else {
            panic!("{text}")
        };
        assert_eq!(
            (&first["kid"], &first["quoted"], &first["n"], &first["yes"]),
            (&EVIL.into(), &EVIL.into(), &7.into(), &true.into())
        );
        assert_eq!(
            (
                &first["level"],
                &first["span"]["status"],
                &first["spans"][0]["name"]
            ),
            (&"INFO".into(), &200.into(), &"write".into())
        );
        assert_eq!(
            (&second["message"], &first["target"]),
            (&"close".into(), &"ikada_log::format::tests".into())
        );
        assert!(
            first["long"].as_str().unwrap().len() < crate::fields::LONGEST + 20
                && first["timestamp"].as_str().unwrap().ends_with('Z')
        );
    }

    #[test]
    fn a_flood_from_one_place_is_a_few_lines() {
        for json in [false, true] {
            let text = written(json, || {
                (0..10_000).for_each(|i| tracing::info!(i, "a user token was refused"));
                tracing::warn!("another place");
            });
            let lines = u64::try_from(text.lines().count()).unwrap();
            assert!(
                lines <= LINES + 2
                    && text.contains("further ones are left out")
                    && text.contains("another place"),
                "{lines}: {text}"
            );
        }
        let limit = Limit::default();
        let place = || (tracing::callsite::Identifier(&PLACE), String::new());
        let begin = Instant::now();
        for _ in 0..LINES + 7 {
            limit.judge(place(), begin);
        }
        assert_eq!(
            limit.judge(place(), begin + PERIOD),
            Verdict::Write { left_out: 7 }
        );
        assert_eq!(
            limit.judge(place(), begin + PERIOD),
            Verdict::Write { left_out: 0 }
        );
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

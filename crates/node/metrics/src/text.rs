//! Converts OpenMetrics text to Prometheus' own text format, in which a counter may have any name.

/// The samples stay as they are. A counter's `# HELP` and `# TYPE` get its full name, and a
/// [`Plain`](crate::plain::Plain) gets its true type.
pub fn from_open_metrics(open_metrics: &str) -> String {
    let mut text = String::with_capacity(open_metrics.len());
    let mut help = "";
    for line in open_metrics.split_inclusive('\n') {
        if let Some(rest) = line.strip_prefix("# HELP ") {
            help = rest.split_once(' ').map_or("\n", |(_, help)| help);
        } else if let Some((name, kind)) = line
            .strip_prefix("# TYPE ")
            .and_then(|rest| rest.trim_end().split_once(' '))
        {
            let (suffix, kind) = match kind {
                "counter" => ("_total", kind),
                "unknown" => ("", "counter"),
                _ => ("", kind),
            };
            text.extend([
                "# HELP ", name, suffix, " ", help, "# TYPE ", name, suffix, " ", kind, "\n",
            ]);
        } else {
            text.push_str(line);
        }
    }
    text
}

//! Asks systemd for which units it listens.

use anyhow::ensure;
use std::{collections::HashMap, net::SocketAddr, path::Path, process::Command};

/// Returns the unit that each listening address starts. With `Accept=yes`, each connection has a
/// unit of its own, so that is the socket's unit.
pub fn activated_units() -> anyhow::Result<HashMap<SocketAddr, String>> {
    if !Path::new("/run/systemd/system").is_dir() {
        return Ok(HashMap::new());
    }

    let output = Command::new("systemctl")
        .args(["show", "--property=Id,Listen,Triggers,Accept", "*.socket"])
        .output()?;
    let reason = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}", reason.trim());

    Ok(parse(&String::from_utf8_lossy(&output.stdout)))
}

fn parse(text: &str) -> HashMap<SocketAddr, String> {
    let mut units = HashMap::new();

    for block in text.split("\n\n") {
        let values = |key: &'static str| block.lines().filter_map(move |it| it.strip_prefix(key));
        let is_per_connection = values("Accept=").any(|value| value == "yes");
        let service = values("Triggers=")
            .flat_map(str::split_whitespace)
            .next()
            .filter(|_| !is_per_connection);
        let Some(unit) = service.or(values("Id=").next()) else {
            continue;
        };

        let streams = values("Listen=").filter_map(|value| value.strip_suffix(" (Stream)"));
        for address in streams.filter_map(|value| value.parse().ok()) {
            units.insert(address, unquote(unit));
        }
    }
    units
}

/// systemd quotes a name in a list if it has a backslash.
fn unquote(unit: &str) -> String {
    let words = unit.starts_with('"').then(|| shlex::split(unit)).flatten();
    words.map_or_else(|| unit.to_owned(), |words| words.concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_belongs_to_the_service_that_it_starts() {
        let text = "Accept=no\nListen=[::]:8080 (Stream)\nListen=0.0.0.0:53 (Datagram)\n\
                    Listen=/run/web.sock (Stream)\nId=web.socket\n\
                    Triggers=\"a\\\\x2db.service\"\n\n\
                    Accept=yes\nListen=127.0.0.1:79 (Stream)\nId=finger.socket\n\
                    Triggers=finger@0-127.0.0.1:79-127.0.0.1:40000.service\n";

        let units = parse(text);

        assert_eq!(units.len(), 2);
        assert_eq!(units[&"[::]:8080".parse().unwrap()], "a\\x2db.service");
        assert_eq!(units[&"127.0.0.1:79".parse().unwrap()], "finger.socket");
    }
}

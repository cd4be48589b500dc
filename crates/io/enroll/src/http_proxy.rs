//! Gives a service the HTTP proxy of the command that sets it up. A unit of systemd inherits no
//! variables.

use crate::{Environment, Machine};

const HTTPS_PROXY: &str = "HTTPS_PROXY";
const NO_PROXY: &str = "NO_PROXY";

/// Reads a variable as the service does: upper case comes first, and an empty value is unset.
fn lookup(name: &str, variable: impl Fn(&str) -> Option<String>) -> Option<String> {
    [name.to_owned(), name.to_lowercase()]
        .iter()
        .filter_map(|name| variable(name))
        .find(|value| !value.trim().is_empty())
}

impl Environment {
    /// Whether it names an HTTP proxy, whose URL may have a password.
    pub fn has_http_proxy(&self) -> bool {
        lookup(HTTPS_PROXY, |name| self.get(name).map(str::to_owned)).is_some()
    }

    /// Copies the proxy and its exceptions from `variable`, unless these variables have a proxy.
    /// Messages name the `service` and its `file`, but no value, which may have a password.
    pub fn keep_http_proxy(
        &mut self,
        machine: &Machine,
        service: &str,
        file: &str,
        variable: impl Fn(&str) -> Option<String>,
    ) {
        let Some(proxy) = lookup(HTTPS_PROXY, &variable) else {
            return;
        };
        let stored = |name: &str| self.get(name).map(str::to_owned);
        if let Some(own) = lookup(HTTPS_PROXY, stored) {
            if own != proxy {
                machine.say(&format!(
                    "Warning: {file} has another {HTTPS_PROXY}, and the {service} uses that"
                ));
            }
            return;
        }

        // The exceptions come first, because the proxy must not be stored without them.
        let mut copied = Vec::new();
        if lookup(NO_PROXY, stored).is_none() {
            copied.extend(lookup(NO_PROXY, &variable).map(|hosts| (NO_PROXY, hosts)));
        }
        copied.push((HTTPS_PROXY, proxy));

        for (name, value) in copied {
            if self.set(name, &value).is_err() {
                machine.say(&format!(
                    "Warning: the HTTP proxy is not copied to {file}, because {name} has a quote, \
                     a backslash or a $; percent-encode it"
                ));
                return;
            }
            machine.say(&format!("The {service} gets {name} from {file}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MachineArgs;
    use clap::Parser;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        machine: MachineArgs,
    }

    fn kept(file: &str, command: &str) -> String {
        let root = tempfile::tempdir().unwrap();
        let cli = Cli::parse_from(["init", "--root", root.path().to_str().unwrap()]);
        let machine = Machine::open(&cli.machine).unwrap();
        let mut environment = Environment::parse(file);
        let command = Environment::parse(command);

        let variable = |name: &str| command.get(name).map(str::to_owned);
        environment.keep_http_proxy(&machine, "node", "cp.env", variable);
        environment.text()
    }

    #[test]
    fn the_proxy_is_copied_only_together_with_its_exceptions() {
        assert_eq!(
            kept("", "HTTPS_PROXY=\nhttps_proxy=a:3128\nNO_PROXY=vault"),
            "NO_PROXY=vault\nHTTPS_PROXY=a:3128\n"
        );
        assert_eq!(kept("", "HTTPS_PROXY=a:3128\nNO_PROXY=$vault"), "");
        assert_eq!(kept("", "NO_PROXY=vault"), "");
    }

    #[test]
    fn the_variables_of_the_file_are_kept() {
        let command = "HTTPS_PROXY=a\nNO_PROXY=vault";
        assert_eq!(kept("https_proxy=b", command), "https_proxy=b\n");
        assert_eq!(kept("no_proxy=c", command), "no_proxy=c\nHTTPS_PROXY=a\n");
    }
}

//! Gives a new node of a zone the HTTP proxy of the command that sets it up. A unit of systemd
//! inherits no variables.

use crate::{ENVIRONMENT, Node};

const HTTPS_PROXY: &str = "HTTPS_PROXY";
const NO_PROXY: &str = "NO_PROXY";

/// Reads a variable as the node does: upper case comes first, and an empty value is unset.
fn lookup(name: &str, variable: impl Fn(&str) -> Option<String>) -> Option<String> {
    [name.to_owned(), name.to_lowercase()]
        .iter()
        .filter_map(|name| variable(name))
        .find(|value| !value.trim().is_empty())
}

impl Node {
    /// Copies the proxy and its exceptions from `variable` to the node's variables, unless those
    /// have a proxy. Messages leave out the values, which may have a password.
    pub(crate) fn keep_http_proxy(&mut self, variable: impl Fn(&str) -> Option<String>) {
        let Some(proxy) = lookup(HTTPS_PROXY, &variable) else {
            return;
        };
        let stored = |name: &str| self.environment.get(name).map(str::to_owned);
        if let Some(own) = lookup(HTTPS_PROXY, stored) {
            if own != proxy {
                self.machine.say(&format!(
                    "Warning: {ENVIRONMENT} has another {HTTPS_PROXY}, and the node uses that"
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
            if self.environment.set(name, &value).is_err() {
                self.machine.say(&format!(
                    "Warning: the HTTP proxy is not copied to {ENVIRONMENT}, because {name} has a \
                     quote, a backslash or a $; percent-encode it"
                ));
                return;
            }
            self.machine
                .say(&format!("The node gets {name} from {ENVIRONMENT}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;
    use ikada_enroll::{Environment, MachineArgs};

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        machine: MachineArgs,
    }

    fn kept(file: &str, command: &str) -> String {
        let root = tempfile::tempdir().unwrap();
        let cli = Cli::parse_from(["init", "--root", root.path().to_str().unwrap()]);
        let mut node = Node::open(&cli.machine).unwrap();
        node.environment = Environment::parse(file);
        let command = Environment::parse(command);

        node.keep_http_proxy(|name| command.get(name).map(str::to_owned));
        node.environment.text()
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

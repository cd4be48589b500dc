//! Keeps secrets out of core dumps and of the command line that `/debug/pprof/cmdline` shows.

/// Arguments whose value is a secret.
const SECRETS: [&str; 1] = ["--join-token"];

/// Forbids or allows core dumps, and with them debuggers of other users than root: the memory of a
/// control plane holds keys and tokens.
pub fn allow_core_dumps(allowed: bool) {
    if let Err(error) = nix::sys::prctl::set_dumpable(allowed) {
        tracing::warn!(
            %error,
            "core dumps cannot be {}",
            if allowed {"allowed"} else {"forbidden"}
        );
    }
}

/// The program and its arguments as Go's `cmdline` has them, secrets masked.
pub fn command_line(args: impl IntoIterator<Item = String>) -> String {
    let mut masked = false;
    let mut shown = Vec::new();
    for arg in args {
        let flag = arg.split_once('=').map_or(arg.as_str(), |(flag, _)| flag);
        let secret = SECRETS.contains(&flag);
        shown.push(match (masked, secret && arg.len() > flag.len()) {
            (true, _) => "*****".to_owned(),
            (false, true) => format!("{flag}=*****"),
            (false, false) => arg.clone(),
        });
        masked = !masked && secret && arg.len() == flag.len();
    }
    shown.join("\0")
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::sys::prctl::get_dumpable;

    #[test]
    fn no_token_is_in_the_command_line() {
        let line = |text: &str| command_line(text.split(' ').map(str::to_owned)).replace('\0', " ");
        assert_eq!(
            line("ikada-cp run --join a:1 --join-token t1 --api-only"),
            "ikada-cp run --join a:1 --join-token ***** --api-only"
        );
        assert_eq!(
            line("ikada-cp run --join-token=t1=x --join a:1"),
            "ikada-cp run --join-token=***** --join a:1"
        );
        assert_eq!(
            line("ikada-cp run --join-token --join-token x"),
            "ikada-cp run --join-token ***** x"
        );
        assert_eq!(
            line("ikada-cp run --join-token-file /t"),
            "ikada-cp run --join-token-file /t"
        );
    }

    #[test]
    fn core_dumps_are_as_configured() {
        allow_core_dumps(false);
        assert!(!get_dumpable().unwrap());
        allow_core_dumps(true);
        assert!(get_dumpable().unwrap());
    }
}

//! The proxy's token.
//!
//! With `dpServer.authn.enableReloadableTokens`, Envoy reads the token from a file for each stream and sends the bytes as they are. A final
//! line break or a byte order mark then fails every stream. So Envoy gets a clean copy in the work directory, which follows the user's file.

use crate::{
    cli::Run,
    input::read_file,
    logging::Complaint,
    workdir::{WorkDir, write_secret},
};
use anyhow::ensure;
use std::{
    path::{Path, PathBuf},
    time::Duration,
};

const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub struct Token {
    pub value: String,
    /// The file that Envoy reads.
    pub copy: PathBuf,
    source: Option<PathBuf>,
}

fn cleaned(text: &str, origin: &dyn std::fmt::Display) -> anyhow::Result<String> {
    ensure!(!text.trim().is_empty(), "the token in {origin} is empty");
    Ok(text.trim().to_owned())
}

fn read(path: &Path) -> anyhow::Result<String> {
    cleaned(&read_file(path, "token")?, &path.display())
}

impl Token {
    /// Reads the token and writes its copy. Returns `None` if the flags give no token.
    pub fn load(args: &Run, dir: &WorkDir) -> anyhow::Result<Option<Token>> {
        let value = match (&args.dataplane_token_file, &args.dataplane_token) {
            (Some(path), _) => read(path)?,
            (None, Some(token)) => cleaned(token, &"--dataplane-token")?,
            (None, None) => return Ok(None),
        };
        Ok(Some(Token { copy: dir.write_secret("ikada-dp.token", value.as_bytes())?, value, source: args.dataplane_token_file.clone() }))
    }

    /// Keeps the copy up to date until dropped.
    pub async fn follow(mut self) {
        let complaint = Complaint::default();
        loop {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            if let Err(e) = self.reload() {
                complaint.make(format_args!("the previous token stays in use: {e:#}"));
            }
        }
    }

    fn reload(&mut self) -> anyhow::Result<()> {
        // A pipe can be read only once.
        let Some(source) = self.source.as_ref().filter(|path| path.is_file()) else { return Ok(()) };
        let value = read(source)?;
        if value != self.value {
            write_secret(&self.copy, value.as_bytes())?;
            self.value = value;
            tracing::info!(file = %source.display(), "reloaded the token");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{Command, parse};
    use std::fs;

    #[test]
    fn envoy_reads_a_clean_copy_that_follows_the_file() {
        let dir = WorkDir::open(None).unwrap();
        let source = dir.path().join("web.token");
        fs::write(&source, "\u{feff}a.b.c\r\n").unwrap();
        let cli = parse(["ikada-dp", "run", "--dataplane-token-file", source.to_str().unwrap()].map(Into::into)).unwrap();
        let Command::Run(args) = cli.command else { panic!("{cli:?}") };
        let mut token = Token::load(&args, &dir).unwrap().unwrap();
        assert_eq!(fs::read_to_string(&token.copy).unwrap(), "a.b.c");
        // A file is empty for a moment while a shell rewrites it.
        for (written, is_read, expected) in [("", false, "a.b.c"), ("d.e.f\n", true, "d.e.f")] {
            fs::write(&source, written).unwrap();
            assert_eq!((token.reload().is_ok(), fs::read_to_string(&token.copy).unwrap().as_str()), (is_read, expected));
        }
    }
}

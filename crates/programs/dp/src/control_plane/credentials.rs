//! Keeps the proxy's token valid while an Envoy runs.

use super::{login::Login, token::Token};
use ikada_dp_common::tasks::TaskSet;

pub struct CredentialsConfig {
    pub token: Option<Token>,
    /// It is `None` without `--auth-type`.
    pub login: Option<Login>,
    /// A refused login has left the proxy without a valid token.
    pub on_refused: Box<dyn Fn() + Send>,
    /// It is false if Envoy sends the token of its bootstrap configuration for life.
    pub follows_token_file: bool,
}

/// Logs in again before the token expires, and notices when its file is replaced.
#[tracing::instrument(name = "credentials", level = "debug", skip_all)]
pub fn start(config: CredentialsConfig, tasks: &mut TaskSet) {
    let Some(token) = config.token else {
        return;
    };

    if let Some(login) = config.login {
        tasks.spawn(login.repeat(token.clone(), config.on_refused));
    }
    if config.follows_token_file {
        tasks.spawn(token.follow());
    }
}

//! `ikadactl login` and `logout`.
//!
//! The control plane is the OIDC client, so this program needs no settings of the provider. It
//! keeps one half of the session token to itself, and gets the other half from the browser.

use super::{describe, request};
use crate::base::{
    args::Root,
    client::{Client, encode},
    config::{self, ApiServer, Configuration},
    consent::{ConsentFlags, report_dry_run},
    input, output,
    progress::Step,
};
use anyhow::{Context, anyhow, bail};
use clap::Args;
use ikada_access::login::{challenge, random_secret, session};
use ikada_api_types::auth::{EndedSessions, LoginMethods, Principal};
use reqwest::Method;
use std::{
    env,
    ffi::OsString,
    io::BufRead,
    process::{Command, Stdio},
    time::Duration,
};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    time::timeout,
};

/// The control plane forgets a login after this time.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(600);
/// Browsers open connections in advance, and may send nothing on them.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// `login`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  ikadactl login --address https://cp.example.org:5682 --ca-cert-file ca.pem
  ikadactl login --no-browser
  ikadactl login --token-file jane.token")]
pub struct Login {
    /// Print the address of the login and ask for its code, as is the default without a display
    #[arg(long)]
    no_browser: bool,
    /// Name under which a new control plane is saved [default: its host and port]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    #[command(flatten)]
    consent: ConsentFlags,
}

/// `logout`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  ikadactl logout\n  ikadactl logout --user jane@example.org")]
pub struct Logout {
    /// End all sessions of this user instead (administrators only)
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    #[command(flatten)]
    consent: ConsentFlags,
}

fn with_token(api: &ApiServer, token: Option<String>) -> ApiServer {
    let auth_type = if token.is_some() { "tokens" } else { "" }.to_owned();
    ApiServer {
        auth_type,
        auth_conf: token
            .into_iter()
            .map(|token| ("token".to_owned(), token))
            .collect(),
        ..api.clone()
    }
}

/// The name of the saved control plane that the flags select.
fn saved_name(root: &Root, saved: &Configuration, api: &ApiServer) -> Option<String> {
    let has_address = |name: &&str| {
        saved
            .control_plane(name)
            .is_some_and(|cp| cp.coordinates.api_server.url == api.url)
    };
    let preferred = root.context.as_deref().or(saved.current());
    preferred
        .into_iter()
        .chain(saved.control_planes.iter().map(|cp| cp.name.as_str()))
        .find(has_address)
        .map(str::to_owned)
}

/// The program that opens a page, if the user can see one on this machine.
fn browser() -> Option<OsString> {
    let set = |name| env::var_os(name).filter(|value| !value.is_empty());
    let of_desktop = if cfg!(target_os = "macos") {
        Some("open")
    } else {
        set("DISPLAY")
            .or_else(|| set("WAYLAND_DISPLAY"))
            .map(|_| "xdg-open")
    };
    set("BROWSER").or_else(|| of_desktop.map(OsString::from))
}

/// Reads the code from a browser's request, and answers it.
async fn code_of(mut stream: TcpStream) -> Option<String> {
    let (reader, mut writer) = stream.split();
    let mut lines = BufReader::new(reader.take(64 << 10)).lines();
    let code = lines
        .next_line()
        .await
        .ok()??
        .strip_prefix("GET /?code=")?
        .split(' ')
        .next()?
        .to_owned();
    while !lines.next_line().await.ok()??.is_empty() {}
    let page = "You can close this window and return to the terminal.\n";
    let head = format!(
        "HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: {}\r\nConnection: \
         close\r\n\r\n",
        page.len()
    );
    writer.write_all((head + page).as_bytes()).await.ok();
    Some(code)
}

async fn code_from_browser(listener: TcpListener) -> anyhow::Result<String> {
    loop {
        if let Ok(Some(code)) = timeout(REQUEST_TIMEOUT, code_of(listener.accept().await?.0)).await
        {
            return Ok(code);
        }
    }
}

/// The address at which a login with the OIDC provider begins.
async fn login_url(client: &Client) -> anyhow::Result<String> {
    let methods: LoginMethods = request(client, Method::GET, "/auth", None).await?;
    let Some(url) = methods
        .login_url
        .filter(|url| url.starts_with("https://") || url.starts_with("http://"))
    else {
        bail!(
            "this control plane has no OIDC provider: log in with a user token, as in `ikadactl \
             login --token-file FILE`"
        );
    };
    Ok(url)
}

/// Leads the user through the provider's login, and returns the session token.
async fn by_oidc(client: &Client, args: &Login) -> anyhow::Result<String> {
    let url = login_url(client).await?;
    let verifier = random_secret();
    let url = output::shown(&format!("{url}?challenge={}", challenge(&verifier)));
    if let Some(browser) = browser().filter(|_| !args.no_browser) {
        let listener = TcpListener::bind("127.0.0.1:0")
            .await
            .context("cannot wait for the browser: use --no-browser")?;
        let url = format!("{url}&port={}", listener.local_addr()?.port());
        let mut command = Command::new(browser);
        if let Ok(mut child) = command
            .arg(&url)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
        {
            std::thread::spawn(move || child.wait());
            output::note(format_args!(
                "Log in with the browser. If it has not opened, go to:\n\n  {url}\n\n"
            ));
            let _step = Step::new("Waiting for the login");
            let code = timeout(LOGIN_TIMEOUT, code_from_browser(listener))
                .await
                .map_err(|_| anyhow!("nobody logged in within 10 minutes"))??;
            return Ok(session::token(&verifier, &code));
        }
    }
    output::note(format_args!(
        "Open this address in a browser on any machine:\n\n  {url}\n\nThen enter the code that it \
         shows: "
    ));
    let mut code = String::new();
    input::stdin()
        .read_line(&mut code)
        .context("cannot read the code")?;
    if code.trim().is_empty() {
        bail!("no code was entered");
    }
    Ok(session::token(&verifier, code.trim()))
}

/// `ikadactl login`.
///
/// # Errors
/// The login fails, or the configuration file cannot be written.
pub async fn login(root: &Root, args: &Login) -> anyhow::Result<()> {
    if root.no_config {
        bail!("the login is saved in the configuration file: leave --no-config out");
    }
    let path = config::path(root)?;
    let mut saved = config::in_use(root)?;
    let mut api = config::target(root)?;
    let known = saved_name(root, &saved, &api);
    // With --address alone, the saved CA and headers of that address still apply.
    if let Some(entry) = known.as_deref().and_then(|name| saved.control_plane(name)) {
        api = entry.coordinates.api_server.clone();
        config::override_with(&mut api, root)?;
    }
    let name = args
        .name
        .clone()
        .or(known)
        .unwrap_or_else(|| api.url.split('/').nth(2).unwrap_or(&api.url).to_owned());

    if root.token.is_none() && root.token_file.is_none() {
        let anonymous = Client::to(with_token(&api, None), root.api_timeout)?;
        if args.consent.dry_run {
            let url = login_url(&anonymous).await?;
            return report_dry_run(&format!(
                "Would log in at {url}, and save the login to {name:?}."
            ));
        }
        api = with_token(&api, Some(by_oidc(&anonymous, args).await?));
    }

    let client = Client::to(api.clone(), root.api_timeout)?;
    let user: Principal = request(&client, Method::GET, "/who-am-i", None)
        .await
        .context("the code or the token was not accepted")?;
    if args.consent.dry_run {
        return report_dry_run(&format!(
            "Would save the login to {name:?} as {}",
            describe(&user)
        ));
    }

    saved.put(&name, api);
    config::save(&path, &saved)?;
    if (root.token.is_some() || root.token_file.is_some()) && env::var_os("IKADA_API_URL").is_some()
    {
        output::warn(
            "IKADA_API_URL is set, so other commands will not use the saved token: unset it",
        );
    }
    output::line(&format!("Logged in to {name:?} as {}", describe(&user)))
}

/// `ikadactl logout`.
///
/// # Errors
/// The session cannot be ended. Its token is then kept, so that the command can be repeated.
pub async fn logout(root: &Root, args: &Logout) -> anyhow::Result<()> {
    if let Some(user) = &args.user {
        if args.consent.dry_run {
            return report_dry_run(&format!("Would end all sessions of {user:?}."));
        }
        let result: EndedSessions = request(
            &Client::new(root)?,
            Method::DELETE,
            &format!("/auth/sessions/{}", encode(user)),
            None,
        )
        .await?;
        return output::line(&format!(
            "Sessions of {user:?} that were ended: {}",
            result.ended
        ));
    }
    let mut saved = config::in_use(root)?;
    let name = saved_name(root, &saved, &config::target(root)?);
    let entry = saved
        .control_planes
        .iter_mut()
        .find(|cp| Some(&cp.name) == name.as_ref())
        .map(|cp| &mut cp.coordinates.api_server);
    let Some(api) = entry.filter(|api| api.auth_conf.contains_key("token")) else {
        return output::line("You are not logged in");
    };
    let is_session = api
        .auth_conf
        .values()
        .any(|token| session::key_of(token).is_some());
    if args.consent.dry_run {
        let action = if is_session {
            "end the session and remove"
        } else {
            "remove"
        };
        return report_dry_run(&format!("Would {action} the saved token of {}.", api.url));
    }

    if is_session {
        request::<EndedSessions>(
            &Client::to(api.clone(), root.api_timeout)?,
            Method::DELETE,
            "/auth/session",
            None,
        )
        .await?;
    }
    *api = with_token(api, None);
    config::save(&config::path(root)?, &saved)?;
    output::line(if is_session {
        "Logged out"
    } else {
        "Removed the saved token. It stays valid until it expires or is revoked"
    })
}

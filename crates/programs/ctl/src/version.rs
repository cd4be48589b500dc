//! `version`.

use crate::base::{args::Root, client::Client, output};
use clap::Args;
use ikada_api_types::system::ServerInfo;

/// `version`.
#[derive(Debug, Args)]
pub struct Version {
    /// Show all version details of the control plane
    #[arg(short = 'a', long)]
    pub detailed: bool,
}

/// `ikadactl version`.
///
/// # Errors
/// Standard output cannot be written; an unreachable control plane is only reported.
pub async fn run(root: &Root, args: &Version) -> anyhow::Result<()> {
    output::write(
        format!(
            "Client: Ikada {}\n{}",
            env!("CARGO_PKG_VERSION"),
            ikada_pki::fips_line()
        )
        .as_bytes(),
    )?;
    match server_info(root).await {
        Ok((_, body)) if args.detailed => {
            output::line(&format!("Server: {}", output::pretty_json(body.trim())))
        }
        Ok((index, _)) => {
            let [product, version] = [&index.product, &index.version]
                .map(|text| if text.is_empty() { "unknown" } else { text });
            output::line(&format!("Server: {product} {version}"))
        }
        Err(e) => {
            output::note_line(&format!("Unable to connect to control plane: {e:#}"));
            Ok(())
        }
    }
}

/// What the control plane says about itself, decoded and as it was sent.
async fn server_info(root: &Root) -> anyhow::Result<(ServerInfo, String)> {
    let answer = Client::new(root)?.get("/").await?.ok()?;
    Ok((answer.decode_leniently()?, answer.body))
}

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
    let index = match Client::new(root) {
        Ok(client) => match client.get("/").await {
            Ok(answer) => answer
                .ok()
                .and_then(|a| Ok((a.decode_leniently::<ServerInfo>()?, a.body))),
            Err(e) => Err(e),
        },
        Err(e) => Err(e),
    };
    match index {
        Ok((_, body)) if args.detailed => {
            output::line(&format!("Server: {}", output::pretty_json(body.trim())))
        }
        Ok((index, _)) => {
            let [product, version] = [&index.product, &index.version]
                .map(|text| if text.is_empty() { "unknown" } else { text });
            output::line(&format!("Server: {product} {version}"))
        }
        Err(e) => {
            output::note(format_args!(
                "Unable to connect to control plane: {}\n",
                output::shown(&format!("{e:#}"))
            ));
            Ok(())
        }
    }
}

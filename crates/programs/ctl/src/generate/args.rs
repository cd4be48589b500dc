//! Arguments of `generate`.

use clap::{Args, Subcommand, ValueEnum};
use ikada_cli::{Items, Pairs};
use std::{path::PathBuf, time::Duration};

/// `generate`.
#[derive(Debug, Args)]
pub struct Generate {
    #[command(subcommand)]
    pub what: What,
}

/// What to generate.
#[derive(Debug, Subcommand)]
pub enum What {
    /// Generate a token for a data plane proxy
    #[command(after_help = "Examples:
  ikadactl generate dataplane-token --name web-1 --mesh default --valid-for 24h > web-1.token
  ikadactl generate dataplane-token --tag kuma.io/service=web,web-admin --valid-for 720h
  ikadactl generate dataplane-token --tag kuma.io/service=web --label app=web --proxy-type sidecar \
                            --valid-for 720h
  ikadactl generate dataplane-token --name egress-1 --proxy-type egress --valid-for 720h
  ikadactl generate dataplane-token --name web-1 --valid-for 24h --signing-key-path key.pem --kid \
                            1   # without the control plane")]
    DataplaneToken {
        /// Name of the Dataplane; without it the token is valid for any name
        #[arg(long, default_value = "", hide_default_value = true)]
        name: String,
        /// Mesh of the Dataplane
        #[arg(short, long, default_value = "default")]
        mesh: String,
        /// Role of the proxy: sidecar, gateway, dataplane (either of them), ingress (allows
        /// ZoneIngress listeners) or egress (allows ZoneEgress and ZoneIngress listeners)
        #[arg(long, default_value = "", hide_default_value = true)]
        proxy_type: String,
        /// Allowed values of tags (repeatable): a=x,y allows two values of one tag, a=x,b=y one
        /// value of each of two
        #[arg(long, value_name = "TAG=VALUE[,…]", value_parser = ikada_cli::pairs)]
        tag: Vec<Pairs>,
        /// Required values of labels, written like those of --tag; * allows any value or none. It
        /// implies --bind-labels
        #[arg(long, value_name = "LABEL=VALUE[,…]", value_parser = ikada_cli::pairs)]
        label: Vec<Pairs>,
        /// Allow the proxy no label or tag that the token does not list
        #[arg(long)]
        bind_labels: bool,
        /// Value of the label kuma.io/workload that the token is bound to
        #[arg(long, default_value = "", hide_default_value = true)]
        workload: String,
        #[command(flatten)]
        life: TokenOptions,
    },
    /// Generate a token for a zone's control plane, ingresses or egresses. Run this on the global
    /// if there is one
    #[command(after_help = "Examples:
  ikadactl generate zone-token --zone east --scope cp --valid-for 8760h > east.token
  ikadactl generate zone-token --zone east --scope egress --valid-for 720h > zone.token")]
    ZoneToken {
        /// Name of the zone
        #[arg(long)]
        zone: String,
        /// What the token is for: cp, ingress, egress
        #[arg(long, value_name = "SCOPE[,SCOPE]", default_value = "ingress,egress", value_parser = ikada_cli::items)]
        scope: Vec<Items>,
        /// Let the zone renew the token by itself, for the same lifetime; it needs --scope cp
        #[arg(long)]
        renewable: bool,
        #[command(flatten)]
        life: TokenOptions,
    },
    /// Generate a token for a user of the API
    #[command(
        after_help = "Example:\n  ikadactl generate user-token --name jane@example.org --group \
                      team-a --valid-for 24h"
    )]
    UserToken {
        /// Name of the user
        #[arg(long)]
        name: String,
        /// Groups of the user (repeatable)
        #[arg(long, value_name = "GROUP[,GROUP]", value_parser = ikada_cli::items)]
        group: Vec<Items>,
        #[command(flatten)]
        life: TokenOptions,
    },
    /// Generate a token signing key, to store as a Secret
    #[command(after_help = "Example:\n  echo \"type: GlobalSecret\nname: \
                            user-token-signing-key-2\ndata: $(ikadactl generate signing-key)\" | \
                            ikadactl apply -f -")]
    SigningKey {
        /// Output format
        #[arg(long, value_enum, default_value_t = KeyFormat::PemBase64)]
        format: KeyFormat,
    },
    /// Generate a key for encryption at rest, as a line for the file in store.encryption.keyFile
    #[command(
        after_help = "The first key in the file encrypts new data, and the others only decrypt. \
                      To rotate: put a new line first, restart\nthe node, and remove the old line \
                      afterwards, unless `ikadactl cluster status` has an alarm that names \
                      it.\n\nExamples:\n  (umask 077; ikadactl generate encryption-key > \
                      /etc/ikada/encryption-keys)\n  ikadactl generate encryption-key --id \
                      2027-01 | cat - /etc/ikada/encryption-keys > new && mv new \
                      /etc/ikada/encryption-keys"
    )]
    EncryptionKey {
        /// Id of the key: letters, digits, '-', '_', '.' [default: a random one]
        #[arg(long)]
        id: Option<String>,
    },
}

/// Life of a token, and how it is signed.
#[derive(Debug, Args)]
pub struct TokenOptions {
    /// How long the token is valid, e.g. 24h
    #[arg(long, value_parser = ikada_cli::duration, value_name = "DURATION")]
    pub valid_for: Duration,
    /// Sign locally with this key instead of asking the control plane
    #[arg(long, value_name = "FILE", requires = "kid")]
    pub signing_key_path: Option<PathBuf>,
    /// Id (serial number) of the signing key
    #[arg(long, value_name = "ID", requires = "signing_key_path")]
    pub kid: Option<String>,
}

/// Formats of a signing key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum KeyFormat {
    /// Base64 of the PEM, as a Secret's data
    PemBase64,
    /// PEM
    Pem,
}

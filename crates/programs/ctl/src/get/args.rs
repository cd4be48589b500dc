//! Arguments of `get`.

use super::{
    columns::Layout,
    jsonpath::{Template, TemplateError},
};
use crate::base::{args::types, selector::Selector};
use clap::Args;

/// `get`.
#[derive(Debug, Args)]
#[command(after_help = format!("{GET_HELP}\n\n{}", types()))]
pub struct Get {
    /// Type, singular or plural (mesh, dataplanes, meshtimeouts, ...), or TYPE/NAME
    #[arg(value_name = "TYPE")]
    pub kind: String,
    /// Name of the resource, or ZONE/NAME or ZONE/NAMESPACE/NAME for one that was synced from a
    /// zone; without it all resources of the type are listed
    pub name: Option<String>,
    /// Mesh of the resources
    #[arg(short, long, default_value = "default")]
    pub mesh: String,
    /// List the resources of all meshes
    #[arg(short = 'A', long, conflicts_with = "mesh")]
    pub all_meshes: bool,
    /// Add a column with the labels
    #[arg(long)]
    pub show_labels: bool,
    /// Print a table without its header
    #[arg(long)]
    pub no_headers: bool,
    /// Output format: table, wide, yaml, json, name, or jsonpath=TEMPLATE
    #[arg(short, long, default_value = "table", value_name = "FORMAT")]
    pub output: GetFormat,
    /// List only resources with these labels: a=b, a!=b, "a in (b,c)", "a notin (b,c)", a or !a,
    /// joined by commas
    #[arg(short = 'l', long, value_name = "SELECTOR", conflicts_with_all = ["name", "size", "offset"])]
    pub selector: Option<Selector>,
    /// Keep running, and print each change
    #[arg(short, long, conflicts_with_all = ["size", "offset"])]
    pub watch: bool,
    /// Show one page of this many resources (1 to 1000)
    #[arg(long, value_name = "N")]
    pub size: Option<u32>,
    /// Show one page that starts at this resource
    #[arg(long, value_name = "N")]
    pub offset: Option<String>,
}

impl Get {
    pub(super) fn layout(&self) -> Layout {
        Layout {
            is_wide: matches!(self.output, GetFormat::Wide),
            has_labels: self.show_labels,
            keeps_empty: self.watch,
        }
    }
}

const GET_HELP: &str = "Without --size and --offset the command fetches all pages. Columns after \
                        AGE are shown only if a row has a value.

Examples:
  ikadactl get meshes
  ikadactl get dataplanes -m demo
  ikadactl get meshservices -A -o wide
  ikadactl get meshservice west/web
  ikadactl get meshtimeout mesh-timeout-all-default -o yaml
  ikadactl get meshtimeouts -l 'team=shop,!draft' -o name
  ikadactl get dataplanes -o 'jsonpath={.items[*].networking.address}'
  ikadactl get dataplanes --watch
  ikadactl get dataplanes --size 50 --offset 100 -o json";

/// How `get` prints.
#[derive(Clone, Debug)]
pub enum GetFormat {
    Table,
    /// A table with more columns.
    Wide,
    Yaml,
    Json,
    /// One name on each line.
    Name,
    JsonPath(Template),
}

impl GetFormat {
    pub fn is_table(&self) -> bool {
        matches!(self, GetFormat::Table | GetFormat::Wide)
    }
}

impl std::str::FromStr for GetFormat {
    type Err = FormatError;

    fn from_str(text: &str) -> Result<Self, FormatError> {
        Ok(match text {
            "table" => GetFormat::Table,
            "wide" => GetFormat::Wide,
            "yaml" => GetFormat::Yaml,
            "json" => GetFormat::Json,
            "name" => GetFormat::Name,
            _ => GetFormat::JsonPath(
                text.strip_prefix("jsonpath=")
                    .ok_or(FormatError::Unknown)?
                    .parse()?,
            ),
        })
    }
}

/// Why the value of `--output` is invalid.
#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    #[error("use table, wide, yaml, json, name or jsonpath=TEMPLATE")]
    Unknown,
    #[error(transparent)]
    Template(#[from] TemplateError),
}

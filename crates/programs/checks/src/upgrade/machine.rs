//! Detects the files and variables of a node that an upgrade affects.

use super::{AffectedItem, UpgradeImpact::Changed};
use std::{collections::BTreeSet, path::PathBuf};

/// What `ikada-cp run --check` has found on its machine.
#[derive(Default)]
pub struct MachineFacts {
    /// The certificate files that also have a private key.
    pub certificates_with_keys: BTreeSet<PathBuf>,
    /// The names of the variables that are not empty. Their values may have passwords.
    pub variables: Vec<String>,
    /// The configuration file of AWS, if it has any content.
    pub aws_config: Option<PathBuf>,
}

pub(super) fn exposed_keys(facts: &MachineFacts) -> Vec<AffectedItem> {
    let message = "it has a private key, and releases before 0.4.0 gave this file to any caller";
    facts
        .certificates_with_keys
        .iter()
        .map(|file| Changed.on(file.display(), message))
        .collect()
}

pub(super) fn proxy_variables(facts: &MachineFacts) -> Vec<AffectedItem> {
    let message = "since 0.4.0 it also applies to Vault, AWS and the OTLP collector";
    variables(facts, &["HTTPS_PROXY", "HTTP_PROXY", "ALL_PROXY"], message)
}

pub(super) fn aws_settings(facts: &MachineFacts) -> Vec<AffectedItem> {
    let message = "since 0.4.0 it can change the identity or the endpoint of calls to AWS";
    let names = [
        "AWS_PROFILE",
        "AWS_USE_FIPS_ENDPOINT",
        "AWS_USE_DUALSTACK_ENDPOINT",
    ];
    let mut found = variables(facts, &names, message);
    found.extend(
        facts
            .aws_config
            .iter()
            .map(|file| Changed.on(file.display(), message)),
    );
    found
}

fn variables(facts: &MachineFacts, names: &[&str], message: &str) -> Vec<AffectedItem> {
    facts
        .variables
        .iter()
        .filter(|name| names.contains(&name.to_ascii_uppercase().as_str()))
        .map(|name| Changed.on(name, message))
        .collect()
}

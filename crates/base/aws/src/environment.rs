//! The `AWS_*` variables, and the addresses that follow from them.

use anyhow::{Context, Result, ensure};
use reqwest::Url;
use std::collections::BTreeMap;

/// A copy of the variables that configure AWS clients. It has no `Debug`, since some are secrets.
#[derive(Clone, Default)]
pub struct Environment(BTreeMap<String, String>);

impl<K: Into<String>, V: Into<String>> FromIterator<(K, V)> for Environment {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(pairs: I) -> Self {
        Self(
            pairs
                .into_iter()
                .map(|(name, value)| (name.into(), value.into()))
                .collect(),
        )
    }
}

impl Environment {
    pub fn of_process() -> Self {
        let text = std::env::vars_os()
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        text.filter(|(name, _)| name.starts_with("AWS_") || name == "HOME")
            .collect()
    }

    /// An empty variable counts as unset.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0
            .get(name)
            .map(String::as_str)
            .filter(|value| !value.is_empty())
    }

    pub fn region(&self) -> Option<&str> {
        self.get("AWS_REGION")
            .or_else(|| self.get("AWS_DEFAULT_REGION"))
    }

    /// The address of a regional service such as `sts` or `acm-pca`: `AWS_ENDPOINT_URL_<SERVICE>`,
    /// `AWS_ENDPOINT_URL`, or else AWS's own.
    pub fn endpoint(&self, service: &str, region: &str) -> Result<Url> {
        let own = format!(
            "AWS_ENDPOINT_URL_{}",
            service.to_uppercase().replace('-', "_")
        );
        if let Some((name, value)) = [own.as_str(), "AWS_ENDPOINT_URL"]
            .into_iter()
            .find_map(|name| Some((name, self.get(name)?)))
        {
            return value
                .parse()
                .with_context(|| format!("{name} is not a URL"));
        }
        // The region becomes part of a host name, and may come from a resource.
        ensure!(
            !region.is_empty()
                && region
                    .bytes()
                    .all(|b| b.is_ascii_alphanumeric() || b == b'-'),
            "{region:?} is not an AWS region"
        );
        let fips = if self
            .get("AWS_USE_FIPS_ENDPOINT")
            .is_some_and(|value| value.eq_ignore_ascii_case("true"))
        {
            "-fips"
        } else {
            ""
        };
        let domain = if region.starts_with("cn-") {
            "amazonaws.com.cn"
        } else {
            "amazonaws.com"
        };
        Ok(format!("https://{service}{fips}.{region}.{domain}/").parse()?)
    }
}

/// The parts of `arn:PARTITION:SERVICE:REGION:ACCOUNT:RESOURCE`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Arn<'a> {
    pub partition: &'a str,
    pub service: &'a str,
    pub region: &'a str,
    pub account: &'a str,
    pub resource: &'a str,
}

impl<'a> Arn<'a> {
    pub fn parse(text: &'a str) -> Option<Self> {
        let mut parts = text.strip_prefix("arn:")?.splitn(5, ':');
        Some(Self {
            partition: parts.next()?,
            service: parts.next()?,
            region: parts.next()?,
            account: parts.next()?,
            resource: parts.next()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_variable_of_a_service_wins() {
        let env = Environment::from_iter([
            ("AWS_ENDPOINT_URL", "http://all.test"),
            ("AWS_ENDPOINT_URL_ACM_PCA", "http://pca.test"),
        ]);
        assert_eq!(
            env.endpoint("acm-pca", "eu-west-1").unwrap().as_str(),
            "http://pca.test/"
        );
        assert_eq!(
            env.endpoint("sts", "eu-west-1").unwrap().as_str(),
            "http://all.test/"
        );
        assert_eq!(
            Environment::default()
                .endpoint("sts", "cn-north-1")
                .unwrap()
                .as_str(),
            "https://sts.cn-north-1.amazonaws.com.cn/"
        );
    }

    proptest::proptest! {
        #[test]
        fn no_arn_leads_to_a_host_outside_aws(region in "[a-z.:/@#?\\\\-]{0,12}") {
            let text = format!("arn:aws:acm-pca:{region}:1:certificate-authority/a");
            if let Ok(url) = Environment::default().endpoint("acm-pca", Arn::parse(&text).unwrap().region) {
                proptest::prop_assert!(url.host_str().unwrap().trim_end_matches(".cn").ends_with(".amazonaws.com"));
            }
        }
    }
}

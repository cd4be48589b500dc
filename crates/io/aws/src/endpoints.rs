//! The addresses of AWS's services. `tests/botocore/endpoints.txt` has botocore's for comparison.

use crate::{Environment, ini};
use anyhow::{Context, Result, bail, ensure};
use reqwest::Url;

/// A group of regions with its own domains and accounts.
struct Partition {
    /// The start of its regions' names.
    prefix: &'static str,
    domain: &'static str,
    dual_stack_domain: &'static str,
    /// The region that hosts its global services.
    home: &'static str,
}

const COMMERCIAL: &str = "";
const CHINA: &str = "cn-";
const SOVEREIGN: &str = "eusc-de-";
const GOVERNMENT: &str = "us-gov-";
const ISO: &str = "us-iso-";
const ISO_B: &str = "us-isob-";

#[rustfmt::skip]
const PARTITIONS: [Partition; 7] = [
    Partition::new(CHINA, "amazonaws.com.cn", "api.amazonwebservices.com.cn", "cn-northwest-1"),
    Partition::new(SOVEREIGN, "amazonaws.eu", "api.amazonwebservices.eu", "eusc-de-east-1"),
    Partition::new(GOVERNMENT, "amazonaws.com", "api.aws", "us-gov-west-1"),
    Partition::new(ISO, "c2s.ic.gov", "api.aws.ic.gov", "us-iso-east-1"),
    Partition::new(ISO_B, "sc2s.sgov.gov", "api.aws.scloud", "us-isob-east-1"),
    Partition::new("eu-isoe-", "cloud.adc-e.uk", "api.cloud-aws.adc-e.uk", "eu-isoe-west-1"),
    Partition::new("us-isof-", "csp.hci.ic.gov", "api.aws.hci.ic.gov", "us-isof-south-1"),
];

impl Partition {
    const fn new(
        prefix: &'static str,
        domain: &'static str,
        dual_stack_domain: &'static str,
        home: &'static str,
    ) -> Self {
        Partition {
            prefix,
            domain,
            dual_stack_domain,
            home,
        }
    }

    fn of(region: &str) -> Partition {
        let commercial = Partition::new(COMMERCIAL, "amazonaws.com", "api.aws", "us-east-1");
        PARTITIONS
            .into_iter()
            .find(|partition| region.starts_with(partition.prefix))
            .unwrap_or(commercial)
    }
}

/// The services that have one address in each partition.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Global {
    Iam,
    Route53,
}

/// Which of a service's addresses the settings ask for.
#[derive(Clone, Copy)]
struct Variant {
    is_fips: bool,
    is_dual_stack: bool,
}

impl Variant {
    /// `label` stands between the service and the domain.
    fn url(self, service: &str, label: Option<&str>, partition: &Partition) -> Result<Url> {
        let fips = if self.is_fips { "-fips" } else { "" };
        let label = label.map(|label| format!(".{label}")).unwrap_or_default();
        let domain = if self.is_dual_stack {
            partition.dual_stack_domain
        } else {
            partition.domain
        };
        Ok(format!("https://{service}{fips}{label}.{domain}/").parse()?)
    }
}

impl Environment {
    /// The address of `sts` or `acm-pca`: the one that is configured, or else AWS's own.
    pub fn endpoint(&self, service: &str, region: &str) -> Result<Url> {
        if let Some(url) = self.configured_endpoint(&service.replace('-', "_"))? {
            return Ok(url);
        }
        if service == "sts" {
            let mode = self.setting("AWS_STS_REGIONAL_ENDPOINTS", "sts_regional_endpoints")?;
            // `legacy` gets the regional address too. It gives the same identity as the global one.
            ensure!(
                matches!(mode, None | Some("regional" | "legacy")),
                "AWS_STS_REGIONAL_ENDPOINTS and sts_regional_endpoints must be `regional` or \
                 `legacy`"
            );
        }
        let partition = Partition::of(region);
        let mut variant = self.variant(region)?;
        // GovCloud's ordinary addresses are its FIPS addresses.
        variant.is_fips &= partition.prefix != GOVERNMENT || variant.is_dual_stack;
        variant.url(service, Some(region), &partition)
    }

    /// The address of a global service, and the region for which its requests are signed.
    pub fn global_endpoint(&self, service: Global, region: &str) -> Result<(Url, &'static str)> {
        let partition = Partition::of(region);
        let (name, id, home) = match service {
            Global::Iam if partition.prefix == CHINA => ("iam", "iam", "cn-north-1"),
            Global::Iam => ("iam", "iam", partition.home),
            Global::Route53 => ("route53", "route_53", partition.home),
        };
        if let Some(url) = self.configured_endpoint(id)? {
            return Ok((url, home));
        }
        let mut variant = self.variant(region)?;
        variant.is_fips &= partition.prefix != GOVERNMENT;
        let label = match partition.prefix {
            GOVERNMENT => Some("us-gov"),
            COMMERCIAL => variant.is_dual_stack.then_some("global"),
            CHINA | SOVEREIGN if variant.is_dual_stack => (!variant.is_fips).then_some("global"),
            _ if variant.is_dual_stack || service == Global::Route53 => None,
            ISO | ISO_B => Some(home),
            _ => (!variant.is_fips).then_some(home),
        };
        Ok((variant.url(name, label, &partition)?, home))
    }

    /// The address of the instance metadata service, without a final slash.
    pub(crate) fn metadata_endpoint(&self) -> Result<String> {
        let given = self.setting(
            "AWS_EC2_METADATA_SERVICE_ENDPOINT",
            "ec2_metadata_service_endpoint",
        )?;
        let mode = self.setting(
            "AWS_EC2_METADATA_SERVICE_ENDPOINT_MODE",
            "ec2_metadata_service_endpoint_mode",
        )?;
        let default = match mode.map(str::to_lowercase).as_deref() {
            None | Some("ipv4") => "http://169.254.169.254",
            Some("ipv6") => "http://[fd00:ec2::254]",
            Some(_) => bail!("ec2_metadata_service_endpoint_mode must be IPv4 or IPv6"),
        };
        Ok(given.unwrap_or(default).trim_end_matches('/').to_owned())
    }

    fn variant(&self, region: &str) -> Result<Variant> {
        // The region becomes part of a host name, and may come from a resource.
        let is_label = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
        ensure!(
            !region.is_empty() && region.bytes().all(is_label),
            "{region:?} is not an AWS region"
        );
        ensure!(
            !region.contains("fips") && !region.ends_with("-global"),
            "the pseudo-region {region:?} is not supported: name a real one, and set \
             AWS_USE_FIPS_ENDPOINT for FIPS"
        );
        Ok(Variant {
            is_fips: self.is_on("AWS_USE_FIPS_ENDPOINT", "use_fips_endpoint")?,
            is_dual_stack: self.is_on("AWS_USE_DUALSTACK_ENDPOINT", "use_dualstack_endpoint")?,
        })
    }

    /// Variables come before the profile, and in each the service's address before the general one.
    fn configured_endpoint(&self, id: &str) -> Result<Option<Url>> {
        if self.is_on(
            "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS",
            "ignore_configured_endpoint_urls",
        )? {
            return Ok(None);
        }
        let parse = |name: &str, value: &str| {
            let url = Url::parse(value).ok().filter(Url::has_host);
            url.with_context(|| format!("{name} is not a URL"))
        };
        let own = format!("AWS_ENDPOINT_URL_{}", id.to_uppercase());
        for name in [own.as_str(), "AWS_ENDPOINT_URL"] {
            if let Some(value) = self.get(name) {
                return parse(name, value).map(Some);
            }
        }
        let profile = self.profile()?;
        ensure!(
            profile.services.is_some() || !profile.has("services"),
            "services of the profile {:?} names no section",
            profile.name
        );
        let of_service = profile.services.as_ref().and_then(|all| all.get(id));
        of_service
            .and_then(|settings| ini::nested(settings, "endpoint_url"))
            .filter(|value| !value.is_empty())
            .or(profile.get("endpoint_url"))
            .filter(|value| !value.is_empty())
            .map(|value| parse("endpoint_url", value))
            .transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Arn;

    #[test]
    fn the_metadata_service_has_an_address_in_each_family() {
        let endpoint = |mode| {
            Environment::from_iter([("AWS_EC2_METADATA_SERVICE_ENDPOINT_MODE", mode)])
                .metadata_endpoint()
                .ok()
        };
        assert_eq!(endpoint("").unwrap(), "http://169.254.169.254");
        assert_eq!(endpoint("IPv6").unwrap(), "http://[fd00:ec2::254]");
        assert_eq!(endpoint("both"), None);
    }

    proptest::proptest! {
        #[test]
        fn no_arn_leads_to_a_host_outside_aws(region in "[a-z.:/@#?\\\\-]{0,12}") {
            let text = format!("arn:aws:acm-pca:{region}:1:certificate-authority/a");
            let region = Arn::parse(&text).unwrap().region;
            if let Ok(url) = Environment::default().endpoint("acm-pca", region) {
                let host = url.host_str().unwrap().trim_end_matches(".cn");
                proptest::prop_assert!(host.ends_with(".amazonaws.com"));
            }
        }
    }
}

//! The control plane's own access to AWS. The standard `AWS_*` variables set its credentials, its
//! region and every address.

use anyhow::Result;
use ikada_aws::{Client, Environment, Provider, Url};

pub struct Aws {
    env: Environment,
    pub client: Client,
    pub own: Provider,
}

impl Default for Aws {
    fn default() -> Aws {
        let env = Environment::of_process();
        Aws {
            client: Client::new(&env),
            own: Provider::new(env.clone()),
            env,
        }
    }
}

/// The services that have one address in each partition.
#[derive(Clone, Copy)]
pub enum Global {
    Iam,
    Route53,
}

impl Aws {
    pub fn region(&self) -> &str {
        self.env.region().unwrap_or("us-east-1")
    }

    pub fn sts(&self) -> Result<Url> {
        self.env.endpoint("sts", self.region())
    }

    /// The address of a service, and the region for which its requests are signed.
    pub fn global(&self, service: Global) -> Result<(Url, &'static str)> {
        let is_china = self.region().starts_with("cn-");
        let is_government = self.region().starts_with("us-gov-");
        let (host, region) = match service {
            Global::Iam if is_china => ("iam.cn-north-1.amazonaws.com.cn", "cn-north-1"),
            Global::Iam if is_government => ("iam.us-gov.amazonaws.com", "us-gov-west-1"),
            Global::Iam => ("iam.amazonaws.com", "us-east-1"),
            Global::Route53 if is_china => ("route53.amazonaws.com.cn", "cn-northwest-1"),
            Global::Route53 if is_government => ("route53.us-gov.amazonaws.com", "us-gov-west-1"),
            Global::Route53 => ("route53.amazonaws.com", "us-east-1"),
        };
        let variable = if matches!(service, Global::Iam) {
            "AWS_ENDPOINT_URL_IAM"
        } else {
            "AWS_ENDPOINT_URL_ROUTE_53"
        };
        let set = self
            .env
            .get(variable)
            .or_else(|| self.env.get("AWS_ENDPOINT_URL"));
        Ok((
            set.map_or_else(|| format!("https://{host}/"), str::to_owned)
                .parse()?,
            region,
        ))
    }
}

//! The control plane's own access to AWS. The standard `AWS_*` variables and the profile set its
//! credentials, its region and every address.

use anyhow::Result;
pub use ikada_aws::Global;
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

impl Aws {
    pub fn region(&self) -> &str {
        self.env.region().unwrap_or("us-east-1")
    }

    pub fn sts(&self) -> Result<Url> {
        self.env.endpoint("sts", self.region())
    }

    /// The address of a service, and the region for which its requests are signed.
    pub fn global(&self, service: Global) -> Result<(Url, &'static str)> {
        self.env.global_endpoint(service, self.region())
    }
}

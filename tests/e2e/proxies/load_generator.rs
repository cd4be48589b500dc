//! The load generator's simulated proxies against a real node.

use anyhow::{Context, Result};
use ikada_cli::ServerTrust;
use ikada_harness::Node;
use ikada_loadgen::{
    api::Api,
    fleet::{Fleet, Target},
    scenario::Scenario,
};
use std::time::Duration;

/// The node pushes so seldom that it would merge the addition of an instance with its removal.
#[tokio::test(flavor = "multi_thread")]
async fn churn_misses_no_change_of_a_node_that_lags() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let env = [(
        "KUMA_XDS_SERVER_DATAPLANE_CONFIGURATION_REFRESH_INTERVAL",
        "5s",
    )];
    let node = Node::start(dir.path(), &env, &[]).await?;
    let scenario = Scenario::parse(
        "{name: lag, services: 3, instances: 1, reach: {services: 2}, \
         steps: [{churn: {rate: 4, for: 6s}}]}",
    )?;
    let trust = ServerTrust {
        ca_pem: None,
        skip_verify: true,
    };
    let target = Target {
        dp_addresses: vec![format!("127.0.0.1:{}", node.ports.dp)],
        ca: None,
        api: Api::new(
            &format!("http://127.0.0.1:{}", node.ports.api),
            None,
            &trust,
        )?,
        pid: None,
    };
    let fleet = Fleet::new(&scenario, target).await?;
    fleet.connect_all(false, Duration::from_secs(120)).await?;

    let report = fleet.run(&scenario.steps[0]).await;
    let propagation = report.propagation.as_ref().with_context(|| report.text())?;
    assert!(propagation.changes > 0);
    assert_eq!(propagation.missed, 0, "{}", report.text());
    Ok(())
}

//! `enroll`: prints the token with which a machine joins in one command.

use crate::base::{
    args::Root,
    client::Client,
    consent::{ConsentFlags, report_dry_run},
    output,
    server_config::ServerConfig,
};
use anyhow::Context;
use clap::{ArgGroup, Args};
use ikada_api_types::enrollment::{
    Enrollee, Enrollment, EnrollmentKeys, EnrollmentRequest, ServicePort,
};
use ikada_cli::Pairs;
use reqwest::{Method, StatusCode};

const PROTOCOLS: [&str; 5] = ["http", "http2", "grpc", "tcp", "kafka"];

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("what").required(true).args(["service", "ingress", "egress", "node", "zone", "rotate_key", "delete_old_keys"]))]
#[command(
    after_help = "The token carries the addresses of the nodes and identifies their CA. Any \
                  number of proxies can join with one token.

Examples:
  ikadactl enroll web --port 8080/http           # then: ikada-dp join TOKEN
  ikadactl enroll db --port 5432 --adopt         # it runs already, and has callers
  ikadactl enroll db --port 5432 --tag version=v2
  ikadactl enroll shop --port 8080/http --port 9090/grpc
  ikadactl enroll cart --port 8080 --label team=shop --label 'rack=*'
  ikadactl enroll batch                          # a service that only calls
  ikadactl enroll edge --gateway
  ikadactl enroll --ingress
  ikadactl enroll --ingress --closed             # in a site that has no open port
  ikadactl enroll --node                         # then: ikada-cp join TOKEN
  ikadactl enroll --zone west                    # on a global; then: ikada-cp init TOKEN"
)]
pub struct Enroll {
    /// Enroll sidecars of this service, or gateways with --gateway
    service: Option<String>,
    /// Enroll builtin gateways instead of sidecars
    #[arg(long, requires = "service")]
    gateway: bool,
    /// Enroll ingresses of this zone
    #[arg(long)]
    ingress: bool,
    /// Make the ingresses dial those of other zones, so that this site needs no open port. Another
    /// zone must have an open ingress
    #[arg(long)]
    closed: bool,
    /// Enroll egresses of this zone
    #[arg(long)]
    egress: bool,
    /// Enroll another node of this cluster
    #[arg(long)]
    node: bool,
    /// Enroll a zone with this name in this global
    #[arg(long, value_name = "NAME")]
    zone: Option<String>,
    /// Serve the service on this port (repeatable for a sidecar). Without one, the service only
    /// calls [default: 10001 for an ingress, 10002 for an egress]
    #[arg(long, value_name = "PORT[/PROTOCOL]", value_parser = service_port)]
    port: Vec<ServicePort>,
    /// Let the service's present callers go on in plain text, until `ikadactl adopt strict`. It
    /// writes a permissive MeshTLS for the service, and fails if that has become strict
    #[arg(
        long,
        requires = "service",
        requires = "port",
        conflicts_with = "gateway"
    )]
    adopt: bool,
    /// Treat the service's traffic as this protocol, on ports that name none [default: the one
    /// that the port has, or tcp for a new one]
    #[arg(long, value_parser = PROTOCOLS)]
    protocol: Option<String>,
    /// Put the service into this mesh [default: default]
    #[arg(short, long)]
    mesh: Option<String>,
    /// Give the proxies these tags too (repeatable)
    #[arg(long, value_name = "KEY=VALUE[,KEY=VALUE]", value_parser = ikada_cli::pairs)]
    tag: Vec<Pairs>,
    /// Give the proxies these labels too (repeatable). With the value *, each may choose a label or
    /// tag of that name. They can have no others
    #[arg(long, value_name = "KEY=VALUE[,KEY=VALUE]", value_parser = ikada_cli::pairs)]
    label: Vec<Pairs>,
    /// Trust the sidecars that claim an address in these networks (repeatable). Calls by address
    /// need this if the nodes see another source, as behind NAT or a load balancer
    #[arg(long, value_name = "IP[/BITS]", value_delimiter = ',')]
    machine_address: Vec<String>,
    /// Let this many nodes join with the token [default: 1]
    #[arg(long, value_name = "COUNT")]
    uses: Option<u32>,
    /// Let the token expire after this long [default: 1h, and 8760h for a zone, which keeps using
    /// it]
    #[arg(long, value_name = "DURATION")]
    valid_for: Option<String>,
    /// Give each proxy or zone a token with this lifetime, which it renews by itself [default:
    /// 720h; for a zone, --valid-for]
    #[arg(long, value_name = "DURATION")]
    renew_for: Option<String>,
    /// Make proxies or zones dial these URLs instead of the nodes, such as a load balancer's;
    /// general.tlsNames must have their hosts
    #[arg(long, value_name = "URL[,URL]", value_delimiter = ',')]
    cp_address: Vec<String>,
    /// Create a new key for the tokens of this zone's ingresses and egresses, which move to it by
    /// themselves
    #[arg(long)]
    rotate_key: bool,
    /// Delete all of those keys but the newest, which ends the tokens that they signed
    #[arg(long)]
    delete_old_keys: bool,
    #[command(flatten)]
    consent: ConsentFlags,
}

#[derive(Debug, thiserror::Error)]
#[error("write a port such as 8080 or 9090/grpc; the protocols are {}", PROTOCOLS.join(", "))]
struct InvalidPort;

fn service_port(text: &str) -> Result<ServicePort, InvalidPort> {
    let (port, protocol) = match text.split_once('/') {
        Some((port, protocol)) if PROTOCOLS.contains(&protocol) => (port, Some(protocol)),
        Some(_) => return Err(InvalidPort),
        None => (text, None),
    };

    Ok(ServicePort {
        port: port.parse().map_err(|_| InvalidPort)?,
        protocol: protocol.map(str::to_owned),
    })
}

async fn change_keys(root: &Root, method: Method) -> anyhow::Result<()> {
    let body = (method == Method::POST).then(|| serde_json::json!({}));
    let answer = Client::new(root)?
        .call(method, "/enrollments/keys", body.as_ref())
        .await?;
    anyhow::ensure!(
        ![404, 405].contains(&answer.status.as_u16()),
        "this control plane has no such key: it is Kuma, or an earlier version of Ikada"
    );
    let EnrollmentKeys { keys } = serde_json::from_str(&answer.ok()?.body)
        .context("the control plane's answer cannot be read")?;
    output::line(&output::shown(&match keys.split_last() {
        None => "There is no key, because no ingress or egress was enrolled.".to_owned(),
        Some((newest, [])) => {
            format!("The key {newest} signs the tokens, and no other is accepted.")
        }
        Some((newest, old)) => format!(
            "The key {newest} signs the tokens. These are accepted until `--delete-old-keys`: {}.",
            old.join(", ")
        ),
    }))
}

/// What the command would do, as the end of a sentence that begins with "Would".
fn describe_effect(args: &Enroll) -> String {
    if let Some(service) = &args.service {
        let proxies = if args.gateway { "gateways" } else { "sidecars" };
        let mesh = args.mesh.as_deref().unwrap_or("default");
        let only_calls = args.port.is_empty() && !args.gateway;
        let ports = if only_calls { ", without a port" } else { "" };
        let policy = if args.adopt {
            ", and make the service permissive"
        } else {
            ""
        };
        format!(
            "print a token for {proxies} of the service {service:?} in the mesh \
             {mesh:?}{ports}{policy}"
        )
    } else if let Some(zone) = &args.zone {
        format!("print a token for the zone {zone:?}")
    } else if args.node {
        format!(
            "store and print a join token for nodes (uses: {})",
            args.uses.unwrap_or(1)
        )
    } else if args.rotate_key {
        "create a new key for the tokens of ingresses and egresses".to_owned()
    } else if args.delete_old_keys {
        "delete the old keys of ingresses and egresses, which ends their tokens".to_owned()
    } else {
        let proxies = if args.closed {
            "closed ingresses"
        } else if args.ingress {
            "ingresses"
        } else {
            "egresses"
        };
        format!("print a token for {proxies}, and create its signing key if there is none")
    }
}

async fn dry_run(client: &Client, args: &Enroll) -> anyhow::Result<()> {
    let answer = client.get("/config").await?;

    // A user may be allowed to enroll, but not to read the settings.
    if answer.status != StatusCode::FORBIDDEN {
        let config: ServerConfig = answer.ok()?.decode_leniently()?;
        anyhow::ensure!(
            args.node || config.is_global() == args.zone.is_some(),
            "zones are enrolled on a global, and proxies on a node of their zone"
        );
    }

    report_dry_run(&format!("Would {}.", describe_effect(args)))
}

pub async fn run(root: &Root, args: &Enroll) -> anyhow::Result<()> {
    anyhow::ensure!(args.ingress || !args.closed, "--closed needs --ingress");
    if args.consent.dry_run {
        return dry_run(&Client::new(root)?, args).await;
    }

    let (enrollee, command) = match args {
        Enroll {
            rotate_key: true, ..
        } => return change_keys(root, Method::POST).await,
        Enroll {
            delete_old_keys: true,
            ..
        } => return change_keys(root, Method::DELETE).await,
        Enroll { node: true, .. } => (Enrollee::Node, "ikada-cp join"),
        Enroll { zone: Some(_), .. } => (Enrollee::Zone, "ikada-cp init"),
        Enroll { ingress: true, .. } => (Enrollee::Ingress, "ikada-dp join"),
        Enroll { egress: true, .. } => (Enrollee::Egress, "ikada-dp join"),
        Enroll { gateway: true, .. } => (Enrollee::Gateway, "ikada-dp join"),
        _ => (Enrollee::Sidecar, "ikada-dp join"),
    };
    let mut ports = args.port.iter().map(|it| ServicePort {
        port: it.port,
        protocol: it.protocol.clone().or_else(|| args.protocol.clone()),
    });
    let first_port = ports.next();
    let request = EnrollmentRequest {
        enrollee,
        name: args
            .service
            .clone()
            .or_else(|| args.zone.clone())
            .unwrap_or_default(),
        mesh: args.mesh.clone(),
        port: first_port.as_ref().map(|it| it.port),
        closed: args.closed,
        protocol: first_port.map_or_else(|| args.protocol.clone(), |it| it.protocol),
        more_ports: ports.collect(),
        tags: Pairs::all(&args.tag)
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect(),
        labels: Pairs::all(&args.label)
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect(),
        machine_addresses: args.machine_address.clone(),
        uses: args.uses,
        valid_for: args.valid_for.clone(),
        renew_for: args.renew_for.clone(),
        addresses: args.cp_address.clone(),
    };
    let client = Client::new(root)?;
    let answer = client.post("/enrollments", &request).await?;
    anyhow::ensure!(
        ![404, 405].contains(&answer.status.as_u16()),
        "this control plane cannot enroll: it is Kuma, or an earlier version of Ikada"
    );
    // A node of 0.6.0 rejects the field.
    anyhow::ensure!(
        !(args.closed && answer.body.contains("unknown field `closed`")),
        "this node is too old for a closed ingress: upgrade the nodes of all zones and of the global"
    );
    let Enrollment {
        token,
        id,
        valid_for,
        warning,
    } = serde_json::from_str(&answer.ok()?.body)
        .context("the control plane's answer cannot be read")?;
    if let Some(warning) = &warning {
        output::warn(warning);
    }
    if args.adopt {
        let mesh = args.mesh.as_deref().unwrap_or("default");
        let started = crate::adopt::start_for_enrollment(&client, mesh, &request.name).await;
        started.context("the service cannot be adopted, so no token is printed")?;
    }

    let advice = format!(
        "Run `{command} TOKEN` as root on the machine. The token is a secret, is valid for \
         {valid_for}, and has the id {id}."
    );
    output::note_line(&advice);
    output::line(&token)
}

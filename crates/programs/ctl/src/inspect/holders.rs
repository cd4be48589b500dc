//! `inspect KIND NAME`: the proxies that a policy or gateway holds for, as kumactl writes them.

use super::args::{Holder, Holders};
use crate::base::{
    client::Client,
    effect::{warn_if_idle, warn_if_inert},
    names::locate,
    pages::all_items,
    table,
    typed::{self, decode_items, print_items},
};
use ikada_api_types::{
    attachments::{AttachedProxy, Attachment, GATEWAY, MeshAndName},
    inspection::ResourceMeta,
};
use ikada_model::kinds::spec_of;
use ikada_model::{Kind, escape::escape, labels::TAG_SERVICE};
use reqwest::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

/// The list of `…/dataplanes`. Kuma's has null for no items.
#[derive(Deserialize)]
struct Affected {
    items: Option<Vec<AttachedProxy>>,
}

/// What of a proxy a policy holds for, and which: `inbound`, ` 127.0.0.1:80:8080(web)`.
pub fn place(attachment: &Attachment) -> (String, String) {
    let name = escape(&attachment.name);
    let which = match attachment.r#type.as_str() {
        "dataplane" => String::new(),
        "service" => format!(" {name}"),
        _ => format!(" {name}({})", escape(&attachment.service)),
    };
    (escape(&attachment.r#type).into_owned(), which)
}

/// A proxy with what of it the policy holds for, unless that is the proxy as a whole.
fn sidecar(entry: &AttachedProxy) -> String {
    let name = escape(&entry.dataplane.name);
    let places: Vec<_> = entry.attachments.iter().flatten().map(place).collect();
    if let [(what, _)] = places.as_slice()
        && what == "dataplane"
    {
        return format!("  {name}\n");
    }
    let places: String = places
        .iter()
        .map(|(what, which)| format!("    {what}{which}\n"))
        .collect();
    format!("  {name}:\n{places}\n")
}

fn gateway(entry: &AttachedProxy) -> String {
    let mut out = format!(
        "  {}:\n",
        escape(
            entry
                .gateway
                .as_ref()
                .map_or("", |gateway| gateway.name.as_str())
        )
    );
    for listener in entry.listeners.iter().flatten() {
        out.push_str(&format!(
            "    listener ({}:{}):\n",
            escape(&listener.protocol),
            listener.port
        ));
        for host in listener.hosts.iter().flatten() {
            out.push_str(&format!("      {}:\n", escape(&host.host_name)));
            for route in host.routes.iter().flatten() {
                out.push_str(&format!("        {}:\n", escape(&route.route)));
                let services = route
                    .destinations
                    .iter()
                    .flatten()
                    .map(|tags| escape(tags.0.get(TAG_SERVICE).map_or("", String::as_str)));
                services
                    .for_each(|service| out.push_str(&format!("          service {service}\n")));
            }
        }
    }
    out + "\n"
}

/// The reply for people. What selects whole proxies of builtin gateways has their names alone.
fn affected(kind: Kind, reply: &Affected) -> String {
    let items = reply.items.iter().flatten();
    if matches!(kind, Kind::MeshGateway | Kind::MeshGatewayRoute) {
        return items
            .map(|entry| format!("{}\n", escape(&entry.dataplane.name)))
            .collect();
    }
    let shown = items.map(|entry| {
        if entry.kind == GATEWAY {
            gateway(entry)
        } else {
            sidecar(entry)
        }
    });
    "Affected data plane proxies:\n\n".to_owned() + &shown.collect::<String>()
}

/// The reply of the newer form, put as the older one.
fn whole_proxies(items: &[MeshAndName]) -> Value {
    let entry = |dataplane: &MeshAndName| AttachedProxy {
        kind: "SidecarDataplane".to_owned(),
        dataplane: dataplane.clone(),
        attachments: Some(vec![Attachment {
            r#type: "dataplane".to_owned(),
            ..Attachment::default()
        }]),
        ..AttachedProxy::default()
    };
    json!({"total": items.len(), "items": items.iter().map(entry).collect::<Vec<_>>()})
}

/// `ikadactl inspect KIND NAME`.
///
/// # Errors
/// The call fails.
pub async fn run(client: &Client, Holders { kind, holder }: &Holders) -> anyhow::Result<()> {
    let Holder {
        name,
        mesh,
        new_api,
        output,
    } = holder;
    let resource = locate(client, *kind, mesh, name).await?;
    warn_if_idle(client, *kind, name, &resource, &[]).await;
    if spec_of(*kind).inert.is_some()
        && client.get(&resource).await?.status != StatusCode::NOT_FOUND
    {
        warn_if_inert(*kind);
    }
    let proxies = format!("{resource}/_resources/dataplanes");
    if *new_api {
        let (total, items) = all_items(client, &proxies).await?;
        return print_items(total, items, output.output, |items: &[ResourceMeta]| {
            let rows: Vec<_> = items
                .iter()
                .map(|dp| vec![dp.r#type.clone(), dp.mesh.clone(), dp.name.clone()])
                .collect();
            table::render(&["Type", "Mesh", "Name"], &rows) + &format!("\nTotal: {total}\n")
        });
    }
    let answer = client.get(&format!("{resource}/dataplanes")).await?;
    let reply =
        if answer.status == StatusCode::NOT_IMPLEMENTED && kind.descriptor().policy.is_some() {
            // The control plane knows the proxies, but not what of them the policy holds for.
            let (_, items) = all_items(client, &proxies).await?;
            whole_proxies(&decode_items::<MeshAndName>(&items)?)
        } else {
            answer.ok()?.json()?
        };
    typed::print(output.output, &reply, |reply: &Affected| {
        affected(*kind, reply)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::typed::example;

    #[test]
    fn proxies_of_the_newer_form_read_like_those_of_the_older() {
        let proxies = [
            json!({"type": "Dataplane", "mesh": "default", "name": "web-1"}),
            json!({"type": "Dataplane", "mesh": "default", "name": "db"}),
        ]
        .map(example);
        assert_eq!(
            affected(Kind::Retry, &example(whole_proxies(&proxies))),
            "Affected data plane proxies:\n\n  web-1\n  db\n"
        );
        assert_eq!(
            affected(Kind::MeshGateway, &example(whole_proxies(&proxies))),
            "web-1\ndb\n"
        );
        let forged = json!({
            "items": [{
                "dataplane": {"name": "a"},
                "attachments": [{"type": "inbound", "name": "x\ny", "service": "s"}],
            }],
        });
        assert_eq!(
            affected(Kind::Retry, &example(forged)),
            "Affected data plane proxies:\n\n  a:\n    inbound x\\ny(s)\n\n"
        );
    }
}

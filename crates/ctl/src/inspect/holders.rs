//! `inspect KIND NAME`: the proxies that a policy or gateway holds for, as kumactl writes them.

use super::{
    args::{Holder, Holders},
    connections::list,
};
use crate::{
    cli::Format,
    client::Client,
    effect::{warn_if_idle, warn_if_inert},
    get::{all_items, print_list},
    names::locate,
    output, table,
};
use ikada_model::kinds::spec_of;
use ikada_model::{Kind, escape::escape, labels::TAG_SERVICE};
use reqwest::StatusCode;
use serde_json::{Value, json};

fn text(value: &Value) -> String {
    escape(value.as_str().unwrap_or("")).into_owned()
}

/// What of a proxy a policy holds for, and which: `inbound`, ` 127.0.0.1:80:8080(web)`.
pub fn place(attachment: &Value) -> (String, String) {
    let (what, name) = (text(&attachment["type"]), text(&attachment["name"]));
    let which = match what.as_str() {
        "dataplane" => String::new(),
        "service" => format!(" {name}"),
        _ => format!(" {name}({})", text(&attachment["service"])),
    };
    (what, which)
}

/// A proxy with what of it the policy holds for, unless that is the proxy as a whole.
fn sidecar(entry: &Value) -> String {
    let name = text(&entry["dataplane"]["name"]);
    let places: Vec<_> = list(entry, "attachments").iter().map(place).collect();
    if let [(what, _)] = places.as_slice()
        && what == "dataplane"
    {
        return format!("  {name}\n");
    }
    let places: String = places.iter().map(|(what, which)| format!("    {what}{which}\n")).collect();
    format!("  {name}:\n{places}\n")
}

fn gateway(entry: &Value) -> String {
    let mut out = format!("  {}:\n", text(&entry["gateway"]["name"]));
    for listener in list(entry, "listeners") {
        out.push_str(&format!("    listener ({}:{}):\n", text(&listener["protocol"]), listener["port"]));
        for host in list(listener, "hosts") {
            out.push_str(&format!("      {}:\n", text(&host["hostName"])));
            for route in list(host, "routes") {
                out.push_str(&format!("        {}:\n", text(&route["route"])));
                let services = list(route, "destinations").iter().map(|tags| text(&tags[TAG_SERVICE]));
                services.for_each(|service| out.push_str(&format!("          service {service}\n")));
            }
        }
    }
    out + "\n"
}

/// The reply for people. What selects whole proxies of builtin gateways has their names alone.
fn affected(kind: Kind, reply: &Value) -> String {
    let items = list(reply, "items");
    if matches!(kind, Kind::MeshGateway | Kind::MeshGatewayRoute) {
        return items.iter().map(|entry| text(&entry["dataplane"]["name"]) + "\n").collect();
    }
    let shown = items.iter().map(|entry| if entry["kind"] == "MeshGatewayDataplane" { gateway(entry) } else { sidecar(entry) });
    "Affected data plane proxies:\n\n".to_owned() + &shown.collect::<String>()
}

/// The reply of the newer form, put as the older one.
fn whole_proxies(items: &[Value]) -> Value {
    let entry = |dp: &Value| {
        let attachments = [json!({"type": "dataplane", "name": "", "service": ""})];
        json!({"kind": "SidecarDataplane", "dataplane": {"mesh": dp["mesh"], "name": dp["name"]}, "attachments": attachments})
    };
    json!({"total": items.len(), "items": items.iter().map(entry).collect::<Vec<_>>()})
}

/// `ikadactl inspect KIND NAME`.
///
/// # Errors
/// The call fails.
pub async fn run(client: &Client, Holders { kind, holder }: &Holders) -> anyhow::Result<()> {
    let Holder { name, mesh, new_api, output } = holder;
    let resource = locate(client, *kind, mesh, name).await?;
    warn_if_idle(client, *kind, name, &resource, &[]).await;
    if spec_of(*kind).inert.is_some() && client.get(&resource).await?.status != StatusCode::NOT_FOUND {
        warn_if_inert(*kind);
    }
    let proxies = format!("{resource}/_resources/dataplanes");
    if *new_api {
        let (total, items) = all_items(client, &proxies).await?;
        return print_list(total, items, None, output.output, |items| {
            let row = |dp: &Value| ["type", "mesh", "name"].map(|field| dp[field].as_str().unwrap_or("").to_owned()).to_vec();
            let rows: Vec<_> = items.iter().map(row).collect();
            table::render(&["Type", "Mesh", "Name"], &rows) + &format!("\nTotal: {total}\n")
        });
    }
    let answer = client.get(&format!("{resource}/dataplanes")).await?;
    let reply = if answer.status == StatusCode::NOT_IMPLEMENTED && kind.descriptor().policy.is_some() {
        // The control plane knows the proxies, but not what of them the policy holds for.
        let (_, items) = all_items(client, &proxies).await?;
        whole_proxies(&items.iter().map(|i| serde_json::from_str(i.get())).collect::<Result<Vec<Value>, _>>()?)
    } else {
        answer.ok()?.json()?
    };
    match output.output {
        Format::Table => output::write(affected(*kind, &reply).as_bytes()),
        Format::Yaml => output::write(output::yaml(&reply)?.as_bytes()),
        Format::Json => output::line(&output::pretty_json(&reply.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxies_of_the_newer_form_read_like_those_of_the_older() {
        let proxies =
            [json!({"type": "Dataplane", "mesh": "default", "name": "web-1"}), json!({"type": "Dataplane", "mesh": "default", "name": "db"})];
        assert_eq!(affected(Kind::Retry, &whole_proxies(&proxies)), "Affected data plane proxies:\n\n  web-1\n  db\n");
        assert_eq!(affected(Kind::MeshGateway, &whole_proxies(&proxies)), "web-1\ndb\n");
        let forged = json!({"items": [{"dataplane": {"name": "a"}, "attachments": [{"type": "inbound", "name": "x\ny", "service": "s"}]}]});
        assert_eq!(affected(Kind::Retry, &forged), "Affected data plane proxies:\n\n  a:\n    inbound x\\ny(s)\n\n");
    }
}

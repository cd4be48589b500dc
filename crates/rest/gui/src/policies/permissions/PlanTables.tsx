// The calls that were seen, the proxies that saw them, and the permissions that follow.

import { type ReactNode, useMemo } from "react";
import type { Schemas } from "../../api/client";
import { count, duration } from "../../format";
import { LocalTable } from "../../inventory/common/LocalTable";
import {
  Button,
  DownloadButton,
  Empty,
  MarkedText,
  ParamTabs,
  ResourceLink,
  Status,
  type Tone,
} from "../../ui";
import { CodeView } from "../../ui/CodeView";
import { useParam } from "../../url";
import { yamlOf } from "../editor/document";
import { AllowOffer } from "./AllowOffer";

type Plan = Schemas["PermissionPlan"];
export type ObservedCall = Schemas["ObservedCall"];

export const endsOf = ({ clientProxy, service }: ObservedCall) => ({
  client: clientProxy,
  service,
});

const STATUSES: Record<ObservedCall["status"], [string, Tone]> = {
  wouldBeDenied: ["Would be denied", "warn"],
  unknown: ["Unknown", "neutral"],
  denied: ["Denied now", "bad"],
  allowed: ["Allowed", "ok"],
};

const callText = ({ client, service, identity, status }: ObservedCall) =>
  `${client} ${service} ${identity} ${STATUSES[status][0]}`.toLowerCase();
const proxyText = ({ name, service, zone, error }: Schemas["ObservedProxy"]) =>
  `${name} ${service} ${zone} ${error ?? ""}`.toLowerCase();

interface Props {
  mesh: string;
  plan: Plan;
  /** It is undefined if the user may not write permissions. */
  onAllow?: (call: ObservedCall) => void;
}

function Calls({ mesh, plan, onAllow }: Props) {
  const remedy = (call: ObservedCall): ReactNode => {
    if (call.status === "wouldBeDenied" && call.proposed)
      return <span className="muted">The updated proposal allows it</span>;
    if (call.status === "wouldBeDenied")
      return <span className="muted">Write a permission for it</span>;
    return (
      onAllow &&
      call.status === "denied" && (
        <AllowOffer mesh={mesh} call={endsOf(call)}>
          <Button onClick={() => onAllow(call)}>Allow this call</Button>
        </AllowOffer>
      )
    );
  };
  return (
    <LocalTable
      label="Observed calls"
      rows={plan.calls}
      searchText={callText}
      searchLabel="Filter by client, service or outcome"
      columns={[
        { header: "Client", cell: (call) => call.client },
        { header: "Service", cell: (call) => call.service },
        { header: "Ports", cell: (call) => call.ports?.join(", ") },
        { header: "Identity of the client", cell: (call) => <code>{call.identity}</code> },
        { header: "Calls", cell: (call) => count(call.count), numeric: true },
        {
          header: "When enforced",
          cell: ({ status }) => <Status tone={STATUSES[status][1]}>{STATUSES[status][0]}</Status>,
        },
        { header: "", cell: remedy },
      ]}
      empty={
        plan.proxies.length > 0 && plan.proxies.every(({ error }) => error) ? (
          <Empty title="No proxy could be read">
            Their calls are unknown. The list of proxies gives the reason for each.
          </Empty>
        ) : (
          <Empty title="No call was seen">
            A proxy counts its calls from the start of its Envoy. Send traffic, and read the proxies
            again.
          </Empty>
        )
      }
    />
  );
}

function Proxies({ mesh, plan }: Props) {
  const observed = ({ observedSeconds, droppedCounters, error }: Schemas["ObservedProxy"]) =>
    typeof observedSeconds === "number" ? (
      <>
        {duration(observedSeconds * 1000)}
        {droppedCounters && (
          <div>
            <Status tone="warn">Earlier calls may be missing</Status>{" "}
            <span className="muted">Its Envoy has removed a cluster or had a hot restart.</span>
          </div>
        )}
      </>
    ) : (
      <>
        <Status tone="warn">Not observed</Status> <span className="muted">{error}</span>
      </>
    );
  return (
    <LocalTable
      label="Observed proxies"
      rows={plan.proxies}
      searchText={proxyText}
      searchLabel="Filter by name, service or zone"
      columns={[
        {
          header: "Proxy",
          cell: ({ name }) => <ResourceLink to={{ type: "Dataplane", mesh, name }} />,
        },
        { header: "Service", cell: (proxy) => proxy.service },
        { header: "Zone", cell: (proxy) => proxy.zone },
        { header: "Observed for", cell: observed },
      ]}
      empty={<Empty title="This mesh has no proxies" />}
    />
  );
}

function Proposal({ mesh, plan: { batch, refusal } }: Props) {
  const text = useMemo(() => yamlOf(batch?.resources ?? []), [batch]);
  if (!text)
    return (
      <Empty title="There is nothing to propose">{refusal && <MarkedText text={refusal} />}</Empty>
    );
  return (
    <CodeView
      text={text}
      label="Proposed permissions"
      actions={<DownloadButton filename={`${mesh}-permissions.yaml`} text={text} />}
    />
  );
}

export function PlanTables(props: Props) {
  const [tab] = useParam("tab");
  const { calls, proxies, batch } = props.plan;
  const tabs = [
    { value: "calls", label: "Calls", count: calls.length },
    { value: "proxies", label: "Proxies", count: proxies.length },
    { value: "proposal", label: "Proposal", count: batch?.resources?.length ?? 0 },
  ];
  return (
    <>
      <ParamTabs label="Parts of the plan" param="tab" tabs={tabs} clears={["page", "q"]} />
      {tab === "proxies" ? (
        <Proxies {...props} />
      ) : tab === "proposal" ? (
        <Proposal {...props} />
      ) : (
        <Calls {...props} />
      )}
    </>
  );
}

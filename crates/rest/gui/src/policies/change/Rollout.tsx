import { useQuery } from "@tanstack/react-query";
import { useState } from "react";
import { api, ok, type Schemas } from "../../api/client";
import { count } from "../../format";
import { plainError } from "../../inventory/proxies/status";
import { useCan } from "../../session/permissions";
import { Card, Loaded, MarkedText, Notice, ResourceLink, Status, Table, type Tone } from "../../ui";
import { sentence } from "../summary";
import { nextCheck, progressOf } from "./progress";

const ZONE_STATES: Record<Schemas["ZoneRolloutState"], [string, Tone]> = {
  applied: ["Stored", "ok"],
  syncing: ["Syncing", "info"],
  held: ["Held", "warn"],
  unreachable: ["Unreachable", "bad"],
  unsupported: ["Not known", "neutral"],
};

const PROXY_STATES: Record<Schemas["ProxyState"], [string, Tone]> = {
  rejected: ["Rejected by Envoy", "bad"],
  failed: ["Cannot be generated", "bad"],
  unreachable: ["Its node does not answer", "warn"],
  generating: ["Generating", "info"],
  unacknowledged: ["Not acknowledged yet", "info"],
};

const State = ({ state: [text, tone] }: { state: [string, Tone] }) => (
  <Status tone={tone}>{text}</Status>
);

function Report({ rollout }: { rollout: Schemas["Rollout"] }) {
  const { acknowledged, pending, proxies, zones = [], warnings = [] } = rollout;
  const { tone, title } = progressOf(rollout);
  const counted = (zone: Schemas["ZoneRollout"], n: number) =>
    zone.state === "applied" ? count(n) : <span className="muted">–</span>;
  return (
    <>
      <div className="card-body stack">
        <div role="status">
          <Notice tone={tone} title={title}>
            {tone === "bad" &&
              pending > 0 &&
              "The change stays for the others. Correct it, or undo it."}
            {warnings.map((warning) => (
              <div key={warning}>
                <MarkedText text={sentence(warning)} />
              </div>
            ))}
          </Notice>
        </div>
        {pending > 0 && (
          <progress
            className="policy-progress"
            aria-label="Proxies that have acknowledged"
            value={acknowledged}
            max={acknowledged + pending}
          />
        )}
      </div>
      {zones.length > 0 && (
        <Table
          label="Rollout by zone"
          rows={zones}
          rowKey={(zone) => zone.name}
          columns={[
            { header: "Zone", cell: ({ name }) => <ResourceLink to={{ type: "Zone", name }} /> },
            { header: "Change", cell: ({ state }) => <State state={ZONE_STATES[state]} /> },
            {
              header: "Note",
              cell: ({ reason }) => reason && sentence(reason),
              hidden: zones.every(({ reason }) => !reason),
            },
            {
              header: "Proxies that acknowledged",
              cell: (zone) => counted(zone, zone.acknowledged),
              numeric: true,
            },
            {
              header: "Proxies pending",
              cell: (zone) => counted(zone, zone.pending),
              numeric: true,
            },
          ]}
        />
      )}
      {proxies.length > 0 && (
        <Table
          label="Pending proxies"
          rows={proxies}
          columns={[
            {
              header:
                pending > proxies.length
                  ? `The first ${proxies.length} pending proxies`
                  : "Pending proxy",
              cell: ({ name }) => name,
            },
            {
              header: "Connected to",
              cell: ({ node, zone }) => (zone ? `${node} in ${zone}` : node),
            },
            { header: "State", cell: ({ state }) => <State state={PROXY_STATES[state]} /> },
            {
              header: "Reason",
              cell: ({ reason }) => <code>{plainError(reason ?? "")}</code>,
              hidden: proxies.every(({ reason }) => !reason),
            },
          ]}
        />
      )}
    </>
  );
}

/**
 * Follows a write until every proxy has it. `mesh` is the only mesh that the write changed, if
 * there is one.
 */
export function Rollout({ revision, mesh }: { revision: number; mesh?: string }) {
  const can = useCan();
  const enabled = can.type("read", "Dataplane");
  const [opened] = useState(Date.now);
  const query = useQuery({
    queryKey: ["rollout", revision, mesh],
    queryFn: ({ signal }) =>
      ok(api.GET("/_rollout", { params: { query: { revision, meshes: mesh } }, signal })),
    enabled,
    refetchInterval: ({ state }) => nextCheck(state.data, Date.now() - opened),
  });
  if (!enabled)
    return (
      can.ready && (
        <Notice title="The change is stored">
          You need the permission to list Dataplanes to see its rollout.
        </Notice>
      )
    );
  return (
    <Card
      flush
      title="Rollout"
      description="A proxy that is offline gets the change when it connects."
    >
      <Loaded query={query}>{(rollout) => <Report rollout={rollout} />}</Loaded>
    </Card>
  );
}

import { Box } from "lucide-react";
import { Link } from "react-router";
import type { Schemas } from "../api/client";
import { config } from "../config";
import { count, plural } from "../format";
import { toneOf, withAge } from "../inventory/common/counts";
import { useIsOld } from "../inventory/common/OfflineZones";
import { meshLink } from "../links";
import { useGet } from "../live/hooks";
import { useCan } from "../session/permissions";
import {
  Badge,
  Card,
  type Column,
  Empty,
  Forbidden,
  Loaded,
  Page,
  ResourceLink,
  Stat,
  Status,
  Table,
  TableCard,
  Time,
} from "../ui";
import { useDismissed } from "./dismissed";
import { Findings, Verdict } from "./Findings";
import { IncidentCount, Incidents, useMeshIncidents } from "./Incidents";
import { globalLinkOf, type Link as KdsLink, linksOf } from "./kds";
import { Meter } from "./Meter";
import { RecentChanges } from "./RecentChanges";
import { paceOf, useChecks, useCluster, useOwnZone, useZoneChecks, useZones } from "./reads";
import { findingsOf, withoutIncidentFindings, withZones } from "./report";
import { ServiceProblems, useServiceProblems } from "./Services";
import { ZonePaths } from "./ZonePaths";
import "./system.css";

const SHOWN = 8;
const COUNTED = ["*", "DataplaneInsight", "ZoneInsight", "ZoneIngressInsight", "ZoneEgressInsight"];

export function OverviewPage() {
  const can = useCan();
  const isAdmin = can.action("ADMINISTER_CLUSTER");
  const cluster = useCluster(5000);
  const zones = useZones();
  const own = useOwnZone();
  const links = linksOf(zones.query.data?.items ?? []);
  const totals = useGet("/global-insight", {}, { watch: COUNTED, enabled: can.action("INSPECT") });
  const states = JSON.stringify([
    cluster.data?.health.summary,
    links.map(({ name, state }) => name + state),
    own && globalLinkOf(own).state,
  ]);
  const pace = paceOf(totals.data ? proxiesOf(totals.data).total : 0);
  const checks = useChecks(states, isAdmin && !cluster.isLoading && !zones.query.isLoading, pace);
  const connected = links.filter(({ stream }) => isAdmin && stream && !stream.disconnectTime);
  const { reports, unchecked } = useZoneChecks(
    connected.map(({ name }) => name),
    pace,
  );
  const report = checks.data && withoutIncidentFindings(withZones(checks.data, reports));
  const dismissed = useDismissed();
  const seesMeshes = can.type("read", "Mesh");
  const seesChanges = can.readable !== "";
  const meshes = useMeshes(seesMeshes);
  const populated = (meshes.data?.items ?? [])
    .filter(({ dataplanes }) => dataplanes?.total)
    .map(({ name }) => name);
  const meshIncidents = useMeshIncidents(isAdmin ? [] : populated, pace);
  const incidentReads = isAdmin ? [checks] : meshIncidents;
  const mapped = can.action("INSPECT") ? populated : [];
  const problems = useServiceProblems(mapped, pace);
  const [worst] = problems.rows;
  const badges = (
    <>
      <IncidentCount reads={incidentReads} />
      {report && (report.status !== "ok" || (!worst && !unchecked.length && !checks.isError)) && (
        <Verdict report={report} dismissed={dismissed} />
      )}
      {worst && (
        <Badge tone={worst.health.tone}>
          {plural(problems.rows.length, "service with problems", "services with problems")}
        </Badge>
      )}
    </>
  );
  return (
    <Page
      title="Overview"
      badges={badges}
      description={own && `This is the control plane of zone ${own.name}.`}
    >
      <Incidents reads={incidentReads} />
      {(cluster.data || totals.data) && (
        <div className="stats">
          {cluster.data && <ClusterStat cluster={cluster.data} />}
          {own && own.state !== "standalone" && <GlobalStat zone={own} />}
          {totals.data && <Totals totals={totals.data} report={checks.data} />}
        </div>
      )}
      {totals.data && proxiesOf(totals.data).total === 0 && (
        <FirstSteps
          needsZone={config.mode === "global" && !totals.data.zones.controlPlanes.total}
        />
      )}
      {!isAdmin && !seesChanges && (
        <Card>
          <Forbidden>
            Your roles allow you to read nothing. Ask an administrator to bind a role to your name
            or to one of your groups.
          </Forbidden>
        </Card>
      )}
      <div className="columns">
        {(isAdmin || zones.enabled || seesMeshes) && (
          <div className="stack">
            {mapped.length > 0 && (
              <ServiceProblems
                problems={problems}
                otherMeshes={(meshes.data?.total ?? 0) - SHOWN}
              />
            )}
            {isAdmin && (
              <Findings
                query={checks}
                report={report}
                unchecked={unchecked}
                dismissed={dismissed}
              />
            )}
            <ZonePaths paths={report?.zonePaths} />
            {zones.enabled && links.length > 0 && (
              <TableCard
                title="Zones"
                actions={<Link to="/zones">All zones</Link>}
                columns={ZONE_COLUMNS}
                rows={links.slice(0, SHOWN)}
                rowKey={({ name }) => name}
              />
            )}
            {seesMeshes && <Meshes meshes={meshes} />}
          </div>
        )}
        {seesChanges && <RecentChanges />}
      </div>
    </Page>
  );
}

function ClusterStat({ cluster: { health, members } }: { cluster: Schemas["ClusterStatus"] }) {
  const down = members.filter(({ reachable }) => !reachable).length;
  const problem = down ? `${count(down)} unreachable` : "Degraded";
  const note = health.healthy ? "Healthy" : health.writable ? problem : "Accepts no writes";
  return (
    <Stat
      label="Nodes"
      value={count(members.length)}
      note={note}
      tone={health.healthy ? "ok" : health.writable ? "warn" : "bad"}
      to="/cluster"
    />
  );
}

function GlobalStat({ zone }: { zone: Schemas["ZoneLink"] }) {
  const { tone, state, since } = globalLinkOf(zone);
  const note = since ? (
    <span>
      Since <Time value={since} />
    </span>
  ) : (
    "It does not sync"
  );
  return <Stat label="Link to the global" value={state} note={note} tone={tone} to="/cluster" />;
}

function proxiesOf({ dataplanes }: Schemas["GlobalInsight"]) {
  const groups = [dataplanes.standard, dataplanes.gatewayBuiltin, dataplanes.gatewayDelegated];
  return {
    total: groups.reduce((sum, { total = 0 }) => sum + total, 0),
    online: groups.reduce((sum, { online = 0 }) => sum + online, 0),
  };
}

interface OnlineProps {
  label: string;
  total?: number;
  online?: number;
  to: string;
  /** A zone or a node is down, so the insights may still show streams that have ended. */
  isUncertain?: boolean;
}

function OnlineStat({ label, total = 0, online = 0, to, isUncertain }: OnlineProps) {
  const allOnline = isUncertain ? "Online" : "All online";
  const okTone = isUncertain ? "neutral" : "ok";
  const note = total === online ? allOnline : `${count(total - online)} not online`;
  return (
    <Stat
      label={label}
      value={count(total)}
      note={total ? withAge(note, !!isUncertain) : "None yet"}
      tone={total ? (total === online ? okTone : "warn") : undefined}
      to={to}
    />
  );
}

function Totals({
  totals,
  report,
}: {
  totals: Schemas["GlobalInsight"];
  report?: Schemas["CheckReport"];
}) {
  const { zones, services, meshes, policies, resources } = totals;
  const stored = (type: string) => resources[type]?.total ?? 0;
  const external = (services.external.total ?? 0) + stored("MeshExternalService");
  // A mesh that is moving to MeshServices has each service in both forms.
  const internal =
    Math.max(services.internal.total ?? 0, stored("MeshService")) + stored("MeshMultiZoneService");
  const hasFinding = (wanted: string) => findingsOf(report).some(({ id }) => id === wanted);
  const isOld =
    hasFinding("state-unknown") || zones.controlPlanes.online !== zones.controlPlanes.total;
  // The checks know before the insights that a dead node's proxies are offline.
  const withCertainty = (counts: { total: number; online: number }) => ({
    ...counts,
    isUncertain: isOld || (hasFinding("proxy-offline") && counts.online === counts.total),
  });
  const [ingresses, egresses] = [zones.zoneIngresses, zones.zoneEgresses];
  const zoneProxies = {
    total: (ingresses.total ?? 0) + (egresses.total ?? 0),
    online: (ingresses.online ?? 0) + (egresses.online ?? 0),
  };
  return (
    <>
      {config.mode === "global" && (
        <OnlineStat label="Zones" {...zones.controlPlanes} to="/zones" />
      )}
      {zoneProxies.total > 0 && (
        <OnlineStat label="Zone proxies" {...withCertainty(zoneProxies)} to="/zone-proxies" />
      )}
      <OnlineStat label="Proxies" {...withCertainty(proxiesOf(totals))} to="/meshes" />
      <Stat
        label="Services"
        value={count(internal + external)}
        note={`${count(external)} external`}
        to="/meshes"
      />
      <Stat
        label="Policies"
        value={count(policies.total ?? 0)}
        note={`in ${plural(meshes.total ?? 0, "mesh", "meshes")}`}
        to="/meshes"
      />
    </>
  );
}

function FirstSteps({ needsZone }: { needsZone: boolean }) {
  return (
    <Card>
      {needsZone ? (
        <Empty title="Add the first zone" icon={<Box />} command="ikadactl enroll --zone east">
          Proxies connect to zones. This command prints the one that starts a zone's control plane.
        </Empty>
      ) : (
        <Empty title="Add the first proxy" icon={<Box />} command="ikadactl enroll web --port 8080">
          Run this {config.mode === "global" && "in a zone "}with your service's name and port. It
          prints the command that starts the proxy on the service's machine.
        </Empty>
      )}
    </Card>
  );
}

const ZONE_COLUMNS: Column<KdsLink>[] = [
  { header: "Name", cell: ({ name }) => <ResourceLink to={{ type: "Zone", name }} /> },
  { header: "Status", cell: ({ tone, state }) => <Status tone={tone}>{state}</Status> },
  { header: "Since", cell: ({ since }) => <Time value={since} /> },
];

function ProxiesOnline({ mesh: { name, dataplanes } }: { mesh: Schemas["MeshInsight"] }) {
  const { online = 0, total = 0 } = dataplanes ?? {};
  const isOld = useIsOld(name);
  return (
    <Link className="nowrap" to={meshLink(name, "data-planes")}>
      <Meter share={online / total} tone={toneOf(online, total, isOld)} />
      {withAge(`${count(online)} of ${count(total)}`, isOld)}
    </Link>
  );
}

const MESH_COLUMNS: Column<Schemas["MeshInsight"]>[] = [
  { header: "Name", cell: ({ name }) => <ResourceLink to={{ type: "Mesh", name }} /> },
  { header: "Proxies online", cell: (mesh) => <ProxiesOnline mesh={mesh} /> },
  {
    header: "Policies",
    numeric: true,
    cell: ({ policies = {} }) =>
      count(Object.values(policies).reduce((sum, { total = 0 }) => sum + total, 0)),
  },
];

const useMeshes = (enabled: boolean) =>
  useGet("/mesh-insights", { query: { size: SHOWN } }, { watch: COUNTED, enabled });

function Meshes({ meshes }: { meshes: ReturnType<typeof useMeshes> }) {
  const empty = (
    <Empty
      title="There is no mesh"
      command={`printf 'type: Mesh\\nname: default' | ikadactl apply -f -`}
    />
  );
  return (
    <Card title="Meshes" actions={<Link to="/meshes">All meshes</Link>} flush>
      <Loaded query={meshes}>
        {({ items }) => (
          <Table
            label="Meshes"
            columns={MESH_COLUMNS}
            rows={items}
            rowKey={({ name }) => name}
            empty={empty}
          />
        )}
      </Loaded>
    </Card>
  );
}

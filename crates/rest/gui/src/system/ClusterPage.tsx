import type { Schemas } from "../api/client";
import { count, duration, plural } from "../format";
import { useCan } from "../session/permissions";
import {
  Badge,
  Card,
  type Column,
  Forbidden,
  Loaded,
  Notice,
  Page,
  Sentence,
  Stat,
  Status,
  TableCard,
  Time,
} from "../ui";
import { KdsConnections } from "./KdsConnections";
import { Propagation } from "./Propagation";
import { useCluster } from "./reads";
import { Storage } from "./Storage";
import "./system.css";

type Cluster = Schemas["ClusterStatus"];
type Member = Schemas["MemberInfo"];

export function ClusterPage() {
  const isAdmin = useCan().action("ADMINISTER_CLUSTER");
  const cluster = useCluster(2000);
  const health = cluster.data?.health;
  const badge = health && (
    <Badge tone={health.healthy ? "ok" : health.writable ? "warn" : "bad"}>
      {health.healthy ? "Healthy" : health.writable ? "Degraded" : "Accepts no writes"}
    </Badge>
  );
  return (
    <Page
      title="Cluster"
      badges={badge}
      description="The nodes of this control plane, which replicate its state with Raft."
    >
      {isAdmin ? (
        <Loaded query={cluster}>
          {(cluster) => (
            <>
              <Summary cluster={cluster} />
              <TableCard
                title="Members"
                columns={memberColumns(cluster)}
                rows={cluster.members}
                rowKey={({ id }) => String(id)}
              />
              <Storage members={cluster.members} />
              <KdsConnections />
              <Propagation />
            </>
          )}
        </Loaded>
      ) : (
        <Card>
          <Forbidden>Only an administrator may see the cluster.</Forbidden>
        </Card>
      )}
    </Page>
  );
}

function Summary({ cluster: { health, members, leader, term, warnings } }: { cluster: Cluster }) {
  const applied = Math.max(0, ...members.map((member) => member.applied ?? 0));
  const lag = Math.max(0, ...members.map((member) => member.lag ?? 0));
  const noLag = members.every((member) => member.reachable && member.lag != null)
    ? "No member lags"
    : "The lag of some members is unknown";
  const isAlone = members.length === 1;
  return (
    <>
      {(warnings.length > 0 || !health.healthy) && (
        <Notice tone={health.writable ? "warn" : "bad"} title={<Sentence text={health.summary} />}>
          {warnings.map((warning) => (
            <div key={warning}>
              <Sentence text={warning} />
            </div>
          ))}
        </Notice>
      )}
      <div className="stats">
        <Stat
          label="Leader"
          value={members.find(({ id }) => id === leader)?.name ?? "None"}
          note={`Term ${count(term)}`}
        />
        <Stat
          label="Voters that answer"
          value={`${health.reachableVoters} of ${health.voters}`}
          note={health.writable ? "Writes are accepted" : "Writes are refused"}
          tone={health.healthy ? "ok" : health.writable ? "warn" : "bad"}
        />
        <Stat
          label="Failures tolerated"
          value={health.tolerates}
          note={
            isAlone
              ? "Three nodes tolerate one"
              : health.tolerates
                ? `${plural(health.tolerates, "more voter")} may fail`
                : "No voter may fail"
          }
          tone={health.tolerates || isAlone ? undefined : "warn"}
        />
        <Stat
          label="Applied index"
          value={count(applied)}
          note={lag ? `The largest lag is ${plural(lag, "entry", "entries")}` : noLag}
        />
      </div>
    </>
  );
}

const orDash = (value: number | null | undefined, format: (value: number) => string) =>
  value == null ? <span className="muted">–</span> : format(value);

function MemberStatus({ member: { reachable, error, alarms, fit, problems } }: { member: Member }) {
  const notes = alarms.length ? alarms : problems.map(({ message }) => message);
  if (reachable && fit !== false && !notes.length) return <Status tone="ok">Reachable</Status>;

  const state = alarms.length ? "Alarm" : fit === false ? "Unfit" : "Degraded";
  return (
    <>
      <Status tone="bad" title={error ?? undefined}>
        {reachable ? state : "Unreachable"}
      </Status>
      {notes.length > 0 && <div className="muted">{notes.join("; ")}</div>}
    </>
  );
}

const memberColumns = (cluster: Cluster): Column<Member>[] => [
  {
    header: "Name",
    cell: ({ id, name }) => (
      <span className="nowrap">
        <strong>{name}</strong>{" "}
        {id === cluster.node && <Badge title="The node that answers the GUI">This node</Badge>}
      </span>
    ),
  },
  { header: "Status", cell: (member) => <MemberStatus member={member} /> },
  {
    header: "Role",
    cell: ({ role }) =>
      role === "leader" ? <Badge tone="info">Leader</Badge> : <Sentence text={role} />,
  },
  { header: "Id", numeric: true, cell: ({ id }) => id },
  { header: "Address", cell: ({ address }) => <code>{address}</code> },
  { header: "Lag", numeric: true, cell: ({ lag }) => orDash(lag, count) },
  { header: "Round trip", numeric: true, cell: ({ roundTripMs }) => orDash(roundTripMs, duration) },
  {
    header: "Last contact",
    numeric: true,
    cell: ({ lastContactMs }) => orDash(lastContactMs, (ms) => `${duration(ms)} ago`),
  },
  {
    header: "Version",
    cell: ({ version }) => <span className={version ? "nowrap" : "muted"}>{version ?? "–"}</span>,
  },
  {
    header: "Certificate expires",
    cell: ({ certificateExpires }) => <Time value={certificateExpires} />,
  },
];

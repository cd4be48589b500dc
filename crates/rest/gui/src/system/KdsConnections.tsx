import { config } from "../config";
import { count, plural } from "../format";
import {
  Card,
  type Column,
  Empty,
  Loaded,
  Notice,
  ResourceLink,
  Sentence,
  Status,
  Table,
  Time,
} from "../ui";
import { type Link, linkOf, linksOf, type ZoneInsight } from "./kds";
import { useOwnZone, useZones } from "./reads";

const total = (
  { stream }: Link,
  field: "responsesSent" | "responsesAcknowledged" | "responsesRejected",
) => count(Number(stream?.status?.total?.[field] ?? 0));

const COLUMNS: Column<Link>[] = [
  {
    header: "Zone",
    cell: ({ name }) =>
      config.mode === "global" ? (
        <ResourceLink to={{ type: "Zone", name }} />
      ) : (
        <strong>{name}</strong>
      ),
  },
  { header: "Status", cell: ({ tone, state }) => <Status tone={tone}>{state}</Status> },
  { header: "Since", cell: ({ since }) => <Time value={since} /> },
  {
    header: "Protocol",
    cell: ({ sync }) => (sync.protocol ? <Sentence text={sync.protocol} /> : "–"),
  },
  { header: "Global instance", cell: ({ stream }) => stream?.globalInstanceId ?? "–" },
  { header: "Sent", numeric: true, cell: (link) => total(link, "responsesSent") },
  { header: "Acknowledged", numeric: true, cell: (link) => total(link, "responsesAcknowledged") },
  { header: "Rejected", numeric: true, cell: (link) => total(link, "responsesRejected") },
  { header: "Behind", numeric: true, cell: ({ sync }) => count(sync.behind ?? 0) },
];

const RESOLVE =
  "Compare both sides with `ikadactl zone diff`, then run `ikadactl zone restore-global` or `ikadactl zone confirm`.";

/** What waits for an operator, or cannot be synced. */
function problems({ name, tone, sync }: Link) {
  const held = (changes: Link["sync"]["held"], where: string) =>
    changes && {
      title: `${plural(changes.count ?? 0, "change")} held ${where}`,
      lines: [changes.reason, ...(changes.examples ?? []), RESOLVE],
    };
  const unsynced = (number: number | undefined, lines: string[] | undefined, what: string) =>
    !!number && { title: `${plural(number, "resource")} ${what}`, lines };
  return [
    held(sync.held, "here"),
    held(sync.heldByPeer, "by the other side"),
    !!sync.withheld && {
      title: "meshes, keys and policies are not sent",
      lines: [sync.withheld, RESOLVE],
    },
    unsynced(sync.refusedCount, sync.refused, "refused here"),
    unsynced(sync.refusedCountByPeer, sync.refusedByPeer, "refused by the other side"),
    unsynced(sync.notSentCount, sync.notSent, "not sent"),
    !!sync.error && tone === "bad" && { title: "the connection fails", lines: [sync.error] },
  ].flatMap((problem) =>
    problem
      ? [{ title: `Zone ${name}: ${problem.title}`, lines: [...new Set(problem.lines)] }]
      : [],
  );
}

function Links({ links }: { links: Link[] }) {
  const all = links.flatMap(problems);
  const empty = (
    <Empty title="No zone has connected" command="ikadactl enroll --zone east">
      This command prints the one that starts a zone's control plane.
    </Empty>
  );
  return (
    <>
      {all.length > 0 && (
        <div className="card-body stack">
          {all.map(({ title, lines }) => (
            <Notice key={title} tone="warn" title={title}>
              {lines.map((line) => (
                <div key={line}>
                  <Sentence text={line ?? ""} />
                </div>
              ))}
            </Notice>
          ))}
        </div>
      )}
      <Table
        label="KDS connections"
        columns={COLUMNS}
        rows={links}
        rowKey={({ name }) => name}
        empty={empty}
      />
    </>
  );
}

/**
 * On a global, the connections of all zones. A zone shows its own, if it has joined a global since
 * it started.
 */
export function KdsConnections() {
  const zones = useZones();
  const own = useOwnZone();
  if (!zones.enabled && own?.state !== "member") return null;
  return (
    <Card
      title="KDS connections"
      description="The streams that sync the global and its zones."
      flush
    >
      {own ? (
        <Links links={[linkOf(own.name, own.zoneInsight as ZoneInsight | null)]} />
      ) : (
        <Loaded query={zones.query}>{({ items }) => <Links links={linksOf(items)} />}</Loaded>
      )}
    </Card>
  );
}

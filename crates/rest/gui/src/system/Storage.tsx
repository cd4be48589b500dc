import type { ReactNode } from "react";
import type { Schemas } from "../api/client";
import { bytes, duration } from "../format";
import { useGet } from "../live/hooks";
import { Card, type Column, Loaded, Status, Table, Time } from "../ui";
import { Meter } from "./Meter";

type NodeStorage = Schemas["NodeStorage"];
type Row = { name: string; id: number; storage?: NodeStorage };

const dash = <span className="muted">–</span>;

/** The colours change at the limits of `ikadactl check`. */
function Disk({
  storage: { freeBytes: free, sizeBytes: size, dataDir },
}: {
  storage: NodeStorage;
}) {
  if (free == null || !size) return dash;
  const tone =
    free < Math.min(size / 50, 2 ** 28)
      ? "bad"
      : free < Math.min(size / 10, 2 ** 31)
        ? "warn"
        : "info";
  return (
    <span className="nowrap" title={dataDir}>
      <Meter share={1 - free / size} tone={tone} />
      {bytes(free)} free <span className="muted">of {bytes(size)}</span>
    </span>
  );
}

function Backups({ storage: { backups } }: { storage: NodeStorage }) {
  if (!backups) return <span className="muted">Not scheduled</span>;
  return (
    <>
      <Status tone={backups.error ? "bad" : "ok"}>
        {backups.error ? "Failing" : `Every ${duration(backups.intervalSeconds * 1000)}`}
      </Status>{" "}
      <span className="muted">to {backups.directory}</span>
      {backups.error && <div className="muted">{backups.error}</div>}
    </>
  );
}

const known = (cell: (storage: NodeStorage) => ReactNode) => (row: Row) =>
  (row.storage && cell(row.storage)) || dash;

const COLUMNS: Column<Row>[] = [
  { header: "Name", cell: ({ name }) => <strong className="nowrap">{name}</strong> },
  {
    header: "Disk",
    cell: ({ storage }) =>
      storage ? <Disk storage={storage} /> : <span className="muted">No answer</span>,
  },
  {
    header: "Log sync p50",
    numeric: true,
    cell: known(({ fsyncP50Ms: ms }) => ms != null && duration(ms)),
  },
  {
    header: "Log sync p99",
    numeric: true,
    cell: known(({ fsyncP99Ms: ms }) => ms != null && duration(ms)),
  },
  { header: "Backups", cell: known((storage) => <Backups storage={storage} />) },
  {
    header: "Newest backup",
    cell: known(
      ({ backups }) =>
        backups?.newestTime && (
          <>
            <Time value={backups.newestTime} />{" "}
            <span className="muted nowrap">{bytes(backups.newestBytes ?? 0)}</span>
          </>
        ),
    ),
  },
];

export function Storage({ members }: { members: readonly Schemas["MemberInfo"][] }) {
  const storage = useGet("/cluster/storage", {}, { poll: 10_000 });
  const hasNone = storage.data?.items.every(({ backups }) => !backups);
  const advice = (
    <>
      No node that answers writes scheduled backups. Set <code>backup.directory</code> to turn them
      on.
    </>
  );
  return (
    <Card title="Disks and backups" description={hasNone && advice} flush>
      <Loaded query={storage}>
        {({ items }) => (
          <Table
            label="Disks and backups"
            columns={COLUMNS}
            rows={members.map(({ id, name }) => ({
              id,
              name,
              storage: items.find((node) => node.id === id),
            }))}
            rowKey={({ id }) => String(id)}
          />
        )}
      </Loaded>
    </Card>
  );
}

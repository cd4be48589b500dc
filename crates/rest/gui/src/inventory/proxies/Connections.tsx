import { count, duration } from "../../format";
import { Card, type Column, Drawer, Empty, Facts, Status, Table, TableCard, Time } from "../../ui";
import { useParam } from "../../url";
import { None } from "../common/names";

interface Responses {
  responsesSent?: string | number;
  responsesAcknowledged?: string | number;
  responsesRejected?: string | number;
}

/** An xDS or KDS stream. */
export interface Stream {
  id?: string;
  connectTime?: string;
  disconnectTime?: string;
  /** The node of the control plane that served it. */
  node?: string;
  version?: string;
  updated?: string;
  total?: Responses;
  byType: Record<string, Responses | undefined>;
}

function responseColumns<T>(of: (row: T) => Responses | undefined): Column<T>[] {
  const number = (row: T, field: keyof Responses) => Number(of(row)?.[field] ?? 0);
  const rejected = (row: T) => number(row, "responsesRejected");
  return [
    { header: "Sent", numeric: true, cell: (row) => count(number(row, "responsesSent")) },
    {
      header: "Acknowledged",
      numeric: true,
      cell: (row) => count(number(row, "responsesAcknowledged")),
    },
    {
      header: "Rejected",
      numeric: true,
      cell: (row) => (rejected(row) ? <Status tone="bad">{count(rejected(row))}</Status> : 0),
    },
  ];
}

const COLUMNS: Column<Stream>[] = [
  {
    header: "State",
    cell: ({ disconnectTime }) => (
      <Status tone={disconnectTime ? "neutral" : "ok"}>{disconnectTime ? "Closed" : "Open"}</Status>
    ),
  },
  { header: "Connected", cell: ({ connectTime }) => <Time value={connectTime} /> },
  {
    header: "Lasted",
    cell: ({ connectTime, disconnectTime }) =>
      connectTime && disconnectTime ? (
        duration(Date.parse(disconnectTime) - Date.parse(connectTime))
      ) : (
        <None />
      ),
  },
  { header: "Node", cell: ({ node }) => node || <None /> },
  { header: "Version", cell: ({ version }) => version || <None /> },
  { header: "Last response", cell: ({ updated }) => <Time value={updated} /> },
  ...responseColumns<Stream>(({ total }) => total),
];

/**
 * The recent streams of a proxy or a zone, newest first. `streams` has them oldest first, as
 * insights do.
 */
export function Connections({
  protocol,
  streams,
}: {
  protocol: string;
  streams: readonly Stream[];
}) {
  const [shown, show] = useParam("show");
  const selected = streams.find(({ id }) => id && id === shown);
  return (
    <>
      <TableCard
        title={`${protocol} connections`}
        description="Select one to see its responses by type."
        columns={COLUMNS}
        rows={streams.toReversed()}
        rowKey={({ id }, index) => id ?? String(index)}
        selected={shown}
        onSelect={({ id }) => show(id)}
        empty={
          <Empty title="It has never connected">
            Start it, and check its log if it does not appear here.
          </Empty>
        }
      />
      {selected && (
        <Drawer title={`${protocol} connection`} subtitle={selected.id} onClose={() => show()}>
          <Facts
            items={COLUMNS.filter(({ numeric }) => !numeric).map(({ header, cell }) => [
              header,
              cell(selected),
            ])}
          />
          <Card flush>
            <Table
              label="Responses by type"
              rows={Object.entries(selected.byType)}
              rowKey={([type]) => type}
              columns={[
                { header: "Type", cell: ([type]) => type },
                ...responseColumns<[string, Responses | undefined]>(([, responses]) => responses),
              ]}
            />
          </Card>
        </Drawer>
      )}
    </>
  );
}

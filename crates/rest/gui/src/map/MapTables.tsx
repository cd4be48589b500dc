// The map as tables, which have every service and call of the scope without grouping.

import type { ReactNode } from "react";
import { withAge } from "../inventory/common/counts";
import { Badge, type Column, Empty, Pager, Table } from "../ui";
import { useListParams, useParam } from "../url";
import { CallState } from "./CallList";
import {
  amount,
  type Call,
  callHealth,
  callId,
  failedShare,
  type Health,
  type Index,
  isBusy,
  isProblem,
  millis,
  percent,
  rateOf,
  type Service,
  severity,
} from "./model";
import { KINDS } from "./ServiceCard";
import { byText } from "./scene";
import type { Scope } from "./scope";
import type { Selection } from "./selection";
import { VERDICTS } from "./Why";

export const ORDERS = [
  ["problems", "Problems first"],
  ["rate", "Highest rate first"],
  ["errors", "Most errors first"],
  ["latency", "Slowest first"],
] as const;

type Measured = Pick<Call, "traffic" | "rates">;

interface Props {
  index: Index;
  scope: Scope;
  selected?: string;
  onSelect(selection: Selection): void;
}

const NONE = <span className="muted">–</span>;

const quantile = (name: "p50" | "p95" | "p99"): Column<Measured> => ({
  header: name,
  numeric: true,
  cell: ({ traffic }) => (traffic?.http?.latency ? millis(traffic.http.latency[name]) : NONE),
});

const TRAFFIC: readonly Column<Measured>[] = [
  {
    header: "Rate",
    numeric: true,
    cell: ({ traffic }) => (isBusy(traffic) ? amount(traffic) : NONE),
  },
  {
    header: "Errors",
    numeric: true,
    cell: (row) => (row.rates?.calls || isBusy(row.traffic) ? percent(failedShare(row)) : NONE),
  },
  quantile("p50"),
  quantile("p95"),
  quantile("p99"),
];

interface SortedProps<T> {
  label: string;
  rows: readonly T[];
  columns: readonly Column<T>[];
  rowKey(row: T): string;
  health(row: T): Health;
  onSelect(row: T): void;
  selected?: string;
  empty?: ReactNode;
}

function SortedTable<T extends Measured>({ rows, columns, health, ...table }: SortedProps<T>) {
  const list = useListParams();
  const [order] = useParam("sort");
  const weight = (row: T) => {
    if (order === "rate") return rateOf(row.traffic);
    if (order === "errors") return failedShare(row);
    if (order === "latency") return row.traffic?.http?.latency?.p95 ?? -1;
    return isProblem(health(row)) ? severity(health(row)) : 0;
  };
  const sorted = rows
    .map((row) => ({ row, weight: weight(row), key: table.rowKey(row) }))
    .sort((a, b) => b.weight - a.weight || byText(a.key, b.key));
  const page = sorted.slice(list.query.offset, list.query.offset + list.size).map(({ row }) => row);
  return (
    <>
      <div className="map-table">
        <Table {...table} columns={[...columns, ...TRAFFIC]} rows={page} />
      </div>
      <Pager list={list} total={rows.length} />
    </>
  );
}

export function CallsTable({ index, scope, selected, onSelect }: Props) {
  const end = (id: string) => (
    <>
      {index.services.get(id)?.name} <span className="muted">{index.services.get(id)?.zone}</span>
    </>
  );
  const columns: Column<Call>[] = [
    { header: "Client", cell: (call) => end(call.from) },
    { header: "Destination", cell: (call) => end(call.to) },
    { header: "State", cell: (call) => <CallState call={call} /> },
    { header: "Permission", cell: ({ verdict }) => (verdict ? VERDICTS[verdict].text : NONE) },
  ];
  const empty = (
    <Empty title="No calls">
      A call appears here a few seconds after a service has made it through its proxy.
    </Empty>
  );
  const select = ({ from, to }: Call) => onSelect({ from, to });
  return (
    <SortedTable
      label="Calls"
      rows={scope.calls}
      rowKey={callId}
      health={callHealth}
      onSelect={select}
      {...{ columns, selected, empty }}
    />
  );
}

export function ServicesTable({ index, scope, selected, onSelect }: Props) {
  const columns: Column<Service>[] = [
    { header: "Service", cell: (service) => service.name },
    { header: "Zone", cell: (service) => service.zone || NONE },
    { header: "Kind", cell: (service) => KINDS[service.kind].name },
    {
      header: "State",
      cell: (service) => (
        <Badge tone={index.health(service).tone}>{index.health(service).text}</Badge>
      ),
    },
    {
      header: "Proxies online",
      numeric: true,
      cell: ({ zone, proxies: { online, total } }) =>
        total ? withAge(`${online} of ${total}`, index.isCutOff(zone)) : NONE,
    },
  ];
  const rows = scope.services.filter(({ id }) => scope.matches.has(id));
  const select = ({ id }: Service) => onSelect({ node: id });
  return (
    <SortedTable
      label="Services"
      rowKey={({ id }) => id}
      health={index.health}
      onSelect={select}
      {...{ rows, columns, selected }}
    />
  );
}

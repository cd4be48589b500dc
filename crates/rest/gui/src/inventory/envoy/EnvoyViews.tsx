// Envoy's three pages, each as a table and as Envoy writes it.

import type { UseQueryResult } from "@tanstack/react-query";
import { PlugZap, RefreshCw } from "lucide-react";
import { type ReactNode, useMemo } from "react";
import type { ResourceRef } from "../../api/kinds";
import { count } from "../../format";
import type { Can } from "../../session/permissions";
import {
  Button,
  Card,
  type Column,
  Drawer,
  Empty,
  Loaded,
  Loading,
  Notice,
  Segmented,
  SelectFilter,
  Status,
  Table,
  TextView,
  Time,
  type Tone,
} from "../../ui";
import { toYaml } from "../../ui/YamlView";
import { useParam } from "../../url";
import { Share } from "../common/counts";
import { LocalTable } from "../common/LocalTable";
import { None } from "../common/names";
import type { PageTab } from "../common/TabbedPage";
import { useClusters, useDump, useStats, useTextPage } from "./hooks";
import { type Cluster, DUMP_TYPES, type DumpEntry, type Endpoint } from "./pages";
import { growingCounters } from "./stats";

interface Props {
  proxy: ResourceRef;
}

export function Reload({ query }: { query: UseQueryResult<unknown> }) {
  return (
    <Button onClick={() => query.refetch()} disabled={query.isFetching}>
      <RefreshCw />
      Reload
    </Button>
  );
}

export function NotConnected() {
  return (
    <Empty title="The proxy is not connected" icon={<PlugZap />}>
      The control plane reads this from the running Envoy. Start the proxy, or check its log.
    </Empty>
  );
}

const STATES: Record<string, Tone> = {
  Active: "ok",
  Warming: "warn",
  Draining: "warn",
  Rejected: "bad",
};

const DUMP_COLUMNS: Column<DumpEntry>[] = [
  {
    header: "Name",
    cell: ({ name, listener }) => (
      <>
        <code>{name || "(no name)"}</code>
        {listener && <div className="muted">of {listener}</div>}
      </>
    ),
  },
  { header: "Type", cell: ({ type }) => type },
  {
    header: "State",
    cell: ({ state, error }) => (
      <>
        <Status tone={STATES[state] ?? "neutral"}>{state}</Status>
        {error && <div>{error}</div>}
      </>
    ),
  },
  { header: "Updated", cell: ({ updated }) => <Time value={updated} /> },
];

/** The text of an entry is built at the first search. */
const entryTexts = new WeakMap<DumpEntry, string>();
function entryText(entry: DumpEntry): string {
  const text =
    entryTexts.get(entry) ??
    `${entry.name} ${entry.state} ${entry.error ?? ""} ${JSON.stringify(entry.body)}`.toLowerCase();
  entryTexts.set(entry, text);
  return text;
}

/** Some resources of a dump as YAML documents. */
export function EntryText({ entries }: { entries: readonly DumpEntry[] }) {
  const text = useMemo(
    () => entries.map(({ type, name, body }) => `# ${type} ${name}\n${toYaml(body)}`).join("---\n"),
    [entries],
  );
  return (
    <>
      {entries.map(
        ({ id, name, error }) =>
          error && (
            <Notice key={id} tone="bad" title={`Envoy rejected the latest version of ${name}`}>
              {error}
            </Notice>
          ),
      )}
      <TextView text={text} label="the configuration" />
    </>
  );
}

function RawDump({ dump, name, actions }: { dump: unknown; name: string; actions: ReactNode }) {
  const text = useMemo(() => JSON.stringify(dump, null, 2), [dump]);
  return (
    <TextView
      text={text}
      label="the dump"
      filename={`${name}-config-dump.json`}
      actions={actions}
    />
  );
}

const TABLE_OR_RAW = [
  ["table", "Table"],
  ["raw", "Raw"],
] as const;

function DumpView({ proxy }: Props) {
  const query = useDump(proxy);
  const [[view], [type], [shown, show]] = [useParam("view"), useParam("type"), useParam("show")];
  const rows = useMemo(
    () => query.data?.entries.filter((entry) => !type || entry.type === type) ?? [],
    [query.data, type],
  );
  const selected = useMemo(
    () => query.data?.entries.filter(({ id }) => id === shown) ?? [],
    [query.data, shown],
  );
  const actions = (
    <>
      <Segmented label="View" param="view" options={TABLE_OR_RAW} />
      <Reload query={query} />
    </>
  );
  return (
    <Loaded query={query}>
      {({ dump }) =>
        view === "raw" ? (
          <RawDump dump={dump} name={proxy.name} actions={actions} />
        ) : (
          <>
            <LocalTable
              label="Envoy resources"
              rows={rows}
              columns={DUMP_COLUMNS}
              rowKey={({ id }) => id}
              selected={shown}
              onSelect={({ id }) => show(id)}
              searchText={entryText}
              searchLabel="Search names and content"
              alwaysSearch
              controls={
                <>
                  <SelectFilter
                    label="Type"
                    param="type"
                    options={[
                      ["", "All types"],
                      ...DUMP_TYPES.map((name) => [name, name] as const),
                    ]}
                  />
                  <span className="grow" />
                  {actions}
                </>
              }
              empty={<Empty title="Envoy has no such resources" />}
            />
            {selected[0] && (
              <Drawer
                wide
                title={selected[0].name}
                subtitle={selected[0].type}
                onClose={() => show()}
              >
                <EntryText entries={selected} />
              </Drawer>
            )}
          </>
        )
      }
    </Loaded>
  );
}

type Counter = "open" | "requests" | "errors" | "failedConnections";

export function EndpointTable({
  endpoints,
  showCluster,
}: {
  endpoints: readonly Endpoint[];
  showCluster?: boolean;
}) {
  const number = (header: string, field: Counter | "priority" | "weight"): Column<Endpoint> => ({
    header,
    numeric: true,
    cell: (endpoint) => count(endpoint[field]),
  });
  const columns: Column<Endpoint>[] = [
    { header: "Address", cell: ({ address }) => <code>{address}</code> },
    { header: "Cluster", cell: ({ cluster }) => <code>{cluster}</code>, hidden: !showCluster },
    {
      header: "Health",
      cell: ({ faults }) => (
        <Status tone={faults.length ? "bad" : "ok"}>{faults.join(", ") || "Healthy"}</Status>
      ),
    },
    { header: "Zone", cell: ({ zone }) => zone || <None /> },
    number("Priority", "priority"),
    number("Weight", "weight"),
    number("Open", "open"),
    number("Requests", "requests"),
    number("Errors", "errors"),
    number("Failed connects", "failedConnections"),
  ];
  const empty = (
    <Empty title="It has no endpoints">
      No healthy instance of the service is known. Check its proxies, or the ingress of its zone.
    </Empty>
  );
  return (
    <Card flush>
      <Table label="Endpoints" columns={columns} rows={endpoints} empty={empty} />
    </Card>
  );
}

const total = (header: string, field: Counter): Column<Cluster> => ({
  header,
  numeric: true,
  cell: ({ endpoints }) => count(endpoints.reduce((sum, endpoint) => sum + endpoint[field], 0)),
});

export const healthyEndpoints: Column<Cluster> = {
  header: "Healthy endpoints",
  cell: ({ endpoints }) => (
    <Share
      good={endpoints.filter(({ faults }) => !faults.length).length}
      total={endpoints.length}
    />
  ),
};

const CLUSTER_COLUMNS: Column<Cluster>[] = [
  { header: "Name", cell: ({ name }) => <code>{name}</code> },
  healthyEndpoints,
  total("Open connections", "open"),
  total("Requests", "requests"),
  total("Errors", "errors"),
  total("Failed connects", "failedConnections"),
];

export const clusterText = ({ name, endpoints }: Cluster) =>
  [name, ...endpoints.flatMap((one) => [one.address, one.zone, ...one.faults])]
    .join(" ")
    .toLowerCase();

function RawPage({
  proxy,
  page,
  all,
  actions,
}: Props & { page: "stats" | "clusters"; all?: boolean; actions: ReactNode }) {
  const query = useTextPage(proxy, page, all ? { usedonly: false } : undefined);
  const controls = (
    <>
      {actions}
      <Reload query={query} />
    </>
  );
  return (
    <Loaded query={query}>
      {(text) => (
        <TextView
          text={text}
          label={`the ${page}`}
          filename={`${proxy.name}-${page}.txt`}
          actions={controls}
        />
      )}
    </Loaded>
  );
}

function ClustersView({ proxy }: Props) {
  const [[view], [shown, show]] = [useParam("view"), useParam("show")];
  const query = useClusters(proxy, view !== "raw");
  const choice = <Segmented label="View" param="view" options={TABLE_OR_RAW} />;
  const selected = query.data?.find(({ name }) => name === shown);
  if (view === "raw") return <RawPage proxy={proxy} page="clusters" actions={choice} />;
  return (
    <Loaded query={query}>
      {(clusters) => (
        <>
          <LocalTable
            label="Envoy clusters"
            rows={clusters}
            columns={CLUSTER_COLUMNS}
            rowKey={({ name }) => name}
            selected={shown}
            onSelect={({ name }) => show(name)}
            searchText={clusterText}
            searchLabel="Search names, addresses and zones"
            alwaysSearch
            controls={
              <>
                <span className="grow" />
                {choice}
                <Reload query={query} />
              </>
            }
          />
          {selected && (
            <Drawer
              wide
              title={selected.name}
              subtitle="Endpoints, with their totals since Envoy learned of them"
              onClose={() => show()}
            >
              <EndpointTable endpoints={selected.endpoints} />
            </Drawer>
          )}
        </>
      )}
    </Loaded>
  );
}

const STATS_VIEWS = [
  ["used", "Values"],
  ["all", "With unused"],
  ["rates", "Rates"],
] as const;

function Rates({ proxy, actions }: Props & { actions: ReactNode }) {
  const query = useStats(proxy);
  const text = useMemo(() => {
    const [before, after] = query.data?.history.slice(-2) ?? [];
    return query.data?.previous && before && after
      ? growingCounters(query.data.previous, query.data.text, (after.time - before.time) / 1000)
      : undefined;
  }, [query.data]);
  return (
    <Loaded query={query}>
      {() =>
        text === undefined ? (
          <Loading />
        ) : (
          <TextView text={text} label="the rates" actions={actions} />
        )
      }
    </Loaded>
  );
}

function StatsView({ proxy }: Props) {
  const [view] = useParam("view");
  const choice = <Segmented label="View" param="view" options={STATS_VIEWS} />;
  return view === "rates" ? (
    <Rates proxy={proxy} actions={choice} />
  ) : (
    <RawPage proxy={proxy} page="stats" all={view === "all"} actions={choice} />
  );
}

/** The tabs that every kind of proxy has. */
export function envoyTabs(proxy: ResourceRef, isConnected: boolean, can: Can): PageTab[] {
  const live = (content: ReactNode) => (isConnected ? content : <NotConnected />);
  return [
    {
      path: "xds-config",
      label: "Envoy configuration",
      hidden: !can.action("VIEW_CONFIG_DUMP"),
      content: live(<DumpView proxy={proxy} />),
    },
    {
      path: "stats",
      label: "Stats",
      hidden: !can.action("VIEW_STATS"),
      content: live(<StatsView proxy={proxy} />),
    },
    {
      path: "clusters",
      label: "Clusters",
      hidden: !can.action("VIEW_CLUSTERS"),
      content: live(<ClustersView proxy={proxy} />),
    },
  ];
}

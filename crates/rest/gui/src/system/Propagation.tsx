import { Timer } from "lucide-react";
import type { Schemas } from "../api/client";
import { config } from "../config";
import { count, duration, plural } from "../format";
import { useGet } from "../live/hooks";
import {
  Card,
  type Column,
  Empty,
  Loaded,
  ResourceLink,
  SelectFilter,
  Status,
  Table,
  Time,
} from "../ui";
import { Chart } from "../ui/Chart";
import { useParam } from "../url";
import { linksOf } from "./kds";
import { useZones } from "./reads";

type Change = Schemas["ChangeReport"];

function Resources({ change: { resources, moreResources } }: { change: Change }) {
  const [first] = resources;
  const others = resources.length - 1 + moreResources;
  if (!first) return <span className="muted">The whole state</span>;
  // A zone and its global store a synced resource under different names.
  const hasPage = first.change !== "deleted" && config.mode === "zone";
  return (
    <>
      <span className="muted">{first.type}</span>{" "}
      {hasPage ? <ResourceLink to={first} /> : first.name}
      {others > 0 && <span className="muted"> and {count(others)} more</span>}
    </>
  );
}

function Progress({ change: { pending, waiting, woken } }: { change: Change }) {
  const failed = waiting.rejected + waiting.failed;
  const reason = waiting.proxies.find((proxy) => proxy.reason)?.reason ?? undefined;
  if (!pending) return <Status tone="ok">Done on {plural(woken, "proxy", "proxies")}</Status>;
  return (
    <Status tone={failed ? "bad" : "info"} title={reason}>
      {count(failed || pending)} of {count(woken)} {failed ? "failed" : "pending"}
    </Status>
  );
}

const stage = (
  header: string,
  name: keyof Change["stages"],
  figure: keyof Schemas["Figures"],
): Column<Change> => ({
  header,
  numeric: true,
  cell: ({ stages }) =>
    stages[name] ? duration(stages[name][figure]) : <span className="muted">–</span>,
});

const COLUMNS: Column<Change>[] = [
  { header: "Change", cell: (change) => <Resources change={change} /> },
  { header: "Committed", cell: ({ committed }) => <Time value={committed} /> },
  { header: "Progress", cell: (change) => <Progress change={change} /> },
  stage("Generate p50", "generate", "p50Ms"),
  stage("ACK p50", "ack", "p50Ms"),
  stage("Total p50", "total", "p50Ms"),
  stage("Total p99", "total", "p99Ms"),
];

function Changes({ changes }: { changes: readonly Change[] }) {
  const timed = changes
    .flatMap(({ committed, stages: { total } }) =>
      total ? [{ time: Date.parse(committed), ...total }] : [],
    )
    .sort((a, b) => a.time - b.time);
  const series = [
    { label: "p50", values: timed.map(({ p50Ms }) => p50Ms) },
    { label: "p99", values: timed.map(({ p99Ms }) => p99Ms) },
  ];
  const empty = (
    <Empty title="No recent change has affected these proxies" icon={<Timer />}>
      Change a policy to see how long its proxies take to acknowledge it.
    </Empty>
  );
  const rows = changes.filter(({ woken, unchanged }) => woken > unchanged).slice(0, 10);
  return (
    <>
      {timed.length > 1 && (
        <div className="card-body">
          <Chart
            label="Time from commit to acknowledgement"
            times={timed.map(({ time }) => time)}
            series={series}
            format={duration}
          />
        </div>
      )}
      <Table
        label="Latest changes"
        columns={COLUMNS}
        rows={rows}
        rowKey={({ revision }) => String(revision)}
        empty={empty}
      />
    </>
  );
}

/** Proxies connect to zones, so a global shows the figures of one zone's leader. */
export function Propagation() {
  const isGlobal = config.mode === "global";
  const measured = linksOf(useZones().query.data?.items ?? []).filter(
    ({ stream, sync }) => stream && !stream.disconnectTime && sync.protocol === "ikada",
  );
  const zones = measured.map(({ name }) => name).sort();
  const [chosen] = useParam("zone");
  const zone = zones.includes(chosen) ? chosen : zones[0];
  const enabled = !isGlobal || zone !== undefined;
  const report = useGet("/_propagation", { query: { last: 64, zone } }, { poll: 5000, enabled });
  const proxies = report.data
    ? `the ${plural(report.data.proxies, "proxy", "proxies")}`
    : "the proxies";
  return (
    <Card
      title="Propagation"
      description={`The time from a commit ${isGlobal ? "in the zone" : ""} to its acknowledgement by ${proxies} of ${isGlobal ? "the zone's leader" : "this node"}.`}
      actions={
        zone && (
          <SelectFilter label="Zone" param="zone" options={zones.map((name) => [name, name])} />
        )
      }
      flush
    >
      {enabled ? (
        <Loaded query={report}>{({ changes }) => <Changes changes={changes} />}</Loaded>
      ) : (
        <Empty title="No zone that runs Ikada is online" icon={<Timer />}>
          Proxies connect to the zones, which measure how long a change takes to reach them.
        </Empty>
      )}
    </Card>
  );
}

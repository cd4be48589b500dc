import { Timer } from "lucide-react";
import type { Schemas } from "../api/client";
import { config } from "../config";
import { count, duration, plural } from "../format";
import { useGet } from "../live/hooks";
import { Card, type Column, Empty, Loaded, ResourceLink, Status, Table, Time } from "../ui";
import { Chart } from "../ui/Chart";

type Change = Schemas["ChangeReport"];

function Resources({ change: { resources, moreResources } }: { change: Change }) {
  const [first] = resources;
  const others = resources.length - 1 + moreResources;
  if (!first) return <span className="muted">The whole state</span>;
  return (
    <>
      <span className="muted">{first.type}</span> {first.change === "deleted" ? first.name : <ResourceLink to={first} />}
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

const stage = (header: string, name: keyof Change["stages"], figure: keyof Schemas["Figures"]): Column<Change> => ({
  header,
  numeric: true,
  cell: ({ stages }) => (stages[name] ? duration(stages[name][figure]) : <span className="muted">–</span>),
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
    .flatMap(({ committed, stages: { total } }) => (total ? [{ time: Date.parse(committed), ...total }] : []))
    .sort((a, b) => a.time - b.time);
  const series = [
    { label: "p50", values: timed.map(({ p50Ms }) => p50Ms) },
    { label: "p99", values: timed.map(({ p99Ms }) => p99Ms) },
  ];
  const empty = (
    <Empty title="No recent change has affected a proxy of this node" icon={<Timer />}>
      Change a policy to see how long its proxies take to acknowledge it.
    </Empty>
  );
  const rows = changes.filter(({ woken, unchanged }) => woken > unchanged).slice(0, 10);
  return (
    <>
      {timed.length > 1 && (
        <div className="card-body">
          <Chart label="Time from commit to acknowledgement" times={timed.map(({ time }) => time)} series={series} format={duration} />
        </div>
      )}
      <Table label="Latest changes" columns={COLUMNS} rows={rows} rowKey={({ revision }) => String(revision)} empty={empty} />
    </>
  );
}

export function Propagation() {
  const hasProxies = config.mode === "zone";
  const report = useGet("/_propagation", { query: { last: 128 } }, { poll: 5000, enabled: hasProxies });
  if (!hasProxies) {
    return (
      <Card title="Propagation">
        <p className="muted">
          Proxies connect to the zones, which measure how long a change takes to reach them. Run <code>ikadactl inspect propagation</code> in a zone.
        </p>
      </Card>
    );
  }
  const proxies = report.data && ` This node has ${plural(report.data.proxies, "proxy", "proxies")}.`;
  return (
    <Card title="Propagation" description={`The time from a commit until the proxies of this node have acknowledged it.${proxies ?? ""}`} flush>
      <Loaded query={report}>{({ changes }) => <Changes changes={changes} />}</Loaded>
    </Card>
  );
}

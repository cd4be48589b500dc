// Small charts of each service's recent rates, with the revisions of the mesh.

import type { Schemas } from "../api/client";
import { clockTime } from "../format";
import { millis, perSecond } from "../map/model";
import { Card } from "../ui";
import { Chart, type ChartMark } from "../ui/Chart";
import { seriesOf, writesSince } from "./history";
import { Few, useMeshWrites, WriteSummary } from "./Reasons";
import { ServiceName } from "./ServiceName";

type ServiceHistory = Schemas["ServiceHistory"];

const PLOTS = [
  { field: "calls", title: "Calls/s", color: "--chart-1", format: perSecond },
  { field: "failed", title: "Failed calls/s", color: "--bad", format: perSecond },
  {
    field: "p99",
    title: "Latency, p99",
    color: "--chart-2",
    format: (ms: number) => (ms ? millis(ms) : "0"),
  },
] as const;

function ServiceCharts({ service, points, marks }: ServiceHistory & { marks: ChartMark[] }) {
  const series = seriesOf(points);
  return (
    <li>
      <h3>
        <ServiceName service={service} />
      </h3>
      <div className="incident-charts">
        {PLOTS.map(({ field, title, color, format }) => (
          <Chart
            key={field}
            label={`${title} of ${service.name}`}
            times={series.times}
            series={[{ label: title, color, values: series[field] }]}
            marks={marks}
            format={format}
            height={104}
          />
        ))}
      </div>
    </li>
  );
}

export function HistoryCharts({ mesh, history }: { mesh: string; history: ServiceHistory[] }) {
  const allWrites = useMeshWrites(mesh).data ?? [];
  const drawn = history.filter(({ points }) => points.length > 1);
  if (!drawn.length) return null;

  const start = Math.min(...drawn.flatMap(({ points }) => points[0]?.time ?? []));
  const writes = writesSince(allWrites, start);
  const marks = writes.map(({ entry }) => ({
    time: Date.parse(entry.time),
    label: String(entry.revision),
  }));
  return (
    <Card
      flush
      title="Recent rates"
      actions={<span className="muted">Dashed lines mark revisions</span>}
    >
      <Few label="Recent rates" max={1}>
        {drawn.map((one) => (
          <ServiceCharts key={one.service.id} {...one} marks={marks} />
        ))}
      </Few>
      {writes.length > 0 && (
        <div className="incident-revisions">
          <Few label="Revisions in the charts" max={3}>
            {writes.map((write) => (
              <li key={write.entry.revision}>
                <p>
                  <span className="muted">{clockTime(Date.parse(write.entry.time))}</span>{" "}
                  <WriteSummary mesh={mesh} {...write} />
                </p>
              </li>
            ))}
          </Few>
        </div>
      )}
    </Card>
  );
}

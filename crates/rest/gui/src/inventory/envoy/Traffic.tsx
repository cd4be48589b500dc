import { bytes, count, duration } from "../../format";
import { type Column, Empty, Loading, Stat, Status } from "../../ui";
import { Chart } from "../../ui/Chart";
import { None } from "../common/names";
import { recentTraffic, type Sample, type Traffic, trafficBetween } from "./stats";

const figure = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });
const perSecond = (rate: number) => `${figure.format(Math.round(rate * 100) / 100)}/s`;
const percent = (part: number) => `${figure.format(Math.round(part * 1000) / 10)}%`;
const throughput = (rate: number) => `${bytes(rate)}/s`;

export const isHttp = (protocol: string) => ["http", "http2", "grpc"].includes(protocol);

function Failures({ traffic }: { traffic: Traffic }) {
  const { requests, serverErrors, clientErrors, denied } = traffic;
  const parts = [
    denied > 0 && `${perSecond(denied)} denied`,
    serverErrors > 0 && `${percent(serverErrors / requests)} 5xx`,
    clientErrors > denied && `${percent((clientErrors - denied) / requests)} 4xx`,
  ].filter(Boolean);
  if (!parts.length)
    return requests || traffic.connections ? <Status tone="ok">None</Status> : <None />;
  return (
    <Status tone={denied || serverErrors >= 0.05 * requests ? "bad" : "warn"}>
      {parts.join(", ")}
    </Status>
  );
}

/** The columns of recent traffic. `of` gives undefined while there are no rates. */
export function trafficColumns<T>(
  of: (row: T) => Traffic | undefined,
  hasRequests: (row: T) => boolean,
  hideRequests = false,
): Column<T>[] {
  const column = (
    header: string,
    cell: (traffic: Traffic, row: T) => React.ReactNode,
    more?: Partial<Column<T>>,
  ): Column<T> => ({
    header,
    numeric: true,
    cell: (row) => {
      const traffic = of(row);
      return (traffic && cell(traffic, row)) || <None />;
    },
    ...more,
  });
  return [
    column("Requests", ({ requests }, row) => hasRequests(row) && perSecond(requests), {
      hidden: hideRequests,
    }),
    column("Failures", (traffic) => <Failures traffic={traffic} />, {
      hidden: hideRequests,
      numeric: false,
    }),
    column("p95", ({ p95, requests }) => requests > 0 && p95 !== undefined && duration(p95), {
      hidden: hideRequests,
    }),
    column(
      "Connections",
      ({ open, connections }) =>
        `${count(open)} open${connections ? `, ${perSecond(connections)} new` : ""}`,
    ),
    column("Data", ({ received, sent }) => received + sent > 0 && throughput(received + sent)),
  ];
}

/** The figures and charts of one port or cluster. They begin when the page opens. */
export function TrafficCharts({
  history,
  prefixes,
  http,
}: {
  history: readonly Sample[];
  prefixes: readonly string[];
  http: boolean;
}) {
  const now = recentTraffic(history, prefixes);
  if (!prefixes.length)
    return (
      <Empty title="Envoy has no listener for this port">Check the warnings of the proxy.</Empty>
    );
  if (!now) return <Loading />;
  const steps = history
    .slice(1)
    .map((sample, index) => trafficBetween(history[index] ?? sample, sample, prefixes));
  const times = history.slice(1).map(({ time }) => time);
  const line = (label: string, field: keyof Traffic, color?: string) => ({
    label,
    color,
    values: steps.map((step) => step[field] ?? null),
  });
  const chart = (
    title: string,
    format: (value: number) => string,
    series: ReturnType<typeof line>[],
  ) => (
    <div>
      <h3>{title}</h3>
      <Chart label={title} times={times} format={format} series={series} />
    </div>
  );
  return (
    <>
      <div className="stats">
        {http && (
          <Stat
            label="Requests"
            value={perSecond(now.requests)}
            note={<Failures traffic={now} />}
          />
        )}
        {http && (
          <Stat
            label="Latency, p95"
            value={now.p95 === undefined ? "–" : duration(now.p95)}
            note={now.p50 !== undefined && `Median ${duration(now.p50)}`}
          />
        )}
        <Stat
          label="Open connections"
          value={count(now.open)}
          note={`${perSecond(now.connections)} new`}
        />
        <Stat
          label="Received"
          value={throughput(now.received)}
          note={`${throughput(now.sent)} sent`}
        />
      </div>
      {http
        ? chart("Responses", perSecond, [
            line("2xx and 3xx", "successes", "--ok"),
            line("4xx", "clientErrors", "--warn"),
            line("5xx", "serverErrors", "--bad"),
          ])
        : chart("New connections", perSecond, [
            line("All", "connections"),
            line("Denied", "denied", "--bad"),
          ])}
      {http && chart("Latency", duration, [line("Median", "p50"), line("p95", "p95")])}
      {chart("Data", throughput, [line("Received", "received"), line("Sent", "sent")])}
    </>
  );
}

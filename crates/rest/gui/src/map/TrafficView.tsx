import { count } from "../format";
import { type Rates, shareOf } from "../incident/top";
import { Chart, type Series } from "../ui/Chart";
import { historyOf } from "./history";
import {
  bytesOf,
  bytesPerSecond,
  errorShare,
  forbiddenShare,
  millis,
  percent,
  perSecond,
  type Traffic,
} from "./model";

type Measure = readonly [
  label: string,
  color: string,
  value: (traffic: Traffic) => number | undefined,
];

interface Plot {
  title: string;
  format(value: number): string;
  measures: readonly Measure[];
}

const HTTP: readonly Plot[] = [
  {
    title: "Requests per second",
    format: perSecond,
    measures: [["Requests", "--chart-1", ({ http }) => http?.requests]],
  },
  {
    title: "Failed requests",
    format: percent,
    measures: [
      ["Errors", "--bad", errorShare],
      ["Forbidden", "--chart-3", forbiddenShare],
    ],
  },
  {
    title: "Latency",
    format: (ms) => (ms ? millis(ms) : "0"),
    measures: [
      ["p50", "--chart-1", ({ http }) => http?.latency?.p50],
      ["p95", "--chart-2", ({ http }) => http?.latency?.p95],
      ["p99", "--chart-3", ({ http }) => http?.latency?.p99],
    ],
  },
];

const TCP: readonly Plot[] = [
  {
    title: "New connections per second",
    format: perSecond,
    measures: [
      ["All", "--chart-1", ({ connections }) => connections],
      ["Failed", "--bad", ({ failedConnections }) => failedConnections],
    ],
  },
  {
    title: "Throughput",
    format: bytesPerSecond,
    measures: [
      ["Sent", "--chart-1", ({ sentBytes }) => sentBytes],
      ["Received", "--chart-2", ({ receivedBytes }) => receivedBytes],
    ],
  },
];

function figuresOf(traffic: Traffic): [string, string][] {
  const { http } = traffic;
  if (!http) {
    return [
      ["Open connections", count(traffic.openConnections)],
      ["Failed", percent(errorShare(traffic))],
      ["Throughput", bytesPerSecond(bytesOf(traffic))],
    ];
  }
  const isForbidden = forbiddenShare(traffic) > errorShare(traffic);
  return [
    ["Requests", `${perSecond(http.requests)}/s`],
    isForbidden
      ? ["Forbidden (403)", percent(forbiddenShare(traffic))]
      : ["Errors", percent(errorShare(traffic))],
    ["Latency, p95", http.latency ? millis(http.latency.p95) : "–"],
  ];
}

function FigureList({ figures }: { figures: [string, string][] }) {
  return (
    <dl className="map-figures">
      {figures.map(([name, value]) => (
        <div key={name}>
          <dt>{name}</dt>
          <dd>{value}</dd>
        </div>
      ))}
    </dl>
  );
}

/** The current rates. */
export function Figures({ traffic }: { traffic: Traffic }) {
  return <FigureList figures={figuresOf(traffic)} />;
}

/** The current rates of a failing line, which include the calls without an answer. */
export function FailureFigures({ rates }: { rates: Rates }) {
  const figures: [string, string][] = [
    ["Calls", `${perSecond(rates.calls)}/s`],
    ["Failed", rates.calls ? percent(shareOf(rates.failed, rates)) : "–"],
    rates.waiting
      ? ["Waiting", count(Math.ceil(rates.waiting))]
      : ["Latency, p95", rates.latency ? millis(rates.latency.p95) : "–"],
  ];
  return <FigureList figures={figures} />;
}

/** The rates of a service or a call since this tab opened the map. */
export function Charts({ id, traffic }: { id: string; traffic: Traffic }) {
  const { times, values } = historyOf(id);
  if (times.length < 2)
    return (
      <p className="muted">
        The charts begin in a few seconds. They show up to ten minutes while the map is open.
      </p>
    );
  const series = ([label, color, value]: Measure): Series => ({
    label,
    color,
    values: values.map((traffic) => (traffic && value(traffic)) ?? null),
  });
  return (traffic.http ? HTTP : TCP).map(({ title, format, measures }) => (
    <div key={title} className="map-chart">
      <h3>{title}</h3>
      <Chart
        label={title}
        times={times}
        series={measures.map(series)}
        format={format}
        height={110}
      />
    </div>
  ));
}

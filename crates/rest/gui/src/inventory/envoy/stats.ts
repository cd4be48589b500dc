// Turns the totals on Envoy's /stats page into rates.

const COUNTERS = [
  "rq_1xx",
  "rq_2xx",
  "rq_3xx",
  "rq_4xx",
  "rq_5xx",
  "cx_total",
  "cx_rx_bytes_total",
  "cx_tx_bytes_total",
  "denied",
] as const;
type Counter = (typeof COUNTERS)[number];
type Metric = Counter | "cx_active" | "p50" | "p95";

/** The statistics of traffic at one time, by the prefix of their names. */
export interface Sample {
  /** Milliseconds since 1970. */
  time: number;
  uptime: number;
  scopes: Map<string, Partial<Record<Metric, number>>>;
}

const TRAFFIC =
  /^(.+\.)(?:down|up)stream_(rq_[1-5]xx|rq_time|cx_total|cx_active|cx_[rt]x_bytes_total)$/;

/** Calls `visit` with the name and the text of each statistic. */
function eachStat(text: string, visit: (name: string, value: string) => void) {
  for (const line of text.split("\n")) {
    const end = line.indexOf(": ");
    if (end > 0) visit(line.slice(0, end), line.slice(end + 2));
  }
}

export function parseSample(text: string, time: number): Sample {
  const sample: Sample = { time, uptime: 0, scopes: new Map() };
  const add = (scope: string, metric: Metric, value: number) => {
    if (Number.isNaN(value)) return;
    const metrics = sample.scopes.get(scope) ?? {};
    metrics[metric] = (metrics[metric] ?? 0) + value;
    sample.scopes.set(scope, metrics);
  };
  eachStat(text, (name, value) => {
    if (name === "server.uptime") sample.uptime = Number(value);
    if (name.endsWith(".rbac.denied"))
      add(
        name.slice(0, -(name.startsWith("http.") ? "rbac.denied" : "denied").length),
        "denied",
        Number(value),
      );
    const [, scope, metric] = TRAFFIC.exec(name) ?? [];
    if (!scope || !metric) return;
    if (metric === "rq_time") {
      // A histogram has the quantiles of the latest interval first, then those since the start.
      add(scope, "p50", Number(/P50\(([^,]*)/.exec(value)?.[1]));
      add(scope, "p95", Number(/P95\(([^,]*)/.exec(value)?.[1]));
    } else if (scope.startsWith("listener.")) {
      // Several listeners can share the prefix of a connection manager, so the responses are taken
      // from each listener's own counters.
      add(scope.replace(/\.http\..*$/, "."), metric as Metric, Number(value));
    } else if (scope.startsWith("cluster.") || metric.endsWith("bytes_total")) {
      add(scope, metric as Metric, Number(value));
    }
  });
  return sample;
}

/** The traffic of a port or a cluster. The rates are per second. */
export interface Traffic {
  requests: number;
  successes: number;
  clientErrors: number;
  serverErrors: number;
  denied: number;
  connections: number;
  received: number;
  sent: number;
  open: number;
  /** Milliseconds. They are missing if no request ended in Envoy's latest interval. */
  p50?: number;
  p95?: number;
}

/** The traffic between two samples under some prefixes. */
export function trafficBetween(
  before: Sample,
  after: Sample,
  prefixes: readonly string[],
): Traffic {
  const seconds = Math.max(0.001, (after.time - before.time) / 1000);
  const now = (metric: Metric) =>
    prefixes.flatMap((prefix) => after.scopes.get(prefix)?.[metric] ?? []);
  const growth = (prefix: string, metric: Counter) => {
    const [old, current] = [
      before.scopes.get(prefix)?.[metric] ?? 0,
      after.scopes.get(prefix)?.[metric] ?? 0,
    ];
    // The counters of a listener or cluster that was replaced start from zero.
    return current >= old ? current - old : current;
  };
  const rate = (...metrics: Counter[]) =>
    metrics
      .flatMap((metric) => prefixes.map((prefix) => growth(prefix, metric)))
      .reduce((a, b) => a + b, 0) / seconds;
  const slowest = (metric: Metric) => (now(metric).length ? Math.max(...now(metric)) : undefined);
  return {
    requests: rate("rq_2xx", "rq_3xx", "rq_4xx", "rq_5xx"),
    successes: rate("rq_2xx", "rq_3xx"),
    clientErrors: rate("rq_4xx"),
    serverErrors: rate("rq_5xx"),
    denied: rate("denied"),
    connections: rate("cx_total"),
    received: rate("cx_rx_bytes_total"),
    sent: rate("cx_tx_bytes_total"),
    open: now("cx_active").reduce((a, b) => a + b, 0),
    p50: slowest("p50"),
    p95: slowest("p95"),
  };
}

/**
 * The time that the rates in tables are averaged over, and the time that charts show, in
 * milliseconds.
 */
export const WINDOW = 30_000;
const HISTORY = 300_000;

/**
 * Adds a sample. The earlier ones are dropped if Envoy has restarted, or if the page was hidden for
 * long.
 */
export function withSample(history: readonly Sample[], sample: Sample): Sample[] {
  const last = history.at(-1);
  if (!last || sample.uptime < last.uptime || sample.time - last.time > 2 * WINDOW) return [sample];
  return [...history.filter(({ time }) => sample.time - time < HISTORY), sample];
}

/** The recent traffic, which is undefined until there are two samples. */
export function recentTraffic(
  history: readonly Sample[],
  prefixes: readonly string[],
): Traffic | undefined {
  const [last, earlier] = [history.at(-1), history.slice(0, -1)];
  const first = earlier.find(({ time }) => last && last.time - time <= WINDOW) ?? earlier.at(-1);
  if (!last || !first) return undefined;
  // With little traffic, Envoy's latest interval often has no request. The latency is then that of
  // the last interval that had one.
  const timed = history.findLast(
    ({ time, scopes }) =>
      time >= first.time && prefixes.some((prefix) => scopes.get(prefix)?.p95 !== undefined),
  );
  const { p50, p95 } = trafficBetween(first, timed ?? last, prefixes);
  return { ...trafficBetween(first, last, prefixes), p50, p95 };
}

/** The text page does not say which statistics are gauges, so they are known by their names. */
const GAUGE =
  /^server\.|^runtime\.|(_active|_buffered|_open|_time|_seconds|\.version|remaining_\w+|membership_\w+)$/;

/** The counters that grew between two pages, with their rates, as lines of text. */
export function growingCounters(before: string, after: string, seconds: number): string {
  const [old, lines] = [new Map<string, number>(), [] as string[]];
  eachStat(before, (name, value) => old.set(name, Number(value)));
  eachStat(after, (name, value) => {
    const growth = Number(value) - (old.get(name) ?? 0);
    if (growth > 0 && !GAUGE.test(name))
      lines.push(`${name}: ${Number((growth / seconds).toPrecision(3))}/s`);
  });
  return lines.join("\n");
}

/** The lines whose names begin with one of the prefixes. */
export function statsUnder(text: string, prefixes: readonly string[]): string {
  return text
    .split("\n")
    .filter((line) => prefixes.some((prefix) => line.startsWith(prefix)))
    .join("\n");
}

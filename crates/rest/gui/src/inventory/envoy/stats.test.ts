import { expect, test } from "vitest";
import { growingCounters, parseSample, recentTraffic, trafficBetween, withSample } from "./stats";

const page = (ok: number, failed: number, uptime = 100) => `server.uptime: ${uptime}
cluster.web.external.upstream_rq_2xx: ${ok}
cluster.web.upstream_rq_2xx: ${ok}
cluster.web.upstream_rq_time: P0(nan,1) P50(nan,5) P95(nan,9)
http.web.downstream_rq_2xx: ${ok * 7}
http.web.downstream_cx_rx_bytes_total: ${ok * 100}
http.web.rbac.denied: ${failed}
http.web.downstream_rq_time: P0(1,1) P50(20,5) P95(40.5,9) P99.5(80,9)
inbound_10_0_0_1_5432.rbac.denied: ${failed * 2}
listener.10.0.0.1_80.downstream_cx_active: 3
listener.10.0.0.1_80.worker_0.downstream_cx_active: 3
listener.10.0.0.1_80.http.web.downstream_rq_2xx: ${ok}
listener.10.0.0.1_80.http.web.downstream_rq_5xx: ${failed}
`;
const LISTENER = ["listener.10.0.0.1_80.", "http.web."];

test("each response is counted once", () => {
  const [before, after] = [parseSample(page(100, 0), 0), parseSample(page(180, 20), 10_000)];
  expect(trafficBetween(before, after, LISTENER)).toMatchObject({
    requests: 10,
    serverErrors: 2,
    denied: 2,
    received: 800,
    open: 3,
    p95: 40.5,
  });
  expect(trafficBetween(before, after, ["cluster.web."])).toMatchObject({
    requests: 8,
    p95: undefined,
  });
  expect(trafficBetween(before, after, ["inbound_10_0_0_1_5432.rbac."]).denied).toBe(4);
});

test("a counter that starts again gives no negative rate", () => {
  expect(
    trafficBetween(parseSample(page(500, 0), 0), parseSample(page(10, 0), 5000), LISTENER).requests,
  ).toBe(2);
  const history = withSample([parseSample(page(500, 0), 0)], parseSample(page(10, 0, 2), 5000));
  expect(recentTraffic(history, LISTENER)).toBeUndefined();
});

test("rates cover only the latest half minute", () => {
  const counts = [0, 1000, 1010, 1020, 1030];
  const history = counts
    .map((ok, index) => parseSample(page(ok, 0), index * 10_000))
    .reduce(withSample, []);
  expect(recentTraffic(history, LISTENER)?.requests).toBe(1);
});

test("a quiet interval keeps the latency of the one before", () => {
  const quiet = parseSample(
    page(2, 0).replace("P50(20,5) P95(40.5,9)", "P50(nan,5) P95(nan,9)"),
    5000,
  );
  expect(recentTraffic([parseSample(page(1, 0), 0), quiet], LISTENER)).toMatchObject({
    p50: 20,
    p95: 40.5,
  });
});

test("only counters have rates", () => {
  expect(
    growingCounters(
      "a.total: 1\nb.cx_active: 1\n",
      "a.total: 11\nb.cx_active: 9\nc.total: 1\nd: P0(1,1)\n",
      5,
    ),
  ).toBe("a.total: 2/s\nc.total: 0.2/s");
});

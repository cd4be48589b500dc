import { expect, test } from "vitest";
import {
  type Dataplane,
  healthIn,
  type Insight,
  plainError,
  proxyProblems,
  proxyState,
  stateOf,
} from "./status";

const open = { connectTime: "2026-01-01T00:00:00Z" };
const closed = { ...open, disconnectTime: "2026-01-01T01:00:00Z" };
const proxy = (ready: boolean[], dataplaneInsight?: Insight): Dataplane => ({
  type: "DataplaneOverview",
  name: "web",
  // Protobuf's JSON leaves out `ready: false`.
  dataplane: {
    networking: {
      inbound: ready.map((isReady, port) => ({ port, health: isReady ? { ready: true } : {} })),
    },
  },
  dataplaneInsight,
});

test("the state follows from the streams and the inbounds", () => {
  const online = { subscriptions: [closed, open] };
  const all = [
    proxy([true]),
    proxy([true], { subscriptions: [closed] }),
    proxy([true], online),
    proxy([true, false], online),
    proxy([false], online),
  ];
  expect(all.map((one) => proxyState(one, { state: "healthy", reason: "" }).text)).toEqual([
    "Never connected",
    "Offline",
    "Online",
    "Degraded",
    "Unhealthy",
  ]);
  expect(
    (["offline", "unknown"] as const).map(
      (state) => proxyState(proxy([true], online), { state, reason: "" }).text,
    ),
  ).toEqual(["Offline", "Unknown"]);
  expect(proxyState(proxy([true], { subscriptions: [open], lastError: "cannot bind" })).tone).toBe(
    "bad",
  );
});

test("a connected proxy is online only if a complete list of unhealthy ones lacks it", () => {
  const proxies = [
    { type: "ZoneIngress", name: "a", health: { state: "unknown" as const, reason: "" } },
  ];
  const lists = [
    { services: [], proxies, omittedProxies: 0 },
    { services: [], proxies, omittedProxies: 1 },
    undefined,
  ];
  const texts = (type: string, lastError?: string) =>
    lists.map(
      (list) => stateOf({ subscriptions: [open], lastError }, healthIn(list, type, "a")).text,
    );
  expect(texts("ZoneEgress")).toEqual(["Online", "Unknown", "Unknown"]);
  expect(texts("ZoneIngress")).toEqual(["Unknown", "Unknown", "Unknown"]);
  expect(texts("ZoneEgress", "cannot bind")).toEqual(["Failing", "Failing", "Failing"]);
});

test("a certificate is reported once its renewal is overdue", () => {
  const mTLS = {
    lastCertificateRegeneration: "2026-01-01T00:00:00Z",
    certificateExpirationTime: "2026-01-01T10:00:00Z",
  };
  const at = (time: string) =>
    proxyProblems(
      proxy([true], { subscriptions: [open], mTLS }),
      Date.parse(`2026-01-01T${time}:00Z`),
    )[0]?.title;
  expect(["08:30", "09:30", "10:00"].map(at)).toEqual([
    undefined,
    "Certificate expires soon",
    "Certificate expired",
  ]);
});

test("only a connected proxy has a current error", () => {
  const titles = (stream: typeof open) =>
    proxyProblems(proxy([true], { subscriptions: [stream], lastError: "cannot bind" })).map(
      ({ detail }) => detail,
    );
  expect([titles(open), titles(closed)]).toEqual([["cannot bind"], []]);
});

test("a NACK is worded without its type URL", () => {
  const nack =
    'type.googleapis.com/envoy.config.listener.v3.Listener ["inbound:[::1]:80", "b"] rejected: cannot bind';
  expect([nack, "no CA"].map(plainError)).toEqual([
    "Envoy rejected the Listener inbound:[::1]:80 and 1 more: cannot bind",
    "no CA",
  ]);
});

import { expect, test } from "vitest";
import { parseSample } from "../envoy/stats";
import { portsInUse } from "./usage";

test("the ports in use are those with a connection and the loaded ones", () => {
  const stats = [
    "cluster.backend.upstream_cx_total: 1",
    "listener.241.0.0.1_80.downstream_cx_total: 2",
    "listener.241.0.0.1_80.worker_0.downstream_cx_total: 2",
    "listener.241.0.0.2_80.downstream_cx_total: 0",
    "listener.[fd00__1]_80.downstream_cx_total: 1",
    "listener.admin.downstream_cx_total: 9",
    "listener.kri_msvc_default_east__db_5432.downstream_cx_total: 1",
    "listener.kri_msvc_default_east__db_5432.worker_0.downstream_cx_total: 1",
  ];
  const sample = parseSample(stats.join("\n"), 0);
  const loaded = ["inbound:10.0.0.1:80", "outbound:241.0.0.3:80", "outbound:passthrough:ipv4"];

  expect(portsInUse(sample, loaded, false)).toEqual([
    "kri_msvc_default_east__db_5432",
    "outbound:241.0.0.1:80",
    "outbound:241.0.0.3:80",
    "outbound:[fd00::1]:80",
  ]);
  expect(portsInUse(sample, undefined, true)).toEqual(["backend"]);
});

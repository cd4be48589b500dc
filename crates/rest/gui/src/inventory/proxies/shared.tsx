// What the pages of Dataplanes and of zone proxies have in common.

import { useMutation } from "@tanstack/react-query";
import { Download } from "lucide-react";
import type { ReactNode } from "react";
import type { ResourceRef } from "../../api/kinds";
import { Button, download, Status, Time } from "../../ui";
import type { PageTab } from "../common/TabbedPage";
import { bundle } from "./bundle";
import { Connections, type Stream } from "./Connections";
import { type Insight, isConnected, sidecarVersion } from "./status";

export function connectionsTab(insight?: Insight): PageTab {
  const streams = (insight?.subscriptions ?? []).map<Stream>(
    ({ status, version, controlPlaneInstanceId, ...stream }) => ({
      ...stream,
      node: controlPlaneInstanceId,
      version: sidecarVersion({ subscriptions: [{ version }] }),
      updated: status?.lastUpdateTime,
      total: status?.total,
      byType: {
        "Clusters (CDS)": status?.cds,
        "Endpoints (EDS)": status?.eds,
        "Listeners (LDS)": status?.lds,
        "Routes (RDS)": status?.rds,
      },
    }),
  );
  return {
    path: "subscriptions",
    label: "Connections",
    content: <Connections protocol="xDS" streams={streams} />,
  };
}

export function connectionFacts(insight?: Insight): [string, ReactNode][] {
  const last = insight?.subscriptions?.at(-1);
  if (!last) return [["Status", "Never connected"]];
  const [isOpen, rejected] = [
    isConnected(insight),
    Number(last.status?.total?.responsesRejected ?? 0),
  ];
  return [
    [
      isOpen ? "Connected" : "Disconnected",
      <Time key="time" value={isOpen ? last.connectTime : last.disconnectTime} />,
    ],
    ["Instance ID of the node", last.controlPlaneInstanceId],
    [
      "Last configured",
      last.status?.lastUpdateTime && <Time key="updated" value={last.status.lastUpdateTime} />,
    ],
    [
      "Rejected responses",
      rejected > 0 && (
        <Status key="rejected" tone={insight?.lastError ? "bad" : "neutral"}>
          {rejected}
        </Status>
      ),
    ],
    ["Sidecar", sidecarVersion(insight)],
    ["Envoy", last.version?.envoy?.version],
  ];
}

/** Downloads everything that is known about a proxy as one archive. */
export function BundleButton({ proxy }: { proxy: ResourceRef }) {
  const { mutate, isPending, isError } = useMutation({
    mutationFn: async () => download(`${proxy.name}.zip`, await bundle(proxy)),
  });
  return (
    <Button onClick={() => mutate()} disabled={isPending} aria-live="polite">
      <Download />
      {isPending ? "Collecting…" : isError ? "Download failed: try again" : "Download bundle"}
    </Button>
  );
}

import { Link } from "react-router";
import { resourceLink } from "../../links";
import { useJson } from "../../live/hooks";
import { type Column, TableCard } from "../../ui";
import { Chips, displayName, None } from "../common/names";
import { isOnMachineOf, machineLabel, portsOf, processesOf } from "./machine";
import { ProxyStatus } from "./Problems";
import { type Dataplane, servicesOf } from "./status";

const MAX_WORKLOADS = 256;

const COLUMNS: Column<Dataplane>[] = [
  {
    header: "Proxy",
    cell: (proxy) => (
      <Link to={resourceLink({ type: "Dataplane", mesh: proxy.mesh, name: proxy.name })}>
        {displayName(proxy)}
      </Link>
    ),
  },
  { header: "Status", cell: (proxy) => <ProxyStatus proxy={proxy} /> },
  { header: "Services", cell: (proxy) => <Chips values={servicesOf(proxy)} max={2} /> },
  { header: "Ports", cell: (proxy) => portsOf(proxy).join(", ") || "None, it only calls" },
  { header: "Processes", cell: (proxy) => processesOf(proxy) || <None /> },
];

/** The workloads of a proxy's machine. It shows nothing unless there are several. */
export function SharedMachine({ proxy }: { proxy: Dataplane }) {
  const mesh = proxy.mesh ?? "";
  const label = machineLabel(proxy);
  const { data } = useJson<{ items: Dataplane[] }>(
    `/meshes/${encodeURIComponent(mesh)}/dataplanes/_overview`,
    { [`filter[labels.${label}]`]: "proven", size: MAX_WORKLOADS },
    { watch: ["Dataplane", "DataplaneInsight"], mesh, enabled: label !== undefined },
  );

  const workloads = data?.items.filter((other) => isOnMachineOf(proxy, other)) ?? [];
  if (workloads.length < 2) return null;
  return (
    <TableCard
      title="Workloads on this machine"
      description={`Those of this mesh, each with its own sidecar at ${proxy.dataplane.networking?.address}.`}
      rows={workloads}
      rowKey={({ name }) => name}
      selected={proxy.name}
      columns={COLUMNS}
    />
  );
}

import { maySeeRates } from "../incident/useTop";
import { type Named, None } from "../inventory/common/names";
import { useCan } from "../session/permissions";
import { type Column, Status } from "../ui";
import { amount, failures, isBusy, millis, type Traffic } from "./model";
import { useServiceMap } from "./useServiceMap";

function Failed({ traffic }: { traffic: Traffic }) {
  const failing = failures(traffic);
  return failing ? <Status tone={failing.tone}>{failing.text}</Status> : "Under 1%";
}

/**
 * Columns with what reaches each proxy of a service. There are none without a service, and for a
 * user who may not see rates. A large map is sampled, so some proxies have no figures.
 */
export function useRateColumns(mesh = "", service?: string): Column<Named>[] {
  const enabled = maySeeRates(useCan(mesh || undefined)) && !!service;
  const { index } = useServiceMap(mesh, { service }, enabled);
  if (!enabled) return [];
  const instances = index?.map.nodes.flatMap((node) => node.instances ?? []) ?? [];
  const measured = new Map(instances.map(({ resource, traffic }) => [resource.name, traffic]));
  return [
    {
      header: "Rate",
      numeric: true,
      cell: ({ name }) => {
        const traffic = measured.get(name);
        return traffic ? amount(traffic) : <None />;
      },
    },
    {
      header: "p95",
      numeric: true,
      cell: ({ name }) => {
        const latency = measured.get(name)?.http?.latency;
        return latency ? millis(latency.p95) : <None />;
      },
    },
    {
      header: "Failed",
      cell: ({ name }) => {
        const traffic = measured.get(name);
        return (
          <span className="nowrap">
            {isBusy(traffic) ? <Failed traffic={traffic} /> : <None />}
          </span>
        );
      },
    },
  ];
}

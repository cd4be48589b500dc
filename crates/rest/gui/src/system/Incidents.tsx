// What is broken now. The Overview begins with it.

import { type UseQueryResult, useQueries } from "@tanstack/react-query";
import { api, ok } from "../api/client";
import { plural } from "../format";
import { criticalFirst, type Incident, incidentTone } from "../incident/incidents";
import { Reasons } from "../incident/Reasons";
import { sentence } from "../policies/summary";
import { Badge, Card, Notice, Time } from "../ui";
import { incidentInterval } from "./reads";

/** Reads of `_check` or `_top`. */
type IncidentReads = readonly UseQueryResult<{ incidents?: Incident[] }>[];

/** For a user who may not run the checks, reads `_top` of each mesh whose rates they may see. */
export function useMeshIncidents(meshes: readonly string[], pace: number): IncidentReads {
  return useQueries({
    queries: meshes.map((mesh) => ({
      queryKey: ["mesh-incidents", mesh],
      queryFn: async ({ signal }: { signal: AbortSignal }) => {
        const { actions } = await ok(
          api.GET("/auth/permissions", { params: { query: { mesh } }, signal }),
        );
        if (actions.INSPECT !== "yes" || actions.VIEW_STATS !== "yes") return { incidents: [] };
        return ok(api.GET("/meshes/{mesh}/_top", { params: { path: { mesh } }, signal }));
      },
      refetchInterval: incidentInterval(pace),
    })),
  });
}

const incidentsOf = (reads: IncidentReads) =>
  criticalFirst(reads.flatMap(({ data }) => data?.incidents ?? []));

export function IncidentCount({ reads }: { reads: IncidentReads }) {
  const incidents = incidentsOf(reads);
  const [worst] = incidents;
  if (worst)
    return <Badge tone={incidentTone(worst)}>{plural(incidents.length, "incident")}</Badge>;
  return reads.some(({ isPending }) => isPending) && <Badge>Checking calls…</Badge>;
}

export function Incidents({ reads }: { reads: IncidentReads }) {
  const incidents = incidentsOf(reads);
  const error = reads.find(({ isError }) => isError)?.error;
  const oldest = Math.min(...reads.flatMap(({ dataUpdatedAt }) => dataUpdatedAt || []));
  const measured = (
    <span className="muted">
      Measured <Time value={oldest} />
    </span>
  );
  return (
    <>
      {error && (
        <Notice tone="warn" title="It is unknown whether calls fail now">
          {sentence(error.message)}
        </Notice>
      )}
      {incidents.length > 0 && (
        <Card flush title="What is broken" actions={measured}>
          <Reasons label="What is broken" incidents={incidents} namesMesh />
        </Card>
      )}
    </>
  );
}

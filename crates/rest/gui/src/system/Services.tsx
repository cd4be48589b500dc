// The services that need attention. Only Envoy's statistics show failing calls, so they come from
// the service map.

import { useQueries } from "@tanstack/react-query";
import { Link } from "react-router";
import { api, ok } from "../api/client";
import { plural } from "../format";
import { mapLink } from "../map/links";
import { indexOf, problemsOf, type ServiceProblem, severity } from "../map/model";
import { Card, type Column, Status, Table, Time } from "../ui";

const SHOWN = 8;
/** The control plane stops measuring 30 seconds after the last request. */
const POLL = 15_000;

type Row = ServiceProblem & { mesh: string };

export function useServiceProblems(meshes: readonly string[], pace: number) {
  const queries = useQueries({
    queries: meshes.map((mesh) => ({
      queryKey: ["service-problems", mesh],
      queryFn: async ({ signal }: { signal: AbortSignal }) => {
        const map = await ok(
          api.GET("/meshes/{mesh}/_service-map", { params: { path: { mesh } }, signal }),
        );
        const isMeasured =
          map.statistics === "live" &&
          map.zones.every(({ online, read }) => read > 0 || online === 0);
        return {
          rows: problemsOf(indexOf(map)).map((problem) => ({ ...problem, mesh })),
          isMeasured,
          isStarting: map.statistics === "starting",
        };
      },
      refetchInterval: ({ state }: { state: { data?: { isStarting: boolean } } }) =>
        state.data?.isStarting ? 2000 : POLL * pace,
    })),
  });
  const rows = queries
    .flatMap(({ data }) => data?.rows ?? [])
    .sort((a, b) => severity(b.health) - severity(a.health));
  return {
    rows,
    oldest: Math.min(...queries.map(({ dataUpdatedAt }) => dataUpdatedAt)),
    unmeasured: meshes.filter(
      (_, index) => queries[index]?.isError || !queries[index]?.data?.isMeasured,
    ),
  };
}

const COLUMNS: Column<Row>[] = [
  {
    header: "Name",
    cell: ({ mesh, service: { name, zone } }) => (
      <Link to={mapLink(mesh, { service: name, zone })}>{name}</Link>
    ),
  },
  { header: "Mesh", cell: ({ mesh }) => mesh },
  { header: "Zone", cell: ({ service }) => service.zone },
  { header: "Problem", cell: ({ health }) => <Status tone={health.tone}>{health.text}</Status> },
];

export function ServiceProblems({
  problems: { rows, oldest, unmeasured },
  otherMeshes,
}: {
  problems: ReturnType<typeof useServiceProblems>;
  otherMeshes: number;
}) {
  const notes = [
    !rows.length && "None was found.",
    rows.length > SHOWN && `The service map has ${rows.length - SHOWN} more.`,
    unmeasured.length > 0 && `Some calls in ${unmeasured.join(", ")} have not been measured.`,
    otherMeshes > 0 && `This leaves out ${plural(otherMeshes, "further mesh", "further meshes")}.`,
  ].filter(Boolean);
  return (
    <Card
      title="Services with problems"
      actions={
        oldest > 0 && (
          <span className="muted">
            Measured <Time value={oldest} />
          </span>
        )
      }
      flush
    >
      {rows.length > 0 && (
        <Table
          label="Services with problems"
          columns={COLUMNS}
          rows={rows.slice(0, SHOWN)}
          rowKey={({ mesh, service }) => `${mesh} ${service.id}`}
        />
      )}
      {notes.length > 0 && <div className="card-body muted">{notes.join(" ")}</div>}
    </Card>
  );
}

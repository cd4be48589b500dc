// The CAs, MeshIdentities and MeshTrusts of a mesh.

import { Link } from "react-router";
import type { List, Schemas } from "../../api/client";
import { listPath } from "../../api/kinds";
import { count } from "../../format";
import { listLink, resourceLink } from "../../links";
import { useGet, useJson } from "../../live/hooks";
import { useCan } from "../../session/permissions";
import { type Column, Labels, Status, TableCard, Time } from "../../ui";
import { displayName, type Named, None, zoneOf } from "../common/names";
import type { MeshInsight } from "./features";

const SHOWN = 10;

export const IDENTITY_COLUMNS: Column<Schemas["MeshIdentity"]>[] = [
  {
    header: "Status",
    cell: ({ status }) => {
      const ready = status?.conditions?.find(({ type }) => type === "Ready");
      return ready ? (
        <Status tone={ready.status === "True" ? "ok" : "warn"}>
          {ready.status === "True" ? "Ready" : (ready.reason ?? "Not ready")}
        </Status>
      ) : (
        <None />
      );
    },
  },
  { header: "Provider", cell: ({ spec }) => spec.provider?.type ?? <None /> },
  {
    header: "Selects",
    cell: ({ spec }) => <Labels labels={spec.selector?.dataplane?.matchLabels} max={2} />,
  },
];

export const TRUST_COLUMNS: Column<Schemas["MeshTrust"]>[] = [
  { header: "Trust domain", cell: ({ spec }) => <code>{spec.trustDomain}</code> },
  { header: "CAs", numeric: true, cell: ({ spec }) => spec.caBundles?.length ?? 0 },
];

/** The first resources of a kind. The card is left out if the mesh has none. */
function FirstOfKind<T extends Named>({
  type,
  title,
  mesh,
  columns,
}: {
  type: string;
  title: string;
  mesh: string;
  columns: readonly Column<T>[];
}) {
  const enabled = useCan(mesh).type("read", type);
  const { data } = useJson<List<T>>(
    listPath(type, mesh),
    { size: SHOWN },
    { watch: [type], mesh, enabled },
  );
  if (!data?.total) return null;
  const first: Column<T>[] = [
    {
      header: "Name",
      cell: (row) => (
        <Link to={resourceLink({ type, mesh, name: row.name })}>{displayName(row)}</Link>
      ),
    },
    { header: "Zone", cell: (row) => zoneOf(row) || <None /> },
  ];
  return (
    <TableCard
      title={title}
      actions={data.total > SHOWN && <Link to={listLink(type, mesh)}>All {count(data.total)}</Link>}
      rows={data.items}
      rowKey={({ name }) => name}
      columns={[...first, ...columns]}
    />
  );
}

function Authorities({ mesh, insight }: { mesh: string; insight?: MeshInsight }) {
  const enabled = useCan(mesh).all("read", "Dataplane");
  const { data } = useGet(
    "/meshes/{mesh}/_ca",
    { path: { mesh } },
    { watch: ["Mesh", "Secret"], mesh, enabled },
  );
  if (!data?.authorities.length) return null;
  return (
    <TableCard
      title="Certificate authorities"
      rows={data.authorities}
      rowKey={({ name }) => name}
      columns={[
        { header: "Name", cell: ({ name }) => name },
        { header: "Type", cell: ({ type }) => type },
        { header: "Issues certificates", cell: ({ issues }) => (issues ? "Yes" : "No") },
        { header: "Expires", cell: ({ expires }) => <Time value={expires} /> },
        {
          header: "Proxies",
          numeric: true,
          cell: ({ name }) => count(insight?.mTLS?.issuedBackends?.[name]?.total ?? 0),
        },
      ]}
    />
  );
}

export function Security({
  mesh,
  hasCa,
  insight,
}: {
  mesh: string;
  hasCa: boolean;
  insight?: MeshInsight;
}) {
  return (
    <>
      {hasCa && <Authorities mesh={mesh} insight={insight} />}
      <FirstOfKind
        type="MeshIdentity"
        title="MeshIdentities"
        mesh={mesh}
        columns={IDENTITY_COLUMNS}
      />
      <FirstOfKind type="MeshTrust" title="MeshTrusts" mesh={mesh} columns={TRUST_COLUMNS} />
    </>
  );
}

import { count } from "../../format";
import { useGet } from "../../live/hooks";
import { CreateButton } from "../../policies/ResourceActions";
import { useCan } from "../../session/permissions";
import { type Column, Empty, Page, PagedTable, ResourceLink, Status } from "../../ui";
import { useListParams } from "../../url";
import { ReportedShare } from "../common/counts";
import { None } from "../common/names";
import { OfflineZones } from "../common/OfflineZones";
import { type Mesh, type MeshInsight, mtlsMode, policyTotal, serviceTotal } from "./features";

export function MeshesPage() {
  const list = useListParams();
  const params = {
    query: { size: list.size, offset: list.query.offset, name: list.search.trim() },
  };
  const meshes = useGet("/meshes", params, { watch: ["Mesh"], keepPrevious: true });
  const enabled = useCan().type("read", "MeshInsight");
  const { data: insights } = useGet("/mesh-insights", params, {
    watch: ["*", "DataplaneInsight"],
    keepPrevious: true,
    enabled,
  });
  const insightOf = (mesh: Mesh) => insights?.items.find(({ name }) => name === mesh.name);
  const counted = (header: string, total: (insight: MeshInsight) => number): Column<Mesh> => ({
    header,
    numeric: true,
    cell: (mesh) => {
      const insight = insightOf(mesh);
      return insight ? count(total(insight)) : <None />;
    },
  });
  const columns: Column<Mesh>[] = [
    { header: "Name", cell: (mesh) => <ResourceLink to={mesh} /> },
    {
      header: "mTLS",
      cell: (mesh) => {
        const mode = mtlsMode(mesh, insightOf(mesh));
        return <Status tone={mode ? "ok" : "warn"}>{mode ?? "Off"}</Status>;
      },
    },
    { header: "MeshServices", cell: ({ meshServices }) => meshServices?.mode ?? "Disabled" },
    {
      header: "Online proxies",
      cell: (mesh) => (
        <ReportedShare
          mesh={mesh.name}
          good={insightOf(mesh)?.dataplanes?.online}
          total={insightOf(mesh)?.dataplanes?.total}
        />
      ),
    },
    counted("Services", serviceTotal),
    counted("Policies", policyTotal),
  ];
  const empty = (
    <Empty title="There are no meshes" command="ikadactl apply -f mesh.yaml">
      Create a Mesh. Its proxies, services and policies are separate from those of other meshes.
    </Empty>
  );
  return (
    <Page title="Meshes" actions={<CreateButton type="Mesh" />}>
      <OfflineZones />
      <PagedTable
        label="Meshes"
        searchLabel="Filter by name"
        list={list}
        query={meshes}
        columns={columns}
        rowKey={({ name }) => name}
        empty={empty}
      />
    </Page>
  );
}

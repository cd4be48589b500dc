import type { ReactNode } from "react";
import { Link } from "react-router";
import { meshLink } from "../../links";
import { useGet } from "../../live/hooks";
import { PagedTable } from "../../ui";
import { useListParams } from "../../url";
import { COUNTED_FROM, TAG_SERVICE, type TagService } from "./columns";

/**
 * The services that exist only as values of the tag `kuma.io/service`. They have no labels and no
 * YAML.
 */
export function TagServiceList({
  mesh,
  type,
  empty,
}: {
  mesh: string;
  type: "internal" | "gateway_delegated";
  empty: ReactNode;
}) {
  const list = useListParams();
  const { size, offset } = list.query;
  const params = { path: { mesh }, query: { size, offset, name: list.search.trim(), type } };
  const query = useGet("/meshes/{mesh}/service-insights", params, {
    watch: COUNTED_FROM,
    mesh,
    keepPrevious: true,
  });
  const section = type === "internal" ? ["services", "internal"] : ["gateways", "delegated"];
  return (
    <PagedTable<TagService>
      label={type === "internal" ? "Services" : "Delegated gateways"}
      searchLabel="Filter by name"
      list={list}
      query={query}
      rowKey={({ name }) => name}
      columns={[
        {
          header: "Name",
          cell: ({ name }) => <Link to={meshLink(mesh, ...section, name)}>{name}</Link>,
        },
        ...TAG_SERVICE,
      ]}
      empty={empty}
    />
  );
}

import { SearchX } from "lucide-react";
import type { ReactNode } from "react";
import { Link } from "react-router";
import type { List, Query } from "../../api/client";
import { kindByName, listPath } from "../../api/kinds";
import { config } from "../../config";
import { resourceLink } from "../../links";
import { useGet, useJson } from "../../live/hooks";
import { useCan } from "../../session/permissions";
import { type Column, Drawer, Empty, Facts, LinkButton, PagedTable, SelectFilter } from "../../ui";
import { ResourceYaml } from "../../ui/YamlView";
import { useListParams, useParam } from "../../url";
import {
  displayName,
  labelsFact,
  type Named,
  None,
  namespaceColumn,
  namespaceOf,
  ZONE,
  zoneOf,
} from "./names";
import { OfflineZones } from "./OfflineZones";

interface Props<T> {
  type: string;
  mesh?: string;
  /** Lists the resources together with their insights. */
  overview?: boolean;
  /** Further parameters of the API's list. */
  query?: Query;
  /** The types whose changes repeat the read, beside `type`. */
  watch?: readonly string[];
  /** The columns after the name. The drawer of a row shows them too, including the hidden ones. */
  columns: readonly Column<T>[];
  /** Whether the zone is a column and, on a global, a filter. */
  byZone?: boolean;
  filters?: ReactNode;
  /** Whether one of `filters` is set. */
  isFiltered?: boolean;
  empty: ReactNode;
  /** What the drawer shows in place of the YAML. */
  summary?: (row: T) => ReactNode;
  /** Warnings at the top of the drawer. */
  notices?: (row: T) => ReactNode;
}

const HAS_ADDRESS = ["Dataplane", "ExternalService", "ZoneIngress", "ZoneEgress"];

function ZoneFilter() {
  const enabled = useCan().type("read", "Zone");
  const { data } = useGet("/zones", { query: { size: 1000 } }, { watch: ["Zone"], enabled });
  if (!data) return null;
  return (
    <SelectFilter
      label="Zone"
      param="zone"
      options={[["", "All zones"], ...data.items.map(({ name }) => [name, name] as const)]}
    />
  );
}

/**
 * One page of a kind. The server filters and pages it, and a row needs no further request until its
 * drawer is open.
 */
export function ResourceList<T extends Named>({
  type,
  mesh,
  overview,
  watch = [],
  byZone,
  ...props
}: Props<T>) {
  const list = useListParams();
  const [zone] = useParam("zone");
  const [shown, show] = useParam("show");
  // The API finds insights only by their names, and does not sort them.
  const isInsight = type.endsWith("Insight");
  const paging = isInsight
    ? { size: list.size, offset: list.query.offset, name: list.search.trim() }
    : list.query;
  const query = useJson<List<T>>(
    listPath(type, mesh) + (overview ? "/_overview" : ""),
    { ...paging, ...(byZone && zone && { [`filter[labels.${ZONE}]`]: zone }), ...props.query },
    { watch: [type, ...(overview ? [`${type}Insight`] : []), ...watch], mesh, keepPrevious: true },
  );
  const key = (row: T) => (row.mesh && !mesh ? `${row.mesh}/${row.name}` : row.name);
  const reference = (row: T) => ({ type, mesh: row.mesh, name: row.name });
  const link = (row: T) => resourceLink(reference(row));
  const details: Column<T>[] = [
    {
      header: "Zone",
      cell: (row) => zoneOf(row) || <None />,
      hidden: !byZone || !query.data?.items.some(zoneOf),
      sort: "labels.kuma.io/zone",
    },
    namespaceColumn(query.data?.items),
    ...props.columns,
  ];
  const selected = query.data?.items.find((row) => key(row) === shown);
  const noMatch = (
    <Empty title="Nothing matches" icon={<SearchX />}>
      Change the filters.
    </Empty>
  );
  return (
    <>
      {byZone && <OfflineZones mesh={mesh} of={query.data?.items ?? []} />}
      <PagedTable
        label={kindByName(type)?.pluralDisplayName ?? type}
        list={list}
        query={query}
        columns={[
          {
            header: "Name",
            cell: (row) => <Link to={link(row)}>{displayName(row)}</Link>,
            sort: "name",
          },
          ...details,
        ]}
        rowKey={key}
        selected={shown}
        onSelect={(row) => show(key(row))}
        isSortable={!isInsight}
        searchLabel={
          isInsight
            ? "Filter by name"
            : HAS_ADDRESS.includes(type)
              ? "Filter by name, label, tag or address"
              : undefined
        }
        filters={
          <>
            {props.filters}
            {byZone && config.mode === "global" && <ZoneFilter />}
          </>
        }
        empty={props.isFiltered || (byZone && zone) ? noMatch : props.empty}
      />
      {selected && (
        <Drawer
          title={displayName(selected)}
          onClose={() => show()}
          actions={<LinkButton to={link(selected)}>Open</LinkButton>}
        >
          {props.notices?.(selected)}
          <Facts
            items={[
              ["Zone", zoneOf(selected)],
              ["Namespace", namespaceOf(selected)],
              ...props.columns.map(({ header, cell }) => [header, cell(selected)] as const),
              ["All labels", labelsFact(selected.labels)],
            ]}
          />
          {props.summary ? (
            props.summary(selected)
          ) : (
            <ResourceYaml resource={reference(selected)} />
          )}
        </Drawer>
      )}
    </>
  );
}

// The list and the page of any kind.

import { useState } from "react";
import type { Schemas } from "../../api/client";
import { kindByPath, type ResourceRef, resourcePath } from "../../api/kinds";
import { useJson } from "../../live/hooks";
import { CreateButton } from "../../policies/ResourceActions";
import { NotFound } from "../../shell/Problems";
import { Badge, Button, Card, type Column, Empty, Facts, Labels, Page, Time } from "../../ui";
import { ResourceYaml } from "../../ui/YamlView";
import { usePathParam } from "../../url";
import { DetailPage, EffectNotices, metaFacts, useRouteResource } from "../common/DetailPage";
import { type Named, ownLabels } from "../common/names";
import { ResourceList } from "../common/ResourceList";
import { IDENTITY_COLUMNS, TRUST_COLUMNS } from "../meshes/Security";
import { browserLink } from "./KindsPage";

const GENERATOR_COLUMNS: Column<Schemas["HostnameGenerator"]>[] = [
  { header: "Template", cell: ({ spec }) => <code>{spec.template}</code> },
  {
    header: "Selects",
    cell: ({ spec }) =>
      Object.entries(spec.selector ?? {}).map(([field, { matchLabels }]) => (
        <div key={field} className="row">
          {field.replace("mesh", "Mesh")}
          {Object.keys(matchLabels ?? {}).length > 0 && <Labels labels={matchLabels} max={1} />}
        </div>
      )),
  },
];

/**
 * The columns of the kinds that have some of their own. The list of a kind holds only resources of
 * that kind.
 */
const columnsOf = (type: string) =>
  ({
    HostnameGenerator: GENERATOR_COLUMNS,
    MeshIdentity: IDENTITY_COLUMNS,
    MeshTrust: TRUST_COLUMNS,
  })[type] as Column<Named>[] | undefined;

/** The content of a Secret appears only on request, so that it is not on the screen by accident. */
function Content({ resource }: { resource: ResourceRef }) {
  const [isRevealed, setRevealed] = useState(false);
  if (isRevealed || !resource.type.endsWith("Secret")) return <ResourceYaml resource={resource} />;
  return (
    <Empty
      title="The content is hidden"
      action={<Button onClick={() => setRevealed(true)}>Show the secret</Button>}
    />
  );
}

const browserCrumb = (mesh?: string) => ({
  label: mesh ? "Resources" : "Global resources",
  to: browserLink(mesh),
});

export function ResourcesPage() {
  const [mesh, kind] = [usePathParam("mesh") || undefined, kindByPath(usePathParam("kind"))];
  if (!kind) return <NotFound />;
  const type = kind.name;
  const labels: Column<Named> = {
    header: "Labels",
    cell: (row) => <Labels labels={ownLabels(row.labels)} max={3} />,
  };
  const columns: Column<Named>[] = [
    ...(kind.scope === "Mesh" && !mesh
      ? [{ header: "Mesh", sort: "mesh", cell: (row: Named) => row.mesh }]
      : []),
    ...(columnsOf(type) ?? [labels]),
    {
      header: "Changed",
      sort: "modified",
      cell: ({ modificationTime }) => <Time value={modificationTime} />,
    },
  ];
  const empty = (
    <Empty
      title={`There is no ${type}`}
      command={kind.readOnly ? undefined : "ikadactl apply -f FILE"}
    >
      {kind.readOnly
        ? "This control plane does not take writes of this kind. They appear when it creates or syncs them."
        : "Write one in a file, and apply it."}
    </Empty>
  );
  return (
    <Page
      title={type}
      crumbs={[browserCrumb(mesh)]}
      actions={<CreateButton type={type} mesh={mesh} />}
    >
      <ResourceList
        key={`${mesh}/${type}`}
        type={type}
        mesh={mesh}
        byZone
        columns={columns}
        summary={(row) => (
          <Content key={row.name} resource={{ type, mesh: row.mesh, name: row.name }} />
        )}
        empty={empty}
      />
    </Page>
  );
}

export function ResourcePage() {
  const path = usePathParam("kind");
  const kind = kindByPath(path);
  const resource = useRouteResource(kind?.name ?? path);
  const { type, mesh, name } = resource;
  const query = useJson<Named>(resourcePath(resource), undefined, {
    watch: [type],
    mesh,
    enabled: kind !== undefined,
  });
  if (!kind) return <NotFound />;
  return (
    <DetailPage
      resource={resource}
      query={query}
      list={{ label: type, to: browserLink(mesh, path) }}
      base={browserLink(mesh, path, name)}
    >
      {(stored) => {
        const own =
          columnsOf(type)?.map(({ header, cell }) => [header, cell(stored)] as const) ?? [];
        const content = (
          <>
            <Card>
              <Facts
                items={[
                  ...own,
                  ...metaFacts(stored),
                  ["KRI", stored.kri && <code key="kri">{stored.kri}</code>],
                ]}
              />
            </Card>
            <Content resource={resource} />
          </>
        );
        return {
          badges: <Badge>{type}</Badge>,
          notices: type === "MeshIdentity" && <EffectNotices resource={resource} />,
          tabs: [{ path: "", label: "Overview", content }],
        };
      }}
    </DetailPage>
  );
}

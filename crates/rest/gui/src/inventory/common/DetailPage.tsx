import type { UseQueryResult } from "@tanstack/react-query";
import type { ReactNode } from "react";
import { ApiError, type Schemas } from "../../api/client";
import { kindByName, type ResourceRef, resourcePath } from "../../api/kinds";
import { config } from "../../config";
import { listLink, resourceLink } from "../../links";
import { useJson } from "../../live/hooks";
import { ResourceActions } from "../../policies/ResourceActions";
import { useCan } from "../../session/permissions";
import { Badge, type Crumb, Loaded, Notice, Page, ResourceLink, Time } from "../../ui";
import { ResourceYaml } from "../../ui/YamlView";
import { usePathParam } from "../../url";
import { displayName, labelsFact, type Named, namespaceOf, zoneOf } from "./names";
import { OfflineZones } from "./OfflineZones";
import { type PageTab, TabbedPage } from "./TabbedPage";

/** The resource that the route names. */
export function useRouteResource(type: string): ResourceRef & { mesh?: string } {
  return { type, mesh: usePathParam("mesh") || undefined, name: usePathParam("name") };
}

export interface Details {
  badges?: ReactNode;
  actions?: ReactNode;
  notices?: ReactNode;
  tabs: readonly PageTab[];
}

interface Props<T> {
  resource: ResourceRef;
  query: UseQueryResult<T>;
  /** The title of the list that the resource is in. */
  list: string | Crumb;
  /** The URL of the page, if it is not that of the resource. */
  base?: string;
  children: (data: T) => Details;
}

/** The page of one resource. It keeps the last state while the control plane cannot answer. */
export function DetailPage<T extends Named>({
  resource,
  query,
  list,
  base = resourceLink(resource),
  children,
}: Props<T>) {
  const crumbs = [
    typeof list === "string" ? { label: list, to: listLink(resource.type, resource.mesh) } : list,
  ];
  const { data, error } = query;
  if (!data || (error instanceof ApiError && [401, 403, 404].includes(error.status))) {
    return (
      <Page title={resource.name} crumbs={crumbs}>
        <Loaded query={query}>{() => null}</Loaded>
      </Page>
    );
  }
  const { badges, actions, notices, tabs } = children(data);
  const zone = zoneOf(data) && <Badge>Zone {zoneOf(data)}</Badge>;
  const allBadges = (
    <>
      {badges}
      {zone}
      {namespaceOf(data) && <Badge>Namespace {namespaceOf(data)}</Badge>}
    </>
  );
  const allActions = (
    <>
      {actions}
      {kindByName(resource.type)?.readOnly === false && (
        <ResourceActions
          resource={{ ...resource, mesh: resource.mesh ?? undefined, labels: data.labels }}
        />
      )}
    </>
  );
  const allNotices = (
    <>
      {zoneOf(data) && <OfflineZones mesh={data.mesh} of={[data]} />}
      {notices}
    </>
  );
  return (
    <TabbedPage
      title={displayName(data)}
      crumbs={crumbs}
      base={base}
      badges={allBadges}
      actions={allActions}
      notices={allNotices}
      tabs={tabs}
    />
  );
}

export const yamlTab = (resource: ResourceRef): PageTab => ({
  path: "config",
  label: "YAML",
  content: <ResourceYaml resource={resource} />,
});

export const ZoneLink = ({ zone }: { zone: string }) =>
  config.mode === "global" ? <ResourceLink to={{ type: "Zone", name: zone }} /> : zone;

/** The facts that every resource has. */
export function metaFacts(resource: Named): [string, ReactNode][] {
  const zone = zoneOf(resource);
  return [
    ["Zone", zone && <ZoneLink key="zone" zone={zone} />],
    ["Namespace", namespaceOf(resource)],
    [
      "Stored as",
      resource.name !== displayName(resource) && <code key="name">{resource.name}</code>,
    ],
    ["Labels", labelsFact(resource.labels)],
    ["Created", resource.creationTime && <Time key="created" value={resource.creationTime} />],
    [
      "Changed",
      resource.modificationTime && <Time key="changed" value={resource.modificationTime} />,
    ],
  ];
}

/** The parts of a Dataplane, a service or an identity that have no effect. */
export function EffectNotices({ resource }: { resource: ResourceRef }) {
  const mesh = resource.mesh ?? undefined;
  const enabled = useCan(mesh).action("INSPECT") && kindByName(resource.type) !== undefined;
  const { data } = useJson<Schemas["Effect"]>(`${resourcePath(resource)}/_effect`, undefined, {
    watch: ["*"],
    mesh,
    enabled,
  });
  const [first, ...others] = data?.warnings ?? [];
  if (!first) return null;
  const hasGap = !!data?.gaps?.length;
  const title = others.length ? "Parts of it have no effect" : "A part of it has no effect";
  return (
    <Notice tone={hasGap ? "bad" : "warn"} title={hasGap ? "This protection has a gap" : title}>
      {first}
      {others.length > 0 && (
        <details>
          <summary>{others.length} more</summary>
          {others.map((warning) => (
            <div key={warning}>{warning}</div>
          ))}
        </details>
      )}
    </Notice>
  );
}

// The page of one service, for each kind of service.

import { ExternalLink } from "lucide-react";
import type { ReactNode } from "react";
import { Link } from "react-router";
import type { List, Query, Resource, Schemas } from "../../api/client";
import { listPath, type ResourceRef, resourcePath } from "../../api/kinds";
import { config } from "../../config";
import { meshLink, resourceLink } from "../../links";
import { useJson } from "../../live/hooks";
import { ServiceCalls } from "../../map/ServiceCalls";
import { useCan } from "../../session/permissions";
import {
  Badge,
  Card,
  type Column,
  Empty,
  Facts,
  Labels,
  Loaded,
  Notice,
  Table,
  TableCard,
} from "../../ui";
import {
  DetailPage,
  EffectNotices,
  metaFacts,
  useRouteResource,
  yamlTab,
} from "../common/DetailPage";
import {
  Chips,
  displayName,
  labelsFact,
  type Named,
  None,
  namespaceOf,
  ownLabels,
  zoneOf,
} from "../common/names";
import { ProxyList } from "../proxies/ProxyList";
import {
  COUNTED_FROM,
  EXTERNAL_SERVICE,
  type ExternalService,
  MESH_EXTERNAL_SERVICE,
  MESH_SERVICE,
  type MeshExternalService,
  type MeshService,
  MULTI_ZONE_SERVICE,
  type MultiZoneService,
  TAG_SERVICE,
  type TagService,
} from "./columns";
import { ServiceBadge } from "./Health";
import { linksFor } from "./links";
import { PermittedCallers, ServicePolicies } from "./ServicePolicies";

function useService<T>(type: string, watch = [type]) {
  const resource = useRouteResource(type);
  return {
    resource,
    query: useJson<T>(resourcePath(resource), undefined, { watch, mesh: resource.mesh }),
  };
}

type Fact = readonly [string, ReactNode];

/** The columns of a list as facts, without those that the page shows in full. */
function factsOf<T>(columns: readonly Column<T>[], service: T): Fact[] {
  return columns
    .filter(({ header }) => !["Status", "Ports", "Host name"].includes(header))
    .map(({ header, cell }) => [header, cell(service)]);
}

function About({ service, facts }: { service: Named; facts: readonly Fact[] }) {
  return (
    <Card title="Service">
      <Facts
        items={[
          ...facts,
          ...metaFacts(service).filter(([name]) => name !== "Labels"),
          ["Labels", labelsFact(ownLabels(service.labels))],
        ]}
      />
    </Card>
  );
}

const Calls = ({ service }: { service: Named }) => (
  <ServiceCalls
    mesh={service.mesh ?? ""}
    service={displayName(service)}
    zone={zoneOf(service) || undefined}
  />
);

function Links({ service }: { service: Named }) {
  const names = {
    service: displayName(service),
    mesh: service.mesh ?? "",
    zone: zoneOf(service),
    namespace: namespaceOf(service),
  };
  return linksFor(config.serviceLinks, names).map(({ title, url }) => (
    <a key={title + url} className="button" href={url} target="_blank" rel="noreferrer">
      <ExternalLink />
      {title}
    </a>
  ));
}

const policiesTab = (service: Resource, proxies?: Query) => ({
  path: "policies",
  label: "Policies",
  content: <ServicePolicies service={service} proxies={proxies} />,
});

/** What the pages of the three kinds of Mesh*Service have in common. */
const sharedDetails = (
  resource: ResourceRef,
  service: Resource,
  overview: ReactNode,
  proxies?: Query,
) => ({
  actions: <Links service={service} />,
  notices: <EffectNotices resource={resource} />,
  tabs: [
    { path: "", label: "Overview", content: overview },
    policiesTab(service, proxies),
    yamlTab(resource),
  ],
});

interface ServicePort {
  port: number;
  name?: string;
  targetPort?: number | string;
  appProtocol?: string;
}

function PortsCard({ ports = [] }: { ports?: readonly ServicePort[] }) {
  const columns: Column<ServicePort>[] = [
    { header: "Port", cell: ({ port }) => <code>{port}</code> },
    { header: "Name", cell: ({ name, port }) => (name && name !== String(port) ? name : <None />) },
    { header: "Protocol", cell: ({ appProtocol = "tcp" }) => appProtocol.toUpperCase() },
    {
      header: "Target port",
      cell: ({ targetPort }) => <code>{targetPort}</code>,
      hidden: !ports.some(({ targetPort }) => targetPort),
    },
  ];
  return <TableCard title="Ports" columns={columns} rows={ports} />;
}

function HostnamesCard({ resource }: { resource: ResourceRef }) {
  const mesh = resource.mesh ?? undefined;
  const enabled = useCan(mesh).action("INSPECT");
  const query = useJson<Schemas["Hostnames"]>(`${resourcePath(resource)}/_hostnames`, undefined, {
    watch: ["HostnameGenerator"],
    mesh,
    enabled,
  });
  const empty = (
    <Empty title="It has no host name">
      Create a <Link to="/resources/hostnamegenerators">HostnameGenerator</Link> that selects it.
    </Empty>
  );
  const columns: Column<Schemas["Hostname"]>[] = [
    { header: "Host name", cell: ({ hostname }) => <code>{hostname}</code> },
  ];
  if (resource.type === "MeshService")
    columns.push({ header: "Zone", cell: ({ zones }) => zones.map(({ name }) => name).join(", ") });
  return (
    enabled && (
      <Card flush title="Host names">
        <Loaded query={query}>
          {({ items }) => (
            <Table
              label="Host names"
              rows={items ?? []}
              rowKey={({ hostname }) => hostname}
              columns={columns}
              empty={empty}
            />
          )}
        </Loaded>
      </Card>
    )
  );
}

const virtualIps = (vips?: readonly ({ ip?: string } | undefined)[]): Fact => {
  const ips = vips?.flatMap((vip) => vip?.ip ?? []) ?? [];
  return ["Virtual IP", ips.length > 0 && <code key="ips">{ips.join(", ")}</code>];
};

export function MeshServicePage() {
  const { resource, query } = useService<MeshService>("MeshService");
  return (
    <DetailPage resource={resource} query={query} list="Services">
      {(service) => {
        const { selector, identities = [], ports } = service.spec;
        const facts: Fact[] = [
          ...factsOf(MESH_SERVICE, service),
          ["Selects tags", labelsFact(selector?.dataplaneTags)],
          ["Selects labels", labelsFact(selector?.dataplaneLabels?.matchLabels)],
          ["Selects proxy", selector?.dataplaneRef?.name],
          [
            "Identities",
            identities.length > 0 && (
              <Chips key="identities" values={identities.map(({ value }) => value)} />
            ),
          ],
          virtualIps(service.status?.vips),
        ];
        const noProxies =
          service.labels?.["kuma.io/origin"] === "global" && zoneOf(service) ? (
            <Empty title={`Its proxies run in zone ${zoneOf(service)}`}>
              The global lists them.
            </Empty>
          ) : (
            <Empty title="It selects no proxy">Start a proxy that its selector matches.</Empty>
          );
        const overview = (
          <>
            <div className="columns">
              <About service={service} facts={facts} />
              <div className="stack">
                <PortsCard ports={ports} />
                <HostnamesCard resource={resource} />
              </div>
            </div>
            <Calls service={service} />
            <PermittedCallers service={service} proxies={{ meshService: service.name }} />
            <h2>Proxies</h2>
            <ProxyList
              mesh={service.mesh}
              query={{ meshService: service.name }}
              service={displayName(service)}
              empty={noProxies}
            />
          </>
        );
        return {
          badges: <ServiceBadge service={service} />,
          ...sharedDetails(resource, service, overview, { meshService: service.name }),
        };
      }}
    </DetailPage>
  );
}

function Members({ service: { mesh, spec } }: { service: MultiZoneService }) {
  const filters = Object.entries(spec.selector?.meshService?.matchLabels ?? {}).map(
    ([key, value]) => [`filter[labels.${key}]`, value],
  );
  const query = useJson<List<MeshService>>(
    listPath("MeshService", mesh),
    { size: 1000, ...Object.fromEntries(filters) },
    { watch: ["MeshService"], mesh },
  );
  const columns: Column<MeshService>[] = [
    {
      header: "Name",
      cell: (member) => <Link to={resourceLink(member)}>{displayName(member)}</Link>,
    },
    { header: "Zone", cell: zoneOf },
    ...MESH_SERVICE,
  ];
  const empty = (
    <Empty title="It selects no MeshService">
      Its calls fail. Compare its selector with the labels of the MeshServices.
    </Empty>
  );
  return (
    <Card flush title="MeshServices that it selects">
      <Loaded query={query}>
        {({ items }) => (
          <Table
            label="MeshServices"
            rows={items}
            rowKey={({ name }) => name}
            columns={columns}
            empty={empty}
          />
        )}
      </Loaded>
    </Card>
  );
}

export function MultiZoneServicePage() {
  const { resource, query } = useService<MultiZoneService>("MeshMultiZoneService");
  return (
    <DetailPage resource={resource} query={query} list="Services">
      {(service) => {
        const overview = (
          <>
            <div className="columns">
              <About
                service={service}
                facts={[...factsOf(MULTI_ZONE_SERVICE, service), virtualIps(service.status?.vips)]}
              />
              <div className="stack">
                <PortsCard ports={service.spec.ports} />
                <HostnamesCard resource={resource} />
              </div>
            </div>
            <Members service={service} />
          </>
        );
        return { badges: <Badge>Multi-zone</Badge>, ...sharedDetails(resource, service, overview) };
      }}
    </DetailPage>
  );
}

export function MeshExternalServicePage() {
  const { resource, query } = useService<MeshExternalService>("MeshExternalService");
  return (
    <DetailPage resource={resource} query={query} list="Services">
      {(service) => {
        const facts: Fact[] = [
          ...factsOf(MESH_EXTERNAL_SERVICE, service),
          ["TLS server name", service.spec.tls?.verification?.serverName],
          ["Called", service.spec.direct ? "Directly by each sidecar" : "Through the zone egress"],
          ["Extension", service.spec.extension?.type],
          virtualIps([service.status?.vip]),
        ];
        const overview = (
          <>
            <div className="columns">
              <About service={service} facts={facts} />
              <HostnamesCard resource={resource} />
            </div>
            <Calls service={service} />
          </>
        );
        return { badges: <Badge>External</Badge>, ...sharedDetails(resource, service, overview) };
      }}
    </DetailPage>
  );
}

export function ExternalServicePage() {
  const { resource, query } = useService<ExternalService>("ExternalService");
  return (
    <DetailPage resource={resource} query={query} list="Services">
      {(service) => {
        const facts: Fact[] = [
          ...factsOf(EXTERNAL_SERVICE, service),
          ["Tags", <Labels key="tags" labels={service.tags} />],
        ];
        return {
          badges: <Badge>External</Badge>,
          tabs: [
            { path: "", label: "Overview", content: <About service={service} facts={facts} /> },
            yamlTab(resource),
          ],
        };
      }}
    </DetailPage>
  );
}

function TagServiceDetails({ isGateway }: { isGateway?: boolean }) {
  const { resource, query } = useService<TagService>("ServiceInsight", COUNTED_FROM);
  const gateways = meshLink(resource.mesh ?? "", "gateways", "delegated");
  const place = isGateway
    ? {
        list: { label: "Gateways", to: gateways },
        base: `${gateways}/${encodeURIComponent(resource.name)}`,
      }
    : { list: "Services" };
  return (
    <DetailPage resource={resource} query={query} {...place}>
      {(service) => {
        const proxies = service.serviceType === "external" ? undefined : { service: service.name };
        const issuers = Object.keys(service.issuedBackends ?? {});
        const overview = (
          <>
            <Card title={isGateway ? "Delegated gateway" : "Service"}>
              <Facts
                items={[
                  ...factsOf(TAG_SERVICE, service),
                  ["Certificates from", issuers.join(", ")],
                ]}
              />
            </Card>
            <Calls service={service} />
            {!isGateway && <PermittedCallers service={service} proxies={proxies} />}
            <h2>Proxies</h2>
            <ProxyList
              mesh={service.mesh}
              query={{ service: service.name }}
              service={service.name}
              empty={
                <Empty title="This control plane has no proxy of it">
                  Its proxies may run in other zones.
                </Empty>
              }
            />
          </>
        );
        return {
          badges: <ServiceBadge service={service} />,
          notices: service.serviceType === "external" && (
            <Notice>An ExternalService defines this service, so it has no proxies.</Notice>
          ),
          actions: <Links service={service} />,
          tabs: [
            { path: "", label: "Overview", content: overview },
            ...(isGateway ? [] : [policiesTab(service, proxies)]),
          ],
        };
      }}
    </DetailPage>
  );
}

export const TagServicePage = () => <TagServiceDetails />;
export const DelegatedGatewayPage = () => <TagServiceDetails isGateway />;

import { Link } from "react-router";
import { count, plural } from "../../format";
import { listLink, meshLink } from "../../links";
import { ResourceActions } from "../../policies/ResourceActions";
import { Card, Facts, LinkButton, Loaded, Notice, Page, Stat, Status, Table } from "../../ui";
import { usePathParam } from "../../url";
import { ReportedShare, toneOf, useMesh, useMeshInsight, withAge } from "../common/counts";
import { metaFacts, yamlTab } from "../common/DetailPage";
import { OfflineZones, useIsOld } from "../common/OfflineZones";
import { TabbedPage } from "../common/TabbedPage";
import {
  enabledCa,
  type Mesh,
  type MeshInsight,
  mtlsMode,
  policyTotal,
  serviceTotal,
  totalOf,
} from "./features";
import { Security } from "./Security";

interface Props {
  mesh: Mesh;
  insight: MeshInsight;
}

function Warnings({ mesh, insight }: Props) {
  const permissions = totalOf(insight, "MeshTrafficPermission", "TrafficPermission");
  if (!mtlsMode(mesh, insight)) {
    return (
      <Notice tone="warn" title="mTLS is off">
        Traffic between proxies is neither encrypted nor authenticated
        {permissions > 0 && ", and the traffic permissions have no effect"}. Set{" "}
        <code>mtls.enabledBackend</code> of the Mesh, or create a MeshIdentity.
      </Notice>
    );
  }
  const action = (
    <LinkButton to={listLink("MeshTrafficPermission", mesh.name)}>Permissions</LinkButton>
  );
  return (
    !permissions && (
      <Notice tone="warn" title="The mesh has no traffic permission" action={action}>
        With mTLS, a call is denied unless a MeshTrafficPermission allows it.
      </Notice>
    )
  );
}

function Numbers({ mesh: { name }, insight }: Props) {
  const { total = 0, online = 0, offline = 0, partiallyDegraded = 0 } = insight.dataplanes ?? {};
  const isOld = useIsOld(name);
  const unwell = [
    offline && `${count(offline)} offline`,
    partiallyDegraded && `${count(partiallyDegraded)} degraded`,
  ]
    .filter(Boolean)
    .join(", ");
  const gateways = totalOf(insight, "MeshGateway");
  const delegated = insight.dataplanesByType?.gatewayDelegated?.total;
  const external = totalOf(insight, "MeshExternalService", "ExternalService");
  return (
    <div className="stats">
      <Stat
        label="Proxies"
        value={count(total)}
        note={total > 0 && withAge(unwell || (isOld ? "Online" : "All online"), isOld)}
        tone={toneOf(online, total, isOld)}
        to={meshLink(name, "data-planes")}
      />
      <Stat
        label="Services"
        value={count(serviceTotal(insight))}
        note={external > 0 && `${count(external)} external`}
        to={meshLink(name, "services")}
      />
      <Stat
        label="Workloads"
        value={count(totalOf(insight, "Workload"))}
        to={meshLink(name, "workloads")}
      />
      <Stat
        label="Gateways"
        value={count(gateways)}
        note={delegated && `and ${plural(delegated, "delegated proxy", "delegated proxies")}`}
        to={meshLink(name, "gateways")}
      />
      <Stat label="Policies" value={count(policyTotal(insight))} to={meshLink(name, "policies")} />
    </div>
  );
}

function Features({ mesh, insight }: Props) {
  const byPolicies = (types: string[], backend?: string) => {
    const used = types.filter((type) => totalOf(insight, type));
    return (
      <span className="row">
        <Status tone={used.length || backend ? "ok" : "neutral"}>
          {used.length || backend ? "On" : "Off"}
        </Status>
        {backend && <span className="muted">backend {backend}</span>}
        {used.map((type) => (
          <Link key={type} to={listLink(type, mesh.name)}>
            {count(totalOf(insight, type))} {type}
          </Link>
        ))}
      </span>
    );
  };
  const [mode, ca] = [mtlsMode(mesh, insight), enabledCa(mesh)];
  const mtls = (
    <span className="row">
      <Status tone={mode ? "ok" : "warn"}>{mode ?? "Off"}</Status>
      {ca && <span className="muted">{`${ca.type} CA ${ca.name}`}</span>}
    </span>
  );
  return (
    <Card title="Features">
      <Facts
        items={[
          ["mTLS", mtls],
          ["Permissions", byPolicies(["MeshTrafficPermission", "TrafficPermission"])],
          ["Metrics", byPolicies(["MeshMetric"], mesh.metrics?.enabledBackend)],
          ["Access logs", byPolicies(["MeshAccessLog", "TrafficLog"])],
          ["Traces", byPolicies(["MeshTrace", "TrafficTrace"])],
          ["MeshServices", mesh.meshServices?.mode ?? "Disabled"],
          [
            "Other zones",
            mesh.routing?.zoneEgress
              ? "Called through the zone egress"
              : "Called directly at their ingress",
          ],
          [
            "Unknown addresses",
            mesh.networking?.outbound?.passthrough === false ? "Blocked" : "Passed through",
          ],
          ...metaFacts(mesh),
        ]}
      />
    </Card>
  );
}

function Versions({ insight: { name, dpVersions } }: { insight: MeshInsight }) {
  const of = (program: string, versions: NonNullable<MeshInsight["dpVersions"]>["envoy"] = {}) =>
    Object.entries(versions).flatMap(([version, proxies]) =>
      version === "unknown" ? [] : [{ program, version, ...proxies }],
    );
  const rows = [
    ...of("Sidecar, as kuma-dp", dpVersions?.kumaDp),
    ...of("Envoy", dpVersions?.envoy),
  ];
  return (
    rows.length > 0 && (
      <Card flush title="Versions of the proxies">
        <Table
          label="Versions"
          rows={rows}
          rowKey={({ program, version }) => program + version}
          columns={[
            { header: "Program", cell: ({ program }) => program },
            { header: "Version", cell: ({ version }) => version },
            {
              header: "Online proxies",
              cell: ({ online, total }) => (
                <ReportedShare mesh={name} good={online} total={total} />
              ),
            },
          ]}
        />
      </Card>
    )
  );
}

function Overview({ mesh }: { mesh: Mesh }) {
  return (
    <Loaded query={useMeshInsight(mesh.name, true)}>
      {(insight) => (
        <>
          <OfflineZones mesh={mesh.name} />
          <Warnings mesh={mesh} insight={insight} />
          <Numbers mesh={mesh} insight={insight} />
          <div className="columns">
            <Features mesh={mesh} insight={insight} />
            <div className="stack">
              <Security mesh={mesh.name} hasCa={enabledCa(mesh) !== undefined} insight={insight} />
              <Versions insight={insight} />
            </div>
          </div>
        </>
      )}
    </Loaded>
  );
}

export function MeshPage() {
  const name = usePathParam("mesh");
  const query = useMesh(name);
  const content = <Loaded query={query}>{(mesh) => <Overview mesh={mesh} />}</Loaded>;
  if (!query.data) return <Page title={name}>{content}</Page>;
  return (
    <TabbedPage
      title={name}
      actions={<ResourceActions resource={query.data} />}
      base={meshLink(name, "overview")}
      tabs={[{ path: "", label: "Overview", content }, yamlTab({ type: "Mesh", name })]}
    />
  );
}

import "./policies.css";
import { Copy } from "lucide-react";
import type { List, Schemas } from "../api/client";
import { kindByPath, type ResourceRef, resourcePath } from "../api/kinds";
import { config } from "../config";
import type { HealthStatus } from "../inventory/common/health";
import { StaleZones } from "../inventory/common/StaleZones";
import { listLink, meshLink, resourceLink } from "../links";
import { useJson } from "../live/hooks";
import { useCan } from "../session/permissions";
import { NotFound } from "../shell/Problems";
import {
  Badge,
  Card,
  Empty,
  Facts,
  Labels,
  LinkButton,
  Loaded,
  Notice,
  Page,
  Pager,
  ResourceLink,
  Table,
  Tabs,
  Time,
} from "../ui";
import { YamlText } from "../ui/CodeView";
import { ResourceYaml, toYaml } from "../ui/YamlView";
import { useListParams, usePathParam } from "../url";
import {
  EFFECT_SOURCES,
  EffectNotice,
  EffectStatus,
  HealthNotice,
  isShadow,
  usePolicyHealth,
} from "./Effect";
import { editable } from "./editor/document";
import { Changes } from "./HistoryTable";
import { createLink } from "./links";
import { displayName, foreignReason, type Labelled, useAccess } from "./ownership";
import { ResourceActions } from "./ResourceActions";
import { appliesTo, type Policy, traffic } from "./summary";

function AffectedProxies({ policy }: { policy: Policy }) {
  const list = useListParams(25);
  const live = {
    watch: [policy.type, "Dataplane", "MeshGateway"],
    mesh: policy.mesh,
    keepPrevious: true,
  };
  const query = useJson<List<Labelled>>(
    `${resourcePath(policy)}/_resources/dataplanes`,
    { size: list.size, offset: list.query.offset },
    live,
  );
  return (
    <Card flush title="Affected proxies">
      <Loaded query={query}>
        {({ items, total }) => (
          <>
            <Table
              label="Affected proxies"
              rows={items}
              rowKey={(proxy) => proxy.name}
              columns={[
                {
                  header: "Name",
                  cell: (proxy) => <ResourceLink to={proxy}>{displayName(proxy)}</ResourceLink>,
                },
                {
                  header: "Type",
                  cell: ({ labels }) =>
                    labels?.["kuma.io/proxy-type"] === "gateway" ? "Gateway" : "Sidecar",
                },
                {
                  header: "Workload",
                  cell: ({ labels }) =>
                    labels?.["kuma.io/workload"] ?? <span className="muted">–</span>,
                },
                {
                  header: "Zone",
                  cell: ({ labels }) => labels?.["kuma.io/zone"],
                  hidden: config.mode !== "global",
                },
              ]}
              empty={
                <Empty title="It selects no proxy">
                  Compare what it applies to with the labels of your Dataplanes.
                </Empty>
              }
            />
            <Pager list={list} total={total} />
          </>
        )}
      </Loaded>
    </Card>
  );
}

function Overview({
  policy,
  effect,
  health,
}: {
  policy: Policy;
  effect?: Schemas["Effect"];
  health?: HealthStatus;
}) {
  const { type, mesh, name, labels, ...content } = editable(policy);
  const lines = (all: string[]) =>
    all.length > 0 && all.map((line) => <div key={line}>{line}</div>);
  const foreign = foreignReason(policy);
  const mayInspect = useCan(policy.mesh).action("INSPECT");
  return (
    <>
      <StaleZones of={effect} />
      {effect && !effect.idle && !isShadow(policy) && <HealthNotice health={health} />}
      {effect && <EffectNotice effect={effect} />}
      {isShadow(policy) && (
        <Notice title="This is a shadow policy">
          Proxies do not get it until you remove the label kuma.io/effect.
        </Notice>
      )}
      {foreign && (
        <Notice tone="neutral" title="This policy is read-only here">
          {foreign}
        </Notice>
      )}
      <div className="columns">
        <div className="stack">
          <Card title="Details">
            <Facts
              items={[
                ["Applies to", lines(appliesTo(policy))],
                ["Traffic", lines(traffic(policy))],
                ["Stored as", displayName(policy) !== policy.name && policy.name],
                ["Created", <Time key="created" value={policy.creationTime} />],
                ["Changed", <Time key="changed" value={policy.modificationTime} />],
                ["Labels", <Labels key="labels" labels={policy.labels} />],
              ]}
            />
          </Card>
          {mayInspect && <AffectedProxies policy={policy} />}
        </div>
        <Card flush title="Configuration">
          <YamlText label="Configuration" text={toYaml(content.spec ?? content)} />
        </Card>
      </div>
    </>
  );
}

function Content({ resource, tab }: { resource: ResourceRef & { mesh: string }; tab: string }) {
  const { type, mesh, name } = resource;
  const query = useJson<Policy>(resourcePath(resource), undefined, { watch: [type], mesh });
  const policy = query.error ? undefined : query.data;
  const enabled = useCan(mesh).action("INSPECT") && !!policy;
  const effect = useJson<Schemas["Effect"]>(`${resourcePath(resource)}/_effect`, undefined, {
    watch: EFFECT_SOURCES,
    mesh,
    enabled,
  }).data;
  const health = usePolicyHealth(mesh, { type, name }).of(name);
  const { ready, whyNot } = useAccess(mesh);
  const here = resourceLink(resource);
  return (
    <Page
      title={policy ? displayName(policy) : name}
      crumbs={[
        { label: "Policies", to: meshLink(mesh, "policies") },
        { label: type, to: listLink(type, mesh) },
      ]}
      badges={
        <>
          <Badge>{type}</Badge>
          {policy && effect && <EffectStatus policy={policy} effect={effect} health={health} />}
        </>
      }
      actions={
        policy && (
          <>
            {ready && !whyNot("create", resource) && (
              <LinkButton to={createLink(type, mesh, name)}>
                <Copy />
                Duplicate
              </LinkButton>
            )}
            <ResourceActions resource={policy} withHistory={false} />
          </>
        )
      }
    >
      <Tabs
        label="Views of the policy"
        tabs={[
          { label: "Overview", to: here, end: true },
          { label: "YAML", to: `${here}/yaml` },
          { label: "History", to: `${here}/history` },
        ]}
      />
      {tab === "yaml" && <ResourceYaml resource={resource} />}
      {tab === "history" && (
        <Card flush>
          <Changes filter={resource} mesh={mesh} />
        </Card>
      )}
      {tab !== "yaml" && tab !== "history" && (
        <Loaded query={query}>
          {(policy) => <Overview policy={policy} effect={effect} health={health} />}
        </Loaded>
      )}
    </Page>
  );
}

export function PolicyPage() {
  const [mesh, name, tab] = [usePathParam("mesh"), usePathParam("name"), usePathParam("tab")];
  const kind = kindByPath(usePathParam("kindPath"));
  return kind?.policy ? (
    <Content resource={{ type: kind.name, mesh, name }} tab={tab} />
  ) : (
    <NotFound />
  );
}

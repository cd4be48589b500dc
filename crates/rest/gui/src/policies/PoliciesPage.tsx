import "./policies.css";
import { CircleCheck, Plus } from "lucide-react";
import { Link, NavLink } from "react-router";
import type { List, Schemas } from "../api/client";
import { allKinds, type Kind, kindByPath, listPath } from "../api/kinds";
import { config } from "../config";
import { count, plural } from "../format";
import { namespaceColumn } from "../inventory/common/names";
import { StaleZones } from "../inventory/common/StaleZones";
import { listLink, meshLink } from "../links";
import { useGet, useJson } from "../live/hooks";
import { useCan } from "../session/permissions";
import { NotFound } from "../shell/Problems";
import {
  Card,
  Empty,
  LinkButton,
  Loaded,
  Notice,
  Page,
  PagedTable,
  ResourceLink,
  Table,
  TableCard,
  Time,
} from "../ui";
import { useListParams, usePathParam } from "../url";
import { EFFECT_SOURCES, EffectReasons, EffectStatus, HealthText, usePolicyHealth } from "./Effect";
import { HistoryTable } from "./HistoryTable";
import { historyLink } from "./links";
import { displayName, useAccess } from "./ownership";
import { CreateButton } from "./ResourceActions";
import { NO_WRITES, useRecentWrites } from "./recent";
import { appliesTo, type Policy, PURPOSES, sentence, traffic } from "./summary";

function useEffects(mesh: string, type?: string) {
  const enabled = useCan(mesh).action("INSPECT");
  return {
    enabled,
    query: useGet(
      "/meshes/{mesh}/_effects",
      { path: { mesh }, query: { type } },
      { watch: EFFECT_SOURCES, mesh, enabled },
    ),
  };
}

function KindMenu({ mesh, current }: { mesh: string; current?: Kind }) {
  const can = useCan(mesh);
  const { data } = useGet(
    "/mesh-insights/{name}",
    { path: { name: mesh } },
    { watch: ["policies"], mesh, enabled: can.type("read", "MeshInsight") },
  );
  const total = (kind: Kind) => data?.resources?.[kind.name]?.total ?? 0;
  const readable = allKinds().filter((kind) => kind.policy && can.type("read", kind.name));
  const legacy = readable.filter(
    (kind) => !kind.policy?.isTargetRef && (total(kind) > 0 || kind === current),
  );
  const item = (kind: Kind) => (
    <NavLink key={kind.name} to={listLink(kind.name, mesh)}>
      <span className="grow">{kind.name}</span>
      {total(kind) > 0 && <span className="badge tone-neutral">{count(total(kind))}</span>}
    </NavLink>
  );
  return (
    <nav className="card policy-kinds" aria-label="Kinds of policies">
      <NavLink to={meshLink(mesh, "policies")} end>
        All kinds
      </NavLink>
      <hr />
      {readable.filter((kind) => kind.policy?.isTargetRef).map(item)}
      {legacy.length > 0 && <h2 className="muted">Legacy policies</h2>}
      {legacy.map(item)}
    </nav>
  );
}

function Lines({ lines, otherwise }: { lines: string[]; otherwise?: string }) {
  return (
    <>
      {lines.slice(0, 3).map((line) => (
        <div key={line}>{line}</div>
      ))}
      {lines.length > 3 && <div className="muted">and {lines.length - 3} more</div>}
      {!lines.length && <span className="muted">{otherwise}</span>}
    </>
  );
}

function PolicyList({ mesh, kind }: { mesh: string; kind: Kind }) {
  const list = useListParams();
  const query = useJson<List<Policy>>(listPath(kind.name, mesh), list.query, {
    watch: [kind.name],
    mesh,
    keepPrevious: true,
  });
  const effects = useEffects(mesh, kind.name);
  const [found, health] = [effects.query.data, usePolicyHealth(mesh, { type: kind.name })];
  const effect = (policy: Policy) => {
    const own = found?.items.find((item) => item.policy.name === policy.name)?.effect;
    if (!own && found?.unchecked !== 0) return <span className="muted">–</span>;
    return (
      <EffectStatus
        policy={policy}
        effect={own ?? { idle: false }}
        health={health.of(policy.name)}
      />
    );
  };
  const origin = ({ labels }: Policy) =>
    labels?.["kuma.io/origin"] === "zone" ? `Zone ${labels["kuma.io/zone"]}` : "Global";
  return (
    <PagedTable
      label={kind.pluralDisplayName}
      list={list}
      query={query}
      rowKey={(policy) => policy.name}
      columns={[
        {
          header: "Name",
          cell: (policy) => <ResourceLink to={policy}>{displayName(policy)}</ResourceLink>,
          sort: "name",
        },
        namespaceColumn(query.data?.items),
        { header: "Applies to", cell: (policy) => <Lines lines={appliesTo(policy)} /> },
        { header: "Traffic", cell: (policy) => <Lines lines={traffic(policy)} otherwise="All" /> },
        {
          header: "Written in",
          cell: origin,
          hidden: config.mode !== "global",
          sort: "labels.kuma.io/zone",
        },
        { header: "Effect", cell: effect, hidden: !effects.enabled },
        {
          header: "Changed",
          sort: "modified",
          cell: (policy) => <Time value={policy.modificationTime} />,
        },
      ]}
      empty={
        <Empty title={`This mesh has no ${kind.name}`} command="ikadactl apply -f policy.yaml">
          Create one in the editor, which begins with an example, or apply a file.
        </Empty>
      }
    />
  );
}

const urgency = ({ gaps, idle }: Schemas["Effect"]) => (gaps?.length ? 2 : Number(idle));

function WithoutEffect({ mesh }: { mesh: string }) {
  const { enabled, query } = useEffects(mesh);
  if (!enabled) return null;
  const shown = 100;
  return (
    <Card
      flush
      title="Policies without effect"
      description="They do not protect, select nothing, are overridden, or have ignored parts."
    >
      <Loaded query={query}>
        {({ items, checked, unchecked }) => (
          <>
            <Table
              label="Policies without effect"
              rows={items.toSorted((a, b) => urgency(b.effect) - urgency(a.effect)).slice(0, shown)}
              rowKey={({ policy }) => `${policy.type} ${policy.name}`}
              columns={[
                {
                  header: "Name",
                  cell: ({ policy: { type = "", name = "", labels } }) => (
                    <ResourceLink to={{ type, mesh, name }}>
                      {displayName({ name, labels })}
                    </ResourceLink>
                  ),
                },
                { header: "Type", cell: ({ policy }) => policy.type },
                {
                  header: "Effect",
                  cell: ({ policy, effect }) => <EffectStatus policy={policy} effect={effect} />,
                },
                { header: "Why", cell: ({ effect }) => <EffectReasons effect={effect} /> },
              ]}
              empty={
                <Empty
                  title={
                    checked
                      ? `Nothing found in ${plural(checked, "policy", "policies")}`
                      : "This mesh has no policies"
                  }
                  icon={<CircleCheck />}
                >
                  Choose a kind on the left to see its policies.
                </Empty>
              }
            />
            {(unchecked > 0 || items.length > shown) && (
              <div className="card-body">
                <Notice>
                  {unchecked > 0 &&
                    `${plural(unchecked, "policy was", "policies were")} not checked in time. `}
                  {items.length > shown &&
                    `These are the first ${shown} of ${count(items.length)}. `}
                  The list of each kind, and the page of each policy, have the others.
                </Notice>
              </div>
            )}
          </>
        )}
      </Loaded>
    </Card>
  );
}

function NotApplied({ mesh }: { mesh: string }) {
  const { lacking } = usePolicyHealth(mesh, {});
  if (!lacking?.length) return null;
  return (
    <TableCard
      title="Policies that proxies may lack"
      description="A proxy that rejects its configuration keeps the one that it had before."
      rows={lacking.slice(0, 100)}
      rowKey={({ type, name }) => `${type} ${name}`}
      columns={[
        { header: "Name", cell: ({ type, name }) => <ResourceLink to={{ type, mesh, name }} /> },
        { header: "Type", cell: ({ type }) => type },
        { header: "Effect", cell: ({ health }) => <HealthText health={health} /> },
        { header: "Why", cell: ({ health }) => sentence(health.reason) },
      ]}
    />
  );
}

function Summary({ mesh }: { mesh: string }) {
  const changes = useRecentWrites(8, mesh);
  return (
    <div className="stack">
      <NotApplied mesh={mesh} />
      <WithoutEffect mesh={mesh} />
      <Card
        flush
        title="Recent changes"
        actions={<Link to={historyLink({ mesh })}>All changes</Link>}
      >
        <Loaded query={changes}>
          {(writes) =>
            writes.length ? (
              <HistoryTable
                entries={writes.map(({ entry, others }) => ({ ...entry, others }))}
                mesh={mesh}
              />
            ) : (
              NO_WRITES
            )
          }
        </Loaded>
      </Card>
    </div>
  );
}

function Actions({ mesh }: { mesh: string }) {
  const { whyNot } = useAccess(mesh);
  return (
    <>
      <LinkButton to={historyLink({ mesh })}>History</LinkButton>
      {Object.keys(PURPOSES).some((type) => !whyNot("create", { type, mesh, name: "" })) && (
        <LinkButton variant="primary" to={meshLink(mesh, "new")}>
          <Plus />
          New policy
        </LinkButton>
      )}
    </>
  );
}

export function PoliciesPage() {
  const [mesh, path] = [usePathParam("mesh"), usePathParam("kindPath")];
  const kind = kindByPath(path);
  const effects = useEffects(mesh, kind?.name).query.data;
  if (path && !kind?.policy) return <NotFound />;
  const legacy =
    "This is a legacy kind. The command ikadactl convert rewrites such policies as their successors.";
  return (
    <Page
      title={kind?.name ?? "Policies"}
      crumbs={kind && [{ label: "Policies", to: meshLink(mesh, "policies") }]}
      description={
        kind
          ? (PURPOSES[kind.name] ?? legacy)
          : "What the proxies of this mesh allow, route, retry and report."
      }
      actions={kind ? <CreateButton type={kind.name} mesh={mesh} /> : <Actions mesh={mesh} />}
    >
      <StaleZones of={effects} />
      <div className="policy-layout">
        <KindMenu mesh={mesh} current={kind} />
        {kind ? (
          <PolicyList key={`${mesh} ${kind.name}`} mesh={mesh} kind={kind} />
        ) : (
          <Summary mesh={mesh} />
        )}
      </div>
    </Page>
  );
}

// Who may call a service, and which policies configure its calls.

import { useQueries } from "@tanstack/react-query";
import { Plus } from "lucide-react";
import { Link } from "react-router";
import { api, type List, ok, type Query, type Resource } from "../../api/client";
import { allKinds, listAll, listPath } from "../../api/kinds";
import { count } from "../../format";
import { resourceLink } from "../../links";
import { useJson, useLive } from "../../live/hooks";
import { titleOf } from "../../policies/forms/services";
import { TASKS } from "../../policies/forms/tasks";
import { formLink } from "../../policies/links";
import { useAccess } from "../../policies/ownership";
import { appliesTo, names, type Policy } from "../../policies/summary";
import { useCan } from "../../session/permissions";
import {
  Card,
  Empty,
  ErrorState,
  LinkButton,
  Loaded,
  Loading,
  ResourceLink,
  Table,
} from "../../ui";
import { useMeshInsight } from "../common/counts";
import { displayName, NamedLink } from "../common/names";
import { SettingsTable } from "../proxies/Effective";
import { portTitle } from "../proxies/ports";

interface Props {
  service: Resource & { mesh?: string };
  /** The parameters that list its Dataplanes. A service without proxies of its own has none. */
  proxies?: Query;
}

/** The inbounds that are read at most. */
const MAX_INBOUNDS = 8;
const PERMISSIONS = ["MeshTrafficPermission", "TrafficPermission"];

/**
 * What applies to the first proxy of a service, and to its inbounds of that service. It is null if
 * there is no proxy.
 */
function useSample({ service, proxies }: Props) {
  const mesh = service.mesh ?? "";
  const can = useCan(mesh);
  const enabled = !!proxies && can.action("INSPECT") && can.type("read", "Dataplane");
  const list = useJson<List<Resource>>(
    `${listPath("Dataplane", mesh)}/_overview`,
    { ...proxies, size: 1 },
    { watch: ["Dataplane"], mesh, enabled },
  );
  const proxy = list.data?.items[0];
  const read = async (signal: AbortSignal) => {
    if (!proxy) return null;
    const path = { mesh, name: proxy.name };
    const { ports } = await ok(
      api.GET("/meshes/{mesh}/dataplanes/{name}/_ports", {
        params: { path, query: { direction: "inbound" } },
        signal,
      }),
    );
    const all = ports.filter(({ role }) => role === "inbound");
    const own = all.filter((port) => [service.name, displayName(service)].includes(port.service));
    const effective = (port?: string) =>
      ok(
        api.GET("/meshes/{mesh}/dataplanes/{name}/_effective", {
          params: { path, query: { port } },
          signal,
        }),
      );
    const inbounds = (own.length ? own : all)
      .slice(0, MAX_INBOUNDS)
      .map(async (port) => ({ port, ...(await effective(port.name)) }));
    const [whole, ofInbounds] = await Promise.all([effective(), Promise.all(inbounds)]);
    return { whole, inbounds: ofInbounds };
  };
  const sample = useLive(["service-sample", mesh, service.name, proxy?.name], read, {
    watch: ["policies", "Mesh"],
    mesh,
    enabled: !!list.data,
  });
  const others = (list.data?.total ?? 0) - 1;
  const description = proxy && (
    <>
      As on the proxy{" "}
      <Link to={`${resourceLink({ type: "Dataplane", mesh, name: proxy.name })}/policies`}>
        {displayName(proxy)}
      </Link>
      .{" "}
      {others > 0 &&
        `A policy that selects by labels can differ for the ${others > 1 ? `${count(others)} others` : "other one"}.`}
    </>
  );
  return { enabled, description, query: sample, error: list.error };
}

const NO_PROXY = <Empty title="This control plane has no proxy of it" />;

function TaskButton({ service, task }: Props & { task: keyof typeof TASKS }) {
  const { mesh = "" } = service;
  if (useAccess(mesh).whyNot("create", { type: TASKS[task].type, mesh, name: "" })) return null;
  return (
    <LinkButton
      to={formLink(mesh, task, task === "allow" ? displayName(service) : titleOf(service))}
    >
      <Plus />
      {TASKS[task].title}
    </LinkButton>
  );
}

export function PermittedCallers(props: Props) {
  const { enabled, description, query, error } = useSample(props);
  if (!enabled) return null;
  return (
    <Card
      flush
      title="Permitted callers"
      description={description}
      actions={<TaskButton {...props} task="allow" />}
    >
      {error ? (
        <ErrorState error={error} />
      ) : (
        <Loaded query={query}>
          {(sample) =>
            sample?.inbounds.map(({ port, sections }, _, all) => (
              <div key={port.name}>
                {all.length > 1 && <h3 className="card-body">{portTitle(port)}</h3>}
                {!sections.some(({ kind }) => PERMISSIONS.includes(kind)) && (
                  <Empty title="Every client may call it">
                    Permissions need mTLS, which this inbound does not have.
                  </Empty>
                )}
                {PERMISSIONS.map((kind) => {
                  const own = sections.filter((section) => section.kind === kind);
                  return own.length > 0 && <SettingsTable key={kind} kind={kind} sections={own} />;
                })}
              </div>
            )) ?? NO_PROXY
          }
        </Loaded>
      )}
    </Card>
  );
}

function OnItsProxies(props: Props) {
  const { enabled, description, query, error } = useSample(props);
  if (!enabled) return null;
  return (
    <Card flush title="Policies of its proxies" description={description}>
      {error ? (
        <ErrorState error={error} />
      ) : (
        <Loaded query={query}>
          {(sample) => {
            if (!sample) return NO_PROXY;
            const parts = [
              ...sample.inbounds.map((one) => ({ ...one, part: `Inbound ${portTitle(one.port)}` })),
              { ...sample.whole, part: "The whole proxy" },
            ];
            const found = parts.flatMap(({ part, sections, patchedBy }) => [
              ...sections.flatMap(({ sources }) => sources.map((policy) => ({ policy, part }))),
              ...patchedBy.map((policy) => ({ policy, part: "The whole proxy" })),
            ]);
            const rows = new Map(
              found
                .filter(({ policy }) => policy.type !== "Mesh")
                .map((row) => [`${row.policy.type} ${row.policy.name} ${row.part}`, row]),
            );
            return (
              <Table
                label="Policies of its proxies"
                rows={[...rows.values()]}
                columns={[
                  { header: "Name", cell: ({ policy }) => <NamedLink to={policy} /> },
                  { header: "Type", cell: ({ policy }) => policy.type },
                  { header: "Configures", cell: ({ part }) => part },
                ]}
                empty={<Empty title="No policy applies to them" />}
              />
            );
          }}
        </Loaded>
      )}
    </Card>
  );
}

function OnItsClients({ service }: Props) {
  const mesh = service.mesh ?? "";
  const [can, insight] = [useCan(mesh), useMeshInsight(mesh)];
  const isStored = (type: string) =>
    !insight.isLoading && (!insight.data || !!insight.data.resources?.[type]?.total);
  const kinds = allKinds().filter(
    ({ name, policy }) => policy?.hasToTargetRef && can.type("read", name) && isStored(name),
  );
  const lists = useQueries({
    queries: kinds.map(({ name }) => ({
      queryKey: ["all", mesh, name],
      queryFn: ({ signal }: { signal: AbortSignal }) =>
        listAll<Policy>(name, mesh, undefined, signal),
      meta: { watch: [name], mesh },
    })),
  });
  const error = lists.find((list) => list.error)?.error;
  const rows = lists
    .flatMap(({ data = [] }) => data)
    .filter(({ labels }) => labels?.["kuma.io/effect"] !== "shadow")
    .flatMap((policy) => {
      const references = policy.spec?.to?.map(({ targetRef }) => targetRef ?? {}) ?? [];
      const isNamed = references.some((reference) => names(reference, service, policy));
      return isNamed || references.some(({ kind }) => kind === "Mesh") ? [{ policy, isNamed }] : [];
    });
  return (
    <Card
      flush
      title="Policies of its clients"
      description="They configure the calls to this service, or to every service. Shadow and legacy policies are not listed."
    >
      {error ? (
        <ErrorState error={error} />
      ) : insight.isLoading || lists.some((list) => list.isPending) ? (
        <Loading />
      ) : (
        <Table
          label="Policies of its clients"
          rows={rows.toSorted((a, b) => Number(b.isNamed) - Number(a.isNamed))}
          rowKey={({ policy }) => `${policy.type} ${policy.name}`}
          columns={[
            {
              header: "Name",
              cell: ({ policy }) => <ResourceLink to={policy}>{displayName(policy)}</ResourceLink>,
            },
            { header: "Type", cell: ({ policy }) => policy.type },
            { header: "Clients", cell: ({ policy }) => appliesTo(policy).join(", ") },
            {
              header: "Destination",
              cell: ({ isNamed }) => (isNamed ? "This service" : "Every service"),
            },
          ]}
          empty={<Empty title="No policy names it" />}
        />
      )}
    </Card>
  );
}

export function ServicePolicies(props: Props) {
  const tasks = [
    "timeout",
    "retry",
    "split",
    ...(props.proxies ? (["rate-limit"] as const) : []),
  ] as const;
  return (
    <>
      <div className="row">
        {tasks.map((task) => (
          <TaskButton key={task} {...props} task={task} />
        ))}
      </div>
      <OnItsProxies {...props} />
      <OnItsClients {...props} />
    </>
  );
}

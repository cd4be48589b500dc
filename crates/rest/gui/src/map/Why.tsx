import { Pencil, Plus } from "lucide-react";
import { ApiError, type Schemas } from "../api/client";
import { count, plural } from "../format";
import { StaleZones } from "../inventory/common/StaleZones";
import { useGet } from "../live/hooks";
import { createLink, editLink } from "../policies/links";
import { useCan } from "../session/permissions";
import {
  Badge,
  CopyButton,
  Facts,
  LinkButton,
  Loaded,
  MarkedText,
  Notice,
  ResourceLink,
  type Tone,
} from "../ui";
import { Send } from "./Send";

type Policy = Schemas["ResourceId"];

export interface Question {
  client: string;
  service: string;
  serviceZone?: string;
  port?: number;
  method?: string;
  path?: string;
}

export const VERDICTS: Record<Schemas["Verdict"], { tone: Tone; text: string }> = {
  allowed: { tone: "ok", text: "Allowed" },
  denied: { tone: "bad", text: "Denied" },
  depends: { tone: "warn", text: "Depends" },
  unreachable: { tone: "warn", text: "Unreachable" },
  unknown: { tone: "neutral", text: "Unknown" },
};

const PERMITTED = { tone: "neutral", text: "The configuration allows this call" } as const;

const proxiesOf = ({ proxies }: Schemas["PermissionDecision"]) =>
  proxies.length > 3 ? plural(proxies.length, "proxy", "proxies") : proxies.join(", ");

const distinct = (policies: readonly Policy[]) => [
  ...new Map(policies.map((policy) => [`${policy.type}/${policy.name}`, policy])).values(),
];

function PolicyList({
  mesh,
  title,
  policies,
}: {
  mesh: string;
  title: string;
  policies: readonly Policy[];
}) {
  const can = useCan(mesh);
  if (!policies.length) return null;
  return (
    <div className="map-section">
      <h3>{title}</h3>
      <ul className="map-policies">
        {distinct(policies).map((policy) => (
          <li key={`${policy.type}/${policy.name}`}>
            <span className="grow">
              <ResourceLink to={policy} />
              <span className="muted">{policy.type}</span>
            </span>
            {can.type("update", policy.type) && (
              <LinkButton to={editLink(policy)} aria-label={`Edit ${policy.name}`}>
                <Pencil />
                Edit
              </LinkButton>
            )}
          </li>
        ))}
      </ul>
    </div>
  );
}

interface CallProps {
  mesh: string;
  why: Schemas["Why"];
  call: Schemas["CallPath"];
}

function Permission({ mesh, why, call, isFailing }: CallProps & { isFailing?: boolean }) {
  const can = useCan(mesh);
  const { tone, text } =
    isFailing && call.verdict === "allowed" ? PERMITTED : VERDICTS[call.verdict];
  const others = call.permissions.filter(
    ({ reason, standby }) => !standby && reason !== call.reason,
  );
  const standby = call.permissions.filter((decision) => decision.standby);
  const lacksPermission = call.permissions.some(
    ({ verdict, policy }) => verdict === "denied" && !policy,
  );
  const identities = why.identities.filter((name) => name.startsWith("spiffe://"));
  const candidates = call.permissions.flatMap(({ candidates }) => candidates ?? []);
  return (
    <>
      <Notice tone={tone} title={text}>
        {call.reason}
        {others.map((way) => (
          <div key={`${way.reason} ${way.proxies}`}>
            {way.proxies.length > 0 && `${proxiesOf(way)}: `}
            {way.reason}
          </div>
        ))}
      </Notice>
      {standby.length > 0 && (
        <div className="map-section">
          <h3>After a failover to a standby zone</h3>
          {standby.map((way) => (
            <p key={`${way.reason} ${way.proxies}`}>
              <Badge tone={VERDICTS[way.verdict].tone}>{VERDICTS[way.verdict].text}</Badge>{" "}
              {way.proxies.length > 0 && `${proxiesOf(way)}: `}
              {way.reason}
            </p>
          ))}
        </div>
      )}
      <PolicyList
        mesh={mesh}
        title="Decided by"
        policies={call.permissions.flatMap(({ policy }) => policy ?? [])}
      />
      <PolicyList mesh={mesh} title="Permissions of the service" policies={candidates} />
      {lacksPermission && identities.length > 0 && (
        <div className="map-section">
          <h3>Identity to allow</h3>
          {identities.map((identity) => (
            <div key={identity} className="row">
              <code className="grow map-identity">{identity}</code>
              <CopyButton text={identity} />
            </div>
          ))}
          {!candidates.length && can.type("create", "MeshTrafficPermission") && (
            <LinkButton to={createLink("MeshTrafficPermission", mesh)}>
              <Plus />
              Create a MeshTrafficPermission
            </LinkButton>
          )}
        </div>
      )}
    </>
  );
}

function Path({ mesh, why, call }: CallProps) {
  const { route, backends } = call;
  const endpoints = backends.flatMap((backend) => backend.endpoints);
  const total = backends.reduce((sum, backend) => sum + backend.totalEndpoints, 0);
  const limit = (duration?: string | null) => (duration === "0s" ? "None" : duration);
  const preferred = Math.min(...endpoints.map(({ priority }) => priority));
  const endpoint = ({ address, proxy, zone, priority }: Schemas["CallEndpoint"]) => (
    <div key={`${address} ${zone}`}>
      <code>{address}</code>{" "}
      <span className="muted">
        {[
          proxy?.type === "Dataplane" ? proxy.name : proxy?.type,
          zone,
          priority > preferred && "standby",
        ]
          .filter(Boolean)
          .join(", ")}
      </span>
    </div>
  );
  const setBy = (value: string | null | undefined, policy: Policy | null | undefined) =>
    value && policy ? (
      <span>
        {value}, set by <ResourceLink to={policy} />
      </span>
    ) : (
      value
    );
  const ends = (field: "path" | "timeout") =>
    [...new Set(call.permissions.flatMap((decision) => decision[field] ?? []))].join(", ");
  const shown = [...new Map(endpoints.slice(0, 5).map((one) => [one.address, one])).values()];
  return (
    <details className="map-details">
      <summary>Route, timeouts and endpoints</summary>
      <div className="stack">
        <Facts
          items={[
            ["Client", `${why.client} in ${why.zone}`],
            ["Destination", call.destination],
            ["Listener", call.listener && <code key="listener">{call.listener}</code>],
            [
              "Route",
              route &&
                (route.policy ? (
                  <ResourceLink key="route" to={route.policy} />
                ) : route.matches ? (
                  "The default route"
                ) : (
                  "TCP"
                )),
            ],
            ["Path at the service", ends("path") || undefined],
            ["Timeout", setBy(limit(route?.timeout), route?.timeoutPolicy)],
            ["Timeout of the service", ends("timeout") || undefined],
            ["Idle timeout", limit(route?.idleTimeout)],
            [
              "Retries",
              route &&
                setBy(
                  `${route.retries}${route.retryOn ? ` on ${route.retryOn.replaceAll(",", ", ")}` : ""}`,
                  route.retryPolicy,
                ),
            ],
            [
              "Endpoints",
              total > 0 && [...shown.map(endpoint), total > 5 && `and ${count(total - 5)} more`],
            ],
          ]}
        />
        <PolicyList mesh={mesh} title="Policies of the client" policies={call.policies} />
      </div>
    </details>
  );
}

/** A gateway has a call for each listener and host. */
const heading = ({ destination, request, listener }: Schemas["CallPath"]) =>
  request ? `${request} on ${listener}` : destination;

interface Props {
  mesh: string;
  question: Question;
  /** Real calls fail, so a permission must not look like good news. */
  isFailing?: boolean;
  /** A gateway has no sidecar that could send a request. */
  isGateway?: boolean;
}

/** The control plane's explanation of a call. It follows changes of policies. */
export function Why({ mesh, question, isFailing, isGateway }: Props) {
  const result = useGet(
    "/meshes/{mesh}/_why",
    { path: { mesh }, query: question },
    { watch: ["policies", "Mesh", "ZoneInsight"], mesh },
  );
  if (result.error instanceof ApiError && [400, 404, 409].includes(result.error.status)) {
    return (
      <Notice tone="warn" title="The call cannot be explained">
        {result.error.message}
      </Notice>
    );
  }
  return (
    <Loaded query={result}>
      {(why) => (
        <>
          <StaleZones of={why} />
          {[...new Map(why.calls.map((call) => [heading(call), call]))].map(
            ([title, call], _, all) => (
              <div key={title} className="stack">
                {(all.length > 1 || call.request) && <h3>{title}</h3>}
                <Permission mesh={mesh} why={why} call={call} isFailing={isFailing} />
                {!isGateway && !why.plainText && (
                  <Send key={JSON.stringify(question)} {...{ mesh, question, why, call }} />
                )}
                {!why.plainText && <Path mesh={mesh} why={why} call={call} />}
              </div>
            ),
          )}
          {why.notes?.map((note) => (
            <Notice key={note}>
              <MarkedText text={note} />
            </Notice>
          ))}
        </>
      )}
    </Loaded>
  );
}

// The effective configuration of a port or a proxy. The control plane merges it and names the
// source of each value.

import { Fragment } from "react";
import type { Schemas } from "../../api/client";
import type { ResourceRef } from "../../api/kinds";
import { useGet } from "../../live/hooks";
import { Badge, Card, Empty, Loaded, Notice, Segmented, Status, type Tone } from "../../ui";
import { toYaml } from "../../ui/YamlView";
import { useParam } from "../../url";
import { Backends } from "../common/Backends";
import {
  describeClient,
  describeRequest,
  fieldPath,
  listOf,
  shortDuration,
} from "../common/describe";
import { Chips, NamedLink } from "../common/names";
import { StaleZones } from "../common/StaleZones";

type Section = Schemas["EffectiveSection"];
type Setting = Schemas["EffectiveSetting"];

const ACTIONS: Record<string, Tone> = { Allow: "ok", Deny: "bad", AllowWithShadowDeny: "warn" };

function Value({ path, value }: { path: string; value: unknown }) {
  if (typeof value === "string" && path === "/action" && ACTIONS[value])
    return <Status tone={ACTIONS[value]}>{value}</Status>;
  if (typeof value !== "object" || value === null)
    return <code>{shortDuration(String(value))}</code>;
  const items = listOf(value);
  if (path === "/backendRefs" && items.length) return <Backends references={items} />;
  if (items.length && items.every((item) => typeof item !== "object"))
    return <Chips values={items.map(String)} />;
  const clients = items.map(describeClient);
  if (items.length && clients.every(Boolean))
    return clients.map((client, index) => <div key={index}>{client}</div>);
  return <pre className="inv-value">{toYaml(value).trimEnd()}</pre>;
}

function Source({ source }: { source?: Schemas["NamedResource"] | null }) {
  if (!source) return <span className="muted">Default</span>;
  return (
    <>
      {source.type === "Mesh" && <span className="muted">Mesh </span>}
      <NamedLink to={source} />
      {source.zone && <span className="muted"> in {source.zone}</span>}
    </>
  );
}

function condition({
  client,
  clientTags,
  requests,
  forwarded,
}: Section["when"]): string | undefined {
  if (client) return `Clients whose ${describeClient(client)}`;
  if (clientTags)
    return `Clients with ${Object.entries(clientTags)
      .map((pair) => pair.join("="))
      .join(" and ")}`;
  if (requests)
    return `Requests whose ${listOf(requests).map(describeRequest).join(", or whose ")}`;
  return forwarded ? "Forwarded requests" : undefined;
}

function SettingRows({ setting: { path, value, source, overrides = [] } }: { setting: Setting }) {
  return (
    <>
      <tr>
        <th scope="row">
          <code>{fieldPath(path)}</code>
        </th>
        <td>
          <Value path={path} value={value} />
        </td>
        <td>
          <Source source={source} />
        </td>
      </tr>
      {overrides.map(
        (weaker, index) =>
          weaker.source && (
            <tr key={index} className="inv-overridden">
              <th scope="row">overrides</th>
              <td>
                <del>
                  <Value path={path} value={weaker.value} />
                </del>
              </td>
              <td>
                <Source source={weaker.source} />
              </td>
            </tr>
          ),
      )}
    </>
  );
}

export function SettingsTable({ kind, sections }: { kind: string; sections: readonly Section[] }) {
  const hasConditions =
    sections.some(({ when }) => condition(when)) ||
    (kind === "MeshTrafficPermission" && sections.some(({ settings }) => settings.length));
  return (
    <table className="table inv-settings" aria-label={kind}>
      <thead className="sr-only">
        <tr>
          <th scope="col">Field</th>
          <th scope="col">Value</th>
          <th scope="col">Source</th>
        </tr>
      </thead>
      {sections.map(({ when, note, settings, sources }, index) => (
        <tbody key={index}>
          {(hasConditions || note) && (
            <tr className="inv-condition">
              <td colSpan={3}>
                {hasConditions && (
                  <strong>
                    {condition(when) ??
                      (kind !== "MeshTrafficPermission"
                        ? "All traffic"
                        : settings.some(({ path }) => path === "/action")
                          ? `All ${sections.length > 1 ? "other " : ""}clients`
                          : "Clients by identity")}
                  </strong>
                )}
                {note && <div className="muted">{note}</div>}
              </td>
            </tr>
          )}
          {settings.map((setting) => (
            <SettingRows key={setting.path} setting={setting} />
          ))}
          {kind === "MeshHTTPRoute" && !settings.length && (
            <tr>
              <td colSpan={2}>The requests go to the destination itself.</td>
              <td>
                <Source source={sources.at(-1)} />
              </td>
            </tr>
          )}
        </tbody>
      ))}
    </table>
  );
}

function KindCard({ kind, sections }: { kind: string; sections: readonly Section[] }) {
  return (
    <Card
      flush
      title={kind}
      actions={sections.every(({ sources }) => !sources.length) && <Badge>No policy</Badge>}
    >
      <SettingsTable kind={kind} sections={sections} />
    </Card>
  );
}

/** Who may call and where a call goes come first. The other kinds follow by name. */
const FIRST = [
  "Mesh",
  "MeshTrafficPermission",
  "TrafficPermission",
  "MeshHTTPRoute",
  "MeshTCPRoute",
  "TrafficRoute",
  "MeshTLS",
  "MeshTimeout",
  "MeshRetry",
];
const rank = (kind: string) => (FIRST.includes(kind) ? FIRST.indexOf(kind) : FIRST.length);

const VALUES = [
  ["all", "All values"],
  ["set", "Without defaults"],
] as const;

/**
 * `port` is the name of an inbound or outbound. Without it, this shows what applies to the proxy as
 * a whole.
 */
export function Effective({ proxy, port }: { proxy: ResourceRef; port?: string }) {
  const path = { mesh: proxy.mesh ?? "", name: proxy.name };
  const query = useGet(
    "/meshes/{mesh}/dataplanes/{name}/_effective",
    { path, query: { port } },
    { watch: ["*"], mesh: path.mesh },
  );
  const hidesDefaults = useParam("values")[0] === "set";
  return (
    <Loaded query={query}>
      {({ sections: all, patchedBy }) => {
        const withoutDefaults = all.map((section) => ({
          ...section,
          settings: section.settings.filter(({ source }) => source),
        }));
        const sections = hidesDefaults
          ? withoutDefaults.filter(
              ({ kind, settings }) => settings.length || kind === "MeshHTTPRoute",
            )
          : all;
        const kinds = [...new Set(sections.map(({ kind }) => kind))].sort(
          (a, b) => rank(a) - rank(b) || a.localeCompare(b),
        );
        return (
          <>
            <StaleZones of={query.data} />
            <div className="row">
              <span className="muted grow">Each value, with the policy that it comes from.</span>
              <Segmented label="Values to show" param="values" options={VALUES} />
            </div>
            {port && patchedBy.length > 0 && (
              <Notice title="Patches are applied last, and can change any of these values">
                {patchedBy.map((patch, index) => (
                  <Fragment key={patch.type + patch.name}>
                    {index > 0 && ", "}
                    <NamedLink to={patch} />
                  </Fragment>
                ))}
              </Notice>
            )}
            {kinds.map((kind) => (
              <KindCard
                key={kind}
                kind={kind}
                sections={sections.filter((section) => section.kind === kind)}
              />
            ))}
            {!kinds.length && (
              <Empty title="No policy applies here">
                A policy applies when its targetRef selects this proxy.
              </Empty>
            )}
          </>
        );
      }}
    </Loaded>
  );
}

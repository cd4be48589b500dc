// Why calls fail, and what was not read. Every page that shows an incident uses these.

import { type ReactNode, useState } from "react";
import { Link } from "react-router";
import type { List } from "../api/client";
import { listPath, type ResourceRef } from "../api/kinds";
import { clockTime, count, duration, plural } from "../format";
import { displayName, type Named, zoneOf } from "../inventory/common/names";
import { resourceLink } from "../links";
import { useJson } from "../live/hooks";
import { mapLink } from "../map/links";
import { revisionLink } from "../policies/links";
import { useRecentWrites, type Write } from "../policies/recent";
import { useCan } from "../session/permissions";
import { Badge, Button, Facts, MarkedText, Notice, Time } from "../ui";
import {
  causeName,
  type Incident,
  incidentTone,
  isUnresolved,
  lastPolicyWrite,
  placeText,
} from "./incidents";
import { ServiceName } from "./ServiceName";
import { gapsOf, impactText, type Top, topLink, unseenOutside } from "./top";
import "./incident.css";

/**
 * An incident may give a policy the name that it has in its zone. A policy from another control
 * plane is stored under that name with a hash, so the link needs a search.
 */
function PolicyLink({ policy, zone }: { policy: ResourceRef; zone?: string }) {
  const { type, name } = policy;
  const mesh = policy.mesh ?? undefined;
  const { data } = useJson<List<Named>>(
    listPath(type, mesh),
    { name, size: 1000 },
    { watch: [type], mesh, enabled: useCan(mesh).type("read", type) },
  );
  const named = data?.items.filter((item) => item.name === name || displayName(item) === name);
  const stored = named?.find((item) => zoneOf(item) === zone) ?? named?.[0];
  if (!stored) return `${type} ${name}`;
  return (
    <Link to={resourceLink({ type, mesh, name: stored.name })}>
      {type} {displayName(stored)}
    </Link>
  );
}

/** The first items of a list, and a button for the rest. */
export function Few({
  label,
  max,
  children,
}: {
  label: string;
  max: number;
  children: ReactNode[];
}) {
  const [showsAll, setShowsAll] = useState(false);
  return (
    <>
      <ul className="incident-list" aria-label={label}>
        {showsAll ? children : children.slice(0, max)}
      </ul>
      {!showsAll && children.length > max && (
        <Button variant="quiet" onClick={() => setShowsAll(true)}>
          Show all {count(children.length)}
        </Button>
      )}
    </>
  );
}

const SEARCHED_WRITES = 50;

/** The incidents and the charts of a mesh share this read. */
export const useMeshWrites = (mesh: string) => useRecentWrites(SEARCHED_WRITES, mesh);

export function WriteSummary({ mesh, entry, others }: Write & { mesh: string }) {
  return (
    <>
      <Link to={revisionLink(entry.revision, mesh)}>Revision {entry.revision}</Link>: {entry.type}{" "}
      {entry.name} was {entry.change === "earlier" ? "written" : entry.change}
      {entry.author && ` by ${entry.author}`}
      {others > 0 && `, with ${plural(others, "other change")}`}
      {entry.message && ` (${entry.message})`}
    </>
  );
}

function LastChange({ incident, write }: { incident: Incident; write: Write }) {
  const { mesh, since, hasKnownStart } = incident;
  const seconds = Math.ceil((since - Date.parse(write.entry.time)) / 1000);
  return (
    <p>
      <WriteSummary mesh={mesh} {...write} />, {duration(seconds * 1000)} before this was first
      seen.{!hasKnownStart && " The incident may be older than that change."}
    </p>
  );
}

const joined = (items: ReactNode[], separator: string) =>
  items.flatMap((item, index) => (index ? [separator, item] : [item]));

const serviceNames = (mesh: string, services: Incident["services"]) =>
  services.map((service) => (
    <ServiceName
      key={service.id}
      service={service}
      to={topLink(mesh, { service: service.id, by: "client" })}
    />
  ));

function IncidentHeading({ incident, namesMesh }: { incident: Incident; namesMesh?: boolean }) {
  const { mesh, services, since } = incident;
  const names = serviceNames(mesh, services);
  const only = services.length === 1 ? services.find((one) => !isUnresolved(one)) : undefined;
  return (
    <div className="row">
      <strong className="incident-subject">
        {names.length ? joined(names, ", ") : placeText(incident)}
      </strong>
      <Badge tone={incidentTone(incident)}>
        <span className="sr-only">{incident.severity}: </span>
        {causeName(incident.cause)}
      </Badge>
      <span className="incident-since">
        {incident.hasKnownStart ? "Since" : "At least since"} {clockTime(since)}{" "}
        <span className="muted">
          (<Time value={since} />)
        </span>
      </span>
      {namesMesh && (
        <Link to={mapLink(mesh, only && { service: only.name, zone: only.zone })}>
          Map of mesh {mesh}
        </Link>
      )}
    </div>
  );
}

function IncidentFacts({ incident }: { incident: Incident }) {
  const write = lastPolicyWrite(useMeshWrites(incident.mesh).data ?? [], incident);
  const affected = serviceNames(incident.mesh, incident.affected ?? []);
  const zone = incident.places[0]?.zone ?? incident.clients[0]?.zone;
  const policies = incident.policies.map((policy, index) => (
    <PolicyLink key={`${policy.name} ${index}`} policy={policy} zone={zone} />
  ));
  const evidence = [...new Set(incident.evidence)].map((text) => (
    <p key={text}>
      <MarkedText text={text} />
    </p>
  ));
  return (
    <Facts
      items={[
        ["Calls", impactText(incident)],
        [
          "Affected",
          affected.length > 0 && (
            <p key="affected">{joined(affected, ", ")}, because their own calls fail.</p>
          ),
        ],
        ["Evidence", evidence.length > 0 && evidence],
        ["Policy", policies.length > 0 && <p key="policies">{joined(policies, " or ")}</p>],
        ["Fix", incident.fix && <MarkedText key="fix" text={incident.fix} />],
        ["Last change", write && <LastChange key="change" incident={incident} write={write} />],
      ]}
    />
  );
}

/** Later incidents are folded, so that the first screen names several. */
const UNFOLDED = 2;

interface ReasonsProps {
  incidents: readonly Incident[];
  label?: string;
  /** The page is not about one mesh. */
  namesMesh?: boolean;
}

export function Reasons({ incidents, label = "Why calls fail", namesMesh }: ReasonsProps) {
  return (
    <Few label={label} max={6}>
      {incidents.map((incident, index) => (
        <li
          key={`${incident.mesh} ${incident.id}`}
          className={`incident tone-${incidentTone(incident)}`}
        >
          <IncidentHeading incident={incident} namesMesh={namesMesh} />
          <details open={index < UNFOLDED}>
            <summary>
              <MarkedText text={incident.summary} />
            </summary>
            <IncidentFacts incident={incident} />
          </details>
        </li>
      ))}
    </Few>
  );
}

export function NotRead({ top }: { top: Top }) {
  const outside = unseenOutside(top.zones.map((zone) => zone.coverage));
  return (
    <>
      <UnreadProxies top={top} />
      {outside && <p className="muted">{outside}</p>}
    </>
  );
}

function UnreadProxies({ top }: { top: Top }) {
  const gaps = [...new Set(gapsOf(top))];
  if (!gaps.length) return null;
  return (
    <Notice tone="warn" title="Some proxies were not read">
      <Few label="What was not read" max={4}>
        {gaps.map((gap) => (
          <li key={gap}>{gap}</li>
        ))}
      </Few>
    </Notice>
  );
}

// Why calls fail, and what was not read. The page of `top` and a failing line of the map share it.

import { type ReactNode, useState } from "react";
import { Link } from "react-router";
import type { List } from "../api/client";
import { listPath, type ResourceRef } from "../api/kinds";
import { count } from "../format";
import { displayName, type Named, zoneOf } from "../inventory/common/names";
import { resourceLink } from "../links";
import { useJson } from "../live/hooks";
import { useCan } from "../session/permissions";
import { Badge, Button, Notice } from "../ui";
import { causeText, endpointText, gapsOf, qualified, reasonsOf, type Top, toneOf } from "./top";
import "./incident.css";

/**
 * `_top` may give a policy the name that it has in its zone. A policy from another control plane is
 * stored under that name with a hash, so the link needs a search.
 */
function PolicyLink({ policy, zone }: { policy: ResourceRef; zone: string }) {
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
function Few({ label, max, children }: { label: string; max: number; children: ReactNode[] }) {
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

export const hasReasons = (top: Top) => top.endpoints.length > 0 || reasonsOf(top).length > 0;

/** An address that cannot be reached is the most specific reason, so those come first. */
export function Reasons({ top }: { top: Top }) {
  const endpoints = top.endpoints.map((endpoint) => (
    <li key={`${endpoint.fromZone} ${endpoint.address} ${endpoint.service.id}`}>
      <div className="row">
        <Badge tone="bad">Unreachable address</Badge>
        <strong>{qualified(endpoint.service)}</strong>
      </div>
      <p>{endpointText(endpoint)}</p>
    </li>
  ));
  const reasons = reasonsOf(top).map(({ subject, zone, failure, rates }, index) => (
    <li key={`${subject} ${failure.cause} ${index}`}>
      <div className="row">
        <Badge tone={toneOf(failure, rates)}>{causeText(failure, rates)}</Badge>
        <strong>{subject}</strong>
      </div>
      {(failure.detail || !!failure.policies?.length) && (
        <p>
          {failure.detail}
          {failure.policies?.map((policy, position) => (
            <span key={`${policy.type} ${policy.name} ${position}`}>
              {position ? " or " : " Decided by "}
              <PolicyLink policy={policy} zone={zone} />
            </span>
          ))}
        </p>
      )}
    </li>
  ));
  return (
    <Few label="Why calls fail" max={6}>
      {[...endpoints, ...reasons]}
    </Few>
  );
}

export function NotRead({ top }: { top: Top }) {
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

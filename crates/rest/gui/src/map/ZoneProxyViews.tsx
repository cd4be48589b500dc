// The card and the panel of a zone's ingresses or egresses.

import { LogIn, LogOut } from "lucide-react";
import type { ComponentProps } from "react";
import { Link } from "react-router";
import { plural } from "../format";
import { causeName } from "../incident/incidents";
import { toneOf, withAge } from "../inventory/common/counts";
import { Badge, Notice, ResourceLink, Status } from "../ui";
import { CallList } from "./CallList";
import { amount, type Call, type Index, isBusy, isProblem } from "./model";
import { Panel } from "./Panel";
import { useSelectionLink } from "./selection";
import { Figures } from "./TrafficView";
import { forwarded, ROLES, type ZoneProxies, zoneProxyHealth } from "./zoneProxies";

interface Props {
  index: Index;
  group: ZoneProxies;
}

const titleOf = ({ role, zone }: ZoneProxies) => `${ROLES[role]} of ${zone}`;

export function ZoneProxyCard({
  index,
  group,
  className,
  ...button
}: Props & ComponentProps<"button">) {
  const health = zoneProxyHealth(index.map, group);
  const traffic = forwarded(group);
  const detail = isBusy(traffic) && !isProblem(health) ? amount(traffic) : health.text;
  const heading = `${ROLES[group.role]}${group.total > 1 ? ` × ${group.total}` : ""}`;
  const label = `${heading}, ${detail}, in ${group.zone}`;
  return (
    <button
      type="button"
      className={`map-card zone-proxy tone-${health.tone} ${className}`}
      aria-label={label}
      title={label}
      {...button}
    >
      <span className="map-icon">{group.role === "ingress" ? <LogIn /> : <LogOut />}</span>
      <span className="map-card-text">
        <strong>{heading}</strong>
        <span className="map-card-figures">
          <span className="map-toned">{detail}</span>
        </span>
      </span>
    </button>
  );
}

/** The ingresses and egresses that a call can pass. */
export function Passes({ index, call }: { index: Index; call: Call }) {
  const link = useSelectionLink();
  const groups = (call.via ?? []).flatMap(
    (id) => index.map.zoneProxies?.find((group) => group.id === id) ?? [],
  );
  if (!groups.length) return null;
  return (
    <div className="map-section">
      <h3>Passes</h3>
      <ul className="map-calls">
        {groups.map((group) => {
          const { tone, text } = zoneProxyHealth(index.map, group);
          return (
            <li key={group.id}>
              <Link to={link({ node: group.id })}>
                <span className="grow">{titleOf(group)}</span>
                <Badge tone={tone}>{text}</Badge>
              </Link>
            </li>
          );
        })}
      </ul>
    </div>
  );
}

export function ZoneProxyPanel({ index, group, onClose }: Props & { onClose(): void }) {
  const link = useSelectionLink();
  const { id, role, zone, total, proxies } = group;
  const health = zoneProxyHealth(index.map, group);
  const traffic = forwarded(group);
  const isOld = index.isCutOff(zone);
  const subtitle = (
    <span className="row">
      {plural(total, "proxy", "proxies")} <Badge tone={health.tone}>{health.text}</Badge>
    </span>
  );
  return (
    <Panel title={titleOf(group)} subtitle={subtitle} onClose={onClose}>
      {!total && (
        <Notice tone="bad" title={`No ${role} of zone ${zone} is known`}>
          The calls below need one. Start it, or look in the <Link to="/events">events</Link> for
          why it has left.
        </Notice>
      )}
      {isBusy(traffic) && <Figures traffic={traffic} />}
      {proxies.length > 0 && (
        <ul className="map-policies" aria-label="Proxies">
          {proxies.map(({ resource, name, address, online, fault }) => (
            <li key={`${resource.type} ${resource.name} ${address}`}>
              <span className="grow">
                <ResourceLink to={resource}>{name}</ResourceLink>
                <span className="muted">{address}</span>
              </span>
              {fault && <Status tone="bad">{causeName(fault)}</Status>}
              {!fault && typeof online === "boolean" && (
                <Status tone={toneOf(Number(online), 1, isOld)}>
                  {withAge(online ? "Online" : "Offline", isOld)}
                </Status>
              )}
            </li>
          ))}
        </ul>
      )}
      {proxies.length < total && (
        <p className="muted">
          Your roles hide {plural(total - proxies.length, "proxy", "proxies")}.
        </p>
      )}
      <div className="map-section">
        <h3>Calls that can pass it</h3>
        <CallList
          index={index}
          calls={index.map.edges.filter(({ via }) => via?.includes(id))}
          end="both"
          link={({ from, to }) => link({ from, to })}
          empty="No call is known."
        />
      </div>
    </Panel>
  );
}

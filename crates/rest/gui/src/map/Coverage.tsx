// Says which proxies the rates come from, and why others are missing.

import { Link } from "react-router";
import type { Schemas } from "../api/client";
import { count, plural } from "../format";
import { unseenOutside } from "../incident/top";
import { withAge } from "../inventory/common/counts";
import { Notice, Status, Table } from "../ui";
import type { ServiceMap } from "./model";
import { Panel } from "./Panel";
import { useSelectionLink } from "./selection";

type Zone = Schemas["ZoneCoverage"];

const total = (map: ServiceMap, field: "online" | "read" | "failed" | "truncated") =>
  map.zones.reduce((sum, zone) => sum + zone[field], 0);
const proxies = (n: number) => plural(n, "proxy", "proxies");

export function CoverageStatus({ map, isStale }: { map: ServiceMap; isStale: boolean }) {
  const link = useSelectionLink();
  if (isStale) return <Status tone="bad">Stale</Status>;
  if (map.statistics === "forbidden" || !map.zones.length) return null;
  if (map.statistics === "starting") return <Status tone="neutral">Measuring</Status>;
  const [read, online] = [total(map, "read"), total(map, "online")];
  return (
    <Link className="map-coverage" to={link({ panel: "coverage" })}>
      <Status tone={read ? "ok" : "neutral"}>
        {read
          ? `Live from ${read < online ? `${count(read)} of ${proxies(online)}` : proxies(read)}`
          : "No statistics"}
      </Status>
    </Link>
  );
}

/** What the map lacks, if anything. */
export function CoverageNotice({ map }: { map: ServiceMap }) {
  const link = useSelectionLink();
  if (map.statistics === "forbidden") {
    return (
      <Notice>
        You may not view Envoy's statistics, so the map shows only declared outbounds. An
        administrator can grant VIEW_STATS.
      </Notice>
    );
  }
  const offline = map.zones.filter((zone) => !zone.connected).map((zone) => zone.name);
  const gaps = [
    offline.length > 0 &&
      `${offline.length > 1 ? `Zones ${offline.join(", ")} are` : `Zone ${offline[0]} is`} offline, so calls from there are missing or have no rates.`,
    total(map, "failed") > 0 &&
      `The statistics of ${proxies(total(map, "failed"))} cannot be read.`,
    total(map, "truncated") > 0 &&
      `Of ${proxies(total(map, "truncated"))}, only the most called services are counted.`,
    map.omittedEdges > 0 && `The ${count(map.omittedEdges)} least busy calls are left out.`,
  ].filter(Boolean);
  const outside = unseenOutside(map.zones);
  if (!gaps.length) return outside ? <p className="muted">{outside}</p> : null;
  return (
    <Notice tone="warn">
      {gaps.join(" ")} {outside} <Link to={link({ panel: "coverage" })}>Details</Link>
    </Notice>
  );
}

export function CoveragePanel({ map, onClose }: { map: ServiceMap; onClose(): void }) {
  const figure = (header: string, field: "sampled" | "read" | "failed") => ({
    header,
    numeric: true,
    cell: (zone: Zone) => count(zone[field]),
  });
  const name = ({ name, connected }: Zone) => (
    <Status tone={connected ? "ok" : "bad"}>{connected ? name : `${name} (offline)`}</Status>
  );
  const columns = [
    { header: "Zone", cell: name },
    {
      header: "Online",
      numeric: true,
      cell: ({ online, connected }: Zone) => withAge(count(online), !connected),
    },
    figure("Chosen", "sampled"),
    figure("Read", "read"),
    figure("Failed", "failed"),
  ];
  return (
    <Panel title="Where the rates come from" onClose={onClose}>
      <p>
        While a map is open, the control plane reads the statistics of the proxies' Envoys every 5
        seconds. Above 500 proxies it reads some of each service, and scales their rates up. A call
        that only other proxies make is then missing.
      </p>
      <Table
        label="Proxies by zone"
        columns={columns}
        rows={map.zones}
        rowKey={(zone) => zone.name}
      />
      {map.zones
        .filter((zone) => zone.error)
        .map(({ name, error }) => (
          <Notice key={name} tone="warn" title={`A proxy in ${name} cannot be read`}>
            {error}
          </Notice>
        ))}
    </Panel>
  );
}

import { linksOf } from "../../system/kds";
import { useZones } from "../../system/reads";
import { Notice, ResourceLink, Time } from "../../ui";
import { type Named, zoneOf } from "./names";

/**
 * A global keeps what a zone reported last, so the proxies of a zone that is cut off still look
 * online.
 */
export function OfflineZones({ of: resources }: { of: readonly Named[] }) {
  const shown = new Set(resources.map(zoneOf));
  const offline = linksOf(useZones().query.data?.items ?? []).filter(
    ({ name, state }) => state === "Offline" && shown.has(name),
  );
  return offline.map(({ name, since }) => (
    <Notice key={name} tone="warn" title={`Zone ${name} is offline`}>
      This page shows the last report of <ResourceLink to={{ type: "Zone", name }} />, which
      disconnected <Time value={since} />.
    </Notice>
  ));
}

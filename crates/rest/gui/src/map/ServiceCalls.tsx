import { Waypoints } from "lucide-react";
import { useCan } from "../session/permissions";
import { Card, LinkButton, Loaded } from "../ui";
import { CallList } from "./CallList";
import { mapLink } from "./links";
import { type Call, callsOf, isNamed } from "./model";
import { useServiceMap } from "./useServiceMap";

interface Props {
  mesh: string;
  /**
   * A `kuma.io/service`, or the name of a MeshService, MeshMultiZoneService, MeshExternalService or
   * ExternalService.
   */
  service: string;
  /** The default is all zones. */
  zone?: string;
}

/**
 * A card with the callers and callees of a service, for its page. A user who may not see the map
 * gets nothing.
 */
export function ServiceCalls(props: Props) {
  return useCan(props.mesh).action("INSPECT") ? (
    <Calls key={`${props.mesh}/${props.service}`} {...props} />
  ) : null;
}

function Calls({ mesh, service, zone }: Props) {
  const { result, index } = useServiceMap(mesh, { service });
  const onMap = mapLink(mesh, { service, zone });
  const link = ({ from, to }: Call) => `${onMap}&${new URLSearchParams({ from, to })}`;
  const named = index?.map.nodes.filter((node) => isNamed(node, service, zone)) ?? [];
  const calls = index && callsOf(index, new Set(named.map((node) => node.id)));
  const isMeasured =
    index?.map.statistics !== "forbidden" && index?.map.zones.some(({ read }) => read > 0);
  const offline = index?.map.zones.filter(({ connected }) => !connected).map(({ name }) => name);
  const empty = isMeasured
    ? offline?.length
      ? `No call is known. Calls from offline zones are not measured: ${offline.join(", ")}.`
      : "No call was seen."
    : "No outbound is declared, and there are no statistics.";
  const list = { link, empty, max: 10 };
  const action = (
    <LinkButton to={onMap}>
      <Waypoints />
      Show on the map
    </LinkButton>
  );
  return (
    <Card
      title="Calls"
      description={isMeasured && "Rates and 95th percentiles of the last 15 seconds"}
      actions={action}
    >
      <Loaded query={result}>
        {() =>
          index &&
          calls && (
            <div className="columns">
              <div className="map-section">
                <h3>Called by</h3>
                <CallList {...list} index={index} calls={calls.callers} end="from" />
              </div>
              {named.some((node) => node.proxies.total > 0) && (
                <div className="map-section">
                  <h3>Calls</h3>
                  <CallList {...list} index={index} calls={calls.callees} end="to" />
                </div>
              )}
            </div>
          )
        }
      </Loaded>
    </Card>
  );
}

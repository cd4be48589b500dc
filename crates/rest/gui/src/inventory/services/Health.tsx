import type { Schemas } from "../../api/client";
import { config } from "../../config";
import { Badge, Status } from "../../ui";
import { Share } from "../common/counts";
import { useMeshHealth } from "../common/health";
import { serviceState } from "./status";

type Props = { service: Schemas["MeshService"] | Schemas["ServiceInsight"] };

function useServiceState({ service }: Props) {
  const all = useMeshHealth(service.mesh)?.services ?? [];
  if (!("spec" in service)) {
    const zones = all.filter(({ name }) => name === service.name);
    return serviceState(
      zones,
      service.status === "offline",
      service.status ? "Unknown" : "No proxies",
    );
  }
  const isRemote = config.mode !== "global" && service.labels?.["kuma.io/origin"] === "global";
  const zones = all.filter(({ meshService }) => meshService === service.name);
  return serviceState(
    zones,
    service.spec.state === "Unavailable",
    isRemote ? "In another zone" : "Unknown",
  );
}

export function ServiceStatus(props: Props) {
  const { tone, text, reason } = useServiceState(props);
  return (
    <Status tone={tone} title={reason}>
      {text}
    </Status>
  );
}

export function ServiceBadge(props: Props) {
  const { tone, text, reason } = useServiceState(props);
  return <Badge tone={tone}>{reason ? `${text}: ${reason}` : text}</Badge>;
}

export function ReadyProxies(props: Props) {
  const { proxies } = useServiceState(props);
  return <Share good={proxies?.ready} total={proxies?.total} />;
}

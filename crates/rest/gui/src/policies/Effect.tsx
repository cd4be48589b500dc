import type { Resource, Schemas } from "../api/client";
import { HEALTH_POLL, type HealthStatus, TONES } from "../inventory/common/health";
import { useGet } from "../live/hooks";
import { useCan } from "../session/permissions";
import { Notice, Status } from "../ui";
import { sentence } from "./summary";

type Effect = Schemas["Effect"];

/** The kinds on which the effect of a policy depends. */
export const EFFECT_SOURCES = [
  "policies",
  "Mesh",
  "Dataplane",
  "MeshService",
  "MeshMultiZoneService",
  "MeshExternalService",
  "MeshGateway",
  "MeshIdentity",
  "MeshTrust",
];

const REASONS: Record<string, string> = {
  SelectsNobody: "Selects no proxy",
  NoDestination: "No such destination",
  NoMTLS: "Needs mTLS",
  Overridden: "Overridden",
};

export const isShadow = ({ labels }: Pick<Resource, "labels">) =>
  labels?.["kuma.io/effect"] === "shadow";

/**
 * The policies that their proxies lack, and the health of each policy. Both are undefined until
 * they are known.
 */
export function usePolicyHealth(mesh: string, query: { type?: string; name?: string }) {
  const live = {
    watch: [...EFFECT_SOURCES, "DataplaneInsight"],
    poll: HEALTH_POLL,
    mesh,
    enabled: useCan(mesh).action("INSPECT"),
  };
  const { data, error } = useGet("/meshes/{mesh}/_policy-health", { path: { mesh }, query }, live);
  const items = error ? undefined : data?.items;
  const of = (name: string): HealthStatus | undefined =>
    items && (items.find((item) => item.name === name)?.health ?? { state: "healthy", reason: "" });
  return { lacking: items?.filter(({ health }) => isLacking(health)), of };
}

const isLacking = ({ state }: HealthStatus) => state === "failing" || state === "degraded";

export function HealthText({
  health = { state: "unknown", reason: "" },
}: {
  health?: HealthStatus;
}) {
  const text = {
    healthy: "In effect",
    unknown: "Unconfirmed",
    degraded: "May be missing",
    offline: "Not applied",
    failing: "Not applied",
  };
  return (
    <Status tone={TONES[health.state]} title={health.reason}>
      {text[health.state]}
    </Status>
  );
}

export function EffectStatus({
  policy,
  effect,
  health,
}: {
  policy: Pick<Resource, "labels">;
  effect: Effect;
  health?: HealthStatus;
}) {
  if (effect.idle)
    return <Status tone="warn">{REASONS[effect.reason ?? ""] ?? "No effect"}</Status>;
  if (isShadow(policy)) return <Status tone="neutral">Shadow</Status>;
  if (effect.gaps?.length) return <Status tone="bad">Has a gap</Status>;
  if (effect.unexamined) return <Status tone="info">Not examined</Status>;
  if (effect.warnings?.length && !(health && isLacking(health)))
    return <Status tone="info">Has warnings</Status>;
  return <HealthText health={health} />;
}

export function HealthNotice({ health }: { health?: HealthStatus }) {
  if (!health || health.state === "healthy") return null;
  return (
    <Notice
      tone={TONES[health.state]}
      title={
        isLacking(health)
          ? "Proxies may lack this policy"
          : "It is unknown whether all proxies have this policy"
      }
    >
      {sentence(health.reason)}
    </Notice>
  );
}

export function EffectReasons({ effect: { message, warnings = [] } }: { effect: Effect }) {
  return (
    <>
      {message && <div>{sentence(message)}</div>}
      {warnings.map((warning) => (
        <div className={message ? "muted" : undefined} key={warning}>
          {warning}
        </div>
      ))}
    </>
  );
}

function titleOf({ idle, gaps, unexamined }: Effect): string {
  if (idle) return "This policy has no effect";
  if (gaps?.length) return "This protection has a gap";
  return unexamined ? "This protection may have a gap" : "Parts of this policy have no effect";
}

export function EffectNotice({ effect }: { effect: Effect }) {
  if (!effect.idle && !effect.warnings?.length) return null;
  const tone = effect.idle ? "warn" : "info";
  return (
    <Notice tone={effect.gaps?.length ? "bad" : tone} title={titleOf(effect)}>
      <EffectReasons effect={effect} />
    </Notice>
  );
}

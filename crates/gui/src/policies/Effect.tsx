import type { Resource, Schemas } from "../api/client";
import { Notice, Status } from "../ui";
import { sentence } from "./summary";

type Effect = Schemas["Effect"];

/** The kinds on which the effect of a policy depends. */
export const EFFECT_SOURCES = ["policies", "Mesh", "Dataplane", "MeshService", "MeshMultiZoneService", "MeshExternalService", "MeshGateway"];

const REASONS: Record<string, string> = {
  SelectsNobody: "Selects no proxy",
  NoDestination: "No such destination",
  NoMTLS: "Needs mTLS",
  Overridden: "Overridden",
};

export const isShadow = ({ labels }: Pick<Resource, "labels">) => labels?.["kuma.io/effect"] === "shadow";

export function EffectStatus({ policy, effect }: { policy: Pick<Resource, "labels">; effect: Effect }) {
  if (effect.idle) return <Status tone="warn">{REASONS[effect.reason ?? ""] ?? "No effect"}</Status>;
  if (isShadow(policy)) return <Status tone="neutral">Shadow</Status>;
  if (effect.warnings?.length) return <Status tone="info">Has warnings</Status>;
  return <Status tone="ok">In effect</Status>;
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

export function EffectNotice({ effect }: { effect: Effect }) {
  if (!effect.idle && !effect.warnings?.length) return null;
  return (
    <Notice tone={effect.idle ? "warn" : "info"} title={effect.idle ? "This policy has no effect" : "Parts of this policy have no effect"}>
      <EffectReasons effect={effect} />
    </Notice>
  );
}

import { count } from "../../format";
import { useGet } from "../../live/hooks";
import { useCan } from "../../session/permissions";
import { Status, type Tone } from "../../ui";
import { None } from "./names";

export const toneOf = (good: number, total: number): Tone =>
  !total ? "neutral" : good >= total ? "ok" : good ? "warn" : "bad";

/** How many proxies of a group are well, as in "2 of 3". */
export function Share({ good = 0, total = 0 }: { good?: number; total?: number }) {
  if (!total) return <None />;
  return (
    <Status tone={toneOf(good, total)}>
      {count(good)} of {count(total)}
    </Status>
  );
}

/**
 * The counts of a mesh. Those of proxies by state follow the insights only `withStates`, because
 * these change far more often.
 */
export function useMeshInsight(mesh: string, withStates = false) {
  const enabled = useCan(mesh).type("read", "MeshInsight") && mesh !== "";
  return useGet(
    "/mesh-insights/{name}",
    { path: { name: mesh } },
    { watch: withStates ? ["*", "DataplaneInsight"] : ["*"], mesh, enabled },
  );
}

export const useMesh = (mesh: string) =>
  useGet("/meshes/{name}", { path: { name: mesh } }, { watch: ["Mesh"], mesh });

import { count } from "../../format";
import { useGet } from "../../live/hooks";
import { useCan } from "../../session/permissions";
import { Status, type Tone } from "../../ui";
import { None } from "./names";
import { useIsOld } from "./OfflineZones";

/** An old figure cannot prove that all is well. */
export const toneOf = (good: number, total: number, isOld = false): Tone =>
  !total || (isOld && good >= total) ? "neutral" : good >= total ? "ok" : good ? "warn" : "bad";

export const withAge = (text: string, isOld: boolean) => (isOld ? `${text} at last report` : text);

interface Counts {
  good?: number;
  total?: number;
}

/** How many proxies of a group are well, as in "2 of 3". */
export function Share({ good = 0, total = 0, isOld = false }: Counts & { isOld?: boolean }) {
  if (!total) return <None />;
  return (
    <Status tone={toneOf(good, total, isOld)}>
      {withAge(`${count(good)} of ${count(total)}`, isOld)}
    </Status>
  );
}

/** A share from insights or from a status, which stay as they are while their zone is offline. */
export function ReportedShare({
  mesh,
  zone,
  ...counts
}: Counts & { mesh?: string; zone?: string }) {
  return <Share {...counts} isOld={useIsOld(mesh, zone)} />;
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

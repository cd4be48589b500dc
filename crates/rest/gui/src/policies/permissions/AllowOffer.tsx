// Offers to allow a call only if a new permission would help. It loads none of the dialog.

import type { ReactNode } from "react";
import { api, ok } from "../../api/client";
import { useLive } from "../../live/hooks";
import { MarkedText } from "../../ui";
import type { CallEnds } from "./AllowDialog";

export const readAllow = (mesh: string, query: CallEnds, signal: AbortSignal) =>
  ok(api.GET("/meshes/{mesh}/_allow", { params: { path: { mesh }, query }, signal }));

/** A table may have an offer in each row. They ask in turn, and leave room for other requests. */
let lastRead: Promise<unknown> = Promise.resolve();

/** The children are the button. Without an answer it is shown too, and its dialog says why. */
export function AllowOffer({
  mesh,
  call,
  children,
}: {
  mesh: string;
  call: CallEnds;
  children: ReactNode;
}) {
  const read = (signal: AbortSignal) => {
    const answer = lastRead.then(() => readAllow(mesh, call, signal));
    lastRead = answer.catch(() => undefined);
    return answer;
  };
  const { data, isPending } = useLive(["allow-offer", mesh, call], read, {
    watch: ["MeshTrafficPermission", "TrafficPermission"],
    mesh,
  });

  if (isPending) return null;
  if (!data?.refusal) return children;
  return (
    <p className="muted">
      <MarkedText text={data.refusal} />
    </p>
  );
}

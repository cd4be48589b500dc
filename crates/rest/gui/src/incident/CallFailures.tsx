import { ApiError } from "../api/client";
import { Loaded, Notice } from "../ui";
import { hasReasons, NotRead, Reasons } from "./Reasons";
import { coverageText, type Focus } from "./top";
import { useTop } from "./useTop";

/** Why the calls of one line of the map fail. */
export function CallFailures({ mesh, focus }: { mesh: string; focus: Focus }) {
  const query = useTop(mesh, focus);
  if (query.error instanceof ApiError && query.error.status === 404) {
    return (
      <Notice tone="warn" title="The causes are unknown">
        {query.error.message}
      </Notice>
    );
  }
  return (
    <div className="map-section">
      <h3>Why calls fail</h3>
      <Loaded query={query}>
        {(top) => (
          <>
            {hasReasons(top) ? (
              <div className="incident-frame">
                <Reasons top={top} />
              </div>
            ) : (
              <p>No failure was counted in this measurement.</p>
            )}
            <p className="muted">{query.isError ? "Stale" : coverageText(top)}</p>
            <NotRead top={top} />
          </>
        )}
      </Loaded>
    </div>
  );
}

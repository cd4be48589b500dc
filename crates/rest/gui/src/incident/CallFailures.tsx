import { ApiError } from "../api/client";
import { Loaded, Notice } from "../ui";
import { NotRead, Reasons } from "./Reasons";
import { Failures } from "./TopTables";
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
            {top.incidents.length > 0 ? (
              <div className="incident-frame">
                <Reasons incidents={top.incidents} />
              </div>
            ) : (
              <p>This measurement shows no incident.</p>
            )}
            {top.clients.map(
              ({ client, service, rates }) =>
                rates.failures.length > 0 && (
                  <Failures key={`${client.id} ${service.id}`} rates={rates} />
                ),
            )}
            <p className="muted">{query.isError ? "Stale" : coverageText(top)}</p>
            <NotRead top={top} />
          </>
        )}
      </Loaded>
    </div>
  );
}

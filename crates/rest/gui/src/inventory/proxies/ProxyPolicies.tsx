import { Link, useSearchParams } from "react-router";
import type { ResourceRef } from "../../api/kinds";
import { count } from "../../format";
import { Loaded, SearchBox } from "../../ui";
import { useParam } from "../../url";
import { Effective } from "./Effective";
import { portTitle, usePorts } from "./ports";

/** The most ports of a group that are listed. The search box finds the others. */
const LISTED = 40;

function Choices({ proxy }: { proxy: ResourceRef }) {
  const [params] = useSearchParams();
  const [[shown], [search]] = [useParam("port"), useParam("q")];
  const inbounds = usePorts(proxy, { direction: "inbound", search, size: LISTED });
  const outbounds = usePorts(proxy, { direction: "outbound", search, size: LISTED });
  const choice = (name: string, text: string, note?: string | null) => {
    const next = new URLSearchParams(params);
    name ? next.set("port", name) : next.delete("port");
    return (
      <Link
        key={name}
        to={{ search: next.toString() }}
        aria-current={name === shown ? "true" : undefined}
        replace
        preventScrollReset
      >
        {text} {note && <span className="muted">in {note}</span>}
      </Link>
    );
  };
  const group = (title: string, query: typeof inbounds) => (
    <Loaded query={query}>
      {({ ports, total }) =>
        ports.length > 0 && (
          <>
            <div className="inv-choices-group">{title}</div>
            {ports.map((port) => choice(port.name, portTitle(port), port.destination?.zone))}
            {!!total && total > LISTED && (
              <div className="inv-choices-group">and {count(total - LISTED)} more</div>
            )}
          </>
        )
      }
    </Loaded>
  );
  return (
    <nav className="card inv-choices" aria-label="Parts of the proxy">
      <SearchBox label="Filter by service" />
      {choice("", "The proxy as a whole")}
      {group("Inbounds", inbounds)}
      {!inbounds.error && group("Outbounds", outbounds)}
    </nav>
  );
}

export function ProxyPolicies({ proxy }: { proxy: ResourceRef }) {
  const [port] = useParam("port");
  return (
    <div className="inv-split">
      <Choices proxy={proxy} />
      <div className="stack">
        <Effective proxy={proxy} port={port || undefined} />
      </div>
    </div>
  );
}

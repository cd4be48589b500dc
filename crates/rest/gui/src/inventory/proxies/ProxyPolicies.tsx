import { Link, useSearchParams } from "react-router";
import type { ResourceRef } from "../../api/kinds";
import { count } from "../../format";
import { Loaded, SearchBox } from "../../ui";
import { useParam } from "../../url";
import { Effective } from "./Effective";
import { isOutbound, type Port, portText, portTitle, usePorts } from "./ports";

/** The most ports of a group that are listed. The search box finds the others. */
const LISTED = 40;

function Choices({ ports }: { ports: readonly Port[] }) {
  const [params] = useSearchParams();
  const [[shown], [search]] = [useParam("port"), useParam("q")];
  const found = ports.filter((port) => portText(port).includes(search.toLowerCase()));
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
  const group = (title: string, members: readonly Port[]) =>
    members.length > 0 && (
      <>
        <div className="inv-choices-group">{title}</div>
        {members
          .slice(0, LISTED)
          .map((port) => choice(port.name, portTitle(port), port.destination?.zone))}
        {members.length > LISTED && (
          <div className="inv-choices-group">and {count(members.length - LISTED)} more</div>
        )}
      </>
    );
  return (
    <nav className="card inv-choices" aria-label="Parts of the proxy">
      {(ports.length > 10 || search) && <SearchBox label="Filter by service" />}
      {choice("", "The proxy as a whole")}
      {group(
        "Inbounds",
        found.filter((port) => !isOutbound(port)),
      )}
      {group("Outbounds", found.filter(isOutbound))}
    </nav>
  );
}

export function ProxyPolicies({ proxy }: { proxy: ResourceRef }) {
  const [port] = useParam("port");
  return (
    <div className="inv-split">
      <Loaded query={usePorts(proxy, true)}>{({ ports }) => <Choices ports={ports} />}</Loaded>
      <div className="stack">
        <Effective proxy={proxy} port={port || undefined} />
      </div>
    </div>
  );
}

import { useEffect, useState } from "react";
import { type Connection, useConnection } from "../live/connection";
import { Notice, Status, type Tone } from "../ui";

/** An election or a restart of the stream is over within this time, and gets no banner. */
const GRACE = 2500;

const STATES: Record<Connection["state"], [Tone, string]> = {
  connecting: ["neutral", "Connecting"],
  live: ["ok", "Live"],
  "no-quorum": ["bad", "No quorum"],
  lost: ["warn", "Stale"],
};

export function ConnectionStatus() {
  const [tone, text] = STATES[useConnection().state];
  return <Status tone={tone}>{text}</Status>;
}

export function ConnectionBanner() {
  const current = useConnection();
  const [lasting, setLasting] = useState<Connection>();
  useEffect(() => {
    const timer = setTimeout(setLasting, GRACE, current);
    return () => clearTimeout(timer);
  }, [current]);
  const state = lasting === current ? current.state : undefined;
  const since = new Date(current.since).toLocaleTimeString();
  return (
    <div className="banner" role="status">
      {state === "no-quorum" && (
        <Notice tone="bad" title="This node has no quorum">
          Since {since}, the pages show the last state that it knows, and changes cannot be saved.
          Proxies keep their configuration.
        </Notice>
      )}
      {state === "lost" && (
        <Notice tone="warn" title="This page may be out of date">
          No updates have arrived since {since}, and the GUI keeps trying. The node may be down, or
          a reverse proxy may buffer <code>/_watch</code>.
        </Notice>
      )}
    </div>
  );
}

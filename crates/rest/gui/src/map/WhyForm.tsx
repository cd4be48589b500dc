import { type SyntheticEvent, useEffect, useId, useRef } from "react";
import { useSearchParams } from "react-router";
import { Button } from "../ui";
import { useSetParams } from "../url";
import type { Index, Service } from "./model";
import { Panel } from "./Panel";
import { QUESTION } from "./selection";
import { Why } from "./Why";

/** The name by which `_why` knows a node as a destination. */
export const destinationName = ({ name, namespace }: Service) =>
  namespace ? name.slice(0, -namespace.length - 1) : name;

function Suggestions({ id, names }: { id: string; names: readonly string[] }) {
  return (
    <datalist id={id}>
      {[...new Set(names)].sort().map((name) => (
        <option key={name} value={name} />
      ))}
    </datalist>
  );
}

/** Explains a call between any two services, whether or not it was ever made. */
export function WhyForm({ mesh, index, onClose }: { mesh: string; index: Index; onClose(): void }) {
  const [params] = useSearchParams();
  const setParams = useSetParams();
  const [clients, services] = [useId(), useId()];
  const [client = "", service = "", port, method, path] = QUESTION.map(
    (name) => params.get(name) ?? undefined,
  );
  const fields = useRef<HTMLFormElement>(null);
  const asked = JSON.stringify([client, service, port, method, path]);
  // Back and Forward change the question, and an edited field no longer follows its default.
  useEffect(() => void (asked && fields.current?.reset()), [asked]);
  const callers = index.map.nodes.filter((node) => node.proxy);
  const clientName = (node: Service) =>
    index.map.zones.length > 1 ? `${node.name} in ${node.zone}` : node.name;
  const caller = callers.find((node) => clientName(node) === client || node.name === client);
  const onSubmit = (event: SyntheticEvent<HTMLFormElement>) => {
    event.preventDefault();
    const form = new FormData(event.currentTarget);
    setParams(Object.fromEntries(QUESTION.map((name) => [name, String(form.get(name)).trim()])));
  };
  return (
    <Panel
      title="Explain a call"
      subtitle="The explanation sends no request to the service."
      onClose={onClose}
    >
      <form
        ref={fields}
        className="map-form"
        onSubmit={onSubmit}
        autoComplete="off"
        spellCheck={false}
      >
        <label className="field wide">
          Client
          <input
            name="client"
            list={clients}
            defaultValue={client}
            required
            placeholder="A service, workload, Dataplane or address"
          />
        </label>
        <label className="field wide">
          Destination
          <input
            name="service"
            list={services}
            defaultValue={service}
            required
            placeholder="A service"
          />
        </label>
        <label className="field">
          Port
          <input
            name="port"
            type="number"
            min={1}
            max={65535}
            defaultValue={port ?? ""}
            placeholder="All"
          />
        </label>
        <label className="field">
          Method
          <input name="method" defaultValue={method ?? ""} placeholder="GET" />
        </label>
        <label className="field">
          Path
          <input
            name="path"
            defaultValue={path ?? ""}
            placeholder="/"
            pattern="\/.*"
            title="A path begins with a slash."
          />
        </label>
        <Button type="submit" variant="primary">
          Explain
        </Button>
        <Suggestions id={clients} names={callers.map(clientName)} />
        <Suggestions
          id={services}
          names={index.map.nodes
            .filter((node) => !["gateway", "passthrough"].includes(node.kind))
            .map(destinationName)}
        />
      </form>
      {client && service && (
        <Why
          mesh={mesh}
          isGateway={caller?.kind === "gateway"}
          question={{
            client: caller?.proxy ?? client,
            service,
            port: Number(port) || undefined,
            method,
            path,
          }}
        />
      )}
    </Panel>
  );
}
